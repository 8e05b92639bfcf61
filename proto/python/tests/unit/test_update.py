"""The TTL that an update writes."""

from unittest import mock

from fake_node import FOUND, STORED, FakeClusterTest, failure


def siblings(*expiries):
    values = [{"value": "v", "expires_at_ms": it} for it in expiries]
    return 409, FOUND[1], failure(409, "SEVERAL_VALUES", values=values)[2]


class UpdateTest(FakeClusterTest):
    def update(self, *script):
        with mock.patch("kvd._cluster.Cluster.estimate_time_ms", return_value=999):
            self.scripted_client(*script, STORED).update("k", lambda _: "v", ttl=7, keep_ttl=True)

    def test_merged_value_expires_with_the_last_sibling(self):
        for expiries, ttl in [([3000, 9000], "8000ms"), ([3000, None], "0"), ([5, 1000], "1ms")]:
            self.update(siblings(*expiries))
            self.assertEqual(self.sent("Kvd-Ttl"), [None, ttl])

    def test_older_node_receives_the_remaining_time(self):
        found = (200, FOUND[1] | {"Kvd-Revision": 1, "Kvd-Expires-At-Ms": 3000}, b"v")
        older = failure(400, "ARGUMENT_INVALID", "not_applied", what="unknown header kvd-keep-ttl")
        self.update(found, older)
        self.assertEqual(self.sent("Kvd-Keep-Ttl"), [None, "true", None])
        self.assertEqual(self.sent("Kvd-Ttl"), [None, None, "2000ms"])
