"""Watches and locks, with the responses that a real cluster produces only rarely."""

import threading
from unittest import mock

import kvd
from fake_node import DISCONNECT, FREEZE, STORED, FakeClusterTest, eventually, failure

HELD = failure(412, "CONDITION_FAILED", "not_applied", value="other", context="kvc1.theirs")
TRUNCATED = failure(400, "CONTEXT_MISMATCH", "not_applied")


def changes(cursor, reset=False, more=False, **values):
    items = [{"key": key, "values": [{"value": it}] if it else []} for key, it in values.items()]
    return 200, {}, {"reset": reset, "more": more, "cursor": cursor, "items": items}


def granted(revision):
    return 204, {"Kvd-Context": f"kvc1.{revision}", "Kvd-Revision": revision}, b""


def held_by_sender(request):
    value = request.body.decode()
    return failure(412, "CONDITION_FAILED", "not_applied", value=value, context="kvc1.own")


class WatchTest(FakeClusterTest):
    def test_watch_resumes_and_reports_keys_that_a_snapshot_omits(self):
        client = self.scripted_client(
            changes("1", reset=True, a="1", b="1"),
            DISCONNECT,
            changes("2", reset=True, more=True, c="2"),
            changes("3", a="2"),
        )
        watch = client.watch(prefix="group/")
        polls = [[(entry.key, entry.value) for entry in watch.poll()] for _ in range(2)]
        self.assertEqual(polls[0], [(b"a", b"1"), (b"b", b"1")])
        self.assertEqual(polls[1], [(b"c", b"2"), (b"a", b"2"), (b"b", None)])
        self.assertEqual([it.query.get("cursor") for it in self.requests], [None, "1", "1", "2"])

    def test_long_poll_leaves_the_pool_free_and_is_ended_by_close(self):
        [node] = self.start_nodes(1, changes("1", reset=True), FREEZE, STORED)
        client = self.connect([node], max_connections=1, timeout=3600)
        watch, seen = client.watch("k"), []
        reader = threading.Thread(target=lambda: seen.extend(it.value for it in watch))
        reader.start()
        eventually(lambda: len(self.script) == 1)
        client.put("k", "v")
        watch.close()
        reader.join(60)
        self.assertEqual((reader.is_alive(), seen), (False, [None]))


class LockTest(FakeClusterTest):
    def test_waiter_watches_instead_of_polling(self):
        client = self.scripted_client(
            HELD, changes("1", reset=True, k="other"), changes("2", k=None), granted(9), STORED
        )
        with client.lock("k", 600) as lock:
            self.assertEqual(lock.token, 9)
        requests = [(it.method, it.path.split("/")[2]) for it in self.requests]
        watch = ("GET", "watch")
        self.assertEqual(requests, [("PUT", "kv"), watch, watch, ("PUT", "kv"), ("DELETE", "kv")])
        self.assertEqual(self.sent("If-Match")[-1], '"kvc1.9"')

    def test_unacknowledged_acquisition_is_taken_over(self):
        client = self.scripted_client(
            DISCONNECT, held_by_sender, held_by_sender, granted(5), STORED
        )
        with client.lock("k", 600, wait=0) as lock:
            self.assertEqual(lock.token, 5)
        self.assertEqual(self.sent("If-Match")[3], '"kvc1.own"')

    def test_failed_takeovers_end_with_the_other_holder(self):
        lock = self.scripted_client(held_by_sender, held_by_sender, HELD).lock("k", 600)
        self.assertFalse(lock.acquire(wait=0))

    def test_loss_is_reported_when_the_client_is_closed(self):
        client = self.scripted_client(granted(1))
        lock = client.lock("k", 600)
        lock.acquire()
        with self.assertLogs("kvd", "WARNING"):
            client.close()
            self.assertRaises(kvd.LockLost, lock.check)
            self.assertTrue(lock.lost.wait(60))

    def test_release_after_a_truncation_reports_the_loss(self):
        lock = self.scripted_client(granted(1), TRUNCATED).lock("k", 600)
        lock.acquire()
        self.assertRaises(kvd.LockLost, lock.release)

    def test_renewal_after_a_truncation_reports_the_loss(self):
        lock = self.scripted_client(granted(1), TRUNCATED).lock("k", 600)
        with mock.patch("kvd._lock._RENEWAL_SHARE", 0), self.assertLogs("kvd", "WARNING") as logs:
            lock.acquire()
            eventually(lambda: logs.records)
        self.assertFalse(lock.held)

    def test_acquisition_that_was_overwritten_is_not_held(self):
        lock = self.scripted_client(DISCONNECT, STORED, HELD).lock("k", 600)
        self.assertFalse(lock.acquire(wait=0))

    def test_lease_is_measured_from_the_first_attempt(self):
        clock = [0]

        def after(seconds, reply):
            def respond(_request):
                clock[0] += seconds
                return reply

            return respond

        client = self.scripted_client(after(200, DISCONNECT), after(200, granted(1)), FREEZE)
        with mock.patch("kvd._lock._now", lambda: clock[0]), self.assertLogs("kvd", "WARNING"):
            notified = threading.Event()
            lock = client.lock("k", 1000, on_lost=notified.set)
            lock.acquire()
            clock[0] = 899
            lock.check()
            clock[0] = 900
            self.assertRaises(kvd.LockLost, lock.check)
            self.assertTrue(notified.wait(60) and lock.lost.is_set())
            self.assertRaises(kvd.LockLost, lock.release)

    def test_lease_clock_advances_during_sleep(self):
        for platform, name in [("linux", "CLOCK_BOOTTIME"), ("darwin", "CLOCK_MONOTONIC")]:
            clocks = mock.Mock(spec=["monotonic", "clock_gettime", name])
            with mock.patch("kvd._lock.time", clocks), mock.patch("sys.platform", platform):
                kvd._lock._now()
            clocks.clock_gettime.assert_called_once_with(getattr(clocks, name))
