"""TLS, client certificates and tokens. The file name differs because it needs its own cluster."""

import os
import shutil
import tempfile
from pathlib import Path

import kvd
from asyncio_adapter import AdaptedClient
from cluster import NODES, ClusterTest

CERTS = Path(os.environ["TEST_CERTS"])
CA = {"ca_file": CERTS / "ca.pem", "keyspace": "default"}


class TlsTest(ClusterTest):
    def test_certificate_or_token_allows_discovery_and_requests(self):
        certificate = {"cert_file": CERTS / "admin.pem", "key_file": CERTS / "admin-key.pem"}
        for credentials in [certificate, {"token_file": os.environ["TEST_TOKEN"]}]:
            client = self.connect_to_all(**CA, **credentials)
            for number in range(6):
                value = os.urandom(100_000)
                client.put(f"key{number}", value)
                self.assertEqual(client.get(f"key{number}"), value)

    def test_rejected_credentials_are_reported_as_not_applied(self):
        for options in [CA, {**CA, "token": "kvdt_" + "a" * 32}, {"seeds": f"https://{NODES[0]}"}]:
            with self.subTest(options), self.assertRaises(kvd.AccessDenied) as raised:
                self.connect(**options).put("k", "v")
            self.assertEqual(raised.exception.outcome, kvd.Outcome.NOT_APPLIED)

    def test_renewed_files_are_used_by_the_same_client(self):
        folder = Path(self.enterContext(tempfile.TemporaryDirectory()))
        names = {"ca_file": "ca.pem", "cert_file": "admin.pem", "key_file": "admin-key.pem"}
        untrusted = shutil.copytree(os.environ["TEST_OTHER_CERTS"], folder / "certs")
        client = self.connect(**CA | {option: untrusted / name for option, name in names.items()})
        self.assertRaises(kvd.AccessDenied, client.put, "renewed", "v")
        shutil.copytree(CERTS, untrusted, dirs_exist_ok=True)
        client.put("renewed", "v")
        self.assertEqual(client.get("renewed"), b"v")

    def test_ring_requires_a_permission(self):
        self.assertEqual(self.connect(**CA).discover(), [NODES[0]])

    def test_plaintext_client_is_told_to_use_tls(self):
        self.assertRaisesRegex(kvd.Error, "TLS", self.connect().get, "k")


class AsyncioTlsTest(TlsTest):
    client_class = AdaptedClient
