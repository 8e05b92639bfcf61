"""The retry rules and the reported outcomes, for single writes and batches."""

import json
import pickle

import kvd
from fake_node import DISCONNECT, FOUND, FREEZE, STORED, FakeClusterTest, failure, lines
from kvd._request_ids import borrow_session_request_id

NOT_APPLIED, UNKNOWN = kvd.Outcome.NOT_APPLIED, kvd.Outcome.UNKNOWN
REFUSED = failure(503, "QUORUM_UNMET", "not_applied")
IN_DOUBT = failure(504, "QUORUM_UNMET", "unknown", context="kvc1.pinned")
REJECTED = failure(412, "CONDITION_FAILED", "not_applied")
WRITTEN = {"context": "kvc1.new"}


class SingleWriteTest(FakeClusterTest):
    def test_retry_keeps_the_id_and_pins_the_first_context(self):
        other = failure(504, "QUORUM_UNMET", "unknown", context="kvc1.other")
        client = self.scripted_client(REFUSED, IN_DOUBT, other, STORED)
        self.assertTrue(client.put("k", "v").was_retried)
        self.assertEqual(len(set(self.sent("Kvd-Request-Id"))), 1)
        self.assertEqual(self.sent("Kvd-Retry"), [None, None, "true", "true"])
        self.assertEqual(self.sent("Kvd-Context"), [None, None, "kvc1.pinned", "kvc1.pinned"])
        self.assertFalse(client.put("k", "v").was_retried)
        self.assertNotEqual(*self.sent("Kvd-Request-Id")[-2:])

    def test_client_id_is_replaced_after_a_node_retried_the_put(self):
        retried = (204, STORED[1] | {"Kvd-Retry": "true"}, b"")
        client = self.scripted_client(STORED, retried, STORED)
        for _ in range(3):
            client.put("k", "v")
        first, second, third = (request_id[:16] for request_id in self.sent("Kvd-Request-Id"))
        self.assertEqual(first, second)
        self.assertNotEqual(second, third)

    def test_session_request_ids_increase_until_the_clock_steps_back(self):
        ids = []
        for now_ms in [100_000, 100_000, 1]:
            with borrow_session_request_id(now_ms) as request_id:
                self.assertRegex(request_id, "^[0-9a-f]{12}8000800[0-9a-f]{13}$")
                ids.append(int(request_id, 16))
        self.assertEqual(ids[1], ids[0] + 1)
        self.assertNotEqual(ids[2] >> 80, ids[1] >> 80)

    def test_lost_response_marks_the_retry(self):
        truncated = b"HTTP/1.1 503 X\r\nContent-Length: 9\r\n\r\n{"
        for lost in [DISCONNECT, FREEZE, truncated, b"garbage\r\n", (502, {}, b"<html>")]:
            with self.subTest(lost):
                client = self.scripted_client(lost, STORED, timeout=3 if lost == FREEZE else 30)
                client.delete("k", context="kvc1.mine")
                self.assertEqual(self.sent("Kvd-Retry"), [None, "true"])
                self.assertEqual(self.sent("Kvd-Context"), ["kvc1.mine"] * 2)

    def test_unknown_outcome_is_sticky(self):
        for last in [REFUSED, REJECTED, failure(403, "NOT_PERMITTED", "not_applied")]:
            with self.subTest(last):
                client = self.scripted_client(IN_DOUBT, last, timeout=1)
                self.assert_fails(kvd.OutcomeUnknown, UNKNOWN, client.put, "k", "v")

    def test_request_history_makes_a_rejection_final(self):
        client = self.scripted_client(DISCONNECT, REJECTED, keyspace="exact")
        self.assert_fails(kvd.ConditionFailed, NOT_APPLIED, client.put, "k", "v", if_absent=True)

    def test_unreachable_cluster_reports_not_applied(self):
        [node] = self.start_nodes(1)
        node.is_frozen = True
        client = self.connect([node], timeout=0.2)
        self.assert_fails(kvd.Unavailable, NOT_APPLIED, client.incr, "k")
        self.assert_fails(kvd.Unavailable, None, client.get, "k")

    def test_rejection_is_not_retried_and_survives_pickling(self):
        client = self.scripted_client(failure(413, "VALUE_TOO_LARGE", "not_applied"))
        error = self.assert_fails(kvd.InvalidRequest, NOT_APPLIED, client.put, "k", "v")
        self.assertEqual(len(self.requests), 1)
        self.assertEqual(vars(pickle.loads(pickle.dumps(error))), vars(error))

    def test_increment_in_doubt_is_retried_only_with_a_request_history(self):
        for keyspace in ["default", "new"]:
            nodes = self.start_nodes(2, REFUSED, DISCONNECT, (200, {}, b"7"))
            client = self.connect(nodes, keyspace=keyspace)
            self.assert_fails(kvd.OutcomeUnknown, UNKNOWN, client.incr, "k")
            self.assertEqual(len(self.requests), 2)
        client = self.scripted_client(IN_DOUBT, (200, {}, b"7"), keyspace="exact")
        self.assertEqual(client.incr("k"), 7)
        self.assertEqual(self.sent("Kvd-Retry"), [None, "true"])

    def test_not_found_page_of_a_proxy_is_not_a_missing_key(self):
        client = self.scripted_client((404, {}, b"<html>"))
        self.assert_fails(kvd.InvalidRequest, None, client.get, "k")

    def test_update_does_not_repeat_a_change_that_is_in_doubt(self):
        client = self.scripted_client(FOUND, IN_DOUBT, keyspace="exact")
        calls = []
        self.assert_fails(
            kvd.OutcomeUnknown, UNKNOWN, client.update, "k", lambda it: calls.append(it) or "new"
        )
        self.assertEqual(calls, [[b"value"]])

    def test_update_whose_read_fails_is_not_applied(self):
        client = self.scripted_client(failure(503, "QUORUM_UNMET"), timeout=0.2)
        self.assert_fails(kvd.Unavailable, NOT_APPLIED, client.update, "k", lambda _: "new")


