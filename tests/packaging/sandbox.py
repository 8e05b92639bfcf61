"""Helpers for tests that run inside the namespaces that the `run` script creates."""

import os
import re
import subprocess
import tempfile
import time
import unittest
from pathlib import Path

assert os.environ["HOME"] == "/mnt", "use tests/packaging/run"

REPOSITORY = Path(__file__).resolve().parents[2]
ARTIFACTS = REPOSITORY / "target/artifacts"
VERSION = re.search(r'^version = "(.*)"', (REPOSITORY / "Cargo.toml").read_text(), re.M)[1]
HOST_ADDRESS = "192.0.2.1"


def run(*command, check=True, **options):
    """Runs a command, and returns its standard output and standard error."""
    command = [str(word) for word in command]
    streams = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    options.setdefault("input", "")
    result = subprocess.run(command, text=True, timeout=600, **streams, **options)
    assert not check or result.returncode == 0, f"{command} failed:\n{result.stdout}"
    return result.stdout


def sh(script, **options):
    return run("bash", "-eo", "pipefail", "-c", script, **options)


def eventually(text, probe, seconds=300):
    """Repeats `probe` until its output contains `text`."""
    deadline = time.monotonic() + seconds
    while text not in (output := probe()):
        assert time.monotonic() < deadline, f"{text!r} did not appear in:\n{output}"
        time.sleep(0.25)
    return output


def wait_for(text, script):
    return eventually(text, lambda: sh(script, check=False))


def read_commands(page, heading=""):
    """Returns the `sh` blocks of a page of the manual, or those directly under one heading."""
    text = (REPOSITORY / "docs/operations" / page).read_text()
    if heading:
        text = re.split(r"^##+ ", text.split(f"# {heading}\n")[1], flags=re.M)[0]
    blocks = re.findall(r"^```sh\n(.*?)^```", text, re.M | re.S)
    assert blocks, f"{page} has no commands under {heading!r}"
    return blocks


class SandboxTest(unittest.TestCase):
    """A test that runs in an empty directory, with the programs of the x86-64 archive."""

    def setUp(self):
        os.chdir(self.enterContext(tempfile.TemporaryDirectory()))
        self.addCleanup(os.chdir, "/")
        self.addCleanup(os.environ.update, PATH=os.environ["PATH"])
        os.environ["PATH"] = f"{self.unpack('x86_64')}/bin:{os.environ['PATH']}"
        self.addCleanup(run, "podman", "rm", "--all", "--force", "--volumes", "--time", "0")

    def unpack(self, arch):
        name = f"kvd-{VERSION}-{arch}-linux"
        run("tar", "-xf", ARTIFACTS / f"{name}.tar.gz")
        return Path(name).resolve()

    def start(self, command):
        """Starts a server, which is stopped when the test ends."""
        with tempfile.NamedTemporaryFile(dir=".", suffix=".log", delete=False) as log:
            streams = {"stdin": subprocess.DEVNULL, "stdout": log, "stderr": log}
            process = subprocess.Popen(["bash", "-c", f"exec {command}"], **streams)
        self.addCleanup(process.wait, 90)
        self.addCleanup(process.terminate)
        return process

    def start_s3(self):
        """Starts SeaweedFS with a certificate from the CA in `certs`. Returns kvctl's settings."""
        sh(f"kvd certs dev --out certs --node s3 --host {HOST_ADDRESS} && mkdir s3")
        Path("s3.json").write_text(
            '{"identities": [{"name": "test", "actions": ["Admin", "Read", "Write", "List"],'
            ' "credentials": [{"accessKey": "dummy", "secretKey": "dummy"}]}]}'
        )
        server = self.start(
            f"weed -logtostderr server -dir=s3 -ip={HOST_ADDRESS} -master.telemetry=false"
            " -master.peers=none -master.volumeSizeLimitMB=64 -volume.max=32 -volume.minFreeSpace=0"
            " -s3 -s3.config=s3.json -s3.port.https=8443 -s3.port.iceberg=0"
            " -filer.localSocket=filer.sock -s3.localSocket=s3.sock"
            " -s3.cert.file=certs/s3.pem -s3.key.file=certs/s3-key.pem"
        )
        self.addCleanup(server.kill)
        upload = f"curl -sS -X PUT -d 1 http://{HOST_ADDRESS}:8888/buckets/example/ready"
        wait_for('"size"', upload)
        wait_for("AccessDenied", f"curl -sS --cacert certs/ca.pem https://{HOST_ADDRESS}:8443")
        return {
            "BACKUP_LOCATION": "s3://example/kvd",
            "AWS_ENDPOINT_URL": f"https://{HOST_ADDRESS}:8443",
            "AWS_ACCESS_KEY_ID": "dummy",
            "AWS_SECRET_ACCESS_KEY": "dummy",
            "AWS_EC2_METADATA_DISABLED": "true",
        }
