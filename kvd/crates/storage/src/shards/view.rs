//! Consistent snapshots of a database shard, covering both its tables and its sorted runs.

use super::entries::{self, Entries, KeyRange};
use super::runs::Manifest;
use super::tables::{self, Column, LeafId, LeafOrder, OpenTable, PerColumn};
use super::{DatabaseError, catch_redb_panic, leaf_index};
use crate::activity::DiskActivity;
use crate::record;
use crate::run::{self, SharedFilter, policy};
use crate::scan_chunk::{EXAMINED_RECORDS_MAX, ScanChunk, ScanFilter, ScanLimits};
use bytes::Bytes;
use kvd_core::quorum::scan::Order;
use kvd_core::repair::merkle::{LEAVES, Leaf, Span};
use redb::ReadTransaction;
use std::cell::LazyCell;
use std::ops::{Bound, RangeBounds};
use std::sync::{Arc, Weak};

/// The number of consecutive non-matching records after which a scan uses the Merkle tree to skip
/// ahead.
const SKIP_AHEAD_THRESHOLD: usize = 64;

/// The bounds on the size of the table range that a scan prefetches at a time.
const READAHEAD_BYTES_MIN: u128 = 32 * 1024;
const READAHEAD_BYTES_MAX: u128 = 1024 * 1024;

/// The distance between two prefetched positions. It is less than a page, because keys are not
/// evenly spaced.
const READAHEAD_STRIDE_BYTES: u128 = 2048;

/// A snapshot of a database shard. While the snapshot exists, pages that are freed in the shard
/// file cannot be reused.
pub(super) struct ShardView {
    pub(super) manifest: Manifest,
    /// The number of entries in each table, without the runs.
    pub(super) table_counts: PerColumn<u64>,
    tables: Vec<OpenTable>,
    /// The Bloom filter over the keys of the record table.
    filter: Option<Arc<SharedFilter>>,
    activity: Arc<DiskActivity>,
    /// The handle through which the read threads use this view.
    this: Weak<Self>,
}

impl ShardView {
    pub(super) fn new(
        transaction: &ReadTransaction,
        mut manifest: Manifest,
        filter: Option<Arc<SharedFilter>>,
        activity: Arc<DiskActivity>,
    ) -> Result<Arc<Self>, DatabaseError> {
        let (mut tables, mut table_counts) = (Vec::new(), PerColumn::default());
        for column in Column::ALL {
            let table = OpenTable::open(transaction, column)?;
            table_counts[column] = table.count()?;
            if manifest.runs[column].is_empty() {
                manifest.counts[column] = table_counts[column];
            }
            tables.push(table);
        }
        manifest.peak_count = manifest.peak_count.max(manifest.live_count());
        let build = |this: &Weak<Self>| Self {
            manifest,
            table_counts,
            tables,
            filter,
            activity,
            this: this.clone(),
        };
        Ok(Arc::new_cyclic(build))
    }

    pub(super) fn leaf_order(&self) -> LeafOrder {
        if self.manifest.is_enabled { LeafOrder::KeyspaceFirst } else { LeafOrder::IndexFirst }
    }

    /// Returns whether `entries` new entries should be written to a column's table instead of a
    /// run.
    pub(super) fn prefers_table(&self, column: Column, entries: usize) -> bool {
        // Existing runs would shadow the newer entries in the table.
        let is_dense = self.manifest.runs[column].is_empty()
            && policy::is_dense(entries as u64, self.table_counts[column]);
        is_dense || !self.manifest.is_enabled || column == Column::Hints
    }

    /// Returns the value of a key. For a record, that is the record itself or a pointer into the
    /// value log.
    pub(super) fn get(&self, column: Column, key: &[u8]) -> Result<Option<Bytes>, DatabaseError> {
        let hash = LazyCell::new(|| run::hash_key(key));
        for run in self.manifest.runs[column].iter().filter(|run| run.header.may_contain(*hash)) {
            if let Some(found) = run.get(key)? {
                return Ok(Some(found).filter(|value| !value.is_empty())); // empty: removed
            }
        }
        let filter = self.filter.as_ref().filter(|_| column == Column::Records);
        if filter.is_some_and(|filter| !filter.may_contain(*hash)) {
            return Ok(None);
        }
        self.tables[column as usize].get(key)
    }

