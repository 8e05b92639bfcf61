//! The memtables: the latest state of each key that is in the log but not yet in the database.
//!
//! Writes go to the active memtable. A checkpoint freezes it and flushes it to the database. An empty
//! record marks a removed key, which the database may still contain.

use super::scan_chunk::{ScanChunk, ScanFilter};
use super::sorted_map::Sorted;
use super::wal::{Entry, Space};
use bytes::Bytes;
use kvd_core::quorum::scan::Order;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// The approximate memory overhead of one entry, in addition to its key and value.
const ENTRY_BYTES: usize = 160;

/// The latest state of recently written records, hints and node metadata entries.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Memtable {
    /// The records, by stored key.
    pub records: Sorted,
    /// The hints, by target UID and stored key.
    pub hints: Sorted,
    /// The node metadata entries, by name. An empty value marks a removed entry.
    pub facts: BTreeMap<String, Bytes>,
    bytes: usize,
}

impl Memtable {
    /// Inserts an entry, replacing any older entry with the same key.
    pub fn insert(&mut self, entry: Entry) {
        match entry {
            Entry::Record { space, key, value } => {
                self.bytes += ENTRY_BYTES + key.len() + value.len();
                let key_len = key.len();
                let records = match space {
                    Space::Records => &mut self.records,
                    Space::Hints => &mut self.hints,
                };
                if let Some(older) = records.insert(key, value) {
                    self.bytes -= ENTRY_BYTES + key_len + older.len();
                }
            }
            Entry::Fact { name, value } => {
                self.facts.insert(name, value);
            }
        }
    }

    /// Returns the map that holds the entries of a namespace.
    pub fn of(&self, space: Space) -> &Sorted {
        match space {
            Space::Records => &self.records,
            Space::Hints => &self.hints,
        }
    }

    /// Returns the approximate memory usage in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether the memtable has no records, hints or node metadata entries.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty() && self.hints.is_empty() && self.facts.is_empty()
    }
}

/// The active memtable, and the frozen one that is being flushed.
#[derive(Debug, Default)]
pub struct Memtables {
    /// The memtable that holds the writes made since the last freeze.
    pub active: Memtable,
    /// The memtable that the current checkpoint is flushing, if any.
    pub frozen: Option<Arc<Memtable>>,
}

impl Memtables {
    /// Returns the latest record for a key, checking the active memtable before the frozen one.
    pub fn record(&self, space: Space, key: &[u8]) -> Option<&Bytes> {
        let frozen = || self.frozen.as_ref()?.of(space).get(key);
        self.active.of(space).get(key).or_else(frozen)
    }

    /// Returns the latest value of a node metadata entry.
    pub fn fact(&self, name: &str) -> Option<&Bytes> {
        let frozen = || self.frozen.as_ref()?.facts.get(name);
        self.active.facts.get(name).or_else(frozen)
    }

    /// Scans both memtables for up to `limit` records in `range` that match the filter. The range
    /// must not end before it starts.
    pub fn scan_chunk(
        &self,
        space: Space,
        range: (&[u8], Bound<&[u8]>),
        wanted: ScanFilter<'_>,
        limit: usize,
    ) -> ScanChunk {
        let (start, end) = range;
        let of = |memtable: &Memtable| {
            let records = memtable.of(space).range(start, end);
            ScanChunk::of(records, wanted, limit)
        };
        match &self.frozen {
            Some(frozen) => of(&self.active).over(of(frozen), Order::Ascending),
            None => of(&self.active),
        }
    }

    /// Scans both memtables for up to `limit` records in the given order, from `low` (inclusive) to
    /// `high` (exclusive). `high` must be greater than `low`.
    pub fn walk(&self, (low, high): (&[u8], &[u8]), order: Order, limit: usize) -> ScanChunk {
        let of = |memtable: &Memtable| {
            let records = memtable.records.range(low, Bound::Excluded(high));
            match order {
                Order::Ascending => ScanChunk::of(records, ScanFilter::All, limit),
                Order::Descending => ScanChunk::of(records.rev(), ScanFilter::All, limit),
            }
        };
        match &self.frozen {
            Some(frozen) => of(&self.active).over(of(frozen), order),
            None => of(&self.active),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn insert(memtable: &mut Memtable, key: &str, value: &str) {
        let (key, value) = (Bytes::from(key.to_owned()), Bytes::from(value.to_owned()));
        memtable.insert(Entry::Record { space: Space::Records, key, value });
    }

    #[test]
    fn the_active_memtable_shadows_the_frozen_one() {
        let (mut active, mut frozen) = (Memtable::default(), Memtable::default());
        insert(&mut frozen, "a", "old");
        insert(&mut frozen, "c", "3");
        insert(&mut active, "a", "new");
        insert(&mut active, "b", "2");
        let memtables = Memtables { active, frozen: Some(Arc::new(frozen)) };
        assert_eq!(memtables.record(Space::Records, b"a").unwrap(), "new");
        assert_eq!(memtables.record(Space::Records, b"c").unwrap(), "3");
        let values = |start: &[u8]| -> Vec<Bytes> {
            let range = (start, Bound::Unbounded);
            let found = memtables.scan_chunk(Space::Records, range, ScanFilter::All, 9);
            found.records.into_iter().map(|(_, value)| value).collect()
        };
        assert_eq!(values(b""), ["new", "2", "3"]);
        assert_eq!(values(b"b"), ["2", "3"]);
    }

    #[test]
    fn bytes_count_each_key_once() {
        let mut memtable = Memtable::default();
        insert(&mut memtable, "key", "12345");
        insert(&mut memtable, "key", "1");
        assert_eq!(memtable.bytes(), ENTRY_BYTES + 4);
    }
}
