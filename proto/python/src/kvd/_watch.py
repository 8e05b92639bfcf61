"""Watches, which are long polls that continue on any node with a cursor."""

import dataclasses
import json
import logging
import math
from collections import deque
from dataclasses import dataclass

from ._call import Backoff, Call, Request, Scope
from ._connection import Response
from ._encoding import Data, Duration, to_bytes, to_seconds
from ._errors import Error, Unavailable
from ._results import EMPTY_CONTEXT, Entry, parse_entry
from ._runtime import Interrupt
from ._runtime_blocking import run_blocking

WAIT_S = 10.0
"""The length of a long poll. A frozen node is noticed only after this time."""

_WAIT_MAX_S = 55.0

_log = logging.getLogger("kvd")


@dataclass(frozen=True, slots=True)
class _Reply:
    is_reset: bool
    has_more: bool
    cursor: str
    entries: list[Entry]


class _BaseWatch:
    def __init__(self, scope: Scope, key: Data | None, prefix: Data | None = None) -> None:
        subject, is_group = prefix if key is None else key, key is None
        if subject is None or (key is not None and prefix is not None):
            raise ValueError("pass either a key or a prefix")
        subject = to_bytes(subject)
        self._interrupt = Interrupt(scope.runtime)
        self._scope = dataclasses.replace(scope, interrupt=self._interrupt)
        self._subject, self._is_group = subject, is_group
        self._cursor: str | None = None
        # The keys that the consumer believes to exist. A snapshot omits deleted keys, so their
        # deletion is inferred. A watched key starts here so that its absence is reported.
        self._present: set[bytes] = set() if is_group else {subject}
        self._unconfirmed: set[bytes] | None = None
        self._ready: deque[Entry] = deque()
        self._has_started = False

    async def _poll(self, wait: Duration) -> list[Entry]:
        seconds = min(to_seconds(wait, "wait", allow_zero=True), _WAIT_MAX_S)
        if not self._ready:
            await self._fetch(seconds)
        while self._unconfirmed is not None and not self.is_closed:
            await self._fetch(seconds)
        entries = [] if self.is_closed else list(self._ready)
        self._ready.clear()
        return entries

    @property
    def is_closed(self) -> bool:
        return self._interrupt.is_triggered

    def close(self) -> None:
        """Ends the iteration, even if another thread or task is waiting for a change."""
        self._interrupt.trigger()

    async def _next(self) -> Entry | None:
        backoff = Backoff(self._scope, math.inf)
        while not self._ready and not self.is_closed:
            try:
                await self._fetch(WAIT_S)
            except Unavailable as error:
                if not self._has_started:
                    raise
                _log.warning("the watch of %r is reconnecting: %s", self._subject, error)
                await backoff.pause()
        return None if self.is_closed else self._ready.popleft()

    async def _fetch(self, wait: float) -> None:
        if self._cursor is None or self._unconfirmed is not None:
            wait = 0  # a snapshot is sent immediately, so a silent node can be abandoned sooner
        path = self._scope.path(None if self._is_group else self._subject, "watch")
        parameters = {"prefix": self._subject if self._is_group else None, "cursor": self._cursor}
        request = Request("GET", path, parameters, wait=wait)
        try:
            reply = await Call(self._scope, self._subject, wait).send(request, _parse_reply)
        except Error:
            if self.is_closed:
                return
            raise
        self._cursor, self._has_started = reply.cursor, True
        if reply.is_reset:
            self._unconfirmed = set(self._present)
        for entry in reply.entries:
            self._deliver(entry)
        if self._unconfirmed is not None and not reply.has_more:
            for key in sorted(self._unconfirmed):
                self._deliver(Entry(key, (), EMPTY_CONTEXT))
            self._unconfirmed = None

    def _deliver(self, entry: Entry) -> None:
        if self._unconfirmed is not None:
            self._unconfirmed.discard(entry.key)
        if entry.siblings:
            self._present.add(entry.key)
        else:
            self._present.discard(entry.key)
        self._ready.append(entry)


class Watch(_BaseWatch):
    """An iterator over the current state of a key or key group, and then its changes.

    An entry without values means that the key is missing, was deleted or has expired. Intermediate
    states can be skipped and a state can be repeated, but the final state is always delivered. Only
    `close` may be called from another thread.
    """

    def poll(self, wait: Duration = WAIT_S) -> list[Entry]:
        """Returns the next changes, or an empty list if there is none within `wait` (up to 55 s).

        The first call returns the complete current state immediately. After an exception, the next
        call continues where this one failed.
        """
        return run_blocking(self._poll(wait))

    def __iter__(self) -> "Watch":
        return self

    def __next__(self) -> Entry:
        if (entry := run_blocking(self._next())) is None:
            raise StopIteration
        return entry

    def __enter__(self) -> "Watch":
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()


class AsyncWatch(_BaseWatch):
    """The asyncio form of Watch. A cancelled call loses no changes."""

    async def poll(self, wait: Duration = WAIT_S) -> list[Entry]:
        """Returns the next changes. See `Watch.poll`."""
        return await self._poll(wait)

    def __aiter__(self) -> "AsyncWatch":
        return self

    async def __anext__(self) -> Entry:
        if (entry := await self._next()) is None:
            raise StopAsyncIteration
        return entry

    async def __aenter__(self) -> "AsyncWatch":
        return self

    async def __aexit__(self, *_exception: object) -> None:
        self.close()


def _parse_reply(response: Response) -> _Reply | None:
    if response.status != 200:
        return None
    document = json.loads(response.body)
    entries = [parse_entry(item) for item in document["items"]]
    return _Reply(document["reset"], document["more"], str(document["cursor"]), entries)
