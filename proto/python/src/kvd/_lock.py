"""A lock with a lease, following the protocol in docs/guides/locks.md."""

import asyncio
import dataclasses
import functools
import logging
import math
import os
import socket
import sys
import threading
import time
import weakref
from collections.abc import Callable, Coroutine
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from . import _operations
from ._call import Backoff, Scope
from ._encoding import Duration, to_seconds
from ._errors import (
    ConditionFailed,
    Error,
    LockLost,
    LockTimeout,
    Outcome,
    OutcomeUnknown,
    Unavailable,
    is_from_truncation,
    mark_unknown,
)
from ._process import rng
from ._queue import Ticket
from ._runtime import Interrupt, Join
from ._runtime_blocking import run_blocking
from ._watch import WAIT_S, AsyncWatch

E = TypeVar("E", bound=threading.Event | asyncio.Event)

_LEASE_SHARE = 0.9
"""The part of the TTL that the holder relies on. The rest allows for clock drift and scheduling."""

_RENEWAL_SHARE = 1 / 3
_OWNER_BYTES_MAX = 512
"""A failed condition reports the current value only if it is at most 1 KiB."""

_UNRESOLVED_ATTEMPTS_MAX = 3
_CONTENTION_DELAY_S = 0.02
"""Limits the rate of attempts on a lock that is free again as soon as an attempt has failed."""

_log = logging.getLogger("kvd")


def _now() -> float:
    """Reads a monotonic clock that also advances while the machine is suspended."""
    # On macOS, CLOCK_MONOTONIC advances during sleep, but time.monotonic() uses another clock.
    clock = getattr(time, "CLOCK_MONOTONIC" if sys.platform == "darwin" else "CLOCK_BOOTTIME", None)
    return time.monotonic() if clock is None else time.clock_gettime(clock)


