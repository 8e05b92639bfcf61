"""Access to the cluster that tests/tests/api/python_library.rs has started."""

import contextlib
import json
import os
import re
import signal
import subprocess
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


def fetch(node, path):
    with _opener.open(f"http://{node}{path}", timeout=WAIT_S) as response:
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
    def connect(self, seeds=NODES[0], keyspace="plain", timeout=WAIT_S, **options):
        client = kvd.Client(seeds, keyspace, timeout=timeout, **options)
        self.addCleanup(client.close)
        return client

    def connect_to_all(self, *arguments, **options):
        client = self.connect(*arguments, **options)
        eventually(lambda: len(client.discover()) == len(NODES))
        return client
