"""Exceptions that a signal handler raises while a lock is being acquired or released."""

import asyncio
import contextlib
import gc
import itertools
import os
import sys
import threading
import time
import warnings
from unittest import mock

import kvd
from fake_node import FakeClusterTest, eventually
from test_watch_and_lock import granted

LIBRARY = os.path.dirname(kvd.__file__)
WAIT_S = 60


class TimeLimit(Exception):
    pass


class Interrupter:
    """A profile function that raises TimeLimit at one point in the library, and keeps the error.

    CPython runs signal handlers at the start of a function and after a call of a C function.
    """

    def __init__(self, point, path=LIBRARY):
        self._point, self._path, self._points = point, path, itertools.count()
        self.error = None

    def __call__(self, frame, event, _argument):
        is_library = frame.f_code.co_filename.startswith(self._path)
        if is_library and event in ("call", "c_return") and next(self._points) == self._point:
            self.error = TimeLimit()
            raise self.error


def interrupt_at(point, function):
    """Runs `function` and returns the TimeLimit raised at `point`, or None if it ended earlier."""
    interrupter = Interrupter(point)
    with contextlib.suppress(TimeLimit):
        sys.setprofile(interrupter)
        function()
    sys.setprofile(None)
    return interrupter.error


def find_renewals():
    return {thread for thread in threading.enumerate() if thread.name == "kvd-lock-renewal"}


class InterruptionTest(FakeClusterTest):
    def setUp(self):
        self.nodes = self.start_nodes(1, granted(1))
        stack = contextlib.ExitStack()
        self.addCleanup(stack.close)
        self.addCleanup(gc.collect)
        # A lease cannot lapse while the clock stands still, so only the library can end a renewal.
        stack.enter_context(mock.patch("kvd._lock._now", lambda: 0))
        stack.enter_context(mock.patch("sys.unraisablehook"))  # for interrupted finalizers
        stack.enter_context(mock.patch("asyncio.log.logger.disabled", True))  # and tasks
        stack.enter_context(warnings.catch_warnings())
        warnings.simplefilter("ignore")  # about abandoned coroutines and sockets

    def check_every_point(self, use):
        earlier_renewals, on_lost = find_renewals(), mock.Mock()
        errors = []  # their tracebacks keep the locks alive
        for point in itertools.count():
            client = self.connect(self.nodes, direct=False)
            lock = client.lock("k", 0.3, wait=WAIT_S, on_lost=on_lost)
            error = interrupt_at(point, lambda lock=lock: use(lock))
            if error is None:
                break
            errors.append(error)
            self.assertFalse(lock.held, f"the lock is held after an interruption at point {point}")

            started = time.monotonic()
            with lock:
                self.assertLess(time.monotonic() - started, WAIT_S)
            self.nodes[0].close_connections()
        self.assertGreater(len(errors), 100)
        eventually(lambda: find_renewals() <= earlier_renewals)
        on_lost.assert_not_called()

    def test_interrupted_block_stops_the_renewal(self):
        def use(lock):
            with lock:
                pass

        self.check_every_point(use)

    def test_interrupted_acquisition_stops_the_renewal(self):
        def use(lock):
            lock.acquire()
            sys.setprofile(None)
            lock.release()

        self.check_every_point(use)

    def check_every_async_point(self, use, first_point=0):
        async def interrupt(interrupter):
            async with kvd.AsyncClient(self.nodes[0].address, direct=False) as client:
                lock = client.lock("k", 0.03)
                try:
                    await use(lock, lambda: sys.setprofile(interrupter))
                except (TimeLimit, kvd.LockLost):  # interrupting a background job loses the lock
                    self.assertIsNotNone(interrupter.error)
                finally:
                    sys.setprofile(None)

                self.assertFalse(lock.held)
                for task in asyncio.all_tasks():
                    if task.get_name() == "kvd-lock-renewal":
                        await asyncio.wait([task], timeout=WAIT_S)
                        self.assertTrue(task.done(), "the lock is still being renewed")

        for point in itertools.count(first_point):
            interrupter = Interrupter(point, os.path.join(LIBRARY, "_lock.py"))
            asyncio.run(interrupt(interrupter))
            if interrupter.error is None:
                break
        self.assertGreater(point, 10)
        self.assertIn("DELETE", [request.method for request in self.requests])

    def test_interrupted_async_exit_stops_the_renewal(self):
        async def use(lock, start_interrupting):
            async with lock:
                start_interrupting()

        self.check_every_async_point(use)

    def test_interrupted_async_release_stops_the_renewal(self):
        async def use(lock, start_interrupting):
            await lock.acquire()
            start_interrupting()
            await lock.release()

        self.check_every_async_point(use, first_point=1)  # see the next test for the first point

    def test_release_that_never_started_can_be_repeated(self):
        lock = self.connect(self.nodes).lock("k", 600)
        lock.acquire()
        self.assertIsNotNone(interrupt_at(0, lock.release))
        self.assertTrue(lock.held)
        lock.release()
        self.assertEqual([request.method for request in self.requests], ["PUT", "DELETE"])

    def test_lock_without_references_is_renewed(self):
        self.connect(self.nodes).lock("k", 0.03).acquire()
        gc.collect()
        self.requests.clear()
        eventually(lambda: len(self.requests) > 2)

    def test_async_lock_can_be_entered_without_a_with_statement(self):
        async def use():
            async with kvd.AsyncClient(self.nodes[0].address, direct=False) as client:
                lock = client.lock("k", 600)
                self.assertTrue(hasattr(lock, "__aexit__"))
                async with contextlib.AsyncExitStack() as stack:
                    self.assertTrue((await stack.enter_async_context(lock)).held)

        asyncio.run(use())
        self.assertEqual([request.method for request in self.requests], ["PUT", "DELETE"])

    def test_rejected_second_entry_keeps_the_lock(self):
        with self.connect(self.nodes).lock("k", 600) as lock:
            with self.assertRaises(RuntimeError), lock:
                pass
            self.assertRaises(RuntimeError, lock.acquire)
            self.assertTrue(lock.held)

    def test_lock_can_be_entered_without_a_with_statement(self):
        lock = self.connect(self.nodes).lock("k", 600)
        self.assertTrue(hasattr(lock, "__exit__"))
        with contextlib.ExitStack() as stack:
            self.assertTrue(stack.enter_context(lock).held)
        self.assertEqual([request.method for request in self.requests], ["PUT", "DELETE"])
