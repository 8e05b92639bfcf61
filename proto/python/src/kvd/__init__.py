"""Client library for the kvd key-value store. The guide is docs/guides/python.md."""

from ._batch import Delete, Get, Put
from ._client import AsyncClient, Client
from ._errors import (
    AccessDenied,
    BatchError,
    ConditionFailed,
    Conflict,
    Error,
    InvalidRequest,
    KeyspaceFull,
    LockLost,
    LockTimeout,
    NotFound,
    Outcome,
    OutcomeUnknown,
    SiblingsError,
    Unavailable,
    Unsupported,
)
from ._keyspace import AsyncKeyspace, Keyspace
from ._lock import AsyncLock, Lock
from ._results import Entry, Sibling, Written
from ._watch import AsyncWatch, Watch

__all__ = [
    "AccessDenied",
    "AsyncClient",
    "AsyncKeyspace",
    "AsyncLock",
    "AsyncWatch",
    "BatchError",
    "Client",
    "ConditionFailed",
    "Conflict",
    "Delete",
    "Entry",
    "Error",
    "Get",
    "InvalidRequest",
    "Keyspace",
    "KeyspaceFull",
    "Lock",
    "LockLost",
    "LockTimeout",
    "NotFound",
    "Outcome",
    "OutcomeUnknown",
    "Put",
    "Sibling",
    "SiblingsError",
    "Unavailable",
    "Unsupported",
    "Watch",
    "Written",
]
