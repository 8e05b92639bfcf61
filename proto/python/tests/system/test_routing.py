"""Routing to replicas, and failover. A request that a replica receives is not forwarded."""

import functools
import socket
import threading
from unittest import mock

from cluster import EU, NODES, US, ClusterTest, count_requests, find_receivers, frozen, locate
from relay import Relay


class RoutingTest(ClusterTest):
    def assert_routed(self, client, key, replicas):
        def use_key():
            client.put(key, "1")
            client.incr(key)
            client.get(key)
            client.delete(key)

        [receiver] = find_receivers(client.name, use_key)
        self.assertIn(receiver, replicas)

    def test_requests_go_to_one_replica_in_the_region_of_the_client(self):
        in_eu, in_us = self.connect_to_all(EU[0]), self.connect_to_all(EU[0], region="us")
        for keyspace, count in [("plain", 4), ("groups", 3), ("remote", 1)]:
            for key in [f"routed{number}/a/b" for number in range(4)]:
                replicas = set(locate(keyspace, key, count))
                self.assert_routed(in_eu.keyspace(keyspace), key, replicas & set(EU) or replicas)
                self.assert_routed(in_us.keyspace(keyspace), key, replicas & set(US))

    def test_group_is_listed_by_a_replica(self):
        client = self.connect_to_all(US[0], "groups")
        for group in ["a/", "b/", "c/", "d/"]:
            [receiver] = find_receivers("groups", functools.partial(list, client.scan(group)))
            self.assertIn(receiver, set(locate("groups", group, 3)) & set(US))

    def test_keys_are_spread_over_the_region(self):
        client, before = self.connect_to_all(), count_requests("plain")
        client.get_many(f"spread{number}" for number in range(2000))
        counts = {node: count - before[node] for node, count in count_requests("plain").items()}
        self.assertEqual([counts[node] for node in US], [0, 0])
        self.assertTrue(all(400 < counts[node] < 600 for node in EU), counts)

    def test_client_behind_nat_uses_its_seed(self):
        connect, blocked, is_over = socket.create_connection, [], threading.Event()
        self.addCleanup(is_over.set)

        def connect_through_nat(address, *arguments):
            # The relay's own connections to the node are inside the private network.
            thread = threading.current_thread()
            if address != relay.server_address and thread is threading.main_thread():
                blocked.append(address)
            elif address != relay.server_address and thread.name == "kvd-probe":
                is_over.wait()
                raise TimeoutError("the gateway dropped the packets")
            return connect(address, *arguments)

        def write_keys():
            with mock.patch("socket.create_connection", connect_through_nat):
                for number in range(40):
                    client.put(f"nat{number}", "v")

        with Relay(EU[1]) as relay:
            client = self.connect(relay.address)
            self.assertEqual(find_receivers("plain", write_keys), [EU[1]])
        self.assertEqual(blocked, [], "a request waited for an advertised address")

    def test_requests_fail_over_from_a_frozen_node(self):
        client = self.connect_to_all(NODES, "locks", timeout=6)
        [node] = find_receivers("locks", lambda: client.incr("failover"))
        with frozen(node):
            self.assertEqual(client.incr("failover"), 2)
            self.assertFalse(client.put("failover", "5").was_retried)
        self.assertEqual(self.connect_to_all(keyspace="locks").get("failover"), b"5")