class _Lease:
    """One acquisition of a lock, with the background jobs that renew it and report its loss."""

    def __init__(
        self, scope: Scope, key: bytes, value: bytes, ttl: float, report_loss: Callable[[], None]
    ) -> None:
        self.token = 0
        self.pid = os.getpid()
        self.block: weakref.ref[Any] | None = None
        """Dies when the `with` statement that acquired this lease ends. See _ExitMethod."""
        self._is_abandoned = False
        self._stop = Interrupt(scope.runtime)
        self._scope = dataclasses.replace(scope, interrupt=self._stop)
        self._key, self._value, self._ttl = key, value, ttl
        self._report_loss = report_loss
        self._context: str | None = None
        self._renew_at = self._valid_until = self._expires_at = -math.inf
        self._is_released = False
        self._mutex = threading.RLock()
        self._jobs: list[Join] = []

    async def try_acquire(self) -> bool:
        """Returns False if another client holds the lock."""
        unknown: Error | None = None
        for _ in range(_UNRESOLVED_ATTEMPTS_MAX):
            sent_at = _now()
            try:
                revision = await self._put(self._scope)
            except ConditionFailed as error:
                was_takeover = self._context is not None
                if not self._adopt_own_value(error):
                    self._context = None
                    # A takeover also fails if this client's value has expired.
                    if not was_takeover or error.value is not None:
                        return False
            except OutcomeUnknown as error:
                unknown = error  # the next attempt finds this client's value if it was applied
            except Error as error:
                raise (error if unknown is None else mark_unknown(error)) from None
            else:
                # Without a revision, the key has been written again. After a slow response, too
                # little of the lease is left. The next attempt resolves both cases.
                if revision is not None and _now() < sent_at + self._ttl / 2:
                    self.token = revision
                    self._extend(sent_at)
                    return True
        raise OutcomeUnknown(
            f"could not confirm lock {self._key!r} within half of its TTL; if the key was written,"
            " it expires after the TTL",
            outcome=Outcome.UNKNOWN,
        ) from unknown

    def start(self) -> None:
        # The loss is reported by a separate job, which a blocked request cannot delay.
        self._jobs.append(self._scope.runtime.spawn(self._monitor, "kvd-lock-monitor"))
        self._jobs.append(self._scope.runtime.spawn(self._renew, "kvd-lock-renewal"))

    def abandon(self) -> None:
        """Lets the lease expire. The interrupted caller may have left a request half finished."""
        if self.is_valid():  # an earlier loss must still be reported
            self._is_abandoned = True

    def is_abandoned(self) -> bool:
        block = self.block
        return self._is_abandoned or (block is not None and block() is None)

    def is_valid(self) -> bool:
        if self.pid != os.getpid() or self._scope.cluster.is_closed or self.is_abandoned():
            return False
        with self._mutex:
            return _now() < self._valid_until

    async def release(self) -> bool:
        """Deletes the key if it has this lease's value. Returns whether the lease was intact."""
        with self._mutex:
            was_valid, self._valid_until = self.is_valid(), -math.inf
            self._is_released, self.block = was_valid, None
        self._stop.trigger()
        if not was_valid:
            return False
        for join in self._jobs:
            await join(self._ttl)  # the caller may be about to fork
        scope = dataclasses.replace(self._scope, interrupt=Interrupt(self._scope.runtime))
        for _ in range(_UNRESOLVED_ATTEMPTS_MAX):
            try:
                await _operations.write(scope, self._key, None, if_match=self._context)
            except ConditionFailed as error:
                if self._adopt_own_value(error):
                    continue
                # The key was overwritten or deleted, unless it expired during a slow release.
                return _now() >= self._expires_at
            except Error as error:
                if is_from_truncation(error):
                    return False
                _log.warning("failed to release lock %r, which will expire: %s", self._key, error)
            break
        return True

    async def _put(self, scope: Scope) -> int | None:
        written = await _operations.write(
            scope,
            self._key,
            self._value,
            ttl=self._ttl,
            if_absent=self._context is None,
            if_match=self._context,
        )
        self._context = written.context
        return written.revision

    def _adopt_own_value(self, error: ConditionFailed) -> bool:
        """Recognizes an earlier put of this lease that was applied without being acknowledged."""
        is_own = error.value == self._value and error.context is not None
        if is_own:
            self._context = error.context
        return is_own

    def _extend(self, sent_at: float) -> None:
        # The server starts the TTL after the first attempt was sent, and never expires it early.
        self._expires_at = sent_at + self._ttl
        self._valid_until = sent_at + self._ttl * _LEASE_SHARE
        self._renew_at = sent_at + self._ttl * _RENEWAL_SHARE

    async def _renew(self) -> None:
        backoff = Backoff(self._scope, math.inf)
        while not await self._stop.wait(max(0.0, self._renew_at - _now())) and self.is_valid():
            sent_at = _now()
            timeout = min(self._scope.timeout, self._valid_until - sent_at)
            try:
                revision = await self._put(dataclasses.replace(self._scope, timeout=timeout))
            except ConditionFailed as error:
                if not self._adopt_own_value(error):
                    break
            except Error as error:
                if is_from_truncation(error):
                    break
                if await backoff.pause():
                    _log.info("failed to renew lock %r: %s", self._key, error)
            else:
                backoff = Backoff(self._scope, math.inf)
                with self._mutex:
                    # A lease that was reported as lost must stay lost.
                    if revision is not None and self.is_valid():
                        self._extend(sent_at)
        self._invalidate()

    async def _monitor(self) -> None:
        try:
            while self.is_valid():
                # Short waits, because the timeout of an event does not count time spent suspended.
                await self._stop.wait(min(1.0, max(0.0, self._valid_until - _now())))
        finally:  # closing an asyncio client cancels this job
            self._invalidate()
            if not self._is_released and not self.is_abandoned():
                self._report_loss()

    def _invalidate(self) -> None:
        with self._mutex:
            self._valid_until = -math.inf
        self._stop.trigger()


