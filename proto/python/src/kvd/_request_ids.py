"""Request IDs that consist of a client ID and a sequence number.

A linearizable key remembers a limited number of writes. Once it has evicted a random ID, it cannot
recognize retries any more, whereas it can drop an earlier sequence number without that loss. A
client ID allows one request in flight, so each concurrent write borrows its own.
"""

import contextlib
import os
from collections import deque
from collections.abc import Iterator

_IDLE_MAX = 1024

_idle: deque[tuple[str, int]] = deque(maxlen=_IDLE_MAX)

if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_idle.clear)


@contextlib.contextmanager
def borrow_request_id() -> Iterator[str]:
    try:
        client, sequence = _idle.pop()
    except IndexError:
        client, sequence = os.urandom(8).hex(), 1
    try:
        yield f"{client}{sequence:016x}"
    finally:
        _idle.append((client, sequence + 1))
