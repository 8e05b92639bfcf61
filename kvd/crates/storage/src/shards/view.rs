//! Consistent snapshots of a database shard, covering both its record table and its newer sorted
//! runs.

use super::runs::{BlockTable, KeyRange, RUNS, Runs};
use super::tables::{self, table_definition};
use super::{DatabaseError, OpenTable, Shard, leaf_index};
use crate::record::{self, ValuePointer};
use crate::run::{self, SharedFilter};
use crate::scan_chunk::{EXAMINED_RECORDS_MAX, ScanChunk, ScanFilter, ScanLimits};
use crate::wal::Namespace;
use bytes::Bytes;
use kvd_core::quorum::scan::Order;
use kvd_core::repair::merkle::{LEAVES, Span};
use redb::{ReadTransaction, ReadableDatabase};
use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::{Arc, OnceLock};

/// The number of consecutive non-matching records after which a scan uses the Merkle tree to skip
/// ahead.
const SKIP_AHEAD_THRESHOLD: usize = 64;

/// A snapshot of one namespace of a database shard. While the snapshot exists, pages that are freed
/// in the shard file cannot be reused.
pub(super) struct ShardView {
    /// The shard's sorted runs, captured before the read transaction began. If one of these runs
    /// was merged and deleted before the transaction began, no records are missed, because the
    /// transaction finds them in the main table.
    runs: Runs,
    blocks: OnceLock<BlockTable>,
    /// The Bloom filter over the table's keys.
    filter: Option<Arc<SharedFilter>>,
    table: OpenTable,
    transaction: ReadTransaction,
}

impl ShardView {
    pub(super) fn new(shard: &Shard, space: Namespace) -> Result<Self, DatabaseError> {
        let runs = match space {
            Namespace::Records => shard.runs(),
            Namespace::Hints => Runs::default(),
        };
        let transaction = shard.begin_read()?;
        let table = transaction.open_table(table_definition(space))?;
        let filter = shard.key_filter.filter().filter(|_| space == Namespace::Records);
        Ok(Self { runs, blocks: OnceLock::new(), filter, table, transaction })
    }

    fn blocks(&self) -> Result<&BlockTable, DatabaseError> {
        if let Some(blocks) = self.blocks.get() {
            return Ok(blocks);
        }
        let blocks = self.transaction.open_table(RUNS)?;
        Ok(self.blocks.get_or_init(|| blocks))
    }

    /// Returns the entry stored under `key`, which is either an inline record or a pointer into the
    /// value log.
    pub(super) fn record(&self, key: &[u8]) -> Result<Option<Bytes>, DatabaseError> {
        let hash = run::hash_key(key);
        for run in self.runs.iter().filter(|run| run.header.may_contain(hash)) {
            if let Some(found) = run.get(self.blocks()?, key)? {
                return Ok(Some(found).filter(|record| !record.is_empty())); // empty: removed
            }
        }
        if self.filter.as_ref().is_some_and(|filter| !filter.may_contain(hash)) {
            return Ok(None);
        }
        Ok(self.table.get(key)?.map(|found| Bytes::copy_from_slice(found.value())))
    }

    /// Returns the log location of a key's record, if the record is in the value log.
    pub(super) fn value_pointer(&self, key: &[u8]) -> Result<Option<ValuePointer>, DatabaseError> {
        Ok(self.record(key)?.and_then(|found| record::parse_value_pointer(key, &found)))
    }

    /// Returns the keys and value pointers of the records that are stored in the given WAL
    /// segments.
    ///
    /// This is a full table scan that starts after the key `after`. It stops once it has found at
    /// least `limit` records, and may return more.
    pub(super) fn find_records_in_segments(
        &self,
        segments: &BTreeSet<u64>,
        after: &[u8],
        limit: usize,
    ) -> Result<Vec<(Bytes, ValuePointer)>, DatabaseError> {
        let limits = ScanLimits { records: EXAMINED_RECORDS_MAX, bytes: usize::MAX };
        let mut located = Vec::new();
        let mut next = Some([after, &[0]].concat());
        while let Some(start) = next.take().filter(|_| located.len() < limit) {
            let page =
                self.scan_chunk(&start, Bound::Unbounded, ScanFilter::All, limits, LEAVES - 1)?;
            next = page.next_start();
            for (key, stored) in page.records {
                let location = record::parse_value_pointer(&key, &stored);
                let location = location.filter(|location| segments.contains(&location.segment));
                located.extend(location.map(|location| (key, location)));
            }
        }
        Ok(located)
    }

