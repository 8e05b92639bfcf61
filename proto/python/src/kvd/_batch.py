"""Batches of any size: splitting by destination and size, and retrying the items that failed."""

import base64
import json
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import KW_ONLY, dataclass
from typing import TypeAlias

from ._call import UNKNOWN_ATTEMPTS_MAX, Call, Request, Scope
from ._cluster import Route
from ._connection import Response
from ._encoding import (
    OMITTED,
    Data,
    Duration,
    Json,
    Omitted,
    Parameters,
    check_context,
    format_ttl,
    optional_int,
    resolve_condition,
    to_bytes,
)
from ._errors import BatchError, Error, Outcome, OutcomeUnknown, Unavailable, parse_error
from ._node import Node
from ._operations import parse_lines
from ._request_ids import borrow_request_id
from ._results import Entry, Written, parse_entry

REQUEST_ITEMS_MAX = 512
REQUEST_BYTES_MAX = 512 << 10
"""A request can exceed this size by 50%, or by more if it has only one item. Proxies commonly
reject bodies larger than 1 MiB."""

_WINDOW_ITEMS_MAX = 8192
_WINDOW_BYTES_MAX = 32 << 20
_ITEMS_PER_NODE_MIN = 32
"""With fewer items, sequential requests to each node take longer than letting one node forward."""


@dataclass(frozen=True, slots=True)
class Get:
    """A read in a batch."""

    key: Data


@dataclass(frozen=True, slots=True)
class Put:
    """A put in a batch. The options are those of `Keyspace.put`."""

    key: Data
    value: Data
    _: KW_ONLY
    ttl: Duration | None = None
    context: str | Omitted = OMITTED


@dataclass(frozen=True, slots=True)
class Delete:
    """A delete in a batch. The option is that of `Keyspace.delete`."""

    key: Data
    _: KW_ONLY
    context: str | Omitted = OMITTED


Operation: TypeAlias = Get | Put | Delete
Result: TypeAlias = Entry | Written | Error


class _Item:
    """An encoded operation and its progress."""

    __slots__ = ("fields", "is_in_doubt", "is_write", "key", "result", "size")
    result: Result

    def __init__(self, operation: Operation) -> None:
        self.key = to_bytes(operation.key)
        self.is_write = not isinstance(operation, Get)
        self.is_in_doubt = False
        self.fields: dict[str, str | bool] = {"key_b64": base64.b64encode(self.key).decode()}
        if isinstance(operation, Put):
            self.fields["value_b64"] = base64.b64encode(to_bytes(operation.value)).decode()
            if operation.ttl is not None:
                self.fields["ttl"] = format_ttl(operation.ttl)
        elif isinstance(operation, Delete):
            self.fields["delete"] = True
        if not isinstance(operation, Get):
            context = resolve_condition(operation.context, "context")
            if context is not None:
                self.fields["context"] = check_context(context)
        self.size = sum(len(str(field)) + 16 for field in self.fields.values())


