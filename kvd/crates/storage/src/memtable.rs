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

/// What an entry takes of memory beside its bytes, about.
const ENTRY_BYTES: usize = 160;

/// The newest state of some keys and facts.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Memtable {
    /// Stored key → record.
    pub records: Sorted,
    /// Uid and stored key → record.
    pub hints: Sorted,
    /// Name → value; an empty value: the fact is gone.
    pub facts: BTreeMap<String, Bytes>,
    bytes: usize,
}

impl Memtable {
    /// Takes in one more entry, over an older one of the same key.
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

    /// The records of one space, by their keys in it.
    pub fn of(&self, space: Space) -> &Sorted {
        match space {
            Space::Records => &self.records,
            Space::Hints => &self.hints,
        }
    }

    /// What it takes of memory, bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Whether there is nothing in it.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty() && self.hints.is_empty() && self.facts.is_empty()
    }
}

/// The active memtable, and the frozen one that is being flushed.
#[derive(Debug, Default)]
pub struct Memtables {
    /// What was written since the last freeze.
    pub active: Memtable,
    /// What is being checkpointed.
    pub frozen: Option<Arc<Memtable>>,
}

impl Memtables {
    /// A key's newest record.
    pub fn record(&self, space: Space, key: &[u8]) -> Option<&Bytes> {
        let frozen = || self.frozen.as_ref()?.of(space).get(key);
        self.active.of(space).get(key).or_else(frozen)
    }

    /// A fact's newest value.
    pub fn fact(&self, name: &str) -> Option<&Bytes> {
        let frozen = || self.frozen.as_ref()?.facts.get(name);
        self.active.facts.get(name).or_else(frozen)
    }

    /// What a space has in a range of what is wanted, up to `limit` records. The range is not of those
    /// that end before they start.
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

    /// The records from stored key `low` on to `high`, which is above it, in this order: up to `limit`.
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
