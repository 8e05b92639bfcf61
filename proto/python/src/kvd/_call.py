"""Runs one request with failover and the retry rules of docs/guides/retries.md."""

import asyncio
import contextlib
import ssl
import time
from collections.abc import Callable
from dataclasses import dataclass, field, replace
from typing import Any, TypeVar

from ._attempts import Attempts
from ._cluster import Cluster, OutdatedCluster, Route, WrongCluster
from ._connection import NETWORK_ERRORS, Response
from ._encoding import MALFORMED, Parameters, format_duration, format_query, quote_segment
from ._errors import (
    AccessDenied,
    Error,
    Outcome,
    OutcomeUnknown,
    Unavailable,
    Unsupported,
    mark_unknown,
    parse_error,
)
from ._hedge import Hedge
from ._node import Node
from ._process import rng
from ._queue import Ticket
from ._runtime import Interrupt, Runtime
from ._window import ClockSample, Windows, parse_clock

T = TypeVar("T")

UNKNOWN_ATTEMPTS_MAX = 8
"""A node that cannot determine the outcome of a retry gives the same response every time."""

_BACKOFF_MIN_S = 0.02
_BACKOFF_MAX_S = 1.0
_SERVER_TIMEOUT_SHARE = 0.8
"""The node times out before the client does, so that it can still report the outcome."""

_ATTEMPT_SHARE_MIN = 0.1
"""The part of the timeout that a queued request needs for an attempt. A later attempt would risk
an unknown outcome, and the loss of a healthy connection."""

_FAILOVER_WAITERS_MAX = 256
"""The number of requests in a node's queue that fail over if the node is busy. Moving all requests
of a burst between the nodes would take more CPU time than sending them."""

_NODE_FAILURES = frozenset(["DRAINING", "BLANK", "REMOVED", "STORAGE_FAILED"])
_RECORDED_REJECTIONS = frozenset(["CONDITION_FAILED", "NOT_A_NUMBER"])


@dataclass(frozen=True, slots=True)
class Scope:
    """A keyspace and the options for every request to it."""

    cluster: Cluster
    keyspace: str
    timeout: float
    consistency: str | None = None
    interrupt: Interrupt | None = None
    """Set for the requests of a watch or a lock, which bypass the connection limit. Otherwise long
    polls could exhaust the pool, and a busy pool could cost a lock its lease."""

    @property
    def runtime(self) -> Runtime:
        return self.cluster.runtime

    def path(self, key: bytes | None, endpoint: str = "kv") -> str:
        path = f"/v1/{endpoint}/{quote_segment(self.keyspace)}"
        return path if key is None else f"{path}/{quote_segment(key)}"


@dataclass(slots=True)
class Request:
    method: str
    path: str
    parameters: Parameters = field(default_factory=dict)
    headers: dict[str, str] = field(default_factory=dict)
    body: bytes = b""
    is_write: bool = False
    is_increment: bool = False
    is_hedged: bool = False
    wait: float | None = None
    """The duration of a long poll."""
    items: int = 1
    reads_context: bool = False
    """Whether the request has a put without a context, unless `Kvd-Context` is added later."""


class Backoff:
    """Exponential backoff with jitter, up to a deadline."""

    def __init__(self, scope: Scope, deadline: float) -> None:
        self.deadline = deadline
        self._runtime, self._interrupt = scope.runtime, scope.interrupt
        self._limit = _BACKOFF_MIN_S

    async def pause(self) -> bool:
        """Sleeps before the next attempt. Returns False if there must be no further attempt."""
        delay = self._limit * rng.uniform(0.25, 1)
        self._limit = min(self._limit * 2, _BACKOFF_MAX_S)
        if time.monotonic() + delay >= self.deadline:
            return False
        if self._interrupt is not None:
            return not await self._interrupt.wait(delay)
        await self._runtime.sleep(delay)
        return True


