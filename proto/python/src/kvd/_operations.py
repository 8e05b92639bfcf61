"""The HTTP requests for single keys and listing pages."""

import functools
import json
from contextlib import AbstractContextManager
from dataclasses import dataclass

from ._call import Call, Request, Scope
from ._connection import Response
from ._encoding import (
    ABSENT,
    Duration,
    Json,
    Parameters,
    check_context,
    format_ttl,
    optional_int,
    quote_segment,
)
from ._errors import InvalidRequest, NotFound, Outcome
from ._request_ids import borrow_request_id, borrow_session_request_id
from ._results import Entry, Sibling, Written, parse_entry, parse_siblings

_EXPIRY_UNSUPPORTED = "unknown header kvd-expiry"
"""The summary with which a node of version 0.11.0 rejects `Kvd-Expiry`."""


async def read(scope: Scope, key: bytes, r: int | None = None) -> Entry:
    def parse(response: Response) -> Entry | None:
        headers = response.headers
        siblings: tuple[Sibling, ...] = ()
        if response.status == 200:
            expires_at_ms = optional_int(headers.get("kvd-expires-at-ms"))
            revision = optional_int(headers.get("kvd-revision"))
            value_type = headers.get("kvd-value-type")
            siblings = (Sibling(response.body, expires_at_ms, revision, value_type),)
        elif (document := response.error_document()).get("code") == "SEVERAL_VALUES":
            siblings = parse_siblings(document)
        elif document.get("code") != "NOT_FOUND":
            return None
        return Entry(key, siblings, headers["kvd-context"])

    request = Request("GET", scope.path(key), {"r": r}, is_hedged=True)
    return await Call(scope, key).send(request, parse)


async def write(
    scope: Scope,
    key: bytes,
    value: bytes | None,
    *,
    ttl: Duration | None = None,
    keep_ttl: bool = False,
    expires_at_ms: int | None = None,
    value_type: str | None = None,
    context: str | None = None,
    if_absent: bool = False,
    if_present: bool = False,
    if_match: str | None = None,
    w: int | None = None,
    strict: bool | None = None,
) -> Written:
    """Puts `value`, or deletes the key if `value` is None."""
    if if_absent is None or if_present is None:
        raise ValueError("if_absent and if_present must be True or False, not None")
    if sum([context is not None, if_absent, if_present, if_match is not None]) > 1:
        raise ValueError("pass at most one of context, if_absent, if_present and if_match")
    headers = _ttl_header(ttl)
    if keep_ttl:
        headers["Kvd-Keep-Ttl"] = "true"
    if expires_at_ms is not None:
        headers["Kvd-Expiry"] = str(expires_at_ms)
    if value_type is not None:
        headers["Kvd-Value-Type"] = quote_segment(value_type)
    if context is not None:
        headers["Kvd-Context"] = check_context(context)
    elif if_absent or if_match == ABSENT:
        headers["If-None-Match"] = "*"
    elif if_present:
        headers["If-Match"] = "*"
    elif if_match is not None:
        headers["If-Match"] = f'"{check_context(if_match)}"'
    method, parameters = "DELETE" if value is None else "PUT", {"w": w, "strict": strict}
    request = Request(method, scope.path(key), parameters, headers, value or b"", is_write=True)
    request.reads_context = value is not None
    call = Call(scope, key)

    def parse(response: Response) -> Written | None:
        if response.status != 204:
            return None
        return Written(
            response.headers["kvd-context"],
            optional_int(response.headers.get("kvd-revision")),
            int(response.headers.get("kvd-values", 1)),
            was_retried=call.unknown_attempts > 0,
        )

    with _borrow_id(scope, call) as headers["Kvd-Request-Id"]:
        return await call.send(request, parse)


