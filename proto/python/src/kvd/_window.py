"""Write windows, which prevent a delayed attempt from replacing a later write.

The end of a window refers to the node's clock, so the client's wall clock is irrelevant.
"""

import time
from dataclasses import dataclass

from ._errors import Error, Outcome
from ._runtime import Runtime

_EXPIRED = "the write window has expired"
"""The documented summary of a missed window, for which HTTP has no error code."""

_WINDOW_MIN_S = 1.0
_ALLOWANCE_PER_WRITE_S = 1e-3
_ALLOWANCE_PER_BYTE_S = 1e-6
_CLOCK_RATE_MIN = 0.999
_ROUNDING_MS = 2
"""Covers the node's rounding to milliseconds, so that the next write gets a higher timestamp."""


@dataclass(frozen=True, slots=True)
class ClockSample:
    """A reading of a node's wall clock."""

    node_ms: int
    received_at: float
    round_trip: float

    def estimate_now_ms(self) -> int:
        return self.node_ms + int((time.monotonic() - self.received_at) * 1000)

    def lower_bound_ms(self, instant: float) -> int:
        """Returns a time that the node's clock will have passed at the monotonic `instant`."""
        elapsed_ms = int((instant - self.received_at) * 1000 * _CLOCK_RATE_MIN)
        return max(0, self.node_ms + elapsed_ms - _ROUNDING_MS)


def parse_clock(headers: dict[str, str], round_trip: float) -> ClockSample | None:
    try:
        return ClockSample(int(headers["kvd-time"]), time.monotonic(), round_trip)
    except (KeyError, ValueError):
        return None


class Windows:
    """The windows of the attempts of one call."""

    def __init__(self, deadline: float) -> None:
        self._deadline = deadline
        self._start = self._end = self._lost_until = time.monotonic()
        self._length_min = 0.0

    def open(self, clock: ClockSample, writes: int, size: int, limit: float) -> int:
        """Starts the window of an attempt, and returns the value for `Kvd-Not-After`.

        `limit` is the maximum length, unless an earlier attempt has missed its window.
        """
        allowance = writes * _ALLOWANCE_PER_WRITE_S + size * _ALLOWANCE_PER_BYTE_S
        length = max(min(_WINDOW_MIN_S + allowance + clock.round_trip, limit), self._length_min)
        self._start = time.monotonic()
        self._end = min(self._start + length, self._deadline)
        return clock.lower_bound_ms(self._end)

    def record_failure(self, error: Error) -> None:
        if error.code is None and error.outcome is Outcome.UNKNOWN:
            self._lost_until = max(self._lost_until, self._end)
        elif error.details.get("what") == _EXPIRED:
            # Widening after other failures would only prolong the wait for a lost attempt.
            self._length_min = 2 * (max(self._end, time.monotonic()) - self._start)

    async def wait_for_lost_attempts(self, runtime: Runtime) -> None:
        """Waits until no node accepts the attempts that got no response."""
        if (remaining := self._lost_until - time.monotonic()) > 0:
            await runtime.sleep(remaining)
