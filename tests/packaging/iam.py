"""A stand-in for IAM roles for service accounts: the webhook of Amazon EKS, and STS."""

import json
import threading
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

from sandbox import HOST_ADDRESS, run

AUDIENCE = "sts.amazonaws.com"
ROLE_ANNOTATION = "eks.amazonaws.com/role-arn"
CREDENTIALS = b"""<AssumeRoleWithWebIdentityResponse><AssumeRoleWithWebIdentityResult><Credentials>
<AccessKeyId>dummy</AccessKeyId><SecretAccessKey>dummy</SecretAccessKey>
<SessionToken></SessionToken><Expiration>2999-01-01T00:00:00Z</Expiration>
</Credentials></AssumeRoleWithWebIdentityResult></AssumeRoleWithWebIdentityResponse>"""


def inject_identity(account):
    """Returns the Podman flags that give a pod the role of its service account, if there is one."""
    role = account.get("annotations", {}).get(ROLE_ANNOTATION)
    if not role:
        return []
    token = Path(f"{account['uid']}.token").resolve()
    options = ["--namespace", account["namespace"], "--audience", AUDIENCE]
    token.write_text(run("kubectl", "create", "token", account["name"], *options).strip())
    return [
        f"--volume={token}:/run/token:ro",
        "--env=AWS_WEB_IDENTITY_TOKEN_FILE=/run/token",
        f"--env=AWS_ROLE_ARN={role}",
    ]


class TokenExchange(BaseHTTPRequestHandler):
    """Exchanges a token that the API server accepts for the keys of the tests' S3 server."""

    def do_POST(self):
        [token] = parse_qs(urlsplit(self.path).query)["WebIdentityToken"]
        review = {"apiVersion": "authentication.k8s.io/v1", "kind": "TokenReview"}
        review["spec"] = {"token": token, "audiences": [AUDIENCE]}
        result = run("kubectl", "create", "-f", "-", "-o", "json", input=json.dumps(review))
        if not json.loads(result)["status"].get("authenticated"):
            self.send_error(403)
            return
        self.send_response(200)
        self.end_headers()
        self.wfile.write(CREDENTIALS)

    def log_message(self, *_):
        pass


def start_sts(test):
    """Serves STS until the test ends, and returns its URL."""
    server = test.enterContext(HTTPServer((HOST_ADDRESS, 0), TokenExchange))
    threading.Thread(target=server.serve_forever, daemon=True).start()
    test.addCleanup(server.shutdown)
    return f"http://{HOST_ADDRESS}:{server.server_port}"
