"""The operations that an application performs on one keyspace."""

import asyncio
import dataclasses
import functools
import inspect
import threading
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator, Mapping
from typing import Any, Concatenate, Literal, ParamSpec, TypeAlias, TypeVar, overload

from . import _operations
from ._batch import Batch, Delete, Get, Operation, Put, Result
from ._call import Backoff, Scope
from ._encoding import (
    OMITTED,
    Data,
    Duration,
    Omitted,
    Parameters,
    resolve_condition,
    to_bytes,
    to_seconds,
)
from ._errors import (
    ConditionFailed,
    Error,
    InvalidRequest,
    Outcome,
    Unavailable,
    is_from_truncation,
)
from ._lock import AsyncLock, Lock
from ._results import Entry, Written
from ._runtime_blocking import run_blocking
from ._watch import AsyncWatch, Watch

P = ParamSpec("P")
T = TypeVar("T")
K = TypeVar("K", bound=Data)

Consistency: TypeAlias = Literal["local", "each"]

_PAGE_SIZE_MAX = 1024

_UPDATE_QUEUE_SHARE = 0.8
"""The part of the timeout that an update may spend waiting for other updates of its key."""

_UPDATE_STALL_SHARE = 1 / 3
"""The part of the timeout after which a queue skips an update, whose callback may be blocked."""


class _Callbacks(threading.local):
    """The number of update callbacks that the current thread is running."""

    depth = 0


_callbacks = _Callbacks()


class Handle:
    def __init__(self, scope: Scope) -> None:
        self._scope = scope

    def __repr__(self) -> str:
        return f"<kvd.{type(self).__name__} for keyspace {self.name!r}>"

    @property
    def name(self) -> str:
        return self._scope.keyspace

    def _derive_scope(
        self, name: str | None, timeout: Duration | None, consistency: Consistency | None
    ) -> Scope:
        scope = self._scope
        return dataclasses.replace(
            scope,
            keyspace=scope.keyspace if name is None else name,
            timeout=scope.timeout if timeout is None else to_seconds(timeout, "timeout"),
            consistency=consistency or scope.consistency,
        )