class Call:
    """The attempts of one request, which share a deadline.

    Attributes:
        unknown_attempts: The number of attempts of a write that may have been applied.
    """

    def __init__(self, scope: Scope, key: bytes | None, wait: float = 0) -> None:
        self.unknown_attempts = 0
        self.backoff = Backoff(scope, time.monotonic() + scope.timeout + wait)
        self.windows = Windows(self.backoff.deadline)
        self.attempts = Attempts()
        self._scope = scope
        self._route = Route(scope.keyspace, key)
        self._tried: set[Node] = set()
        # Stays true while every node of a round fails in a way that waiting does not fix.
        self._is_misconfigured = True

    async def send(self, request: Request, parse: Callable[[Response], T | None]) -> T:
        """Returns the first result of `parse`, which returns None for an error response."""
        error: Error | None = None
        while node := await self._choose_next_node():
            try:
                result = await self._attempt(node, request, parse)
            except asyncio.CancelledError:
                # If callers always cancel before an attempt times out, no request detects a frozen
                # node.
                self._scope.cluster.suspect(node)
                raise
            except Error as failure:
                self.record_failure(failure)
                is_retryable = isinstance(failure, Unavailable | OutcomeUnknown | Unsupported)
                is_retryable |= isinstance(failure.__cause__, NETWORK_ERRORS)
                # A node's explanation is more useful than a later connection failure.
                if error is None or failure.code or not error.code or not is_retryable:
                    error = failure
                if failure.outcome is Outcome.UNKNOWN:
                    is_retryable = self._prepare_retry(request, failure)
                if not is_retryable or failure.outcome is Outcome.APPLIED:
                    break
                if self._is_sequential(request):
                    await self.windows.wait_for_lost_attempts(self._scope.runtime)
            else:
                await self.windows.wait_for_lost_attempts(self._scope.runtime)
                return result
        error = error or _fail_locally(
            Unavailable, "the timeout elapsed before any attempt", request
        )
        raise self.settle(error, is_in_doubt=self.unknown_attempts > 0)

    def record_failure(self, error: Error) -> None:
        self.windows.record_failure(error)
        self.attempts.record_failure(error)

    def settle(self, error: Error, *, is_in_doubt: bool) -> Error:
        """Returns the error to report, given whether an earlier attempt had an unknown outcome."""
        # With a request history, a rejection is the result of the request and not of one attempt.
        is_final = error.code in _RECORDED_REJECTIONS and self._has_request_history()
        return mark_unknown(error) if is_in_doubt and not is_final else error

    def _has_request_history(self) -> bool:
        return self._scope.cluster.has_request_history(self._scope.keyspace)

    def _is_sequential(self, request: Request) -> bool:
        """Returns whether a retry must wait for the windows of lost attempts to end.

        A retry ranks above such a window, and a rank in the future could outrank later writes. A
        lost attempt that read its context after the retry could replace the retry's successor.
        """
        ring = self._scope.cluster.ring
        if ring is None:
            return False
        return _reads_context(request) or ring.may_rank_attempts(self._scope.keyspace)

    def _is_interrupted(self) -> bool:
        return self._scope.interrupt is not None and self._scope.interrupt.is_triggered

    async def _choose_next_node(self) -> Node | None:
        """Returns each candidate once, and repeats that after a backoff until the deadline."""
        cluster = self._scope.cluster
        while time.monotonic() < self.backoff.deadline and not self._is_interrupted():
            candidates = cluster.choose_nodes(self._route)
            node = next((node for node in candidates if node not in self._tried), None)
            if node is not None:
                self._tried.add(node)
                return node
            if self._is_misconfigured or not await self.backoff.pause():
                break
            self._tried.clear()
            self._is_misconfigured = True
        return None

    def _prepare_retry(self, request: Request, failure: Error) -> bool:
        """Records an attempt with an unknown outcome. Returns whether a retry is safe."""
        self.unknown_attempts += 1
        if request.is_increment and not self._has_request_history():
            return False  # another replica, or the same one after a restart, would count it again
        if "Kvd-Request-Id" in request.headers:
            request.headers["Kvd-Retry"] = "true"
        # The retry must replace only the values that the first attempt replaced.
        context = failure.details.get("context")
        is_context = isinstance(context, str) and context.isascii() and context.isprintable()
        if is_context and request.method in ("PUT", "DELETE"):
            request.headers.setdefault("Kvd-Context", str(context))
        return self.unknown_attempts < UNKNOWN_ATTEMPTS_MAX

    async def _attempt(
        self, node: Node, request: Request, parse: Callable[[Response], T | None]
    ) -> T:
        cluster = self._scope.cluster
        if cluster.is_closed:
            raise _fail_locally(Error, "the client is closed", request)
        hedge, started = self._prepare_hedge(node, request, parse), time.monotonic()
        try:
            response = await self._exchange(node, request, hedge)
        except Error:
            if hedge is None or hedge.result is None:
                raise
            cluster.suspect(node)
            return hedge.result
        node.record_health(response)
        self.attempts.is_in_doubt |= "kvd-retry" in response.headers
        try:
            result = parse(response)
        except MALFORMED as cause:
            self._is_misconfigured = False
            raise _fail_after_sending(
                f"{node.address} sent a malformed response", request
            ) from cause
        if result is not None:
            self._is_misconfigured = False
            node.mark_up()
            if request.is_hedged:
                cluster.hedges.record(time.monotonic() - started)
            return result
        error = parse_error(response.error_document(), response.status, is_write=request.is_write)
        self._is_misconfigured &= isinstance(error, Unsupported)
        if error.code in _NODE_FAILURES:
            cluster.mark_down(node, error)
        elif error.code is not None:
            node.mark_up()
        raise error

    def _prepare_hedge(
        self, first: Node, request: Request, parse: Callable[[Response], T | None]
    ) -> Hedge[T] | None:
        scope, cluster = self._scope, self._scope.cluster
        if not request.is_hedged or scope.interrupt or not cluster.hedges.is_available:
            return None

        async def attempt() -> T | None:
            others = (it for it in cluster.choose_nodes(self._route) if it is not first)
            node = next((it for it in others if it.is_up and it.region == first.region), None)
            if node is None or cluster.queues.count_waiters(node):
                return None
            call = Call(scope, self._route.key)
            return await call._attempt(node, replace(request, is_hedged=False), parse)

        return Hedge(scope.runtime, cluster.hedges, attempt)

    async def _exchange(self, node: Node, request: Request, hedge: Hedge[Any] | None) -> Response:
        cluster, interrupt = self._scope.cluster, self._scope.interrupt
        with contextlib.ExitStack() as stack:
            if interrupt is None:
                ticket = cluster.queues.create_ticket(node, node.connections_max)
                await self._wait_for_connection(stack.enter_context(ticket), node, request)
            connection = node.take_idle_connection()
            is_reused = connection is not None
            try:
                deadline = time.monotonic() + self._attempt_timeout()
                connection = connection or await cluster.open_connection(node, deadline, interrupt)
                stack.callback(node.return_connection, connection)
                if interrupt is not None:
                    stack.enter_context(interrupt.covering(connection.stream))
                if hedge is not None:
                    stack.enter_context(hedge.interrupt.covering(connection.stream))
            except NETWORK_ERRORS as cause:
                is_rejected = _is_tls_rejection(cause)
                self._is_misconfigured &= is_rejected or isinstance(
                    cause, WrongCluster | OutdatedCluster
                )
                if not self._is_interrupted():
                    cluster.mark_down(node, cause)
                kind: type[Error] = AccessDenied if is_rejected else Unavailable
                if isinstance(cause, OutdatedCluster):
                    kind = Unsupported
                message = f"cannot connect to {node.address}: {cause}"
                raise _fail_locally(kind, message, request) from cause

            timeout = self._attempt_timeout()
            headers, clock = request.headers, None
            if self._needs_window(request):
                clock = node.clock
                headers = headers | self._describe_attempt(request, clock)
            try:
                response = await connection.exchange(
                    request.method,
                    self._format_target(request, timeout),
                    headers,
                    request.body,
                    stall_timeout=timeout + (request.wait or 0),
                    deadline=self.backoff.deadline,
                    hedge=hedge,
                )
            except NETWORK_ERRORS as cause:
                self._is_misconfigured = False
                if hedge is not None and hedge.result is not None:
                    pass  # the hedge has interrupted this attempt
                elif is_reused and not isinstance(cause, TimeoutError):
                    node.drop_idle_connections()  # the node may only have closed idle connections
                elif not self._is_interrupted():
                    cluster.mark_down(node, cause)
                message = f"no response from {node.address}: {cause}"
                raise _fail_after_sending(message, request) from cause
            if clock is not None:
                node.clock = parse_clock(response.headers, clock.round_trip) or node.clock
                cluster.clock = node.clock or cluster.clock
            return response

    async def _wait_for_connection(self, ticket: Ticket, node: Node, request: Request) -> None:
        cluster, had_failed = self._scope.cluster, node.has_failed
        deadline = latest = self.backoff.deadline - self._scope.timeout * _ATTEMPT_SHARE_MIN
        if cluster.queues.count_waiters(node) < _FAILOVER_WAITERS_MAX:
            deadline = min(latest, time.monotonic() + self._attempt_timeout())
        if not await ticket.wait(deadline):
            message = f"all connections to {node.address} are busy; see max_connections"
            if (now := time.monotonic()) >= latest:
                self.backoff.deadline = now  # too little time is left for another node
        elif cluster.is_closed:
            raise _fail_locally(Error, "the client is closed", request)
        elif node.has_failed and not had_failed and self._can_fail_over():
            message = f"{node.address} failed while the request was queued"
        else:
            return
        self._is_misconfigured = False
        raise _fail_locally(Unavailable, message, request)

    def _can_fail_over(self) -> bool:
        nodes = self._scope.cluster.choose_nodes(self._route)
        return any(not node.has_failed and node not in self._tried for node in nodes)

    def _describe_attempt(self, request: Request, clock: ClockSample | None) -> dict[str, str]:
        """Returns the headers with the window and the identity of the next attempt."""
        headers, not_after_ms = {}, None
        if clock is not None:
            # A sequential retry needs time after the end of this window.
            limit = self._scope.timeout / (2 if self._is_sequential(request) else 1)
            not_after_ms = self.windows.open(clock, request.items, len(request.body), limit)
            headers["Kvd-Not-After"] = str(not_after_ms)
        ring = self._scope.cluster.ring
        if ring is not None and "Kvd-Request-Id" in request.headers:
            reads_context = _reads_context(request)
            headers["Kvd-Attempt"] = self.attempts.begin(not_after_ms, reads_context=reads_context)
        return headers

    def _needs_window(self, request: Request) -> bool:
        """Returns whether a delayed attempt of the request could replace a later write."""
        if not request.is_write or request.is_increment:
            return False
        if "If-Match" in request.headers or "If-None-Match" in request.headers:
            return False
        ring = self._scope.cluster.ring
        return ring is None or not ring.is_linearizable(self._scope.keyspace)

    def _attempt_timeout(self) -> float:
        """Returns a third of the timeout, which leaves time to fail over from two frozen nodes."""
        return max(0.0, min(self._scope.timeout / 3, self.backoff.deadline - time.monotonic()))

    def _format_target(self, request: Request, timeout: float) -> str:
        scope = self._scope
        locality = scope.cluster.choose_locality(scope.keyspace, scope.consistency)
        parameters = {**request.parameters, **locality}
        if request.wait is None:
            parameters["timeout"] = format_duration(timeout * _SERVER_TIMEOUT_SHARE)
        else:
            left = self.backoff.deadline - time.monotonic() - self._scope.timeout
            parameters["wait"] = format_duration(min(request.wait, left))
        return request.path + format_query(parameters)


def _is_tls_rejection(error: Exception) -> bool:
    """Returns whether one side rejected the other's TLS settings, as opposed to disconnecting."""
    disconnects = ssl.SSLEOFError | ssl.SSLZeroReturnError | ssl.SSLSyscallError
    return isinstance(error, ssl.SSLError) and not isinstance(error, disconnects)


def _fail_locally(kind: type[Error], message: str, request: Request) -> Error:
    if request.is_write:
        return kind(f"{message}; this attempt was not applied", outcome=Outcome.NOT_APPLIED)
    return kind(message)


def _fail_after_sending(message: str, request: Request) -> Error:
    if request.is_write:
        return OutcomeUnknown(
            f"{message}; the write may have been applied", outcome=Outcome.UNKNOWN
        )
    return Unavailable(message)


def _reads_context(request: Request) -> bool:
    return request.reads_context and "Kvd-Context" not in request.headers
