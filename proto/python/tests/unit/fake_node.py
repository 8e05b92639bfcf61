"""A scripted HTTP server that simulates a node."""

import contextlib
import json
import socket
import threading
import time
import unittest
from dataclasses import dataclass
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qsl, urlsplit

import kvd

DISCONNECT = "disconnect"
FREEZE = "freeze"
STORED = (204, {"Kvd-Context": "kvc1.new"}, b"")
FOUND = (200, {"Kvd-Context": "kvc1.read"}, b"value")


def failure(status, code, outcome=None, **fields):
    return status, {}, {"code": code, "what": code.lower(), "outcome": outcome, **fields}


def lines(*documents):
    return 200, {}, "\n".join(map(json.dumps, documents)).encode()


def make_ring(nodes, version=1):
    """Returns a ring in which every node holds every key."""
    count = len(nodes)
    return {
        "version": version,
        "protocol_level": 12,
        "partition_bits": 1,
        "nodes": [{"address": node.address, "region": ""} for node in nodes],
        "keyspaces": [
            {"name": "default", "kind": "siblings", "group_by": "", "table": 0},
            {"name": "exact", "kind": "linearizable", "group_by": "", "table": 0},
        ],
        "tables": [{"n": count, "regions": [], "slots": [*range(count)] * 2}],
    }


def eventually(condition):
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.01)


@dataclass
class Received:
    method: str
    path: str
    query: dict
    headers: dict
    body: bytes


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def handle(self):
        self.server.connections.append(self.connection)
        with contextlib.suppress(OSError):
            super().handle()

    def respond(self):
        url = urlsplit(self.path)
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        query = dict(parse_qsl(url.query))
        reply = self.server.reply(Received(self.command, url.path, query, dict(self.headers), body))
        if reply == FREEZE:
            self.rfile.read()  # until the client gives up
        if isinstance(reply, bytes):
            self.wfile.write(reply)
        if not isinstance(reply, tuple):
            self.close_connection = True
            return
        status, headers, body = reply
        body = body if isinstance(body, bytes) else json.dumps(body).encode()
        self.send_response(status)
        for name, value in {**headers, "Content-Length": len(body)}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    do_GET = do_PUT = do_POST = do_PATCH = do_DELETE = respond

    def log_message(self, *_arguments):
        pass


class FakeNode(ThreadingHTTPServer):
    """Serves `ring`, and takes other replies from `script`, whose last entry is repeated."""

    request_queue_size = 64

    def __init__(self):
        super().__init__(("127.0.0.1", 0), Handler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.ring, self.cluster_id, self.is_frozen = None, "ours", False
        self.script, self.requests, self.connections = [STORED], [], []
        self.ring_headers, self.reply_without_ring = {}, (404, {}, b"blocked by a proxy")
        threading.Thread(target=self.serve_forever, args=[0.01], daemon=True).start()

    def reply(self, request):
        if self.is_frozen:
            return FREEZE
        if request.path == "/readyz":
            return 200, {}, b"ok"
        if request.path == "/v1/ring":
            if self.ring is None:
                return self.reply_without_ring
            headers = {"Kvd-Cluster-Id": self.cluster_id, "ETag": f'"{self.ring["version"]}"'}
            headers |= self.ring_headers
            is_current = request.headers.get("If-None-Match") == headers["ETag"]
            return (304, headers, b"") if is_current else (200, headers, self.ring)
        self.requests.append(request)
        reply = self.script.pop(0) if len(self.script) > 1 else self.script[0]
        return reply(request) if callable(reply) else reply

    def close_connections(self):
        for connection in self.connections:
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)

    def stop(self):
        self.shutdown()
        self.close_connections()
        self.server_close()


class FakeClusterTest(unittest.TestCase):
    client_class = kvd.Client

    def start_nodes(self, count, *script):
        """Starts nodes that share one script and one list of requests."""
        nodes = [FakeNode() for _ in range(count)]
        self.script, self.requests = list(script or [STORED]), []
        for node in nodes:
            node.ring, node.script, node.requests = make_ring(nodes), self.script, self.requests
            self.addCleanup(node.stop)
        return nodes

    def connect(self, nodes, **options):
        client = self.client_class([node.address for node in nodes], **options)
        self.addCleanup(client.close)
        return client

    def scripted_client(self, *script, **options):
        return self.connect(self.start_nodes(2, *script), **options)

    def sent(self, header):
        return [request.headers.get(header) for request in self.requests]

    def assert_fails(self, kind, outcome, function, *arguments, **options):
        with self.assertRaises(kvd.Error) as raised:
            function(*arguments, **options)
        self.assertEqual((type(raised.exception), raised.exception.outcome), (kind, outcome))
        return raised.exception
