"""Many callers of one client: the queues for connections, updates and locks."""

import asyncio
import os
import threading
import unittest
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import kvd
from asyncio_adapter import AdaptedClient
from fake_node import FOUND, FREEZE, STORED, FakeClusterTest, eventually, failure
from test_watch_and_lock import HELD, changes, granted

CALLERS = 20


class Register:
    """A script that implements one linearizable key."""

    def __init__(self):
        self.value, self.revision, self._changed = None, 0, threading.Condition()

    def __call__(self, request):
        with self._changed:
            context, headers = f"kvc1.{self.revision}", request.headers
            if "/watch/" in request.path:
                self._changed.wait_for(lambda: request.query.get("cursor") != str(self.revision))
                return changes(str(self.revision), k=self.value and self.value.decode())
            if request.method == "GET":
                return 200, {"Kvd-Context": context}, self.value or b""
            is_taken = "If-None-Match" in headers and self.value is not None
            if is_taken or headers.get("Kvd-Context", context) != context:
                return HELD
            self.value, self.revision = request.body or None, self.revision + 1
            self._changed.notify_all()
            return granted(self.revision)


def append(values):
    return values[0] + b"x"


def count_waiters(queues):
    return sum(len(queue.waiters) for queue in queues._state.get().queues.copy().values())


class RegisterTest(FakeClusterTest):
    def start(self, *script):
        self.register = Register()
        nodes = self.start_nodes(1, *script, self.register)
        client = self.connect(nodes, timeout=3600)
        self.queues = client._scope.cluster.queues
        return client

    def submit(self, count, function, *arguments):
        executor = ThreadPoolExecutor(count)
        self.addCleanup(executor.shutdown, wait=False)
        return [executor.submit(function, *arguments) for _ in range(count)]

    def blocked(self, reply):
        """Returns a script entry that replies after `self.unblock` is set."""
        self.unblock = unblock = threading.Event()
        self.addCleanup(unblock.set)
        return lambda _: unblock.wait(60) and reply


class ContentionTest(RegisterTest):
    def test_updates_of_one_key_do_not_conflict(self):
        client = self.start()
        for call in self.submit(CALLERS, client.update, "k", append):
            call.result(60)
        self.assertEqual((len(self.register.value), len(self.requests)), (CALLERS, 2 * CALLERS))
        self.assertEqual(self.queues._state.get().queues, {})

    def test_update_that_times_out_in_the_queue_is_not_applied(self):
        client = self.start(self.blocked(FOUND))
        self.submit(2, client.update, "k", append)
        eventually(lambda: self.requests and count_waiters(self.queues) == 1)
        brief = client.keyspace(timeout=0.05)
        with mock.patch("kvd._keyspace._UPDATE_STALL_SHARE", 1000):
            self.assert_fails(kvd.Unavailable, kvd.Outcome.NOT_APPLIED, brief.update, "k", append)
        self.assertEqual(len(self.requests), 1)

    def test_lock_traffic_is_linear_in_the_waiters(self):
        client, holders = self.start(), []

        def hold():
            with client.lock("k", 600) as lock:
                holders.append(lock.token)

        with client.lock("k", 600):
            calls = self.submit(CALLERS, hold)
            eventually(lambda: count_waiters(self.queues) == CALLERS - 1)
            self.assertFalse(client.lock("k", 600).acquire(wait=0.01))
        for call in calls:
            call.result(60)
        self.assertEqual(holders, sorted(set(holders)))
        self.assertLessEqual(len(self.requests), 5 * (CALLERS + 1))
        self.assertEqual(self.queues._state.get().queues, {})

    def test_failure_of_the_first_lock_waiter_makes_all_waiters_try(self):
        denied, together = failure(403, "NOT_PERMITTED"), threading.Barrier(3, timeout=60)
        client = self.start(self.blocked(denied), *[lambda _: (together.wait(), denied)[1]] * 3)
        calls = self.submit(4, lambda: client.lock("k").acquire())
        eventually(lambda: count_waiters(self.queues) == 3)
        self.unblock.set()
        self.assertEqual([type(call.exception(60)) for call in calls], [kvd.AccessDenied] * 4)


