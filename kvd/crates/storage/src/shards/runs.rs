//! The sorted runs of a database shard.
//!
//! Inserting a few records into a large table writes almost one page per record. A checkpoint
//! therefore writes the records contiguously, as a sorted run. When enough runs have accumulated,
//! they are merged into the table together, so that many records share each page write. This is a
//! two-level LSM tree (O'Neil et al., "The Log-Structured Merge-Tree", 1996).
//!
//! A record in a sorted run supersedes the records for the same key in older runs and in the table.

use super::tables::{LiveBytesDelta, RECORDS};
use super::view::ShardView;
use super::{DatabaseError, Shard};
use crate::record;
use crate::run::{Block, RunBuilder, RunHeader};
use crate::scan_chunk::{EXAMINED_RECORDS_MAX, ScanChunk, ScanFilter};
use bytes::Bytes;
use kvd_core::quorum::scan::Order;
use kvd_runtime::clock;
use redb::{
    ReadOnlyTable, ReadableDatabase, ReadableTable, ReadableTableMetadata, TableDefinition,
    WriteTransaction,
};
use std::collections::BinaryHeap;
use std::iter::Peekable;
use std::ops::{Bound, RangeBounds};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The redb table that stores the blocks of all sorted runs, keyed by run number and block number.
/// Block 0 of each run holds its header, which is written last.
pub(super) const RUNS: TableDefinition<'static, u64, &[u8]> = TableDefinition::new("runs");

/// The approximate number of record bytes written to a sorted run in one transaction.
const BYTES_PER_TRANSACTION: usize = 2 * 1024 * 1024;

/// Sorted runs are merged once they hold `1 / MERGE_DIVISOR` as many records as the main table. At
/// that size, several merged records share each page write.
const MERGE_DIVISOR: u64 = 2;

/// The number of sorted runs in a database shard that triggers a merge. A higher value would slow
/// down reads, which check the Bloom filter of every run. A lower value would increase write
/// amplification. For example, with a limit of 16 runs and ten million keys, a merge would write
/// one table page for every three merged records. Each flush waits for part of the merge, so that
/// writes slow down evenly instead of stalling. At twice this number of runs, flushes wait for the
/// whole merge.
const RUNS_MAX: usize = 32;

/// The total number of records in a database shard's sorted runs that triggers a merge. The limit
/// bounds how long anti-entropy has to wait for the runs to be merged.
///
/// A lower limit would barely shorten that wait, because merge time depends on the number of table
/// pages written. In a table of ten million keys, a merge of a quarter as many records would still
/// modify most pages.
const RECORDS_MAX: u64 = 1024 * 1024;

/// The age at which a sorted run triggers a merge. This bounds how stale the Merkle tree, the
/// tombstone index and the expiry index can become if no merge is explicitly requested.
const RUN_AGE_MAX: Duration = Duration::from_secs(300);

/// The number of records merged into the table in one transaction. Unit tests use a small value so
/// that their merges also need several transactions.
pub const MERGE_STEP_RECORDS: usize = if cfg!(test) { 64 } else { 4096 };

/// A read-only handle to the redb table that stores the blocks of sorted runs.
pub(super) type BlockTable = ReadOnlyTable<u64, &'static [u8]>;

/// A range of stored keys.
pub(super) type KeyRange<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// A sorted run stored in a shard.
#[derive(Debug)]
pub(super) struct Run {
    number: u32,
    pub(super) header: RunHeader,
    /// The time at which the sorted run was written, or the startup time if the run already existed
    /// then.
    created_at: Instant,
}

/// The sorted runs of one database shard, newest first.
pub(super) type Runs = Arc<Vec<Arc<Run>>>;

fn encode_block_key(run: u32, block: usize) -> u64 {
    u64::from(run) << 32 | block as u64
}

fn corrupt_run_error() -> DatabaseError {
    DatabaseError::Corrupted("corrupt block in a sorted run".into())
}

/// Loads the headers of all fully written sorted runs in a database shard.
pub(super) fn load_runs(blocks: &BlockTable) -> Result<Runs, DatabaseError> {
    let (mut runs, mut from) = (Vec::new(), 0);
    while let Some(entry) = blocks.range(from..)?.next() {
        let (at, header) = entry?;
        let number = (at.value() >> 32) as u32;
        // A run without a header is unfinished, and its records are still in the log.
        if at.value() == encode_block_key(number, 0) {
            let header = RunHeader::decode(header.value()).ok_or_else(corrupt_run_error)?;
            runs.push(Arc::new(Run { number, header, created_at: clock::now() }));
        }
        let Some(next) = number.checked_add(1) else { break };
        from = encode_block_key(next, 0);
    }
    runs.reverse();
    Ok(Arc::new(runs))
}

