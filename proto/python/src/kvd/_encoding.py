"""Converts keys, values and durations to their HTTP forms, and JSON fields back."""

import base64
import enum
import math
from collections.abc import Mapping
from datetime import timedelta
from typing import Any, Final, TypeAlias
from urllib.parse import quote

Data: TypeAlias = str | bytes | bytearray | memoryview
"""A key or a value. Text is encoded as UTF-8."""

Duration: TypeAlias = float | timedelta
"""A number of seconds, or a timedelta."""

Json: TypeAlias = Mapping[str, Any]
Parameters: TypeAlias = Mapping[str, str | bytes | int | None]

MALFORMED = (ValueError, LookupError, TypeError, AttributeError, OverflowError, RecursionError)
"""The exceptions that result from parsing a response of the wrong shape."""

ABSENT = "absent"
"""The `if_match` argument that requires the key to have no value. It is not a valid context."""


class Omitted(enum.Enum):
    """The default of a condition. None cannot be, because a missing context is also None."""

    OMITTED = enum.auto()

    def __repr__(self) -> str:
        return "<omitted>"


OMITTED: Final = Omitted.OMITTED


def to_bytes(data: Data) -> bytes:
    if isinstance(data, str):
        return data.encode()
    if isinstance(data, bytes | bytearray | memoryview):
        return bytes(data)
    raise TypeError(f"a key or value must be str or bytes, not {type(data).__name__}")


def to_seconds(duration: Duration, name: str, *, allow_zero: bool = False) -> float:
    seconds = duration.total_seconds() if isinstance(duration, timedelta) else duration
    if not math.isfinite(seconds) or seconds < 0 or (seconds == 0 and not allow_zero):
        expected = "must not be negative" if allow_zero else "must be positive"
        raise ValueError(f"{name} must be finite and {expected}, but is {seconds}")
    return seconds


def format_duration(seconds: float) -> str:
    return f"{max(1, math.ceil(round(seconds * 1000, 6)))}ms"


def format_ttl(ttl: Duration) -> str:
    """Only the integer 0 means no expiry. Any other zero is a computed time that has run out."""
    if type(ttl) is int and ttl == 0:
        return "0"
    if ttl in (0, timedelta(0)):
        raise ValueError(f"ttl must be positive, but is {ttl!r}; the integer 0 means no expiry")
    return format_duration(to_seconds(ttl, "ttl"))


def quote_segment(data: str | bytes) -> str:
    """Percent-encodes a path segment. Proxies would resolve the segments `.` and `..`."""
    quoted = quote(data, safe="")
    return quoted.replace(".", "%2E") if quoted in (".", "..") else quoted


def format_query(parameters: Parameters) -> str:
    """Returns a query string with its `?`. Parameters that are None are omitted."""
    pairs = []
    for name, value in parameters.items():
        if isinstance(value, int):
            pairs.append(f"{name}={int(value)}")
        elif value is not None:
            pairs.append(f"{name}={quote(value, safe='')}")
    return "?" + "&".join(pairs) if pairs else ""


def resolve_condition(condition: str | Omitted, name: str) -> str | None:
    """Returns None only if the caller omitted the argument `name`."""
    if condition is None:
        raise ValueError(
            f"{name} must not be None; omit it to write unconditionally, or pass the `condition` of"
            " a ConditionFailed to if_match"
        )
    return None if condition is OMITTED else condition


def check_context(context: str) -> str:
    """Rejects text that is not a causal context, before it is copied into a header."""
    if not isinstance(context, str):
        raise TypeError(f"a context must be str, not {type(context).__name__}")
    if not context:
        raise ValueError("the context is missing; a scan with keys_only returns no contexts")
    if not (context.startswith("kvc1.") and context.isascii() and context.isprintable()):
        raise ValueError("invalid context: expected the context of an earlier result")
    return context


def decode_field(document: Json, name: str) -> bytes:
    """Returns the bytes in the field `name` or its Base64 variant."""
    encoded = document.get(name + "_b64")
    if encoded is not None:
        return base64.b64decode(encoded, validate=True)
    return str.encode(document[name])


def optional_int(field: str | int | None) -> int | None:
    return None if field is None else int(field)
