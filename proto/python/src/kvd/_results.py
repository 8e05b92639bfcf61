"""The results of reads and writes."""

from dataclasses import dataclass

from ._encoding import Json, decode_field, optional_int
from ._errors import SiblingsError


@dataclass(frozen=True, slots=True)
class Sibling:
    """One value of a key.

    Attributes:
        expires_at_ms: The expiry time in Unix milliseconds, or None if the value does not expire.
        revision: In a linearizable keyspace, a number that increases with every write to the key.
        value_type: "hash", "set" or "zset" for a Redis collection, and None for any other value.
    """

    value: bytes
    expires_at_ms: int | None = None
    revision: int | None = None
    value_type: str | None = None


@dataclass(frozen=True, slots=True)
class Entry:
    """The state of a key.

    Attributes:
        siblings: The live values. There are none if the key is missing, deleted or expired.
        context: The causal context. A write with this context replaces exactly these values.
    """

    key: bytes
    siblings: tuple[Sibling, ...]
    context: str

    @property
    def values(self) -> list[bytes]:
        """The bytes of each sibling."""
        return [sibling.value for sibling in self.siblings]

    @property
    def value(self) -> bytes | None:
        """The only value, or None if there is none. Raises SiblingsError if there are several."""
        if len(self.siblings) > 1:
            raise SiblingsError(
                f"key {self.key!r} has {len(self.siblings)} concurrent values; pass a merge"
                " function to get(), or replace the values with update()",
                code="SEVERAL_VALUES",
            )
        return self.siblings[0].value if self.siblings else None


@dataclass(frozen=True, slots=True)
class Written:
    """The result of a put or delete.

    Attributes:
        context: The causal context of the write, for the next write to the key.
        revision: In a linearizable keyspace, the revision of the write. It is None if nothing
            changed, or if the write was retried and the key has been written since.
        siblings: The number of values that the key has after the write, or 1 if it has none.
        was_retried: Whether an earlier attempt had an unknown outcome.
    """

    context: str
    revision: int | None = None
    siblings: int = 1
    was_retried: bool = False


EMPTY_CONTEXT = "kvc1."


def parse_siblings(document: Json) -> tuple[Sibling, ...]:
    return tuple(
        Sibling(
            decode_field(value, "value"),
            optional_int(value.get("expires_at_ms")),
            optional_int(value.get("revision")),
            value.get("value_type"),
        )
        for value in document.get("values", ())
    )


def parse_entry(document: Json) -> Entry:
    """Parses an item of a listing, a batch or a watch."""
    context = document.get("context", EMPTY_CONTEXT)
    return Entry(decode_field(document, "key"), parse_siblings(document), context)
