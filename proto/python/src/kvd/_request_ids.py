"""Request IDs that consist of a client ID and a sequence number.

A linearizable key remembers a limited number of writes. Once it has evicted a random ID, it cannot
recognize retries any more, whereas it can drop an earlier sequence number without that loss. A
client ID allows one request in flight, so each concurrent write borrows its own.
"""

import contextlib
import os
from collections import deque
from collections.abc import Iterator

from ._attempts import Attempts
from ._process import ProcessLocal

_IDLE_MAX = 1024

_idle: ProcessLocal[deque[tuple[str, int]]] = ProcessLocal(lambda: deque(maxlen=_IDLE_MAX))


@contextlib.contextmanager
def borrow_request_id(attempts: Attempts | None = None) -> Iterator[str]:
    idle = _idle.get()
    try:
        client, sequence = idle.pop()
    except IndexError:
        client, sequence = os.urandom(8).hex(), 1
    try:
        yield f"{client}{sequence:016x}"
    finally:
        # The client ID's next put would evict the receipt that a lost attempt may still need.
        if attempts is None or not attempts.is_in_doubt:
            idle.append((client, sequence + 1))
