"""The library's exceptions, and their construction from a node's error document."""

import enum
from collections.abc import Sequence

from ._encoding import ABSENT, Json, decode_field


class Outcome(enum.Enum):
    """Whether a failed write took effect."""

    APPLIED = "applied"
    NOT_APPLIED = "not_applied"
    UNKNOWN = "unknown"


class Error(Exception):
    """The base class of the library's exceptions.

    Attributes:
        outcome: Whether the write took effect, considering all attempts. None for a read.
        code: The node's error code, or None if no node reported the error.
        details: The node's error document. It is empty if no node reported the error.
    """

    def __init__(
        self,
        message: str,
        *,
        outcome: Outcome | None = None,
        code: str | None = None,
        details: Json | None = None,
    ) -> None:
        super().__init__(message)
        self.outcome = outcome
        self.code = code
        self.details: Json = details or {}


class OutcomeUnknown(Error):
    """The write may have been applied. No other exception for a single write has this outcome."""


class Unavailable(Error):
    """No node could serve the request before the deadline."""


class InvalidRequest(Error):
    """The cluster rejected the key, the value or an option."""


class Unsupported(InvalidRequest):
    """The cluster's protocol level is too low for this library or for the operation."""


class AccessDenied(Error):
    """A certificate or token was rejected, or does not grant the required permission."""


class NotFound(Error):
    """The keyspace does not exist."""


class Conflict(Error):
    """The state of the key does not allow the operation."""


class ConditionFailed(Conflict):
    """The condition of a write was not met."""

    @property
    def value(self) -> bytes | None:
        """The key's current value, or None if it has none or the value exceeds 1 KiB."""
        has_value = "value" in self.details or "value_b64" in self.details
        return decode_field(self.details, "value") if has_value else None

    @property
    def context(self) -> str | None:
        """The context of the key's current value, or None if the key has no value.

        To retry the write, pass `condition` to `if_match`, which rejects None.
        """
        context: str | None = self.details.get("context")
        return context

    @property
    def condition(self) -> str:
        """The `if_match` argument for a retry, which is never None.

        It requires the key to have the same version as now, or, if it had no value, to still have
        none.
        """
        return self.context or ABSENT


class SiblingsError(Conflict):
    """A single value was requested, but the key has concurrent values."""


class KeyspaceFull(Error):
    """The keyspace has reached its size limit. Reads and deletes still work."""


class BatchError(Error):
    """Some writes of `put_many` or `delete_many` failed.

    The outcome is NOT_APPLIED only if no write at all took effect.

    Attributes:
        failures: The key and the error of each failed write.
        consumed: The number of items that were taken from the input. Those that are not in
            `failures` were applied.
    """

    def __init__(
        self,
        message: str,
        *,
        outcome: Outcome | None = None,
        failures: Sequence[tuple[bytes, Error]] = (),
        consumed: int = 0,
    ) -> None:
        super().__init__(message, outcome=outcome)
        self.failures = failures
        self.consumed = consumed


class LockTimeout(Error):
    """Another client held the lock for the whole waiting time."""


class LockLost(Error):
    """The lock is no longer held, so another client may have acquired it."""


_CODES: dict[type[Error], str] = {
    InvalidRequest: "KEY_INVALID VALUE_TOO_LARGE QUORUM_INVALID ARGUMENT_INVALID CONTEXT_INVALID"
    " CONTEXT_MISMATCH",
    Unsupported: "UPGRADE_REQUIRED",
    AccessDenied: "CERTIFICATE_WANTED TOKEN_INVALID NOT_PERMITTED",
    NotFound: "KEY_UNKNOWN KEYSPACE_UNKNOWN",
    Conflict: "TOO_MANY_SIBLINGS OBJECT_TOO_LARGE NOT_A_NUMBER",
    ConditionFailed: "CONDITION_FAILED",
    KeyspaceFull: "KEYSPACE_FULL",
    Unavailable: "QUORUM_UNMET OVERLOADED DISK_FULL DRAINING BLANK NODE_UNREACHABLE LAYOUT_STALE"
    " REPLICA_CLOSED RECORD_BAD STORAGE_FAILED REMOVED",
}
_CLASS_BY_CODE = {code: kind for kind, codes in _CODES.items() for code in codes.split()}

_CLASS_BY_STATUS: dict[int, type[Error]] = {
    **dict.fromkeys([400, 404, 405, 413, 414, 431], InvalidRequest),
    **dict.fromkeys([401, 403], AccessDenied),
    **dict.fromkeys([408, 429, 502, 503, 504], Unavailable),
}


def parse_error(document: Json, status: int | None, *, is_write: bool) -> Error:
    """Builds the error of one attempt.

    `document` has no code if a proxy responded. `status` is None for a batch item.
    """
    code = document.get("code")
    parts = [document.get(name) for name in ("what", "why", "state", "advice")]
    message = "; ".join(str(part).replace("\n", "; ") for part in parts if part)
    kind = _CLASS_BY_CODE.get(code or "") or _CLASS_BY_STATUS.get(status or 0, Error)
    if status == 408:
        kind = Unavailable
    outcome = None
    if is_write:
        outcome = next((it for it in Outcome if it.value == document.get("outcome")), None)
        if outcome is None:
            # A proxy can report a server error after it has forwarded the request.
            is_rejection = 400 <= status < 500 if status else kind not in (Error, Unavailable)
            outcome = Outcome.NOT_APPLIED if is_rejection else Outcome.UNKNOWN
    if outcome is Outcome.UNKNOWN:
        kind = OutcomeUnknown
    return kind(message, outcome=outcome, code=code, details=document if code else None)


def is_from_truncation(error: Error) -> bool:
    """Returns whether a write with its own key's context failed because of a truncation."""
    return error.code == "CONTEXT_MISMATCH"


def mark_unknown(error: Error) -> Error:
    """Returns the error to report if `error` followed an attempt with an unknown outcome."""
    if error.outcome in (Outcome.UNKNOWN, Outcome.APPLIED):
        return error
    cause = error.details.get("what", error)
    unknown = OutcomeUnknown(
        f"an earlier attempt of the write may have been applied, and the last one failed: {cause}",
        outcome=Outcome.UNKNOWN,
        code=error.code,
        details=error.details,
    )
    unknown.__cause__ = error
    return unknown