/// A writer that stores a new sorted run, using several transactions.
pub(super) struct RunWriter {
    number: u32,
    builder: RunBuilder,
    /// The change in live bytes for each value-log segment. It is computed while the sorted run is
    /// written, so that garbage collection can see the dead bytes before the run is merged.
    live_delta: LiveBytesDelta,
}

impl RunWriter {
    fn begin(blocks: &BlockTable) -> Result<Self, DatabaseError> {
        let last = blocks.last()?.map_or(0, |(at, _)| (at.value() >> 32) as u32);
        let number = last.checked_add(1).ok_or_else(corrupt_run_error)?;
        Ok(Self { number, builder: RunBuilder::default(), live_delta: LiveBytesDelta::default() })
    }

    /// Writes the next batch of records to the sorted run. `before` is a snapshot of the shard,
    /// used to look up the records being replaced.
    pub(super) fn write<'a>(
        &mut self,
        transaction: &WriteTransaction,
        before: &ShardView,
        records: &mut Peekable<impl Iterator<Item = (&'a [u8], &'a [u8])>>,
    ) -> Result<(), DatabaseError> {
        let (mut table, mut bytes) = (transaction.open_table(RUNS)?, 0);
        while bytes < BYTES_PER_TRANSACTION
            && let Some((key, value)) = records.next()
        {
            bytes += key.len() + value.len();
            self.live_delta.record_move(
                key,
                before.value_pointer(key)?,
                record::parse_value_pointer(key, value),
            );
            let blocks = self.builder.block_count();
            if let Some(full) = self.builder.push(key, value) {
                table.insert(encode_block_key(self.number, blocks), &full[..])?;
            }
        }
        Ok(())
    }

    /// Writes the sorted run's final block and header. The run is complete once `transaction`
    /// commits.
    pub(super) fn finish(self, transaction: &WriteTransaction) -> Result<Run, DatabaseError> {
        self.live_delta.write(transaction)?;
        let (last, header) = self.builder.finish();
        let mut table = transaction.open_table(RUNS)?;
        table.insert(encode_block_key(self.number, header.block_count()), &last[..])?;
        table.insert(encode_block_key(self.number, 0), &header.encode()[..])?;
        Ok(Run { number: self.number, header, created_at: clock::now() })
    }
}

impl Run {
    /// Looks up a key in this sorted run. An empty record marks a removed key. Also returns `None`
    /// if the key's block no longer exists because the run has been merged into the main table.
    pub(super) fn get(
        &self,
        blocks: &BlockTable,
        key: &[u8],
    ) -> Result<Option<Bytes>, DatabaseError> {
        let Some(block) = self.header.find_block(key) else { return Ok(None) };
        let Some(block) = blocks.get(encode_block_key(self.number, block + 1))? else {
            return Ok(None);
        };
        let block = Block::parse(block.value()).ok_or_else(corrupt_run_error)?;
        Ok(block.get(key).map(Bytes::copy_from_slice))
    }

    /// Iterates over the sorted run's records in a key range, in the given order.
    fn records<'a>(
        &self,
        blocks: &'a BlockTable,
        (start, end): KeyRange<'a>,
        order: Order,
    ) -> impl Iterator<Item = Result<(Bytes, Bytes), DatabaseError>> + use<'a> {
        let first = match start {
            Bound::Included(key) | Bound::Excluded(key) => self.header.find_block(key).unwrap_or(0),
            Bound::Unbounded => 0,
        };
        let after_last = match end {
            Bound::Included(key) | Bound::Excluded(key) => {
                self.header.find_block(key).map_or(0, |last| last + 1)
            }
            Bound::Unbounded => self.header.block_count(),
        };
        let (number, mut left) = (self.number, first..after_last);
        let next = std::iter::from_fn(move || match order {
            Order::Ascending => left.next(),
            Order::Descending => left.next_back(),
        });
        next.flat_map(move |block| {
            let mut records = match read_block(blocks, encode_block_key(number, block + 1)) {
                Ok(records) => records,
                Err(error) => return vec![Err(error)],
            };
            records.retain(|(key, _)| RangeBounds::<[u8]>::contains(&(start, end), &key[..]));
            if order == Order::Descending {
                records.reverse();
            }
            records.into_iter().map(Ok).collect()
        })
    }

    /// Scans a key range of the sorted run for up to `limit` records that match the filter.
    pub(super) fn scan_chunk(
        &self,
        blocks: &BlockTable,
        range: KeyRange<'_>,
        filter: ScanFilter<'_>,
        limit: usize,
        order: Order,
    ) -> Result<ScanChunk, DatabaseError> {
        let mut found = ScanChunk::default();
        for (examined, record) in (1..).zip(self.records(blocks, range, order)) {
            let (key, value) = record?;
            if filter.matches(&key) {
                found.records.push((key.clone(), value));
            }
            if found.records.len() >= limit || examined >= EXAMINED_RECORDS_MAX {
                found.through = Some(key);
                break;
            }
        }
        Ok(found)
    }
}

