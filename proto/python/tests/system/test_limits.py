"""The library waits for a rate limit, and does not retry in a full keyspace."""

import kvd
from cluster import NODES, ClusterTest, eventually, fetch


class LimitTest(ClusterTest):
    def test_batch_above_the_rate_limit_succeeds(self):
        client = self.connect(keyspace="slow", direct=False)
        self.assertEqual(client.put_many({f"k{number}": "v" for number in range(150)}), 150)
        self.assertEqual(client.get("k149"), b"v")

    def test_full_keyspace_rejects_puts(self):
        client = self.connect(keyspace="small", direct=False)
        client.put("k", "v")
        eventually(lambda: 'kvd_keyspace_full{keyspace="small"} 1' in fetch(NODES[0], "/metrics"))
        with self.assertRaises(kvd.KeyspaceFull) as caught:
            client.put("k", "w")
        self.assertIs(caught.exception.outcome, kvd.Outcome.NOT_APPLIED)
        self.assertEqual(client.get("k"), b"v")
        client.delete("k")