class Batch:
    """Runs operations with the same quorum options."""

    def __init__(
        self, scope: Scope, r: int | None = None, w: int | None = None, strict: bool | None = None
    ) -> None:
        self._scope = scope
        self._read_parameters: Parameters = {"r": r}
        self._write_parameters: Parameters = {"w": w, "strict": strict}
        self._outage: Error | None = None

    async def run(self, operations: Iterable[Operation]) -> list[Result]:
        items = [_Item(operation) for operation in operations]
        await self._run_items(items)
        return [item.result for item in items]

    async def write_all(self, operations: Iterable[Put | Delete]) -> int:
        """Writes a stream of any length in bounded memory, and stops after a failure."""
        consumed = 0
        for window in _split(map(_Item, operations), _WINDOW_ITEMS_MAX, _WINDOW_BYTES_MAX):
            await self._run_items(window)
            consumed += len(window)
            failures = [(it.key, it.result) for it in window if isinstance(it.result, Error)]
            if failures:
                rejected = sum(error.outcome is Outcome.NOT_APPLIED for _, error in failures)
                key, first = failures[0]
                raise BatchError(
                    f"{len(failures)} of {consumed} writes failed and the rest were applied; any"
                    f" further input was not sent; first failure, for key {key!r}:"
                    f" {first.details.get('what', first)}",
                    outcome=Outcome.NOT_APPLIED if rejected == consumed else Outcome.UNKNOWN,
                    failures=failures,
                    consumed=consumed,
                ) from first
        return consumed

    async def _run_items(self, items: list[_Item]) -> None:
        # A stage has one write per key, so that a retry cannot overtake a later write to its key.
        stages: defaultdict[int, list[_Item]] = defaultdict(list)
        seen: Counter[bytes] = Counter()
        for item in items:
            if item.is_write:
                stages[seen[item.key]].append(item)
                seen[item.key] += 1
        ring, items_max = self._scope.cluster.ring, REQUEST_ITEMS_MAX
        if ring is not None:
            items_max = ring.batch_items_max(self._scope.keyspace, items_max)
        for stage in [*stages.values(), [item for item in items if not item.is_write]]:
            for group in self._group_by_node(stage):
                for chunk in _split_into_requests(group, items_max):
                    await self._run_chunk(chunk)

    def _group_by_node(self, items: list[_Item]) -> list[list[_Item]]:
        groups: defaultdict[Node | None, list[_Item]] = defaultdict(list)
        for item in items:
            nodes = self._scope.cluster.choose_nodes(Route(self._scope.keyspace, item.key))
            groups[next(nodes, None)].append(item)
        is_small = len(items) < _ITEMS_PER_NODE_MIN * len(groups)
        return [items] if is_small else list(groups.values())

    async def _run_chunk(self, chunk: list[_Item]) -> None:
        """Gives every item a result. The items are all writes or all reads."""
        if self._outage is not None:
            # Otherwise every remaining request would wait for its whole timeout.
            outcome = Outcome.NOT_APPLIED if chunk[0].is_write else None
            message = f"not sent, because an earlier part of the batch failed: {self._outage}"
            for item in chunk:
                item.result = Unavailable(message, outcome=outcome)
        elif chunk[0].is_write:
            call = Call(self._scope, chunk[0].key)
            with borrow_request_id(call.attempts) as request_id:
                await self._send_until_done(call, chunk, {"Kvd-Request-Id": request_id})
        else:
            await self._send_until_done(Call(self._scope, chunk[0].key), chunk, {})

    async def _send_until_done(
        self, call: Call, chunk: list[_Item], headers: dict[str, str]
    ) -> None:
        is_write, pending = chunk[0].is_write, chunk
        parameters = self._write_parameters if is_write else self._read_parameters
        unknown_rounds = 0
        while pending:
            sent = chunk[: chunk.index(pending[-1]) + 1] if is_write else pending
            body = _encode(sent, set(pending))
            request = Request("POST", self._scope.path(None), parameters, headers, body, is_write)
            request.items = len(pending)
            request.reads_context = any(
                "value_b64" in it.fields and "context" not in it.fields for it in pending
            )
            call.unknown_attempts = 0  # each item keeps track of its earlier attempts
            try:
                results = await call.send(request, _ResultParser(sent, is_write))
            except Error as error:
                self._outage = error if _is_retryable(error) else None
                for item in pending:
                    item.result = call.settle(error, is_in_doubt=item.is_in_doubt)
                return
            failed = []
            for item in pending:
                item.is_in_doubt |= call.unknown_attempts > 0
                if _record(item, results[item], call):
                    failed.append(item)
            if any(item.is_in_doubt for item in failed):
                headers["Kvd-Retry"] = "true"
                unknown_rounds += 1
            if not is_write and len(failed) < len(pending):
                call = Call(self._scope, chunk[0].key)  # the response reached its size limit
            elif failed and (
                unknown_rounds >= UNKNOWN_ATTEMPTS_MAX or not await call.backoff.pause()
            ):
                if len(failed) == len(chunk) and isinstance(failed[0].result, Error):
                    self._outage = failed[0].result
                return
            pending = failed


class _ResultParser:
    def __init__(self, sent: list[_Item], is_write: bool) -> None:
        self._sent, self._is_write = sent, is_write

    def __call__(self, response: Response) -> dict[_Item, Result] | None:
        if response.status != 200:
            return None
        return dict(zip(self._sent, map(self._parse, parse_lines(response.body)), strict=True))

    def _parse(self, line: Json) -> Result:
        if "error" in line:
            return parse_error(line["error"], None, is_write=self._is_write)
        if not self._is_write:
            return parse_entry(line)
        revision = optional_int(line.get("revision"))
        return Written(line["context"], revision, int(line.get("siblings", 1)))


def _encode(sent: list[_Item], pending: set[_Item]) -> bytes:
    # The node derives the request ID of a write from its position. A get therefore takes the place
    # of each completed write, and the retried writes keep their IDs.
    lines = (it.fields if it in pending else {"key_b64": it.fields["key_b64"]} for it in sent)
    return "\n".join(map(json.dumps, lines)).encode()


def _record(item: _Item, result: Result, call: Call) -> bool:
    """Stores the result of an attempt. Returns whether the item should be sent again."""
    if isinstance(result, Written) and item.is_in_doubt:
        result = Written(result.context, result.revision, result.siblings, was_retried=True)
    if not isinstance(result, Error):
        item.result = result
        return False
    call.record_failure(result)
    if result.outcome is Outcome.UNKNOWN:
        item.is_in_doubt = True
        if isinstance(context := result.details.get("context"), str):
            item.fields.setdefault("context", context)
    item.result = call.settle(result, is_in_doubt=item.is_in_doubt)
    return _is_retryable(result)


def _is_retryable(error: Error) -> bool:
    return isinstance(error, Unavailable | OutcomeUnknown) and error.outcome is not Outcome.APPLIED


def _split_into_requests(items: list[_Item], items_max: int) -> Iterator[list[_Item]]:
    """Isolates large items, because a request that is too large fails as a whole."""
    for part in _split(items, items_max, REQUEST_BYTES_MAX):
        is_last_large = len(part) > 1 and part[-1].size > REQUEST_BYTES_MAX // 2
        yield from [part[:-1], part[-1:]] if is_last_large else [part]


def _split(items: Iterable[_Item], count_max: int, bytes_max: int) -> Iterator[list[_Item]]:
    """Yields consecutive parts. Reads no item beyond the part that it yields."""
    part: list[_Item] = []
    size = 0
    for item in items:
        part.append(item)
        size += item.size
        if len(part) >= count_max or size >= bytes_max:
            yield part
            part, size = [], 0
    if part:
        yield part