/// Returns a lower bound on the first key in `range` that matches `filter`, across all the sorted
/// runs. Returns `None` if no key in the range matches.
pub(super) fn find_next_candidate_key(
    runs: &Runs,
    blocks: &BlockTable,
    range: KeyRange<'_>,
    filter: ScanFilter<'_>,
) -> Result<Option<Bytes>, DatabaseError> {
    let mut next = None;
    for run in runs.iter() {
        let through = run.scan_chunk(blocks, range, filter, 1, Order::Ascending)?.through;
        next = next.into_iter().chain(through).min();
    }
    Ok(next)
}

/// Reads all records of a block.
fn read_block(blocks: &BlockTable, at: u64) -> Result<Vec<(Bytes, Bytes)>, DatabaseError> {
    let Some(stored) = blocks.get(at)? else { return Ok(Vec::new()) };
    let bytes = Bytes::copy_from_slice(stored.value());
    let block = Block::parse(&bytes).ok_or_else(corrupt_run_error)?;
    Ok(block.records().map(|(key, value)| (bytes.slice_ref(key), bytes.slice_ref(value))).collect())
}

/// Merges the given sorted runs and returns up to `limit` records whose keys are greater than
/// `after`. If several runs contain a key, only the newest record is returned.
fn merge_records(
    blocks: &BlockTable,
    runs: &[Arc<Run>],
    after: Option<&[u8]>,
    limit: usize,
) -> Result<Vec<(Bytes, Bytes)>, DatabaseError> {
    let start = after.map_or(Bound::Unbounded, Bound::Excluded);
    let records = |run: &Arc<Run>| run.records(blocks, (start, Bound::Unbounded), Order::Ascending);
    let mut records: Vec<_> = runs.iter().map(records).collect();
    // The heap yields the smallest key first and, for equal keys, the newest run first.
    let mut next = BinaryHeap::with_capacity(runs.len());
    for (run, records) in records.iter_mut().enumerate() {
        if let Some(record) = records.next() {
            let (key, value) = record?;
            next.push(std::cmp::Reverse((key, run, value)));
        }
    }
    let mut found: Vec<(Bytes, Bytes)> = Vec::with_capacity(limit);
    while found.len() < limit
        && let Some(std::cmp::Reverse((key, run, value))) = next.pop()
    {
        if let Some(record) = records[run].next() {
            let (key, value) = record?;
            next.push(std::cmp::Reverse((key, run, value)));
        }
        if found.last().is_none_or(|(last, _)| *last != key) {
            found.push((key, value));
        }
    }
    Ok(found)
}

/// Computes the change in each value-log segment's live bytes that results from applying the given
/// sorted runs to the record table in `transaction`.
pub(super) fn compute_live_bytes_delta(
    runs: &Runs,
    blocks: &BlockTable,
    transaction: &WriteTransaction,
) -> Result<LiveBytesDelta, DatabaseError> {
    let (table, mut live_delta) = (transaction.open_table(RECORDS)?, LiveBytesDelta::default());
    let mut through: Option<Bytes> = None;
    loop {
        let records = merge_records(blocks, runs, through.as_deref(), MERGE_STEP_RECORDS)?;
        for (key, value) in &records {
            let superseded = table
                .get(&key[..])?
                .and_then(|superseded| record::parse_value_pointer(key, superseded.value()));
            live_delta.record_move(key, superseded, record::parse_value_pointer(key, value));
        }
        through = records.last().map(|(key, _)| key.clone());
        if records.len() < MERGE_STEP_RECORDS {
            return Ok(live_delta);
        }
    }
}

