"""The client's state for one address: its health and its bounded connection pool."""

import threading
import time

from ._connection import Connection, Response
from ._process import ProcessLocal, rng
from ._security import Address
from ._window import ClockSample

IDLE_MAX_S = 30.0
"""Proxies and NAT gateways drop idle connections, often without notice."""

_SICK_PROBE_DELAY_S = 2.0
_PROBE_DELAY_MIN_S = 0.1
_PROBE_DELAY_MAX_S = 5.0
_UNREACHED_PROBE_DELAY_MAX_S = 60.0


class _Pool:
    def __init__(self) -> None:
        self.mutex = threading.Lock()
        self.idle: list[Connection] = []


class Node:
    """A seed or a discovered node. It receives requests in preference to others only while up."""

    def __init__(self, address: Address, connections_max: int, *, is_seed: bool) -> None:
        self.address = address
        self.is_seed = is_seed
        self.region: str | None = None
        self.is_up = False
        self.clock: ClockSample | None = None
        self.probe_at = 0.0
        self.was_ever_up = False
        self.avoid_percent = 0
        self._failures = 0
        self.connections_max = connections_max
        self._is_closed = False
        self._pool = ProcessLocal(_Pool)

    @property
    def has_failed(self) -> bool:
        """Whether the node is down because it failed, and not because it is untested."""
        return self._failures > 0

    def record_health(self, response: Response) -> None:
        """Records the share of requests that a sick node asks clients to send to other nodes."""
        percent = response.headers.get("kvd-avoid-percent", "0")
        self.avoid_percent = int(percent) if percent.isdecimal() and len(percent) <= 3 else 0
        if self.avoid_percent and self.is_up:
            self.probe_at = time.monotonic() + _SICK_PROBE_DELAY_S

    def should_avoid(self) -> bool:
        """Decides whether one request should prefer another node."""
        return self.avoid_percent > 0 and rng.randrange(100) < self.avoid_percent

    def mark_up(self) -> None:
        self.is_up = self.was_ever_up = True
        self._failures = 0

    def mark_down(self) -> None:
        self.is_up = False
        self._failures = min(self._failures + 1, 20)
        is_expected_back = self.was_ever_up or self.is_seed
        limit = _PROBE_DELAY_MAX_S if is_expected_back else _UNREACHED_PROBE_DELAY_MAX_S
        delay = min(_PROBE_DELAY_MIN_S * 2**self._failures, limit)
        self.probe_at = time.monotonic() + delay * rng.uniform(0.5, 1)
        self.drop_idle_connections()

    def take_idle_connection(self) -> Connection | None:
        """Returns the most recently used connection that is still open."""
        pool = self._pool.get()
        while True:
            with pool.mutex:
                if not pool.idle:
                    return None
                connection = pool.idle.pop()
            if time.monotonic() - connection.last_used < IDLE_MAX_S and not connection.is_stale():
                return connection
            connection.close()

    def return_connection(self, connection: Connection) -> None:
        pool = self._pool.get()
        with pool.mutex:
            has_capacity = not self._is_closed and len(pool.idle) < self.connections_max
            if has_capacity and connection.is_reusable:
                pool.idle.append(connection)
                return
        connection.close()

    def drop_idle_connections(self) -> None:
        pool = self._pool.get()
        with pool.mutex:
            idle, pool.idle = pool.idle, []
        for connection in idle:
            connection.close()

    def close(self) -> None:
        self._is_closed = True
        self.drop_idle_connections()
