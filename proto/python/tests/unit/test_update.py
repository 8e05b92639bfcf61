"""The TTL that an update writes, and the keyspaces in which it is safe."""

from unittest import mock

import kvd
from fake_node import FOUND, STORED, FakeClusterTest, failure

OLDER_NODE = failure(400, "ARGUMENT_INVALID", "not_applied", what="unknown header kvd-expiry")


def siblings(*expiries):
    values = [{"value": "v", "expires_at_ms": it} for it in expiries]
    return 409, FOUND[1], failure(409, "SEVERAL_VALUES", values=values)[2]


class UpdateTest(FakeClusterTest):
    def test_merged_value_expires_with_the_last_sibling(self):
        for expiries, sent in [([3000, 9000], ("9000", None)), ([3000, None], (None, "0"))]:
            self.scripted_client(siblings(*expiries), STORED).update("k", lambda _: "v")
            self.assertEqual((self.sent("Kvd-Expiry")[1], self.sent("Kvd-Ttl")[1]), sent)

    def test_older_node_receives_the_time_that_remains_by_its_own_clock(self):
        for expiry, least, most in [(1_600_000, 540_000, 599_999), (999_000, 1, 1)]:
            [node] = self.start_nodes(1, siblings(5, expiry), OLDER_NODE, STORED)
            node.ring_headers = {"Kvd-Time": 1_000_000}
            self.connect([node]).update("k", lambda _: "v")
            self.assertIn(int(self.sent("Kvd-Ttl")[2].removesuffix("ms")), range(least, most + 1))

    def test_update_fails_instead_of_using_the_local_clock(self):
        client = self.scripted_client(siblings(5, 9000), OLDER_NODE, STORED)
        self.assertRaises(kvd.InvalidRequest, client.update, "k", lambda _: "v")
        self.assertEqual(len(self.requests), 2)

    def test_keyspace_of_an_unknown_kind_is_not_assumed_to_be_safe(self):
        [node] = self.start_nodes(1, FOUND)
        client, change = self.connect([node]).keyspace("new"), mock.Mock(return_value="v")
        self.assert_fails(kvd.InvalidRequest, kvd.Outcome.NOT_APPLIED, client.update, "k", change)
        change.assert_not_called()

        node.ring["keyspaces"].append({**node.ring["keyspaces"][0], "name": "new"})
        node.ring["version"] += 1
        self.script[:] = [FOUND, STORED]
        self.assertEqual(client.update("k", change), b"v")
