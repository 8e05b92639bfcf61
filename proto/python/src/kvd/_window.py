"""Write windows, which prevent a delayed attempt from replacing a later write.

The end of a window refers to the node's clock, so the client's wall clock is irrelevant.
"""

import time
from dataclasses import dataclass

from ._errors import Error, Outcome
from ._legacy import WRITE_WINDOW_EXPIRED, WRITE_WINDOWS_UNSUPPORTED
from ._runtime import Runtime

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


def is_window_unsupported(error: Error) -> bool:
    """Returns whether an older node rejected the header. A proxy can hide nodes of two releases."""
    return error.details.get("what") == WRITE_WINDOWS_UNSUPPORTED


class Windows:
    """The windows of the attempts of one call."""

    def __init__(self, deadline: float) -> None:
        self.is_supported = True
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
        elif error.details.get("what") == WRITE_WINDOW_EXPIRED:
            # Widening after other failures would only prolong the wait for a lost attempt.
            self._length_min = 2 * (max(self._end, time.monotonic()) - self._start)
        elif is_window_unsupported(error):
            self.is_supported = False

    async def wait_for_lost_attempts(self, runtime: Runtime) -> None:
        """Waits until no node accepts the attempts that got no response."""
        if (remaining := self._lost_until - time.monotonic()) > 0:
            await runtime.sleep(remaining)