    /// Scans from `start` (inclusive) to `end` for records that match `filter`. `last_leaf` is the
    /// index of the Merkle leaf in which the range ends.
    pub(super) fn scan_chunk(
        &self,
        start: &[u8],
        end: Bound<&[u8]>,
        filter: ScanFilter<'_>,
        limits: ScanLimits,
        last_leaf: u32,
    ) -> Result<ScanChunk, DatabaseError> {
        let older = self.scan_table(start, end, filter, limits, last_leaf)?;
        let range = (Bound::Included(start), end);
        self.overlay_runs(older, range, filter, limits.records, Order::Ascending)
    }

    /// Scans from `low` (inclusive) to `high` (exclusive) in the given order. `high` must be
    /// greater than `low`.
    pub(super) fn scan_ordered(
        &self,
        low: &[u8],
        high: &[u8],
        order: Order,
        limits: ScanLimits,
    ) -> Result<ScanChunk, DatabaseError> {
        let mut entries = self.table.range::<&[u8]>(low..high)?;
        let (mut found, mut bytes) = (ScanChunk::default(), 0);
        while let Some(entry) = match order {
            Order::Ascending => entries.next(),
            Order::Descending => entries.next_back(),
        } {
            let (key, value) = entry?;
            let (key, value) = (key.value(), value.value());
            bytes += record::full_record_length(key, value);
            found.records.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            if limits.is_reached(found.records.len(), bytes) {
                found.through = Some(Bytes::copy_from_slice(key));
                break;
            }
        }
        let range = (Bound::Included(low), Bound::Excluded(high));
        self.overlay_runs(found, range, ScanFilter::All, limits.records, order)
    }

    /// Merges the sorted runs' records for a key range into `older`, the result of scanning that
    /// range in the table. Records from the sorted runs take precedence.
    fn overlay_runs(
        &self,
        older: ScanChunk,
        (start, end): KeyRange<'_>,
        filter: ScanFilter<'_>,
        limit: usize,
        order: Order,
    ) -> Result<ScanChunk, DatabaseError> {
        let reached = older.through.as_deref();
        let range = match (reached, order) {
            (None, _) => (start, end),
            (Some(reached), Order::Ascending) => (start, Bound::Included(reached)),
            (Some(reached), Order::Descending) => (Bound::Included(reached), end),
        };
        let mut newer = ScanChunk::default();
        for run in self.runs.iter() {
            let found = run.scan_chunk(self.blocks()?, range, filter, limit, order)?;
            if found != ScanChunk::default() {
                newer = newer.merge_over(found, order);
            }
        }
        Ok(if newer == ScanChunk::default() { older } else { newer.merge_over(older, order) })
    }

    fn scan_table(
        &self,
        start: &[u8],
        end: Bound<&[u8]>,
        filter: ScanFilter<'_>,
        limits: ScanLimits,
        last_leaf: u32,
    ) -> Result<ScanChunk, DatabaseError> {
        let (mut found, mut bytes, mut examined) = (ScanChunk::default(), 0, 0);
        let mut next = Some(start.to_vec());
        while let Some(from) = next.take() {
            let mut skipped = 0;
            for entry in self.table.range::<&[u8]>((Bound::Included(&from[..]), end))? {
                let (key, value) = entry?;
                let key = key.value();
                examined += 1;
                if filter.matches(key) {
                    skipped = 0;
                    bytes += record::full_record_length(key, value.value());
                    let value = Bytes::copy_from_slice(value.value());
                    found.records.push((Bytes::copy_from_slice(key), value));
                } else {
                    skipped += 1;
                }
                if limits.is_reached(found.records.len(), bytes) || examined >= EXAMINED_RECORDS_MAX
                {
                    found.through = Some(Bytes::copy_from_slice(key));
                    return Ok(found);
                }
                if let ScanFilter::Prefix(keyspace, _) = filter
                    && skipped == SKIP_AHEAD_THRESHOLD
                {
                    next = self.skip_ahead(keyspace.0, key, last_leaf)?;
                    break;
                }
            }
        }
        Ok(found)
    }

    /// Returns the next key after `key` at which a scan of `keyspace` should resume. Uses the
    /// Merkle tree to skip leaves that have no records of the keyspace. Returns `None` if there are
    /// no such records up to and including `last_leaf`.
    fn skip_ahead(
        &self,
        keyspace: u64,
        key: &[u8],
        last_leaf: u32,
    ) -> Result<Option<Vec<u8>>, DatabaseError> {
        let current_leaf = leaf_index(key);
        let rest = Span { first: current_leaf, leaves: last_leaf + 1 - current_leaf };
        let tree = self.transaction.open_table(tables::TREE)?;
        let leaf = tables::find_next_leaf(&tree, keyspace, rest)?;
        Ok(leaf.map(|leaf| match leaf == current_leaf {
            true => [key, &[0]].concat(),
            false => Span { first: leaf, leaves: 1 }.first_token().to_bytes().to_vec(),
        }))
    }
}