class _BaseLock(Generic[E]):
    def __init__(
        self,
        scope: Scope,
        key: bytes,
        ttl: Duration,
        wait: Duration | None,
        owner: str | None,
        on_lost: Callable[[], object] | None,
        lost: E,
    ) -> None:
        if owner is not None and len(owner.encode()) > _OWNER_BYTES_MAX:
            raise ValueError(f"owner must be at most {_OWNER_BYTES_MAX} bytes long")
        self.lost = lost
        self._scope, self._key, self._owner, self._on_lost = scope, key, owner, on_lost
        self._ttl = to_seconds(ttl, "ttl")
        self._wait = math.inf if wait is None else to_seconds(wait, "wait", allow_zero=True)
        self._lease: _Lease | None = None
        self._next_block: weakref.ref[Any] | None = None

    @property
    def token(self) -> int:
        """The fencing token, which is greater than that of every earlier holder."""
        if self._lease is None:
            raise RuntimeError("the lock has no token because it is not acquired")
        return self._lease.token

    @property
    def held(self) -> bool:
        """Whether the lease is valid. This reads the clock, so it is correct after a pause."""
        return self._lease is not None and self._lease.is_valid()

    def check(self) -> None:
        """Raises LockLost unless the lock is held."""
        if not self.held:
            raise LockLost(f"lock {self._key!r} is not held; another client may have acquired it")

    async def _acquire(self, wait: Duration | None) -> bool:
        earlier = self._lease
        if earlier is not None and earlier.pid == os.getpid() and not earlier.is_abandoned():
            raise RuntimeError("the lock is already acquired; release it first")
        seconds = self._wait if wait is None else to_seconds(wait, "wait", allow_zero=True)
        deadline = time.monotonic() + seconds
        owner = self._owner or f"{socket.gethostname()}:{os.getpid()}"
        value = f"{owner} {os.urandom(16).hex()}".encode()
        lease = _Lease(self._scope, self._key, value, self._ttl, lambda: self._report_loss(lease))
        # Only this client's first waiter sends requests. Otherwise each release would wake all.
        ticket = self._scope.cluster.queues.create_ticket(("lock", self._scope.keyspace, self._key))
        try:
            with ticket:
                if not await self._compete(lease, value, ticket, deadline):
                    return False
        except BaseException:
            ticket.__exit__()  # an interrupted exit would block the other waiters forever
            raise

        self.lost.clear()
        self._lease = lease
        lease.start()
        return True

    async def _compete(self, lease: _Lease, value: bytes, ticket: Ticket, deadline: float) -> bool:
        """Returns False if another client still holds the lock at the deadline."""
        await ticket.wait(deadline)  # even a waiter that times out makes one attempt
        try:
            # An abandoned attempt could leave the key locked for a whole TTL.
            while not await self._scope.runtime.shield(lease.try_acquire(), undo=lease.release):
                if not (
                    await ticket.wait(deadline) and await self._wait_until_free(value, deadline)
                ):
                    return False
        except Error:
            ticket.dismiss_waiters()  # so that they do not time out one after another
            raise
        return True

    def _abandon_unless(self, earlier: _Lease | None) -> None:
        """Undoes an interrupted acquisition. `earlier` is the lease from before that call."""
        if self._lease is not None and self._lease is not earlier:
            self._abandon(self._lease)

    def _abandon(self, lease: _Lease | None) -> None:
        if lease is not None:
            lease.abandon()
        if self._lease is lease:
            self._lease = None

    async def _release(self) -> None:
        lease, self._lease = self._lease, None
        if lease is None:
            raise RuntimeError("the lock is not acquired")
        if lease.pid == os.getpid() and not await self._scope.runtime.shield(lease.release()):
            self.lost.set()
            raise LockLost(f"lock {self._key!r} was lost before it was released")

    async def _enter(self) -> None:
        block = self._next_block
        is_with_statement = block is not None and block() is not None
        if not await self._acquire(None):
            message = f"lock {self._key!r} is still held by another client after {self._wait} s"
            raise LockTimeout(message, outcome=Outcome.NOT_APPLIED)
        if is_with_statement and self._lease is not None:
            self._lease.block = block

    async def _exit(self, kind: type[BaseException] | None) -> None:
        try:
            await self._release()
        except LockLost:
            if kind is None:
                raise

    def _report_loss(self, lease: _Lease) -> None:
        if self._lease is lease:
            self.lost.set()
        _log.warning("lost lock %r", self._key)
        if self._on_lost is not None:
            self._on_lost()

    async def _wait_until_free(self, own_value: bytes, deadline: float) -> bool:
        """Returns False if the deadline passes first."""
        # A new watch starts with the current state. An earlier cursor might describe a free lock,
        # and would then miss another client's acquisition and release.
        async with AsyncWatch(self._scope, self._key) as watch:
            has_waited = False
            while (remaining := deadline - time.monotonic()) > 0:
                try:
                    entries = await watch.poll(min(remaining, WAIT_S))
                except Unavailable:
                    # A node can be at its limit of watchers and still serve reads.
                    entries = [await _operations.read(self._scope, self._key)]
                if entries and entries[-1].values in ([], [own_value]):
                    if not has_waited:
                        await self._scope.runtime.sleep(rng.uniform(0, _CONTENTION_DELAY_S))
                    return True
                has_waited = True
        return False


