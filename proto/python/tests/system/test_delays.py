"""An attempt that reaches its node late must not replace a later write."""

import itertools

from cluster import EU, WAIT_S, ClusterTest
from relay import Relay


class DelayTest(ClusterTest):
    def test_delayed_attempt_does_not_replace_a_later_write(self):
        writes = {
            "delayed-put": lambda client, key: client.put(key, "earlier"),
            "delayed-delete": lambda client, key: client.delete(key),
            "delayed-batch": lambda client, key: client.put_many({key: "earlier"}),
        }
        for keyspace, key in itertools.product(["newest", "plain"], writes):
            with self.subTest(keyspace=keyspace, key=key), Relay(EU[0]) as relay:
                client = self.connect(relay.address, keyspace, direct=False)
                relay.holds_next_write = True
                writes[key](client, key)
                client.put(key, "later")
                relay.release(WAIT_S)
                self.assertEqual(client.get(key), b"later")