/// The progress of merging a database shard's sorted runs into its record table.
#[derive(Debug)]
pub struct MergeProgress {
    /// The index of the database shard being merged.
    pub index: usize,
    /// The number of the newest sorted run included in this merge. Newer runs are left for the next
    /// merge.
    newest: u32,
    /// The last key merged so far.
    through: Option<Bytes>,
    records: u64,
}

impl MergeProgress {
    /// Returns an upper bound on the disk space that the next merge step needs, in bytes. In the
    /// worst case, each record rewrites one leaf page and some branch pages.
    pub fn max_step_bytes(&self) -> u64 {
        const PAGES_BYTES: u64 = 2 * 4096;
        self.records.min(MERGE_STEP_RECORDS as u64) * PAGES_BYTES
    }
}

/// The records written to the table by one merge step, in key order. An empty record marks a
/// removed key.
pub type MergedRecords = Vec<(Bytes, Bytes)>;

impl Shard {
    /// Starts a new sorted run for a memtable flush of `records` records. Returns `None` if the
    /// records should be written directly to the main table instead.
    pub(super) fn begin_run(&self, records: u64) -> Result<Option<RunWriter>, DatabaseError> {
        let transaction = self.begin_read()?;
        let is_large = || -> Result<bool, DatabaseError> {
            Ok(records * MERGE_DIVISOR >= transaction.open_table(RECORDS)?.len()?)
        };
        // Never write to the table while runs exist, because the runs would shadow the newer
        // records.
        if records == 0 || (self.runs().is_empty() && is_large()?) {
            return Ok(None);
        }
        RunWriter::begin(&transaction.open_table(RUNS)?).map(Some)
    }

    /// Returns whether this database shard's sorted runs should be merged into its main table.
    pub(super) fn needs_merge(&self) -> Result<bool, DatabaseError> {
        let runs = self.runs();
        let Some(oldest) = runs.last() else { return Ok(false) };
        if runs.len() >= RUNS_MAX || oldest.created_at.elapsed() > RUN_AGE_MAX {
            return Ok(true);
        }
        let records: u64 = runs.iter().map(|run| run.header.records).sum();
        if records >= RECORDS_MAX {
            return Ok(true);
        }
        Ok(records * MERGE_DIVISOR >= self.begin_read()?.open_table(RECORDS)?.len()?)
    }

    /// Returns whether this database shard has so many sorted runs that memtable flushes must wait
    /// for a merge.
    pub(super) fn has_merge_backlog(&self) -> bool {
        self.runs().len() >= 2 * RUNS_MAX
    }

    /// Starts a merge of this database shard's sorted runs. Returns `None` if there are none.
    pub(super) fn begin_merge(&self, index: usize) -> Option<MergeProgress> {
        let runs = self.runs();
        let records = runs.iter().map(|run| run.header.records).sum();
        Some(MergeProgress { index, newest: runs.first()?.number, through: None, records })
    }

    /// Merges the next batch of records from the sorted runs into the main table. Returns the
    /// merged records and a flag that is `true` if the merge is complete and the sorted runs have
    /// been deleted.
    ///
    /// A crash during a merge is harmless, because the restarted merge writes the same records.
    pub(super) fn run_merge_step(
        &self,
        progress: &mut MergeProgress,
    ) -> Result<(MergedRecords, bool), DatabaseError> {
        let all = self.runs();
        let runs: Vec<_> =
            all.iter().filter(|run| run.number <= progress.newest).cloned().collect();
        let blocks = self.begin_read()?.open_table(RUNS)?;
        if runs.is_empty() {
            return Ok((Vec::new(), true)); // another merge has already covered these runs
        }
        let records =
            merge_records(&blocks, &runs, progress.through.as_deref(), MERGE_STEP_RECORDS)?;
        let is_last = records.len() < MERGE_STEP_RECORDS;
        let pairs = records.iter().map(|(key, value)| (&key[..], &value[..]));
        let (mut transaction, _) = self.begin_record_write(pairs)?; // live bytes were counted with the runs
        transaction.set_quick_repair(true);
        if is_last {
            let mut blocks = transaction.open_table(RUNS)?;
            blocks.retain_in(..encode_block_key(progress.newest + 1, 0), |_, _| false)?;
        }
        let newer = || all.iter().filter(|run| run.number > progress.newest).cloned().collect();
        self.commit(transaction, is_last.then(|| Arc::new(newer())))?;
        progress.through = records.last().map(|(key, _)| key.clone());
        Ok((records, is_last))
    }
}
