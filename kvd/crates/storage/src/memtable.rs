//! Memtables, which hold the latest state of each key that has been written to the WAL but not yet
//! flushed to the database.
//!
//! Writes go to the active memtable. A checkpoint freezes the active memtable and flushes it to the
//! database. A removed key is represented by an empty record, which shadows any older record in the
//! database.

use super::scan_chunk::{ScanChunk, ScanFilter};
use super::sorted_map::SortedMap;
use super::wal::{Entry, Namespace};
use bytes::Bytes;
use kvd_core::quorum::scan::Order;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

/// The approximate memory overhead of one entry, in addition to its key and value.
const ENTRY_OVERHEAD_BYTES: usize = 160;

/// An in-memory buffer of the records, hints and node metadata entries that have not been flushed
/// to the database yet.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Memtable {
    /// The buffered records, indexed by database key.
    pub records: SortedMap,
    /// The buffered hints, indexed by target node UID and database key.
    pub hints: SortedMap,
    /// The node metadata entries, by name. An empty value marks a removed entry.
    pub node_metadata: BTreeMap<String, Bytes>,
    bytes: usize,
}

impl Memtable {
    /// Inserts an entry, replacing any older entry with the same key.
    pub fn insert(&mut self, entry: Entry) {
        match entry {
            Entry::Record { space, key, value } => {
                self.bytes += ENTRY_OVERHEAD_BYTES + key.len() + value.len();
                let key_len = key.len();
                let records = match space {
                    Namespace::Records => &mut self.records,
                    Namespace::Hints => &mut self.hints,
                };
                if let Some(older) = records.insert(key, value) {
                    self.bytes -= ENTRY_OVERHEAD_BYTES + key_len + older.len();
                }
            }
            Entry::NodeMetadata { name, value } => {
                self.node_metadata.insert(name, value);
            }
        }
    }

    /// Returns the map that holds the entries of a namespace.
    pub fn entries(&self, space: Namespace) -> &SortedMap {
        match space {
            Namespace::Records => &self.records,
            Namespace::Hints => &self.hints,
        }
    }

    /// Returns the approximate memory usage in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// Returns whether the memtable has no records, hints or node metadata entries.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty() && self.hints.is_empty() && self.node_metadata.is_empty()
    }
}

/// The active memtable, together with the frozen memtable if a flush is in progress.
#[derive(Debug, Default)]
pub struct Memtables {
    /// The active memtable, which receives new writes.
    pub active: Memtable,
    /// The memtable that the current checkpoint is flushing, if any.
    pub frozen: Option<Arc<Memtable>>,
}

impl Memtables {
    /// Returns the latest record for a key, checking the active memtable before the frozen one.
    pub fn record(&self, space: Namespace, key: &[u8]) -> Option<&Bytes> {
        let frozen = || self.frozen.as_ref()?.entries(space).get(key);
        self.active.entries(space).get(key).or_else(frozen)
    }

    /// Returns the latest value of a node metadata entry.
    pub fn node_metadata(&self, name: &str) -> Option<&Bytes> {
        let frozen = || self.frozen.as_ref()?.node_metadata.get(name);
        self.active.node_metadata.get(name).or_else(frozen)
    }

    /// Scans both memtables from `start` (inclusive) to `end` for up to `limit` records that match
    /// `filter`. `end` must not be less than `start`.
    pub fn scan_chunk(
        &self,
        space: Namespace,
        start: &[u8],
        end: Bound<&[u8]>,
        filter: ScanFilter<'_>,
        limit: usize,
    ) -> ScanChunk {
        let scan = |memtable: &Memtable| {
            let records = memtable.entries(space).range(start, end);
            ScanChunk::from_records(records, filter, limit)
        };
        match &self.frozen {
            Some(frozen) => scan(&self.active).merge_over(scan(frozen), Order::Ascending),
            None => scan(&self.active),
        }
    }

    /// Scans both memtables for up to `limit` records in the given order, from `low` (inclusive) to
    /// `high` (exclusive). `high` must be greater than `low`.
    pub fn scan_ordered(&self, low: &[u8], high: &[u8], order: Order, limit: usize) -> ScanChunk {
        let scan = |memtable: &Memtable| {
            let records = memtable.records.range(low, Bound::Excluded(high));
            match order {
                Order::Ascending => ScanChunk::from_records(records, ScanFilter::All, limit),
                Order::Descending => ScanChunk::from_records(records.rev(), ScanFilter::All, limit),
            }
        };
        match &self.frozen {
            Some(frozen) => scan(&self.active).merge_over(scan(frozen), order),
            None => scan(&self.active),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn insert(memtable: &mut Memtable, key: &str, value: &str) {
        let (key, value) = (Bytes::from(key.to_owned()), Bytes::from(value.to_owned()));
        memtable.insert(Entry::Record { space: Namespace::Records, key, value });
    }

    #[test]
    fn the_active_memtable_shadows_the_frozen_one() {
        let (mut active, mut frozen) = (Memtable::default(), Memtable::default());
        insert(&mut frozen, "a", "old");
        insert(&mut frozen, "c", "3");
        insert(&mut active, "a", "new");
        insert(&mut active, "b", "2");
        let memtables = Memtables { active, frozen: Some(Arc::new(frozen)) };
        assert_eq!(memtables.record(Namespace::Records, b"a").unwrap(), "new");
        assert_eq!(memtables.record(Namespace::Records, b"c").unwrap(), "3");
        let values = |start: &[u8]| -> Vec<Bytes> {
            let found = memtables.scan_chunk(
                Namespace::Records,
                start,
                Bound::Unbounded,
                ScanFilter::All,
                9,
            );
            found.records.into_iter().map(|(_, value)| value).collect()
        };
        assert_eq!(values(b""), ["new", "2", "3"]);
        assert_eq!(values(b"b"), ["2", "3"]);
    }

    #[test]
    fn overwritten_key_is_counted_once_in_memory_usage() {
        let mut memtable = Memtable::default();
        insert(&mut memtable, "key", "12345");
        insert(&mut memtable, "key", "1");
        assert_eq!(memtable.bytes(), ENTRY_OVERHEAD_BYTES + 4);
    }
}