async def replace(
    scope: Scope,
    entry: Entry,
    value: bytes | None,
    *,
    ttl: Duration | None,
    keep_ttl: bool,
    w: int | None,
    strict: bool | None,
) -> Written:
    """Replaces the values of `entry`, and keeps their type if they all have the same one."""
    send = functools.partial(
        write, scope, entry.key, value, context=entry.context, w=w, strict=strict
    )
    if value is None:
        return await send()
    types = {sibling.value_type for sibling in entry.siblings}
    send = functools.partial(send, value_type=types.pop() if len(types) == 1 else None)
    if not keep_ttl or not entry.siblings:
        return await send(ttl=ttl)
    expiries = [it.expires_at_ms for it in entry.siblings if it.expires_at_ms is not None]
    if len(expiries) < len(entry.siblings):
        return await send(ttl=0)
    # Only linearizable values have a revision.
    if entry.siblings[0].revision is not None:
        return await send(keep_ttl=True)
    try:
        return await send(expires_at_ms=max(expiries))
    except InvalidRequest as error:
        clock = scope.cluster.clock
        if error.details.get("what") != _EXPIRY_UNSUPPORTED or clock is None:
            raise
    # A node before version 0.12.0 needs the TTL that will remain when the put arrives.
    arrival_ms = clock.estimate_now_ms() + int(clock.round_trip * 1000) + 1
    return await send(ttl=max(max(expiries) - arrival_ms, 1) / 1000)


async def reject_lost_updates(scope: Scope) -> None:
    """Raises InvalidRequest unless the keyspace is known to detect concurrent writes."""
    cluster, name = scope.cluster, scope.keyspace
    if cluster.ring is None or name not in cluster.ring:
        await cluster.probe_all(scope.timeout / 2)  # the keyspace may be newer than the ring
    if cluster.ring is None or name not in cluster.ring:
        reason = "no node reported its kind at /v1/ring, and it may be last-write-wins"
    elif cluster.ring.is_last_write_wins(name):
        reason = "it is last-write-wins"
    else:
        return
    raise InvalidRequest(
        f"cannot update a key in keyspace {name}: {reason}, so concurrent updates could be lost;"
        " use a siblings or linearizable keyspace, or pass allow_lost_updates=True",
        outcome=Outcome.NOT_APPLIED,
    )


async def increment(scope: Scope, key: bytes, by: int, ttl: Duration | None) -> int:
    if not isinstance(by, int):
        raise TypeError(f"an increment must be an int, not {type(by).__name__}")
    headers = _ttl_header(ttl)
    request = Request(
        "POST", scope.path(key), {"add": by}, headers, is_write=True, is_increment=True
    )
    call = Call(scope, key)
    with _borrow_id(scope, call) as headers["Kvd-Request-Id"]:
        return await call.send(request, lambda it: int(it.body) if it.status == 200 else None)


async def touch(scope: Scope, key: bytes, ttl: Duration) -> bool:
    request = Request("PATCH", scope.path(key), headers={"Kvd-Ttl": format_ttl(ttl)}, is_write=True)
    try:
        return await Call(scope, key).send(request, lambda it: it.status == 204 or None)
    except NotFound as error:
        if error.code != "KEY_UNKNOWN":
            raise
        return False


@dataclass(frozen=True, slots=True)
class Page:
    entries: list[Entry]
    cursor: str | None
    missing: list[str]


async def list_page(scope: Scope, prefix: bytes, parameters: Parameters) -> Page:
    def parse(response: Response) -> Page | None:
        if response.status != 200:
            return None
        missing = response.headers.get("kvd-missing", "").replace(",", " ").split()
        entries = [parse_entry(line) for line in parse_lines(response.body)]
        return Page(entries, response.headers.get("kvd-next"), missing)

    request = Request("GET", scope.path(None), {"prefix": prefix or None, **parameters})
    return await Call(scope, prefix or None).send(request, parse)


def parse_lines(body: bytes) -> list[Json]:
    return [json.loads(line) for line in body.splitlines()]


def _ttl_header(ttl: Duration | None) -> dict[str, str]:
    return {} if ttl is None else {"Kvd-Ttl": format_ttl(ttl)}


def _borrow_id(scope: Scope, call: Call) -> AbstractContextManager[str]:
    now_ms = scope.cluster.estimate_session_time_ms(scope.keyspace)
    return borrow_request_id(call.attempts) if now_ms is None else borrow_session_request_id(now_ms)
