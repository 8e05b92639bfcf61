"""Avoidance of sick nodes, and hedged gets."""

from fake_node import FOUND, FREEZE, STORED, FakeClusterTest, eventually

KEYS = [f"key{number}" for number in range(30)]


class SickNodeTest(FakeClusterTest):
    def start_pair(self, reply):
        nodes = self.start_nodes(2)
        for node in nodes:
            node.requests, node.script = [], [reply]
        client = self.connect(nodes, timeout=600)
        return client, *nodes

    def test_sick_node_is_avoided_until_it_recovers_or_is_needed(self):
        client, sick, healthy = self.start_pair(STORED)

        def count_puts_to_sick_node():
            sick.requests.clear()
            for key in KEYS:
                client.put(key, "v")
            return len(sick.requests)

        def set_health(headers):
            sick.ring_headers, sick.script = headers, [(204, STORED[1] | headers, b"")]

        eventually(lambda: 0 < count_puts_to_sick_node() < len(KEYS))
        set_health({"Kvd-Avoid-Percent": "100"})
        eventually(lambda: count_puts_to_sick_node() == 0)
        set_health({})
        eventually(lambda: count_puts_to_sick_node() > 0)
        set_health({"Kvd-Avoid-Percent": "100"})
        healthy.stop()
        self.assertEqual(count_puts_to_sick_node(), len(KEYS))

    def test_slow_get_is_answered_by_another_replica(self):
        client, slow, fast = self.start_pair(FOUND)
        eventually(lambda: [client.get(key) for key in KEYS] and slow.requests and fast.requests)
        for key in KEYS * 4:
            client.get(key)
        key = slow.requests[-1].path.rpartition("/")[2]
        slow.script = [FREEZE]
        fast.requests.clear()
        self.assertEqual(client.get(key), b"value")
        self.assertEqual(len(fast.requests), 1)
