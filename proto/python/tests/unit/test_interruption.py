"""Exceptions that a signal handler raises while a lock is being acquired or released."""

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


def interrupt_at(point, function):
    """Runs `function` and returns the TimeLimit raised at `point`, or None if it ended earlier.

    CPython runs signal handlers at the start of a function and after a call of a C function.
    """
    points, error = itertools.count(), None

    def profile(frame, event, _argument):
        nonlocal error
        is_library = frame.f_code.co_filename.startswith(LIBRARY)
        if is_library and event in ("call", "c_return") and next(points) == point:
            error = TimeLimit()
            raise error

    with contextlib.suppress(TimeLimit):
        sys.setprofile(profile)
        function()
    sys.setprofile(None)
    return error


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
