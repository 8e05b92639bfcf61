"""The asyncio client: cancellation, and the tests that it shares with the blocking client."""

import asyncio
import inspect
import itertools
import threading
import unittest
from unittest import mock

import kvd
import test_connections
import test_retries
import test_sick_nodes
import test_watch_and_lock
import test_windows
from asyncio_adapter import AdaptedClient
from fake_node import FOUND, FREEZE, STORED, FakeClusterTest, lines
from test_watch_and_lock import changes, granted


class SharedTest(
    test_connections.DiscoveryTest,
    test_connections.ExchangeTest,
    test_retries.SingleWriteTest,
    test_retries.BatchTest,
    test_sick_nodes.SickNodeTest,
    test_watch_and_lock.WatchTest,
    test_watch_and_lock.LockTest,
    test_windows.WindowTest,
):
    client_class = AdaptedClient


class InterfaceTest(FakeClusterTest):
    def test_both_clients_have_the_same_methods_and_parameters(self):
        def describe(kind):
            methods = inspect.getmembers(kind, inspect.isfunction)
            return {
                name: inspect.signature(it).parameters for name, it in methods if name[0] != "_"
            }

        for name in ["Client", "Keyspace", "Lock", "Watch"]:
            self.assertEqual(describe(getattr(kvd, name)), describe(getattr(kvd, "Async" + name)))

    def test_blocking_client_hides_its_coroutines(self):
        self.assertNotIsInstance(mock.Mock(kvd.Client).put, mock.AsyncMock)
        client = self.scripted_client(FOUND)
        self.assertRaises(StopIteration, client.update, "k", lambda _: next(iter([])))

    def test_second_event_loop_is_rejected(self):
        client = kvd.AsyncClient(self.start_nodes(1)[0].address)
        asyncio.run(client.close())
        self.assertRaisesRegex(RuntimeError, "another event loop", asyncio.run, client.get("k"))


class CancellationTest(FakeClusterTest, unittest.IsolatedAsyncioTestCase):
    def connect(self, nodes, **options):
        # No attempt times out, so only cancellation can end a request without a response.
        seeds = [node.address for node in nodes]
        client = kvd.AsyncClient(seeds, timeout=3600, max_connections=1, direct=False, **options)
        self.addAsyncCleanup(client.close)
        return client

    async def cancel_in_flight(self, call, reply=FREEZE):
        """Cancels `call` after the node has received its request, and before the node replies."""
        task, is_cancelled = asyncio.ensure_future(call), threading.Event()

        def respond(_request):
            task.get_loop().call_soon_threadsafe(task.cancel)
            is_cancelled.wait(60)
            return reply

        self.script.insert(0, respond)
        await asyncio.wait([task], timeout=60)
        is_cancelled.set()
        self.assertTrue(task.cancelled())

    async def test_cancelled_write_retires_its_client_id_or_session(self):
        for keyspace, reply, write in [
            ("default", STORED, lambda it: it.put("k", "v")),
            ("exact", STORED, lambda it: it.put("k", "v")),
            ("default", lines({"context": "kvc1."}), lambda it: it.delete_many(["k"])),
        ]:
            [node] = self.start_nodes(1, reply)
            node.ring_headers = {"Kvd-Time": 0}
            client = self.connect([node], keyspace=keyspace)
            await client.discover()
            await write(client)
            await self.cancel_in_flight(write(client))
            await write(client)
            before, cancelled, after = (it[:12] for it in self.sent("Kvd-Request-Id"))
            self.assertEqual(before, cancelled)
            self.assertNotEqual(cancelled, after)

    async def test_cancellation_at_any_step_leaks_no_slot_response_or_task(self):
        tasks = asyncio.all_tasks()
        [node] = self.start_nodes(1, lambda it: (200, FOUND[1], it.path[-1].encode()))
        async with self.connect([node]) as client:
            for steps in range(40):
                calls = [asyncio.create_task(client.get(key)) for key in "abc"]
                for call in calls[:2]:
                    for _ in range(steps):
                        await asyncio.sleep(0)
                    call.cancel()
                self.assertEqual(await asyncio.wait_for(calls[2], 60), b"c")
        self.assertEqual(asyncio.all_tasks(), tasks)

    async def test_cancellation_lets_the_client_detect_a_frozen_node(self):
        [node] = self.start_nodes(1)
        client, is_down = self.connect([node]), asyncio.Event()
        await client.discover()
        await self.cancel_in_flight(client.get("k"))
        node.is_frozen = True
        with (
            mock.patch("kvd._cluster._PROBE_TIMEOUT_S", 0.01),
            mock.patch("kvd._node.Node.mark_down", lambda _: is_down.set()),
        ):
            call = asyncio.create_task(client.get("k"))
            await asyncio.wait_for(is_down.wait(), 60)
            call.cancel()

    async def test_cancelled_watch_resumes_at_its_cursor(self):
        change = changes("2", k="new")
        watch = self.scripted_client(changes("1", reset=True, k="old"), change).watch("k")
        await anext(watch)
        await self.cancel_in_flight(anext(watch), change)
        self.assertEqual((await anext(watch)).value, b"new")
        self.assertEqual([it.query.get("cursor") for it in self.requests], [None, "1", "1"])

    async def test_cancelled_acquisition_is_released(self):
        async with self.scripted_client() as client:
            lock = client.lock("k", 600)
            await self.cancel_in_flight(lock.acquire(), granted(7))
        self.assertEqual([it.method for it in self.requests], ["PUT", "DELETE"])
        self.assertEqual(self.sent("If-Match"), [None, '"kvc1.7"'])

    async def test_cancellation_at_any_step_releases_the_lock(self):
        async def hold(lock):
            async with lock:
                await asyncio.sleep(0)

        nodes = self.start_nodes(1, granted(7))
        for steps in itertools.count():
            self.requests.clear()
            async with self.connect(nodes) as client:
                lock = client.lock("k", 600)
                task = asyncio.create_task(hold(lock))
                for _ in range(steps):
                    await asyncio.sleep(0)
                was_running = task.cancel()
                await asyncio.wait([task])
                self.assertFalse(lock.held)
            self.assertIn([request.method for request in self.requests], ([], ["PUT", "DELETE"]))
            if not was_running:
                break

    async def test_cancelled_release_is_completed(self):
        async def hold():
            async with client.lock("k", 600):
                asyncio.current_task().cancel()

        async with self.scripted_client(granted(7), STORED) as client:
            with self.assertRaises(asyncio.CancelledError):
                await asyncio.create_task(hold())
        self.assertEqual([it.method for it in self.requests], ["PUT", "DELETE"])
