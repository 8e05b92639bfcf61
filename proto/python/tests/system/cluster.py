"""Access to the cluster that tests/tests/api/python_library.rs has started."""

import contextlib
import json
import os
import re
import signal
import socket
import subprocess
import sys
import time
import unittest
import urllib.request
from pathlib import Path

import kvd

NODES = os.environ["TEST_NODES"].split(",")
PIDS = dict(zip(NODES, map(int, os.environ["TEST_PIDS"].split(",")), strict=True))
EU, US = NODES[:4], NODES[4:]

WAIT_S = 60

_opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))


def fetch(node, path, **options):
    request = urllib.request.Request(f"http://{node}{path}", **options)
    with _opener.open(request, timeout=WAIT_S) as response:
        return response.read().decode()


def locate(keyspace, key, count):
    """Returns the addresses of a key's first `count` replicas, as the cluster computes them."""
    command = [os.environ["TEST_KVCTL"], "--endpoint", NODES[0], "-o", "json", "-k", keyspace]
    output = subprocess.run([*command, "locate", key], check=True, capture_output=True).stdout
    return [node["address"] for node in json.loads(output)["data"]["preference"][:count]]


def count_requests(keyspace):
    """Returns the number of requests that each node has received from clients."""
    pattern = re.compile(rf'^kvd_requests_total{{.*keyspace="{keyspace}".*}} (\d+)', re.MULTILINE)
    return {node: sum(map(int, pattern.findall(fetch(node, "/metrics")))) for node in NODES}


def find_receivers(keyspace, action):
    """Returns the nodes to which `action` sends requests."""
    before = count_requests(keyspace)
    action()
    return [node for node, count in count_requests(keyspace).items() if count > before[node]]


def eventually(condition):
    deadline = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.02)


@contextlib.contextmanager
def frozen(node):
    """Stops a node's process, whose connections stay open."""
    pid = PIDS[node]
    os.kill(pid, signal.SIGSTOP)
    try:
        # The node's threads can serve further requests before the signal takes effect.
        eventually(lambda: "State:\tT" in Path(f"/proc/{pid}/status").read_text())
        yield
    finally:
        os.kill(pid, signal.SIGCONT)


class ClusterTest(unittest.TestCase):
    client_class = kvd.Client

    def connect(self, seeds=NODES[0], keyspace="plain", timeout=WAIT_S, **options):
        client = self.client_class(seeds, keyspace, timeout=timeout, **options)
        self.addCleanup(client.close)
        return client

    def connect_to_all(self, *arguments, **options):
        client = self.connect(*arguments, **options)
        eventually(lambda: len(client.discover()) == len(NODES))
        return client

    def start_server(self, arguments):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            server = subprocess.Popen(
                [sys.executable, *(it.format(fd=listener.fileno()) for it in arguments)],
                cwd=Path(__file__).parent,
                env={**os.environ, "TEST_SEED": NODES[0]},
                stdin=subprocess.DEVNULL,
                pass_fds=[listener.fileno()],
                start_new_session=True,
            )
            self.addCleanup(server.wait)
            self.addCleanup(os.killpg, server.pid, signal.SIGKILL)
            return f"127.0.0.1:{listener.getsockname()[1]}"
