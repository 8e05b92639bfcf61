"""Failover from a region that contains all seeds."""

import contextlib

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
