"""Seeded property tests of the response parser, with http.client as the reference."""

import gzip
import http.client
import io
import math
import random
import re
import unittest
from unittest import mock

from kvd._connection import Connection
from kvd._runtime_blocking import run_blocking
from kvd._security import Address, Credentials

SEEDS = range(300)
OK = b"HTTP/1.1 200 OK\r\n"
CHUNKS = b"5\r\nvalue\r\n0\r\n\r\n"


class Peer:
    """A stream that delivers a response in segments of random size, and then ends."""

    socket = mock.Mock()

    def __init__(self, response, rng):
        self.sent, self._response, self._rng = b"", io.BytesIO(response), rng

    async def send(self, data, _timeout):
        self.sent += data
        return len(data)

    async def receive(self, _timeout):
        return self._response.read(self._rng.choice([1, 2, 7, 64, 4096]))

    def makefile(self, _mode):
        return self._response


def exchange(peer):
    connection = Connection(peer, Address("node", 1), Credentials(None, None, None))
    call = connection.exchange("GET", "/", {}, b"", stall_timeout=1, deadline=math.inf)
    return run_blocking(call), connection.is_reusable


def parse(data, rng):
    """Returns None if the response is rejected."""
    try:
        response, is_reusable = exchange(Peer(data, rng))
    except ConnectionError:
        return None
    return response.status, response.body, response.headers, is_reusable


def parse_with_reference(data):
    response = http.client.HTTPResponse(Peer(data, None))
    try:
        response.begin()
        body = response.read()
    except http.client.HTTPException:
        return None
    values = {name.lower(): response.headers.get_all(name) for name in response.headers}
    headers = {name: ", ".join(" ".join(it.split()) for it in values[name]) for name in values}
    return response.status, body, headers, not response.will_close


def is_misread_by_reference(data, headers):
    """http.client skips no interim status but 100, and does not normalize a transfer coding."""
    is_plain = re.search(rb"(?i)\ntransfer-encoding:[ \t]*chunked\r?\n(?![ \t])", data)
    is_interim = re.search(rb"HTTP/1\.. +1(?!00)", data)
    return is_interim or ("transfer-encoding" in headers and not is_plain)


def generate(rng, framings=("length", "chunked", "close")):
    """Returns a valid response."""
    framing, status = rng.choice(framings), rng.choice([200, 200, 204, 304, 404, 503])
    pieces = [b"\r\n", b"0\r\n\r\n", OK, rng.randbytes(40), b"x"]
    chunks = [] if status in (204, 304) else rng.choices(pieces, k=rng.randrange(5))
    body, version = b"".join(chunks), rng.choice([0, 1, 1])
    optional = ["Kvd-Context:a", "Via: a", "Via: b", "Empty:", "Folded: a\r\n\tb", "Time: 1:2"]
    optional += ["Content-Encoding: identity", "Connection: " + rng.choice(["close", "keep-alive"])]
    fields = rng.sample(optional, rng.randrange(len(optional)))
    if framing == "length":
        padded = rng.choice([" {}", "{}", "\t00{} "]).format(len(body))
        fields += ["Content-Length:" + padded] * rng.choice([1, 1, 2])
    elif framing == "chunked" and status not in (204, 304):
        version = 1
        fields.append("Transfer-Encoding: chunked")
        sizes = [b"%x", b"%X", b"0%x", b"%x;name=value"]
        body = b"".join(rng.choice(sizes) % len(it) + b"\r\n" + it + b"\r\n" for it in chunks)
        body += b"0\r\n" + rng.choice([b"", b"Content-Length: 1\r\n"]) + b"\r\n"
    rng.shuffle(fields)
    fields = [rng.choice([str, str.lower, str.upper])(field) for field in fields]
    lines = [f"HTTP/1.{version} {status}{rng.choice(['', ' ', ' Some Reason'])}", *fields, "", ""]
    interim = rng.choice([b"", b"", b"HTTP/1.1 100 Continue\r\n\r\n"])
    return interim + rng.choice(["\r\n", "\n"]).join(lines).encode() + body