class BatchTest(FakeClusterTest):
    def bodies(self):
        return [[*map(json.loads, request.body.splitlines())] for request in self.requests]

    def test_retried_item_keeps_its_position_and_completed_writes_are_not_repeated(self):
        first = lines(WRITTEN, {"error": IN_DOUBT[2]}, WRITTEN)
        client = self.scripted_client(first, lines(WRITTEN, WRITTEN))
        results = client.batch(kvd.Put(key, "v") for key in "abc")
        self.assertEqual([result.was_retried for result in results], [False, True, False])
        retried = {"key_b64": "Yg==", "value_b64": "dg==", "context": "kvc1.pinned"}
        self.assertEqual(self.bodies()[1], [{"key_b64": "YQ=="}, retried])
        self.assertEqual(self.sent("Kvd-Retry"), [None, "true"])
        self.assertEqual(len(set(self.sent("Kvd-Request-Id"))), 1)

    def test_each_item_has_its_own_sticky_outcome(self):
        first = lines({"error": IN_DOUBT[2]}, {"error": REFUSED[2]})
        client = self.scripted_client(first, failure(403, "NOT_PERMITTED", "not_applied"))
        results = client.batch([kvd.Delete("a"), kvd.Delete("b")])
        self.assertEqual([result.outcome for result in results], [UNKNOWN, NOT_APPLIED])

    def test_retry_does_not_overtake_a_later_write_to_its_key(self):
        client = self.scripted_client(lines({"error": REFUSED[2]}), lines(WRITTEN))
        client.batch([kvd.Put("k", "v"), kvd.Delete("k")])
        self.assertEqual(["delete" in body[0] for body in self.bodies()], [False, False, True])

    def test_oversized_value_does_not_fail_other_items(self):
        def reply(request):
            if len(request.body) > 1 << 20:
                return failure(413, "ARGUMENT_INVALID", "not_applied")
            return lines(*[WRITTEN] * len(request.body.splitlines()))

        rows = {"a": "1", "large": bytes(1 << 20), "b": "2"}
        error = self.assert_fails(
            kvd.BatchError, UNKNOWN, self.scripted_client(reply).put_many, rows
        )
        self.assertEqual([key for key, _ in error.failures], [b"large"])

    def test_outage_stops_an_endless_stream(self):
        # On a busy machine, the deadline can expire during an attempt, whose outcome is unknown.
        for _ in range(5):
            client = self.scripted_client(REFUSED, timeout=1)
            pairs = ((str(number), "v") for number in range(10**12))
            with self.assertRaises(kvd.BatchError) as raised:
                client.put_many(pairs)
            error = raised.exception
            if error.outcome != UNKNOWN:
                break
        self.assertEqual(error.outcome, NOT_APPLIED)
        self.assertEqual(len(error.failures), error.consumed)
        self.assertEqual(next(pairs)[0], str(error.consumed))
        self.assertEqual(len(set(self.sent("Kvd-Request-Id"))), 1)
