//! Memtables, which hold the latest state of each key that has been written to the WAL but not yet
//! flushed to the database.
//!
//! Writes go to the active memtable. A checkpoint freezes the active memtable and flushes it to the
//! database. A removed key is represented by an empty record, which shadows any older record in the
//! database.
//!
//! A memtable is divided into key ranges (stripes) with separate locks. The writer holds a lock for
//! one insertion at a time, so a read never waits for a whole commit group.

use super::scan_chunk::{ChunkBuilder, ScanChunk, ScanFilter};
use super::sorted_map::SortedMap;
use super::wal::{Entry, Namespace};
use bytes::Bytes;
use kvd_core::quorum::scan::Order;
use kvd_runtime::sync::RwLock;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::{AtomicIsize, Ordering};

/// The number of stripes in each namespace. The top bits of a key select its stripe.
const STRIPES: usize = 64;

type Stripe = RwLock<SortedMap>;

/// An in-memory buffer of the records, hints and node metadata entries that have not been flushed
/// to the database yet.
#[derive(Debug)]
pub struct Memtable {
    /// The buffered records, indexed by database key.
    records: [Stripe; STRIPES],
    /// The buffered hints, indexed by target node UID and database key.
    hints: [Stripe; STRIPES],
    /// The node metadata entries, by name. An empty value marks a removed entry.
    node_metadata: RwLock<BTreeMap<String, Bytes>>,
    bytes: AtomicIsize,
}

impl Default for Memtable {
    fn default() -> Self {
        Self {
            records: std::array::from_fn(|_| Stripe::default()),
            hints: std::array::from_fn(|_| Stripe::default()),
            node_metadata: RwLock::default(),
            bytes: AtomicIsize::default(),
        }
    }
}

impl Memtable {
    /// Inserts an entry, replacing any older entry with the same key.
    pub fn insert(&self, entry: Entry) {
        match entry {
            Entry::Record { space, key, value } => self.insert_record(space, &key, value),
            Entry::NodeMetadata { name, value } => {
                self.node_metadata.write().insert(name, value);
            }
        }
    }

    /// Inserts a record or a hint. An empty value marks a removal.
    pub fn insert_record(&self, space: Namespace, key: &Bytes, value: Bytes) {
        let growth = self.stripes(space)[stripe_index(key)].write().insert(key, value);
        self.bytes.fetch_add(growth, Ordering::Relaxed);
    }

    /// Returns the entry of a key. An empty entry marks a removal.
    pub fn get(&self, space: Namespace, key: &[u8]) -> Option<Bytes> {
        self.stripes(space)[stripe_index(key)].read().get(key).cloned()
    }

    /// Returns the entries from `start` (inclusive) to `end` whose keys satisfy `is_wanted`.
    pub fn list(
        &self,
        space: Namespace,
        start: &[u8],
        end: Bound<&[u8]>,
        is_wanted: impl Fn(&[u8]) -> bool,
    ) -> Vec<(Bytes, Bytes)> {
        let mut entries = Vec::new();
        for stripe in self.stripes_in_range(space, start, end) {
            let stripe = stripe.read();
            let wanted = stripe.range(start, end).filter(|(key, _)| is_wanted(key));
            entries.extend(wanted.map(|(key, value)| (key.clone(), value.clone())));
        }
        entries
    }

    /// Returns the value of a node metadata entry.
    pub fn node_metadata(&self, name: &str) -> Option<Bytes> {
        self.node_metadata.read().get(name).cloned()
    }

    /// Returns all node metadata entries.
    pub fn list_node_metadata(&self) -> BTreeMap<String, Bytes> {
        self.node_metadata.read().clone()
    }

    /// Returns the approximate memory usage in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Ordering::Relaxed) as usize
    }

    /// Returns whether the memtable has any record, not counting hints.
    pub fn has_records(&self) -> bool {
        self.records.iter().any(|stripe| !stripe.read().is_empty())
    }

    /// Returns whether the memtable has no records, hints or node metadata entries.
    pub fn is_empty(&self) -> bool {
        self.bytes() == 0 && self.node_metadata.read().is_empty()
    }

    fn stripes(&self, space: Namespace) -> &[Stripe] {
        match space {
            Namespace::Records => &self.records,
            Namespace::Hints => &self.hints,
        }
    }

    fn stripes_in_range(&self, space: Namespace, start: &[u8], end: Bound<&[u8]>) -> &[Stripe] {
        let last = match end {
            Bound::Included(end) | Bound::Excluded(end) => stripe_index(end),
            Bound::Unbounded => STRIPES - 1,
        };
        &self.stripes(space)[stripe_index(start)..=last]
    }
}