    /// Looks up several keys, with concurrent disk reads.
    pub(super) fn get_many(
        &self,
        column: Column,
        keys: &[&[u8]],
    ) -> Result<Vec<Option<Bytes>>, DatabaseError> {
        let get = move |view: &Self, key: &[u8]| catch_redb_panic(|| view.get(column, key));
        if self.activity.has_slow_reads() {
            self.read_concurrently(keys, get).into_iter().collect()
        } else {
            keys.iter().map(|key| get(self, key)).collect()
        }
    }

    /// Loads the table pages that hold the given keys into the cache, if reads are slow.
    pub(super) fn prefetch(&self, column: Column, keys: &[&[u8]]) {
        if keys.len() > 1 && self.activity.has_slow_reads() {
            // An error is reported by the read that needs the page.
            self.read_concurrently(keys, move |view, key| {
                let _ = catch_redb_panic(|| view.tables[column as usize].get(key));
            });
        }
    }

    fn read_concurrently<T: Send + 'static>(
        &self,
        keys: &[&[u8]],
        read: impl Fn(&Self, &[u8]) -> T + Send + Sync + 'static,
    ) -> Vec<T> {
        let view = self.this.upgrade().expect("a view is only used through its `Arc`");
        let keys = keys.iter().map(|key| key.to_vec()).collect();
        self.activity.read_all(keys, move |key: Vec<u8>| read(&view, &key))
    }

    /// Iterates over a key range of a column, including removals. `expected` is the approximate
    /// number of entries that the caller will consume.
    pub(super) fn entries<'a>(
        &'a self,
        column: Column,
        range: KeyRange<'a>,
        order: Order,
        expected: usize,
    ) -> Result<Entries<'a>, DatabaseError> {
        let (runs, table) =
            (&self.manifest.runs[column], self.table_entries(column, range, order)?);
        if runs.is_empty() {
            return Ok(table);
        }
        let share = expected as f64 / self.manifest.counts[column].max(1) as f64;
        let runs = runs.iter().map(|run| run.entries(range, order, share.min(1.0))).collect();
        Ok(entries::overlay(entries::merge(runs, order), table, order))
    }

    /// Iterates over a key range of a column's table, ignoring the runs.
    pub(super) fn table_entries<'a>(
        &'a self,
        column: Column,
        range: KeyRange<'a>,
        order: Order,
    ) -> Result<Entries<'a>, DatabaseError> {
        let entries = self.tables[column as usize].entries(range, order)?;
        if column != Column::Records || order == Order::Descending {
            return Ok(entries);
        }
        // redb reads one page at a time. Tokens are uniformly distributed, so the keys that have
        // been read predict the keys of the next pages.
        let (mut first, mut bytes, mut next_bytes) = (None, 0, READAHEAD_BYTES_MIN);
        Ok(Box::new(entries.inspect(move |entry| {
            let Ok((key, value)) = entry else { return };
            let token = key.first_chunk().map_or(0, |token| u128::from_be_bytes(*token));
            let distance = token.saturating_sub(*first.get_or_insert(token));
            bytes += (key.len() + value.len()) as u128;
            if bytes < next_bytes {
                return;
            }
            let stride = distance / bytes * READAHEAD_STRIDE_BYTES;
            (first, bytes, next_bytes) = (None, 0, READAHEAD_BYTES_MAX.min(2 * next_bytes));
            let tokens = (1..=next_bytes / READAHEAD_STRIDE_BYTES)
                .filter_map(|step| {
                    Some(token.checked_add(stride.checked_mul(step)?)?.to_be_bytes())
                })
                .filter(|token| stride > 0 && RangeBounds::<[u8]>::contains(&range, &token[..]));
            let tokens = Vec::from_iter(tokens);
            self.prefetch(column, &Vec::from_iter(tokens.iter().map(|token| &token[..])));
        })))
    }

    /// Scans a key range for entries that match `filter`. The result contains no removals. A scan
    /// for a keyspace must be in ascending order.
    pub(super) fn scan_chunk(
        &self,
        column: Column,
        (start, end): KeyRange<'_>,
        order: Order,
        filter: ScanFilter<'_>,
        limits: ScanLimits,
    ) -> Result<ScanChunk, DatabaseError> {
        let (mut found, mut bytes, mut examined) = (ScanChunk::default(), 0, 0);
        let mut next = Some(start.map(<[u8]>::to_vec));
        while let Some(from) = next.take() {
            // After a skip, the keyspace is known to be sparse.
            let expected = if examined == 0 { limits.records } else { SKIP_AHEAD_THRESHOLD };
            let (range, mut skipped) = ((from.as_ref().map(Vec::as_slice), end), 0);
            for entry in self.entries(column, range, order, expected)? {
                let (key, value) = entry?;
                examined += 1;
                if filter.matches(&key) && !value.is_empty() {
                    skipped = 0;
                    bytes += record::full_record_length(&key, &value);
                    found.records.push((key.clone(), value));
                } else {
                    skipped += 1;
                }
                if limits.is_reached(found.records.len(), bytes) || examined >= EXAMINED_RECORDS_MAX
                {
                    found.through = Some(key);
                    return Ok(found);
                }
                if let ScanFilter::Prefix(keyspace, _) = filter
                    && skipped == SKIP_AHEAD_THRESHOLD
                {
                    let leaf = self.next_leaf(keyspace.0, leaf_index(&key))?;
                    if leaf == Some(leaf_index(&key)) {
                        skipped = 0;
                        continue;
                    }
                    let start =
                        leaf.map(|first| Span { first, leaves: 1 }.first_token().to_bytes());
                    let is_in_range =
                        |start: &[u8; 16]| RangeBounds::<[u8]>::contains(&range, &start[..]);
                    next = start.filter(is_in_range).map(|start| Bound::Included(start.to_vec()));
                    break;
                }
            }
        }
        Ok(found)
    }

    /// Passes each Merkle leaf that is stored between the leaves of `keyspace` in `span` to
    /// `visit`, until `visit` returns false. The leaves can be empty or belong to other keyspaces.
    pub(super) fn visit_leaves(
        &self,
        keyspace: u64,
        span: Span,
        expected: usize,
        visit: &mut dyn FnMut(LeafId, Leaf) -> bool,
    ) -> Result<(), DatabaseError> {
        let order = self.leaf_order();
        let [first, last] =
            [span.first, span.end() - 1].map(|index| LeafId { keyspace, index }.encode(order));
        let range = (Bound::Included(&first[..]), Bound::Included(&last[..]));
        for entry in self.entries(Column::Leaves, range, Order::Ascending, expected)? {
            let (key, value) = entry?;
            let leaf = tables::parse_leaf(&value).unwrap_or_default();
            if LeafId::parse(&key, order).is_some_and(|id| !visit(id, leaf)) {
                break;
            }
        }
        Ok(())
    }

    /// Returns the first Merkle leaf at or after `first` that may contain records of `keyspace`.
    ///
    /// The search gives up after examining [`EXAMINED_RECORDS_MAX`] other entries, and returns the
    /// leaf at which it stopped. The result is then only a lower bound.
    pub(super) fn next_leaf(
        &self,
        keyspace: u64,
        first: u32,
    ) -> Result<Option<u32>, DatabaseError> {
        let (mut found, mut examined) = (None, 0);
        self.visit_leaves(keyspace, Span { first, leaves: LEAVES - first }, 1, &mut |id, leaf| {
            examined += 1;
            let is_match = id.keyspace == keyspace && !leaf.is_empty();
            // A corrupt key must not move a scan backward.
            found = (is_match || examined >= EXAMINED_RECORDS_MAX).then_some(id.index.max(first));
            found.is_none()
        })?;
        Ok(found)
    }
}
