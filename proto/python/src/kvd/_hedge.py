"""Repeats a slow get on a second node, within a budget."""

import contextlib
from collections.abc import Awaitable, Callable
from typing import Generic, TypeVar

from ._errors import Error
from ._process import is_uwsgi_master
from ._runtime import Interrupt, Runtime

T = TypeVar("T")

_GETS_PER_HEDGE = 20
_BURST_MAX = 10
_LATENCY_FACTOR = 4
_DELAY_MIN_S = 0.02


class HedgeBudget:
    """The delay and the budget that all gets share. A lost update between threads is harmless."""

    def __init__(self) -> None:
        self._average = 0.0
        self._credit = 0

    @property
    def delay(self) -> float:
        return max(self._average * _LATENCY_FACTOR, _DELAY_MIN_S)

    @property
    def is_available(self) -> bool:
        return self._credit >= _GETS_PER_HEDGE

    def record(self, latency: float) -> None:
        """Records a successful get."""
        # Outliers must not postpone the hedges that are meant to hide them.
        self._average = (self._average * 15 + min(latency, self.delay)) / 16
        self._credit = min(self._credit + 1, _GETS_PER_HEDGE * _BURST_MAX)

    def try_spend(self) -> bool:
        is_available = self.is_available
        self._credit -= _GETS_PER_HEDGE if is_available else 0
        return is_available


class Hedge(Generic[T]):
    """A second attempt that runs in the background, and interrupts the first one if it succeeds."""

    def __init__(
        self, runtime: Runtime, budget: HedgeBudget, attempt: Callable[[], Awaitable[T | None]]
    ) -> None:
        self.result: T | None = None
        self.interrupt = Interrupt(runtime)
        self.delay = budget.delay
        self._runtime, self._budget, self._attempt = runtime, budget, attempt

    def start(self) -> None:
        if self._budget.try_spend() and not is_uwsgi_master():
            with contextlib.suppress(RuntimeError):  # no thread can be started
                self._runtime.spawn(self._run, "kvd-hedge")

    async def _run(self) -> None:
        with contextlib.suppress(Error):
            self.result = await self._attempt()
        if self.result is not None:
            self.interrupt.trigger()
