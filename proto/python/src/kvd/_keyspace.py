"""The operations that an application performs on one keyspace."""

import dataclasses
import time
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Literal, TypeAlias, TypeVar, overload

from . import _operations
from ._batch import Batch, Delete, Get, Operation, Put, Result
from ._call import Backoff, Scope
from ._encoding import Data, Duration, to_bytes, to_seconds
from ._errors import ConditionFailed, Error, InvalidRequest, Outcome, is_from_truncation
from ._lock import Lock
from ._results import Entry, Written
from ._watch import Watch

T = TypeVar("T")
K = TypeVar("K", bound=Data)

Consistency: TypeAlias = Literal["local", "each"]

_PAGE_SIZE_MAX = 1024


class Keyspace:
    """A handle for one keyspace. It is cheap to create, and threads can share it.

    Keys and values are bytes, or text that is stored as UTF-8. Durations are seconds or timedeltas.
    A `ttl` of None uses the keyspace's default, and 0 means no expiry. `r`, `w` and `strict`
    override the keyspace's quorum settings.
    """

    def __init__(self, scope: Scope) -> None:
        self._scope = scope

    def __repr__(self) -> str:
        return f"<kvd.{type(self).__name__} for keyspace {self.name!r}>"

    @property
    def name(self) -> str:
        return self._scope.keyspace

    def keyspace(
        self,
        name: str | None = None,
        *,
        timeout: Duration | None = None,
        consistency: Consistency | None = None,
    ) -> "Keyspace":
        """Returns a handle that shares this one's connections and differs in the given settings."""
        scope = self._scope
        return Keyspace(
            dataclasses.replace(
                scope,
                keyspace=scope.keyspace if name is None else name,
                timeout=scope.timeout if timeout is None else to_seconds(timeout, "timeout"),
                consistency=consistency or scope.consistency,
            )
        )

    def read(self, key: Data, *, r: int | None = None) -> Entry:
        """Returns all values of a key, with their metadata and causal context."""
        return _operations.read(self._scope, to_bytes(key), r)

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

    def put(
        self,
        key: Data,
        value: Data,
        *,
        ttl: Duration | None = None,
        context: str | None = None,
        if_absent: bool = False,
        if_present: bool = False,
        if_match: str | None = None,
        w: int | None = None,
        strict: bool | None = None,
    ) -> Written:
        """Replaces the current values of a key, or only those that `context` covers.

        The conditions require a linearizable keyspace, and raise ConditionFailed if they are not
        met. `if_match` is the context of the version that the key must still have.
        """
        return _operations.write(
            self._scope,
            to_bytes(key),
            to_bytes(value),
            ttl=ttl,
            context=context,
            if_absent=if_absent,
            if_present=if_present,
            if_match=if_match,
            w=w,
            strict=strict,
        )

    def delete(
        self,
        key: Data,
        *,
        context: str | None = None,
        if_present: bool = False,
        if_match: str | None = None,
        w: int | None = None,
        strict: bool | None = None,
    ) -> Written:
        """Deletes a key, which need not exist. The options are those of `put`."""
        return _operations.write(
            self._scope,
            to_bytes(key),
            None,
            context=context,
            if_present=if_present,
            if_match=if_match,
            w=w,
            strict=strict,
        )

    def update(
        self,
        key: Data,
        change: Callable[[list[bytes]], Data | None],
        *,
        ttl: Duration | None = None,
        r: int | None = None,
        w: int | None = None,
        strict: bool | None = None,
    ) -> bytes | None:
        """Replaces the values of a key with `change(values)`, and returns the new value.

        `change` receives an empty list for a missing key and must merge any siblings. If it returns
        None, the key is deleted. In a linearizable keyspace the update is atomic: `change` runs
        again if the key was written meanwhile, until the timeout raises ConditionFailed. In a
        last-write-wins keyspace, a concurrent update can be lost.
        """
        key, backoff = to_bytes(key), Backoff(time.monotonic() + self._scope.timeout)
        while True:
            try:
                entry = self.read(key, r=r)
            except Error as error:
                error.outcome = Outcome.NOT_APPLIED
                raise
            changed = change(entry.values)
            value = None if changed is None else to_bytes(changed)
            try:
                if value is None:
                    self.delete(key, context=entry.context, w=w, strict=strict)
                else:
                    self.put(key, value, ttl=ttl, context=entry.context, w=w, strict=strict)
            except ConditionFailed:
                if not backoff.pause():
                    raise
            except InvalidRequest as error:
                if not (is_from_truncation(error) and backoff.pause()):
                    raise
            else:
                return value

    def incr(self, key: Data, by: int = 1, *, ttl: Duration | None = None) -> int:
        """Adds to a counter and returns its new value. `ttl` applies only to a new counter.

        An increment is never counted twice. If a retry cannot guarantee that, an attempt
        without a definite result raises OutcomeUnknown.
        """
        return _operations.increment(self._scope, to_bytes(key), by, ttl)

    def touch(self, key: Data, ttl: Duration) -> bool:
        """Sets a new TTL. Returns False if the key has no value."""
        return _operations.touch(self._scope, to_bytes(key), ttl)

    def batch(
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
        return Batch(self._scope, r, w, strict).run(operations)

    def get_many(self, keys: Iterable[Data], *, r: int | None = None) -> list[Entry]:
        """Reads any number of keys. Returns their entries in order, or raises the first error."""
        entries = []
        for result in self.batch(map(Get, _check_collection(keys)), r=r):
            if isinstance(result, Error):
                raise result
            assert isinstance(result, Entry)
            entries.append(result)
        return entries

    def put_many(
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
        return Batch(self._scope, w=w, strict=strict).write_all(puts)

    def delete_many(
        self, keys: Iterable[Data], *, w: int | None = None, strict: bool | None = None
    ) -> int:
        """Deletes a stream of keys, and returns their number. Raises BatchError."""
        deletes = map(Delete, _check_collection(keys))
        return Batch(self._scope, w=w, strict=strict).write_all(deletes)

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
        if not 1 <= page_size <= _PAGE_SIZE_MAX or (limit is not None and limit < 0):
            raise ValueError(f"page_size must be 1 to {_PAGE_SIZE_MAX}, and limit at least 0")
        prefix, cursor = to_bytes(prefix), None
        parameters = {
            "from": None if start is None else to_bytes(start),
            "to": None if end is None else to_bytes(end),
            "reverse": reverse or None,
            "keys_only": keys_only or None,
            "complete": on_missing is None or None,
        }
        while limit != 0:
            size = page_size if limit is None else min(page_size, limit)
            page = _operations.list_page(
                self._scope, prefix, {**parameters, "limit": size, "after": cursor}
            )
            if page.missing and on_missing is not None:
                on_missing(page.missing)
            entries = page.entries[:limit]
            if keys_only:
                # A write must reject this context. The empty context would replace nothing.
                entries = [dataclasses.replace(entry, context="") for entry in entries]
            yield from entries
            if page.cursor is None:
                return
            cursor, limit = page.cursor, None if limit is None else limit - len(entries)

    def watch(self, key: Data | None = None, *, prefix: Data | None = None) -> Watch:
        """Watches one key, or the key group `prefix`, which includes its separator."""
        subject = prefix if key is None else key
        if subject is None or (key is not None and prefix is not None):
            raise ValueError("pass either a key or a prefix")
        return Watch(self._scope, to_bytes(subject), is_group=key is None)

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
        return Lock(self._scope, to_bytes(key), ttl, wait, owner, on_lost)


def _check_collection(keys: Iterable[Data]) -> Iterable[Data]:
    if isinstance(keys, str | bytes):
        raise TypeError("expected a collection of keys, not a single key")
    return keys


def _check_pair(pair: T) -> T:
    if isinstance(pair, str | bytes):
        raise TypeError("expected a (key, value) pair, not a single string")
    return pair