class _ExitMethod:
    """Provides a lock's exit method as an object whose lifetime is that of the `with` statement.

    A signal handler can raise before the first statement of `__exit__`, where no `try` catches it.
    The `with` statement holds the only reference to the bound method, so a weak reference to that
    method tells the lease that the statement has ended.
    """

    def __init__(self, method: Callable[..., Any]) -> None:
        self._method = method

    def __get__(self, lock: _BaseLock[Any] | None, _owner: object = None) -> Callable[..., Any]:
        if lock is None:
            return self._method
        # The interpreter would drop an ordinary bound method before the call, not after it.
        bound = functools.partial(self._method, lock)
        lock._next_block = weakref.ref(bound)
        return bound


class Lock(_BaseLock[threading.Event]):
    """A distributed lock, which is renewed in the background until it is released or lost.

    The lock is not reentrant, and each thread needs its own object. A child process does not hold
    its parent's locks.

    If a signal handler raises an exception during the acquisition or the release, the lock is no
    longer renewed and expires after its TTL. Use a `with` statement for this guarantee, because a
    handler can also raise between `acquire` and the caller's `try`, before the first statement of
    `release`, or inside an `ExitStack`. The lock is then still held.

    Attributes:
        lost: An event that is set if the lock is lost. Unless the process is paused, it is set
            before the lease can expire on the server. Each acquisition clears it.
    """

    # A context manager cannot replace the `try` statements, because its own entry and exit can be
    # interrupted.

    def acquire(self, wait: Duration | None = None) -> bool:
        """Waits for the lock. Returns False if another client still holds it after `wait`.

        `wait` defaults to the value that the lock was created with. If the cluster is unavailable
        for longer than the client's timeout, the error is raised.
        """
        earlier = self._lease
        try:
            return run_blocking(self._acquire(wait))
        except BaseException:
            self._abandon_unless(earlier)
            raise

    def release(self) -> None:
        """Releases the lock. Raises LockLost if it was lost while it was acquired.

        If the cluster is unavailable, the failure is logged and the lock expires after its TTL.
        """
        lease = self._lease
        try:
            run_blocking(self._release())
        except BaseException:
            self._abandon(lease)
            raise

    def __enter__(self) -> "Lock":
        earlier = self._lease
        try:
            run_blocking(self._enter())
            return self
        except BaseException:
            self._abandon_unless(earlier)
            raise

    def __exit__(self, kind: type[BaseException] | None, *_exception: object) -> None:
        lease = self._lease
        try:
            run_blocking(self._exit(kind))
        except BaseException:
            self._abandon(lease)
            raise

    if not TYPE_CHECKING:  # type checkers should see the signature of the method
        __exit__ = _ExitMethod(__exit__)


class AsyncLock(_BaseLock[asyncio.Event]):
    """The asyncio form of Lock. Each task needs its own object.

    If `acquire` or `release` is cancelled, the lock is released in the background.
    """

    async def acquire(self, wait: Duration | None = None) -> bool:
        """Waits for the lock. See `Lock.acquire`."""
        earlier = self._lease
        try:
            return await self._acquire(wait)
        except BaseException:
            self._abandon_unless(earlier)
            raise

    async def release(self) -> None:
        """Releases the lock. See `Lock.release`."""
        lease = self._lease
        try:
            await self._release()
        except asyncio.CancelledError:
            raise  # the release continues in the background
        except BaseException:
            self._abandon(lease)
            raise

    async def __aenter__(self) -> "AsyncLock":
        earlier = self._lease
        try:
            await self._enter()
            return self
        except BaseException:
            self._abandon_unless(earlier)
            raise

    def __aexit__(
        self, kind: type[BaseException] | None, *_exception: object
    ) -> Coroutine[Any, Any, None]:
        lease = self._lease
        try:
            # The statement drops the exit method before it awaits the result, so the coroutine
            # takes over as the object whose lifetime the lease follows.
            exiting = self._exit(kind)
            if lease is not None:
                lease.block = weakref.ref(exiting)
            return exiting
        except BaseException:
            self._abandon(lease)
            raise

    if not TYPE_CHECKING:
        __aexit__ = _ExitMethod(__aexit__)
