"""First-in, first-out queues for the callers that compete for a connection or a key.

The standard semaphores do not fit. That of threading is not fair, and that of asyncio takes
quadratic time when many waiters time out.
"""

import math
import os
import threading
import time
from collections import OrderedDict
from collections.abc import Hashable

from ._process import ProcessLocal
from ._runtime import Event, Runtime

_SLEEP_MAX_S = 3600.0


class _Queue:
    def __init__(self, permits: int) -> None:
        self.permits = permits
        self.holders: set[Ticket] = set()
        self.waiters: OrderedDict[Ticket, Event] = OrderedDict()
        self.advanced_at = -math.inf

    def advance(self) -> None:
        while self.waiters and len(self.holders) < self.permits:
            ticket, event = self.waiters.popitem(last=False)
            self.holders.add(ticket)
            self.advanced_at = time.monotonic()
            event.set()


class _State:
    def __init__(self) -> None:
        self.mutex = threading.RLock()  # the garbage collector may close an abandoned coroutine
        self.queues: dict[Hashable, _Queue] = {}


class Queues:
    """The queues of one client in one process. A queue exists only while it has a caller."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._state = ProcessLocal(_State)

    def create_ticket(self, name: Hashable, permits: int = 1) -> "Ticket":
        self._runtime.check_caller()
        return Ticket(self._runtime, self._state.get(), name, permits)

    def count_waiters(self, name: Hashable) -> int:
        queue = self._state.get().queues.get(name)
        return 0 if queue is None else len(queue.waiters)


class Ticket:
    """One caller's position in a queue. The end of its `with` block releases the position."""

    def __init__(self, runtime: Runtime, state: _State, name: Hashable, permits: int) -> None:
        self._runtime, self._state, self._name, self._permits = runtime, state, name, permits
        self._pid = os.getpid()

    async def wait(self, deadline: float, stall: float = math.inf) -> bool:
        """Waits for a permit or a dismissal. Returns False if the wait lasts until `deadline`.

        If the queue does not advance for `stall` seconds, the holders lose their permits.
        """
        with self._state.mutex:
            queue = self._state.queues.setdefault(self._name, _Queue(self._permits))
            if self in queue.holders or len(queue.holders) < queue.permits:
                queue.holders.add(self)
                queue.advanced_at = time.monotonic()
                return True
            event = queue.waiters.setdefault(self, self._runtime.create_event())
        while (remaining := deadline - time.monotonic()) > 0:
            if await event.wait(min(remaining, stall, _SLEEP_MAX_S)):
                return time.monotonic() < deadline
            with self._state.mutex:
                if self in queue.waiters and time.monotonic() - queue.advanced_at >= stall:
                    queue.holders.clear()
                    queue.advance()
        return False

    def dismiss_waiters(self) -> None:
        """Lets all waiters proceed without a permit, if this ticket has one."""
        with self._state.mutex:
            queue = self._state.queues.get(self._name)
            while queue is not None and self in queue.holders and queue.waiters:
                queue.waiters.popitem(last=False)[1].set()

    def __enter__(self) -> "Ticket":
        return self

    def __exit__(self, *_exception: object) -> None:
        if self._pid != os.getpid():
            return  # a callback has forked, possibly while another thread held the mutex
        with self._state.mutex:
            if (queue := self._state.queues.get(self._name)) is not None:
                queue.holders.discard(self)
                queue.waiters.pop(self, None)
                queue.advance()
                if not queue.holders:
                    self._state.queues.pop(self._name, None)
