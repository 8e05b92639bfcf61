"""Request IDs that consist of a client ID and a sequence number.

A key needs to remember only the latest request of each client ID. A client ID allows one request in
flight, so each concurrent write borrows its own. In a session request ID, the sequence number is a
timestamp, which lets a linearizable key recognize retries after it has forgotten other clients.

A cancelled write may still be in flight, so its client ID or session is never reused.
"""

import contextlib
import os
from collections import deque
from collections.abc import Callable, Iterator

from ._attempts import Attempts
from ._errors import Error
from ._process import ProcessLocal

_IDLE_MAX = 1024
_TIME_MAX_US = (1 << 52) - 1
_CLOCK_STEP_MAX_US = 10_000_000
"""The backward clock step at which a session is replaced instead of using future timestamps."""

_idle: ProcessLocal[deque[tuple[str, int]]] = ProcessLocal(lambda: deque(maxlen=_IDLE_MAX))
_sessions: ProcessLocal[deque[tuple[str, int]]] = ProcessLocal(lambda: deque(maxlen=_IDLE_MAX))


@contextlib.contextmanager
def borrow_request_id(attempts: Attempts | None = None) -> Iterator[str]:
    idle = _idle.get()
    try:
        client, sequence = idle.pop()
    except IndexError:
        client, sequence = os.urandom(8).hex(), 1

    def recycle() -> None:
        # The client ID's next put would evict the receipt that a lost attempt may still need.
        if attempts is None or not attempts.is_in_doubt:
            idle.append((client, sequence + 1))

    yield from _lend(f"{client}{sequence:016x}", recycle)


@contextlib.contextmanager
def borrow_session_request_id(now_ms: int) -> Iterator[str]:
    idle, now_us = _sessions.get(), min(now_ms * 1000, _TIME_MAX_US)
    try:
        session, last_us = idle.pop()
    except IndexError:
        session, last_us = "", _TIME_MAX_US
    if last_us >= min(now_us + _CLOCK_STEP_MAX_US, _TIME_MAX_US):
        session, last_us = os.urandom(6).hex(), 0
    time_us = max(now_us, last_us + 1)
    yield from _lend(f"{session}8000800{time_us:013x}", lambda: idle.append((session, time_us)))


def _lend(request_id: str, recycle: Callable[[], None]) -> Iterator[str]:
    """Calls `recycle` only if the write ends with a result or an Error."""
    try:
        yield request_id
    except Error:
        recycle()
        raise
    recycle()