class AsyncContentionTest(ContentionTest):
    client_class = AdaptedClient


class ThreadTest(RegisterTest):
    def update_with_nested_call(self, client, nested):
        pending = [nested]

        def change(values):
            while pending:
                pending.pop()()
            return append(values)

        [call] = self.submit(1, client.update, "k", change)
        return call.result(60)

    def test_callback_can_update_its_own_key(self):
        client = self.start()
        value = self.update_with_nested_call(client, lambda: client.update("k", append))
        self.assertEqual(value, b"xx")

    @mock.patch("kvd._keyspace._UPDATE_STALL_SHARE", 1e-5)
    def test_callback_can_wait_for_an_update_in_another_thread(self):
        client = self.start()
        value = self.update_with_nested_call(
            client, lambda: self.submit(1, client.update, "k", append)[0].result(60)
        )
        self.assertEqual(value, b"xx")

    def test_child_process_does_not_wait_for_the_updates_of_its_parent(self):
        client = self.start(self.blocked(FOUND))
        self.submit(1, client.update, "k", append)
        eventually(lambda: self.requests)
        with mock.patch("os.getpid", return_value=os.getpid() + 1):
            self.assertEqual(self.submit(1, client.update, "k", append)[0].result(60), b"x")


class BurstTest(FakeClusterTest, unittest.IsolatedAsyncioTestCase):
    def connect(self, nodes, **options):
        seeds = [node.address for node in nodes]
        client = kvd.AsyncClient(seeds, timeout=3600, max_connections=1, direct=False, **options)
        self.addAsyncCleanup(client.close)
        return client

    async def occupy_connection(self, client):
        loop, received = asyncio.get_running_loop(), asyncio.Event()
        self.script.insert(0, lambda _: loop.call_soon_threadsafe(received.set) and FREEZE)
        call = asyncio.create_task(client.get("k"))
        self.addCleanup(call.cancel)
        await asyncio.wait_for(received.wait(), 60)
        return call

    @mock.patch("kvd._call._FAILOVER_WAITERS_MAX", 0)
    async def test_request_in_a_long_queue_waits_once_and_is_not_applied(self):
        client = self.connect(self.start_nodes(1))
        await self.occupy_connection(client)
        cluster, brief = client._scope.cluster, client.keyspace(timeout=0.3)
        with mock.patch.object(cluster, "choose_nodes", wraps=cluster.choose_nodes) as choose:
            puts = (brief.put("k", "v") for _ in range(CALLERS))
            errors = await asyncio.gather(*puts, return_exceptions=True)
        outcomes = {(type(error), error.outcome) for error in errors}
        self.assertEqual(outcomes, {(kvd.Unavailable, kvd.Outcome.NOT_APPLIED)})
        self.assertLessEqual(choose.call_count, CALLERS)
        self.assertEqual(len(self.requests), 1)

    async def test_queued_requests_leave_a_node_that_has_failed(self):
        first, second = self.start_nodes(2, STORED)
        second.requests, second.is_frozen = [], True
        client = self.connect([first, second])
        blocker = await self.occupy_connection(client)
        puts = asyncio.gather(*(client.put("k", "v") for _ in range(CALLERS)))
        await asyncio.sleep(0)
        first.is_frozen, second.is_frozen = True, False
        cluster = client._scope.cluster
        cluster.mark_down(cluster._seeds[0], "frozen")
        blocker.cancel()
        await asyncio.wait_for(puts, 60)
        self.assertEqual(len(second.requests), CALLERS)

    async def test_cancellation_at_any_step_leaves_no_queue_behind(self):
        client = self.connect(self.start_nodes(1, lambda it: STORED if it.body else FOUND))
        for steps in range(30):
            calls = [asyncio.create_task(client.update("k", append)) for _ in range(3)]
            for call in calls[:2]:
                for _ in range(steps):
                    await asyncio.sleep(0)
                call.cancel()
            self.assertEqual(await asyncio.wait_for(calls[2], 60), b"valuex")
        self.assertEqual(client._scope.cluster.queues._state.get().queues, {})
