"""Failover from a region that contains all seeds."""

import contextlib
import socket

import kvd
from cluster import NODES, ClusterTest, eventually, find_receivers, frozen


class RegionTest(ClusterTest):
    def test_client_leaves_a_silent_region_and_returns(self):
        home, _without_replicas, other = NODES
        self.connect(home, consistency="each").put("k", "v")
        client = self.connect(home, timeout=3)

        def read():
            with contextlib.suppress(kvd.Unavailable):
                return client.get("k") == b"v"

        eventually(read)
        with frozen(home):
            eventually(read)
            client.keyspace(timeout=60).put("moved", "v")
            self.assertEqual(self.connect(other).get("moved"), b"v")
        eventually(lambda: find_receivers("plain", read) == [home])

    def test_strict_keyspace_leaves_its_region_only_if_that_is_allowed(self):
        home, _without_replicas, other = NODES
        self.connect(home, "strict", consistency="each").put("k", "v")
        closed = socket.socket()
        self.addCleanup(closed.close)
        closed.bind(("127.0.0.1", 0))
        # The region of a proxy that is down is unknown.
        proxy = f"127.0.0.1:{closed.getsockname()[1]}"
        self.assertEqual(self.connect([proxy, other], "strict").get("k"), b"v")
        connected = self.connect([home, other], "strict")
        self.assertEqual(connected.get("k"), b"v")
        with frozen(home):
            clients = [
                connected.keyspace(timeout=3),
                self.connect([home, other], "strict", 3),
                self.connect([home, other], "strict", 3, direct=False),
                self.connect([proxy, other], "strict", 3),
            ]
            for index, client in enumerate(clients):
                with self.subTest(index), self.assertRaises(kvd.Unavailable):
                    client.get("k")
            allowed = self.connect([home, other], "strict", 9, allow_region_failover=True)
            self.assertEqual(allowed.get("k"), b"v")
