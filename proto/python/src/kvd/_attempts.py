"""The `Kvd-Attempt` header, which gives all attempts of a put or delete one identity."""

from ._errors import Error, Outcome

_RANKS_PER_MS = 1 << 16


class Attempts:
    """The attempt number and the last-write-wins ranks of one call.

    Attributes:
        is_in_doubt: Whether an attempt with the header had an unknown outcome, either for the
            client or for a node that forwarded it.
    """

    def __init__(self) -> None:
        self.is_in_doubt = self._has_begun = self._is_number_used = False
        self._number = self._min_rank = self._max_rank = 0

    def begin(self, not_after_ms: int | None, *, reads_context: bool) -> str:
        """Returns the header for an attempt whose window ends at `not_after_ms`."""
        self._has_begun = True
        # Only number 0 may be used for several attempts.
        if (reads_context or self._number > 0) and self._is_number_used:
            self._number += 1
            self._is_number_used = False
        # The margin lets the node outrank concurrent writes to a key whose rank is in the future.
        lowest = self._min_rank + _RANKS_PER_MS
        self._max_rank = 0 if not_after_ms is None else max(not_after_ms * _RANKS_PER_MS, lowest)
        return f"{self._number}; min-rank={self._min_rank}; max-rank={self._max_rank}"

    def record_failure(self, error: Error) -> None:
        if not self._has_begun or error.outcome is not Outcome.UNKNOWN:
            return
        self.is_in_doubt = self._is_number_used = True
        if error.code is None:
            self._min_rank = max(self._min_rank, self._max_rank + 1)
        elif (reported := str(error.details.get("min_rank"))).isdecimal():
            self._min_rank = max(self._min_rank, int(reported))
