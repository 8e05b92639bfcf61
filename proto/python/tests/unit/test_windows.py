"""Write windows: which attempts have one, and how a call reacts to their failures."""

import time

from fake_node import DISCONNECT, FOUND, STORED, FakeClusterTest, failure, lines

EXPIRED = failure(429, "OVERLOADED", "not_applied", what="the write window has expired")[2]


class WindowTest(FakeClusterTest):
    def client_with_clock(self, *script):
        [node] = self.start_nodes(1, *script)
        node.ring_headers = {"Kvd-Time": 0}
        client = self.connect([node], timeout=60, direct=False)
        client.discover()
        node.ring_headers = {}  # a background probe must not reset the clock
        return client

    def test_only_writes_that_could_replace_later_ones_have_a_window(self):
        client = self.client_with_clock(FOUND, STORED)
        client.get("k")
        client.put("k", "v", if_absent=True)
        client.keyspace("exact").put("k", "v")
        client.put("k", "v")
        *others, not_after = self.sent("Kvd-Not-After")
        self.assertEqual(others, [None] * 3)
        self.assertTrue(900 < int(not_after) < 200_000, not_after)

    def test_success_waits_for_the_window_of_an_attempt_without_a_response(self):
        for lost in [DISCONNECT, (502, {}, b"")]:
            client, started = self.client_with_clock(lost, STORED), time.monotonic()
            client.put("k", "v")
            self.assertGreaterEqual(time.monotonic() - started, 1)

    def test_retry_starts_after_the_window_of_the_lost_attempt(self):
        for kind in ["newest", "siblings"]:
            [node] = self.start_nodes(1, DISCONNECT, STORED)
            node.ring["keyspaces"][0]["kind"] = kind
            node.ring_headers = {"Kvd-Time": 0}
            client = self.connect([node], timeout=60, direct=False)
            client.discover()
            node.ring_headers = {}
            client.put("k", "v")
            first, second = map(int, self.sent("Kvd-Not-After"))
            self.assertGreater(second - first, 990)

    def test_rejection_corrects_the_clock_and_widens_the_window(self):
        self.client_with_clock((429, {"Kvd-Time": 10**9}, EXPIRED), STORED).put("k", "v")
        self.assertGreater(int(self.sent("Kvd-Not-After")[1]), 10**9 + 1900)
        client = self.client_with_clock(lines({"error": EXPIRED}), lines({"context": "kvc1.new"}))
        client.put_many({"k": "v"})
        self.assertGreater(int(self.sent("Kvd-Not-After")[1]), 1900)
