"""Validation of arguments and documents, and the protection of tokens."""

import contextlib
import copy
import random
import socket
import tempfile
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from unittest import mock
from urllib.parse import unquote_to_bytes

import kvd
from fake_node import FakeClusterTest, make_ring
from kvd._encoding import MALFORMED, format_ttl, quote_segment
from kvd._ring import Ring
from kvd._security import parse_address

TOKEN = "kvdt_" + "a" * 32


class InputTest(FakeClusterTest):
    def test_any_key_is_one_path_segment(self):
        rng = random.Random(1)
        for key in [b".", b"..", *(rng.randbytes(rng.randrange(1, 9)) for _ in range(2000))]:
            quoted = quote_segment(key)
            self.assertRegex(quoted, r"\A(?!\.\.?\Z)[\w.~%-]+\Z")
            self.assertEqual(unquote_to_bytes(quoted), key)

    def test_short_ttl_is_never_rounded_to_no_expiry(self):
        ttls = [0, 1e-9, 0.07, timedelta(minutes=1)]
        self.assertEqual([*map(format_ttl, ttls)], ["0", "1ms", "70ms", "60000ms"])

    def test_computed_ttl_of_zero_is_rejected(self):
        client = self.scripted_client()
        for ttl in [timedelta(0), timedelta(microseconds=0.1), 0.0, False]:
            self.assertRaises(ValueError, client.put, "k", "v", ttl=ttl)
            self.assertRaises(ValueError, client.put_many, {"k": "v"}, ttl=ttl)
            self.assertRaises(ValueError, client.touch, "k", ttl)
            self.assertRaises(ValueError, client.incr, "k", ttl=ttl)
        self.assertEqual(self.requests, [])

    def test_addresses_round_trip_or_are_rejected(self):
        for text, expected in [
            ("db", "db:7400"),
            ("https://db/", "db:443"),
            ("[::1]:9", "[::1]:9"),
        ]:
            self.assertEqual(str(parse_address(text)[1]), expected)
        for text in ["", "db:0", "db:65536", "db/path", "user:secret@db", "ftp://db", "a b", TOKEN]:
            self.assertRaises(ValueError, parse_address, text)
        rng = random.Random(2)
        for _ in range(5000):
            text = "".join(rng.choices(["a", "1", ":", "[", "]", ".", "/", "http://", "\n"], k=5))
            try:
                address = parse_address(text)[1]
            except ValueError:
                continue
            self.assertNotIn("\n", str(address))
            self.assertEqual(parse_address(str(address))[1], address)

    def test_corrupt_ring_is_rejected_or_usable(self):
        rng, valid = random.Random(3), make_ring([SimpleNamespace(address="a:1")] * 2)
        for _ in range(3000):
            parent = ring = copy.deepcopy(valid)
            while True:
                field = rng.choice([*parent] if isinstance(parent, dict) else range(len(parent)))
                if not (isinstance(parent[field], dict | list) and parent[field]):
                    break
                parent = parent[field]
            parent[field] = rng.choice([None, -1, 0, 7, 1 << 70, "x", [], [{}], 0.5])
            parsed = None
            with contextlib.suppress(*MALFORMED):
                parsed = Ring(ring, "")
            if (
                parsed is not None
                and "default" in parsed
                and ring["keyspaces"][0]["group_by"] == ""
            ):
                self.assertEqual(len(parsed.find_replicas("default", b"k", "")), 2)

    def test_invalid_arguments_send_nothing(self):
        client = self.scripted_client()
        for options in [
            {"ttl": -1},
            {"ttl": float("nan")},
            {"context": "kvc1.\r\nKvd-Ttl: 1ms"},
            {"context": "kvc1.", "if_absent": True},
        ]:
            self.assertRaises(ValueError, client.put, "k", "v", **options)
        self.assertRaises(TypeError, client.put, "k", 5)
        self.assertRaises(TypeError, client.put, "k", None)
        self.assertRaises(TypeError, client.delete_many, "key")
        self.assertRaises(TypeError, client.batch, [kvd.Put("a", "v"), kvd.Put("b", None)])
        self.assertRaises(ValueError, client.watch)
        self.assertEqual(self.requests, [])


class TokenTest(FakeClusterTest):
    def test_token_requires_tls_or_a_loopback_seed(self):
        # A client connects only when it is used.
        for seed in ["127.8.0.1", "[::1]", "[::ffff:127.0.0.1]", "localhost", "https://db.test"]:
            kvd.Client(seed, token=TOKEN)
        for seed in ["192.0.2.1", "0.0.0.0", "db.test", "localhost.test", "127.0.0.1.test"]:
            self.assertRaisesRegex(ValueError, "requires TLS", kvd.Client, seed, token=TOKEN)
        self.assertRaisesRegex(ValueError, "https", kvd.Client, "http://db.test,https://db.test")

    def test_discovered_remote_address_is_not_contacted_with_a_token(self):
        [seed] = self.start_nodes(1)
        seed.ring = make_ring([SimpleNamespace(address="192.0.2.1:7400")])
        connect, addresses = socket.create_connection, set()

        def connect_to_seed(address, timeout):
            addresses.add(address)
            return connect(seed.server_address, timeout)

        with mock.patch("socket.create_connection", connect_to_seed):
            client = self.connect([seed], token=TOKEN)
            client.discover()
            client.put("k", "v")
        self.assertEqual(addresses, {seed.server_address})
        self.assertEqual(self.sent("Authorization"), [f"Bearer {TOKEN}"])

    def test_errors_omit_the_token(self):
        for options in [{"token": TOKEN + "!"}, {"token_file": TOKEN}, {"seeds": TOKEN}]:
            with self.assertRaises(ValueError) as raised:
                kvd.Client(**options)
            self.assertNotIn("aaaa", str(raised.exception))

    @mock.patch("kvd._security._TOKEN_FILE_INTERVAL_S", 0)
    def test_token_file_can_be_rotated(self):
        with tempfile.TemporaryDirectory() as directory:
            path = Path(directory, "token")
            path.write_text(TOKEN + "\n")
            client = self.scripted_client(token_file=path)
            for text in ["", TOKEN + "b"]:
                path.write_text(text)
                client.put("k", "v")
        self.assertEqual(self.sent("Authorization"), [f"Bearer {TOKEN}", f"Bearer {TOKEN}b"])
