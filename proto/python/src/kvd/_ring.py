"""The placement of keys, as `GET /v1/ring` describes it. This module performs no I/O."""

import hashlib
from array import array
from dataclasses import dataclass

from ._encoding import Json

_STRICT_REGIONAL_LEVEL = 13


@dataclass(frozen=True, slots=True)
class Member:
    address: str
    region: str


@dataclass(frozen=True, slots=True)
class _Table:
    n: int
    slots: "array[int]"
    columns: dict[str, slice]
    """The part of a row that holds each region's replicas. The first region comes first."""


@dataclass(frozen=True, slots=True)
class _Placement:
    kind: str
    separator: bytes
    table: _Table
    rate_max: int
    is_strict_regional: bool


class Ring:
    """An immutable layout. The constructor raises one of MALFORMED for an invalid document."""

    def __init__(self, document: Json, etag: str) -> None:
        self.etag = etag
        self.version = int(document["version"])
        self.members = [Member(str(it["address"]), str(it["region"])) for it in document["nodes"]]
        self.regions = frozenset(member.region for member in self.members)
        self.level = int(document["protocol_level"])
        self._bits = int(document["partition_bits"])
        if not 1 <= self._bits <= 20:
            raise ValueError("the number of partitions is out of range")
        tables = [self._parse_table(table) for table in document["tables"]]
        self._placements = {
            it["name"]: _Placement(
                it["kind"],
                it["group_by"].encode(),
                tables[it["table"]],
                int(it.get("rate_max", 0)),
                bool(it.get("strict_regional")),
            )
            for it in document["keyspaces"]
        }

    def __contains__(self, keyspace: str) -> bool:
        return keyspace in self._placements

    def find_replicas(self, keyspace: str, key: bytes, region: str) -> list[Member]:
        """Returns the key's replicas in `region`, or in the keyspace's first region if it has none.

        `key` can also be a prefix. The result is empty if the key has no definite position.
        """
        placement = self._placements.get(keyspace)
        if placement is None:
            return []
        if placement.separator:
            group, separator, _ = key.partition(placement.separator)
            if not separator:
                return []
            key = group + separator
        token = hashlib.md5(key, usedforsecurity=False).digest()
        partition = int.from_bytes(token[:4], "big") >> (32 - self._bits)
        table = placement.table
        row = table.slots[partition * table.n : (partition + 1) * table.n]
        columns = table.columns.get(region) or next(iter(table.columns.values()))
        return [self.members[slot] for slot in row[columns]]

    def list_regions(self, keyspace: str) -> list[str]:
        """Returns the keyspace's regions in order, or all regions if it names none."""
        placement = self._placements.get(keyspace)
        if placement is not None and "" not in placement.table.columns:
            return list(placement.table.columns)
        return sorted(self.regions)

    def batch_items_max(self, keyspace: str, default: int) -> int:
        """Limits a batch, because a node then rejects requests until its token bucket refills."""
        placement = self._placements.get(keyspace)
        if placement is None or placement.rate_max <= 0:
            return default
        return min(default, -(-placement.rate_max // 16))

    def is_last_write_wins(self, keyspace: str) -> bool:
        placement = self._placements.get(keyspace)
        return placement is not None and placement.kind == "newest"

    def is_linearizable(self, keyspace: str) -> bool:
        placement = self._placements.get(keyspace)
        return placement is not None and placement.kind == "linearizable"

    def may_be_strict_regional(self, keyspace: str) -> bool:
        """Returns whether the keyspace may guarantee fresh reads only within each region."""
        placement = self._placements.get(keyspace)
        if placement is None:
            return len(self.regions) > 1
        if self.level < _STRICT_REGIONAL_LEVEL:  # the layout may not report the mode
            return placement.kind != "linearizable" and len(placement.table.columns) > 1
        return placement.is_strict_regional

    def may_rank_attempts(self, keyspace: str) -> bool:
        """Returns whether attempts may have last-write-wins ranks."""
        placement = self._placements.get(keyspace)
        return placement is None or placement.kind == "newest"

    def _parse_table(self, document: Json) -> _Table:
        n, slots = int(document["n"]), array("H", document["slots"])
        if n < 1 or len(slots) != n << self._bits or max(slots) >= len(self.members):
            raise ValueError("a placement table does not match the ring")
        columns, start = {}, 0
        for region in document["regions"]:
            columns[region["region"]] = slice(start, start + int(region["n"]))
            start += int(region["n"])
        return _Table(n, slots, columns or {"": slice(n)})