class ParserTest(unittest.TestCase):
    def test_valid_response_equals_the_reference(self):
        for rng in map(random.Random, SEEDS):
            data = generate(rng)
            self.assertIsNotNone(parsed := parse(data, rng), data)
            self.assertEqual(parsed, parse_with_reference(data), data)

    def test_truncated_response_is_rejected(self):
        for rng in map(random.Random, SEEDS):
            data = generate(rng, ["length", "chunked"])
            for end in [len(data) - 1, *rng.sample(range(len(data)), 3)]:
                self.assertIsNone(parse(data[:end], rng), data[:end])

    def test_corrupt_response_is_rejected_or_has_the_body_of_the_reference(self):
        for rng in map(random.Random, SEEDS):
            valid = generate(rng)
            for _ in range(10):
                start = rng.randrange(len(valid))
                noise = rng.choice([b"", *(bytes([it]) for it in b"\r\n\0\t :,;+-_019x\x85\xa0")])
                data = valid[:start] + noise + valid[start + rng.randrange(2) :]
                if (parsed := parse(data, rng)) and not is_misread_by_reference(data, parsed[2]):
                    self.assertEqual(parsed[:2], parse_with_reference(data)[:2], data)

    def test_valid_forms_that_the_reference_misreads(self):
        for data in [
            b"HTTP/1.1 103 Early Hints\r\n\r\n" + OK + b"\r\nvalue",
            OK + b"Content-Length: 5, 5\r\n\r\nvalue and more",
            OK + b"Transfer-Encoding: chunked \r\n\r\n" + CHUNKS,
            OK + b"Transfer-Encoding: ,chunked\r\n\r\n" + CHUNKS,
        ]:
            self.assertEqual(parse(data, random.Random(0))[:2], (200, b"value"), data)

    def test_ambiguous_or_encoded_body_is_rejected(self):
        lengths = [b"", b"+5", b"-5", b"0x5", b"5_0", b"5 5", b"5,", b"2, 5", b"5\xa0", b"\x0b5"]
        codings = [b"gzip", b"gzip, chunked", b"chunked, gzip", b"chunked, chunked", b"chunked;a"]
        heads = [
            *(b"Content-Length: " + it for it in lengths),
            *(b"Transfer-Encoding: " + it for it in codings),
            b"Content-Length: 5\r\nContent-Length: 2",
            b"Content-Length: 2\r\nContent-Length: 5",
            b"Content-Length: 2\r\n 5",
            b"Content-Length : 5",
            b"Content-Length 5",
            b" Content-Length: 5",
            b"Via: a\rContent-Length: 5",
            b"Via: a\r\n\r\r\nContent-Length: 5",
            b"Content-Length: 5\r\nTransfer-Encoding: chunked",
            b"Transfer-Encoding: gzip\r\nTransfer-Encoding: chunked",
            b"Content-Encoding: br\r\nContent-Encoding: identity",
        ]
        for data in [
            *(OK + head + b"\r\n\r\n" + CHUNKS for head in heads),
            OK + b"Content-Encoding: GZIP\r\n\r\n" + gzip.compress(b"value", mtime=0),
            OK + b"Transfer-Encoding: chunked\r\n\r\n" + CHUNKS.replace(b"5", b"6"),
            b"HTTP/1.0 200 OK\r\nTransfer-Encoding: chunked\r\n\r\n" + CHUNKS,
        ]:
            with self.subTest(data):
                self.assertIsNone(parse(data, random.Random(0)))

    def test_request_forbids_content_codings(self):
        exchange(peer := Peer(OK + b"\r\n", random.Random(0)))
        self.assertIn(b"\r\nAccept-Encoding: identity\r\n", peer.sent)