class AsyncKeyspace(Handle):
    """The asyncio form of Keyspace. A cancelled write has an unknown outcome."""

    def keyspace(
        self,
        name: str | None = None,
        *,
        timeout: Duration | None = None,
        consistency: Consistency | None = None,
    ) -> "AsyncKeyspace":
        """Returns a handle that shares this one's connections and differs in the given settings."""
        return AsyncKeyspace(self._derive_scope(name, timeout, consistency))

    async def read(self, key: Data, *, r: int | None = None) -> Entry:
        """Returns all values of a key, with their metadata and causal context."""
        return await _operations.read(self._scope, to_bytes(key), r)

    @overload
    async def get(self, key: Data, *, r: int | None = None) -> bytes | None: ...

    @overload
    async def get(
        self, key: Data, merge: Callable[[list[bytes]], T], *, r: int | None = None
    ) -> T: ...

    async def get(
        self, key: Data, merge: Callable[[list[bytes]], T] | None = None, *, r: int | None = None
    ) -> T | bytes | None:
        """Returns the value of a key, or None if it has none. See `Keyspace.get`."""
        entry = await self.read(key, r=r)
        return entry.value if merge is None else merge(entry.values)

    async def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        context: str | Omitted = OMITTED,
        if_absent: bool = False,
        if_present: bool = False,
        if_match: str | Omitted = OMITTED,
        w: int | None = None,
        strict: bool | None = None,
    ) -> Written:
        """Replaces the current values of a key, or only those that `context` covers.

        The conditions require a linearizable keyspace, and raise ConditionFailed if they are not
        met. `if_match` is the context of the version that the key must still have, or the
        `condition` of a ConditionFailed. A `context` or condition that is None or empty raises
        ValueError; omit it to write unconditionally.
        """
        return await _operations.write(
            self._scope,
            to_bytes(key),
            to_bytes(value),
            ttl=ttl,
            context=resolve_condition(context, "context"),
            if_absent=if_absent,
            if_present=if_present,
            if_match=resolve_condition(if_match, "if_match"),
            w=w,
            strict=strict,
        )

    async def delete(
        self,
        key: Data,
        *,
        context: str | Omitted = OMITTED,
        if_present: bool = False,
        if_match: str | Omitted = OMITTED,
        w: int | None = None,
        strict: bool | None = None,
    ) -> Written:
        """Deletes a key, which need not exist. The options are those of `put`."""
        return await _operations.write(
            self._scope,
            to_bytes(key),
            None,
            context=resolve_condition(context, "context"),
            if_present=if_present,
            if_match=resolve_condition(if_match, "if_match"),
            w=w,
            strict=strict,
        )

    async def update(
        self,
        key: Data,
        change: Callable[[list[bytes]], Data | None],
        *,
        ttl: Duration | None = None,
        keep_ttl: bool | None = None,
        allow_lost_updates: bool = False,
        r: int | None = None,
        w: int | None = None,
        strict: bool | None = None,
    ) -> bytes | None:
        """Replaces the values of a key with `change(values)`, and returns the new value.

        `change` receives an empty list for a missing key and must merge any siblings. If it returns
        None, the key is deleted. In a linearizable keyspace the update is atomic: `change` runs
        again if the key was written meanwhile, until the timeout raises ConditionFailed. In a
        last-write-wins keyspace, a concurrent update would be lost, so the call raises
        InvalidRequest unless `allow_lost_updates` is true.

        One client's updates of a key run one at a time, so they do not conflict with each other.
        An update that times out while it waits for the others raises Unavailable.

        A Redis collection keeps its type. The key keeps its expiry time unless `ttl` is given. With
        `keep_ttl=True`, `ttl` applies only to a missing key. With `keep_ttl=False`, the TTL is set
        as in `put`.
        """
        keep_ttl = ttl is None if keep_ttl is None else keep_ttl
        key, scope, started = to_bytes(key), self._scope, time.monotonic()
        backoff = Backoff(scope, started + scope.timeout)
        with scope.cluster.queues.create_ticket(("update", scope.keyspace, key)) as ticket:
            # A nested update must not wait, because its caller may be first in the queue.
            if not _callbacks.depth and not await ticket.wait(
                started + scope.timeout * _UPDATE_QUEUE_SHARE, scope.timeout * _UPDATE_STALL_SHARE
            ):
                message = f"timed out waiting for this client's other updates of key {key!r}"
                raise Unavailable(message, outcome=Outcome.NOT_APPLIED)
            scope = dataclasses.replace(scope, timeout=backoff.deadline - time.monotonic())
            while True:
                try:
                    entry = await _operations.read(scope, key, r)
                    if not allow_lost_updates:
                        await _operations.reject_lost_updates(scope)
                except Error as error:
                    error.outcome = Outcome.NOT_APPLIED
                    raise
                _callbacks.depth += 1
                try:
                    changed = change(entry.values)
                finally:
                    _callbacks.depth -= 1
                value = None if changed is None else to_bytes(changed)
                try:
                    await _operations.replace(
                        scope, entry, value, ttl=ttl, keep_ttl=keep_ttl, w=w, strict=strict
                    )
                except ConditionFailed:
                    if not await backoff.pause():
                        raise
                except InvalidRequest as error:
                    if not (is_from_truncation(error) and await backoff.pause()):
                        raise
                else:
                    return value

    async def incr(self, key: Data, by: int = 1, *, ttl: Duration | None = None) -> int:
        """Adds to a counter and returns its new value. `ttl` applies only to a new counter.

        An increment is never counted twice. If a retry cannot guarantee that, an attempt
        without a definite result raises OutcomeUnknown.
        """
        return await _operations.increment(self._scope, to_bytes(key), by, ttl)

    async def touch(self, key: Data, ttl: Duration) -> bool:
        """Sets a new TTL. Returns False if the key has no value."""
        return await _operations.touch(self._scope, to_bytes(key), ttl)

    async def batch(
        self,
        operations: Iterable[Operation],
        *,
        r: int | None = None,
        w: int | None = None,
        strict: bool | None = None,
    ) -> list[Result]:
        """Runs any number of operations, and returns an Entry, a Written or an Error for each.

        A batch is not atomic. Writes run before gets, and writes to one key run in order. The
        timeout applies to each request that the batch is split into.
        """
        return await Batch(self._scope, r, w, strict).run(operations)

    async def get_many(self, keys: Iterable[Data], *, r: int | None = None) -> list[Entry]:
        """Reads any number of keys. Returns their entries in order, or raises the first error."""
        entries = []
        for result in await self.batch(map(Get, _check_collection(keys)), r=r):
            if isinstance(result, Error):
                raise result
            assert isinstance(result, Entry)
            entries.append(result)
        return entries

    async def put_many(
        self,
        items: Mapping[K, Data] | Iterable[tuple[Data, Data]],
        *,
        ttl: Duration | None = None,
        w: int | None = None,
        strict: bool | None = None,
    ) -> int:
        """Puts a mapping or a stream of pairs, and returns their number. Raises BatchError."""
        pairs = items.items() if isinstance(items, Mapping) else items
        puts = (Put(key, value, ttl=ttl) for key, value in map(_check_pair, pairs))
        return await Batch(self._scope, w=w, strict=strict).write_all(puts)

    async def delete_many(
        self, keys: Iterable[Data], *, w: int | None = None, strict: bool | None = None
    ) -> int:
        """Deletes a stream of keys, and returns their number. Raises BatchError."""
        deletes = map(Delete, _check_collection(keys))
        return await Batch(self._scope, w=w, strict=strict).write_all(deletes)

    async def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data | None = None,
        end: Data | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys_only: bool = False,
        page_size: int = 256,
        on_missing: Callable[[list[str]], object] | None = None,
    ) -> AsyncIterator[Entry]:
        """Iterates over the keys that start with `prefix`. See `Keyspace.scan`."""
        listing = _Listing(
            self._scope, prefix, start, end, reverse, limit, keys_only, page_size, on_missing
        )
        while listing.has_more:
            for entry in await listing.fetch_page():
                yield entry

    def watch(self, key: Data | None = None, *, prefix: Data | None = None) -> AsyncWatch:
        """Watches one key, or the key group `prefix`, which includes its separator."""
        return AsyncWatch(self._scope, key, prefix)

    def lock(
        self,
        key: Data,
        ttl: Duration = 15,
        *,
        wait: Duration | None = None,
        owner: str | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> AsyncLock:
        """Returns a lock that is not yet acquired. See `Keyspace.lock`.

        `on_lost` runs on the event loop, so it must not block.
        """
        if inspect.iscoroutinefunction(on_lost):
            raise TypeError("on_lost must not be a coroutine function; await lock.lost.wait()")
        return AsyncLock(self._scope, to_bytes(key), ttl, wait, owner, on_lost, asyncio.Event())


def _blocking(
    method: Callable[Concatenate[AsyncKeyspace, P], Coroutine[Any, Any, T]],
) -> Callable[Concatenate["Keyspace", P], T]:
    """Derives a method of Keyspace, with the same signature and documentation."""

    def run(self: "Keyspace", /, *arguments: P.args, **options: P.kwargs) -> T:
        return run_blocking(method(AsyncKeyspace(self._scope), *arguments, **options))

    functools.update_wrapper(run, method)
    run.__qualname__ = f"Keyspace.{method.__name__}"
    # unittest.mock follows __wrapped__, and would replace the method with an AsyncMock.
    vars(run)["__signature__"] = inspect.signature(vars(run).pop("__wrapped__"))
    return run


class Keyspace(Handle):
    """A handle for one keyspace. It is cheap to create, and threads can share it.

    Keys and values are bytes, or text that is stored as UTF-8. Durations are seconds or timedeltas.
    A `ttl` of None uses the keyspace's default. The integer 0 means no expiry, and any other zero
    raises ValueError. `r`, `w` and `strict` override the keyspace's quorum settings.
    """

    read = _blocking(AsyncKeyspace.read)
    put = _blocking(AsyncKeyspace.put)
    delete = _blocking(AsyncKeyspace.delete)
    update = _blocking(AsyncKeyspace.update)
    incr = _blocking(AsyncKeyspace.incr)
    touch = _blocking(AsyncKeyspace.touch)
    batch = _blocking(AsyncKeyspace.batch)
    get_many = _blocking(AsyncKeyspace.get_many)
    put_many = _blocking(AsyncKeyspace.put_many)
    delete_many = _blocking(AsyncKeyspace.delete_many)

    def keyspace(
        self,
        name: str | None = None,
        *,
        timeout: Duration | None = None,
        consistency: Consistency | None = None,
    ) -> "Keyspace":
        """Returns a handle that shares this one's connections and differs in the given settings."""
        return Keyspace(self._derive_scope(name, timeout, consistency))

    @overload
    def get(self, key: Data, *, r: int | None = None) -> bytes | None: ...

    @overload
    def get(self, key: Data, merge: Callable[[list[bytes]], T], *, r: int | None = None) -> T: ...

    def get(
        self, key: Data, merge: Callable[[list[bytes]], T] | None = None, *, r: int | None = None
    ) -> T | bytes | None:
        """Returns the value of a key, or None if it has none.

        Raises SiblingsError if the key has concurrent values. With `merge`, returns
        `merge(values)` instead, however many values there are.
        """
        entry = self.read(key, r=r)
        return entry.value if merge is None else merge(entry.values)

    def scan(
        self,
        prefix: Data = b"",
        *,
        start: Data | None = None,
        end: Data | None = None,
        reverse: bool = False,
        limit: int | None = None,
        keys_only: bool = False,
        page_size: int = 256,
        on_missing: Callable[[list[str]], object] | None = None,
    ) -> Iterator[Entry]:
        """Iterates over the keys that start with `prefix`, fetching pages as they are needed.

        A single key group is sorted, and supports `reverse` and the range from `prefix + start` up
        to but excluding `prefix + end`. With `keys_only`, the entries have neither values nor a
        usable context.

        If too few replicas respond, Unavailable is raised. With `on_missing`, the listing continues
        instead, and the function receives the names of the nodes that a page lacks.
        """
        listing = _Listing(
            self._scope, prefix, start, end, reverse, limit, keys_only, page_size, on_missing
        )
        while listing.has_more:
            yield from run_blocking(listing.fetch_page())

    def watch(self, key: Data | None = None, *, prefix: Data | None = None) -> Watch:
        """Watches one key, or the key group `prefix`, which includes its separator."""
        return Watch(self._scope, key, prefix)

    def lock(
        self,
        key: Data,
        ttl: Duration = 15,
        *,
        wait: Duration | None = None,
        owner: str | None = None,
        on_lost: Callable[[], object] | None = None,
    ) -> Lock:
        """Returns a lock that is not yet acquired. The keyspace must be linearizable.

        Args:
            ttl: How long the lock outlives a holder that has crashed.
            wait: How long to wait for the lock. None waits indefinitely, and 0 tries once.
            owner: The prefix of the key's value. Defaults to the host name and process ID.
            on_lost: A function that a background thread calls if the lock is lost.
        """
        return Lock(self._scope, to_bytes(key), ttl, wait, owner, on_lost, threading.Event())


@dataclasses.dataclass(slots=True)
class _Listing:
    """The arguments and the progress of a scan."""

    scope: Scope
    prefix: Data
    start: Data | None
    end: Data | None
    reverse: bool
    limit: int | None
    keys_only: bool
    page_size: int
    on_missing: Callable[[list[str]], object] | None
    cursor: str | None = None

    def __post_init__(self) -> None:
        if not 1 <= self.page_size <= _PAGE_SIZE_MAX or (self.limit or 0) < 0:
            raise ValueError(f"page_size must be 1 to {_PAGE_SIZE_MAX}, and limit at least 0")

    @property
    def has_more(self) -> bool:
        return self.limit != 0

    async def fetch_page(self) -> list[Entry]:
        parameters: Parameters = {
            "from": None if self.start is None else to_bytes(self.start),
            "to": None if self.end is None else to_bytes(self.end),
            "reverse": self.reverse or None,
            "keys_only": self.keys_only or None,
            "complete": self.on_missing is None,
            "limit": self.page_size if self.limit is None else min(self.page_size, self.limit),
            "after": self.cursor,
        }
        page = await _operations.list_page(self.scope, to_bytes(self.prefix), parameters)
        if page.missing and self.on_missing is not None:
            self.on_missing(page.missing)
        entries, self.cursor = page.entries[: self.limit], page.cursor
        if page.cursor is None:
            self.limit = 0
        elif self.limit is not None:
            self.limit -= len(entries)
        if self.keys_only:
            # A write must reject this context. The empty context would replace nothing.
            return [dataclasses.replace(entry, context="") for entry in entries]
        return entries


def _check_collection(keys: Iterable[Data]) -> Iterable[Data]:
    if isinstance(keys, str | bytes):
        raise TypeError("expected a collection of keys, not a single key")
    return keys


def _check_pair(pair: T) -> T:
    if isinstance(pair, str | bytes):
        raise TypeError("expected a (key, value) pair, not a single string")
    return pair
