//! A Bloom filter over the keys in a shard's record table.
//!
//! Every put looks up the record that it replaces. Without the filter, a put of a new key would
//! read a page only to find that the key is absent. If the table is larger than memory, that disk
//! read would block all other writes.
//!
//! The filter is not persisted. It is built incrementally: each checkpoint scans a small multiple
//! of the number of records that it flushes. Startup therefore does not wait for the filter, and a
//! node that receives no writes does not scan at all. Once the number of keys has doubled, a larger
//! filter is built in the same way.

use super::DatabaseError;
use super::entries::range_after;
use super::tables::Column;
use super::view::ShardView;
use crate::record;
use crate::run::{SharedFilter, hash_key};
use arc_swap::ArcSwapOption;
use kvd_core::quorum::scan::Order;
use kvd_runtime::sync::Mutex;
use std::sync::Arc;

/// A table's Bloom filter may use at most `1 / CACHE_DIVISOR` of the page cache size. Memory usage
/// can be twice this limit while a replacement filter is being built. Each key needs one or two
/// bytes. At the limit, the false positive rate rises, so more puts of new keys read a database
/// page.
pub(super) const CACHE_DIVISOR: usize = 16;

/// The number of existing records that a checkpoint scans into a new Bloom filter for each record
/// that it flushes. A database page holds about a dozen records, so the scan reads less than one
/// page per flushed record.
const SCANNED_PER_FLUSHED_RECORD: usize = 4;

/// The density above which a filter would match most absent keys, and is therefore not built.
const KEYS_PER_BYTE_MAX: usize = 3;

/// The Bloom filter over one table's keys. Only the thread that writes the table modifies it.
#[derive(Default)]
pub(super) struct KeyFilter {
    bytes_max: usize,
    /// The complete filter, which contains every key in the table. `None` until the first filter
    /// has been built.
    filter: ArcSwapOption<SharedFilter>,
    next: Mutex<FilterBuildState>,
}

/// The progress of building a new Bloom filter for a table.
enum FilterBuildState {
    /// No filter is being built. `capacity` is the number of keys that the current filter was sized
    /// for, and `added` is the number of keys inserted since it was built. Removed keys are not
    /// subtracted.
    Idle { capacity: usize, added: usize },
    /// A filter is being built. It contains the table's keys up to `through`, and all keys added
    /// since construction began.
    Building { filter: Arc<SharedFilter>, capacity: usize, through: Option<Vec<u8>> },
}

impl Default for FilterBuildState {
    fn default() -> Self {
        Self::Idle { capacity: 0, added: 0 }
    }
}

impl KeyFilter {
    /// Creates a key filter that has not been built yet and may use up to `bytes_max` bytes.
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { bytes_max, ..Self::default() }
    }

    /// Returns the complete filter, if one has been built. Call this after beginning the read
    /// transaction, because a filter obtained earlier may lack keys that are visible to the
    /// transaction.
    pub(super) fn filter(&self) -> Option<Arc<SharedFilter>> {
        self.filter.load_full()
    }

    /// Adds a key that is being written to the table. Must be called before that write is
    /// committed.
    pub(super) fn add(&self, key: &[u8]) {
        let hash = hash_key(key);
        let is_new = self.filter.load().as_ref().is_some_and(|filter| filter.add(hash));
        match &mut *self.next.lock() {
            FilterBuildState::Idle { added, .. } => *added += usize::from(is_new),
            FilterBuildState::Building { filter, .. } => _ = filter.add(hash),
        }
    }

    /// Performs one incremental step of building a new Bloom filter, if one is needed. Call this
    /// before each flush. The size of the step is proportional to `flushed_records`, the number of
    /// records about to be flushed.
    ///
    /// `view` must reflect the writes of all keys passed to [`KeyFilter::add`] so far, because a
    /// new filter is populated by scanning its table and would otherwise miss those keys.
    pub(super) fn continue_build(
        &self,
        view: &ShardView,
        flushed_records: usize,
    ) -> Result<(), DatabaseError> {
        let mut next = self.next.lock();
        let keys = view.table_counts[Column::Records] as usize + flushed_records;
        let is_useful = keys <= self.bytes_max * KEYS_PER_BYTE_MAX;
        // Check the table size too, because an overfull filter reports no key as new.
        if matches!(*next, FilterBuildState::Idle { capacity: made_for, added } if is_useful && added.max(keys / 2) >= made_for)
        {
            let filter = Arc::new(SharedFilter::new(keys, self.bytes_max));
            *next = FilterBuildState::Building { filter, capacity: keys, through: None };
        }
        let FilterBuildState::Building { filter, capacity: made_for, through } = &mut *next else {
            return Ok(());
        };
        let after = through.clone();
        let table =
            view.table_entries(Column::Records, range_after(after.as_deref()), Order::Ascending)?;
        for (read, entry) in table.enumerate() {
            let (key, value) = entry?;
            filter.add(hash_key(&key));
            // Never resume from a corrupt key, which could skip other keys and hide them from
            // lookups.
            let is_intact = || !record::summarize(&key, &value).is_corrupt;
            if read >= SCANNED_PER_FLUSHED_RECORD * flushed_records && is_intact() {
                *through = Some(key.to_vec());
                return Ok(());
            }
        }
        self.filter.store(Some(Arc::clone(filter)));
        *next = FilterBuildState::Idle { capacity: *made_for, added: 0 };
        Ok(())
    }
}