fn stripe_index(key: &[u8]) -> usize {
    key.first().map_or(0, |first| usize::from(*first) * STRIPES / 256)
}

/// The active memtable, together with the frozen memtable if a flush is in progress.
#[derive(Debug, Default)]
pub struct Memtables {
    /// The active memtable, which receives new writes.
    pub active: Arc<Memtable>,
    /// The memtable that the current checkpoint is flushing, if any.
    pub frozen: Option<Arc<Memtable>>,
}

impl Memtables {
    /// Returns the latest record for a key, checking the active memtable before the frozen one.
    pub fn record(&self, space: Namespace, key: &[u8]) -> Option<Bytes> {
        let frozen = || self.frozen.as_ref()?.get(space, key);
        self.active.get(space, key).or_else(frozen)
    }

    /// Returns the latest value of a node metadata entry.
    pub fn node_metadata(&self, name: &str) -> Option<Bytes> {
        let frozen = || self.frozen.as_ref()?.node_metadata(name);
        self.active.node_metadata(name).or_else(frozen)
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
            let mut found = ChunkBuilder::new(filter, limit);
            for stripe in memtable.stripes_in_range(space, start, end) {
                if found.examine(stripe.read().range(start, end)) {
                    break;
                }
            }
            found.chunk
        };
        match &self.frozen {
            Some(frozen) => scan(&self.active).merge_over(scan(frozen), Order::Ascending),
            None => scan(&self.active),
        }
    }

    /// Scans both memtables for up to `limit` records in the given order, from `low` (inclusive) to
    /// `high` (exclusive). `high` must be greater than `low`, and both keys must have the same token.
    pub fn scan_ordered(&self, low: &[u8], high: &[u8], order: Order, limit: usize) -> ScanChunk {
        let scan = |memtable: &Memtable| {
            let stripe = memtable.records[stripe_index(low)].read();
            let records = stripe.range(low, Bound::Excluded(high));
            let mut found = ChunkBuilder::new(ScanFilter::All, limit);
            match order {
                Order::Ascending => found.examine(records),
                Order::Descending => found.examine(records.rev()),
            };
            found.chunk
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

    fn insert(memtable: &Memtable, key: &str, value: &str) {
        let (key, value) = (Bytes::from(key.to_owned()), Bytes::from(value.to_owned()));
        memtable.insert(Entry::Record { space: Namespace::Records, key, value });
    }

    #[test]
    fn the_active_memtable_shadows_the_frozen_one() {
        let (active, frozen) = (Memtable::default(), Memtable::default());
        insert(&frozen, "a", "old");
        insert(&frozen, "c", "3");
        insert(&active, "a", "new");
        insert(&active, "b", "2");
        let memtables = Memtables { active: active.into(), frozen: Some(frozen.into()) };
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
    fn scans_continue_across_stripes_in_key_order() {
        let memtables = Memtables::default();
        let keys = Vec::from_iter((0..=255).map(|first| Bytes::from(vec![first, 1])));
        for key in &keys {
            let (key, value) = (key.clone(), key.clone());
            memtables.active.insert(Entry::Record { space: Namespace::Records, key, value });
        }
        for (start, end, limit) in [(0, 255, 999), (3, 9, 999), (3, 200, 70), (8, 8, 1)] {
            let bound = Bound::Excluded(&keys[end][..]);
            let found = memtables.scan_chunk(
                Namespace::Records,
                &keys[start],
                bound,
                ScanFilter::All,
                limit,
            );
            let expected = &keys[start..end.min(start + limit)];
            assert!(found.records.iter().map(|(key, _)| key).eq(expected));
            assert_eq!(found.through.as_ref(), expected.get(limit - 1));
        }
    }

    #[test]
    fn memory_usage_counts_the_packed_first_version_of_a_key_and_its_latest_version() {
        let memtable = Memtable::default();
        for value in ["12345", "123", "1234567", "1"] {
            insert(&memtable, "key", value);
        }
        assert_eq!(memtable.bytes(), crate::sorted_map::ITEM_OVERHEAD_BYTES + 8 + 4);
    }
}
