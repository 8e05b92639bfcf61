//! The sorted runs of a shard.
//!
//! Inserting a few records into a large table writes almost one page per record. A checkpoint
//! therefore writes them contiguously, as a run. When enough runs have accumulated, they are merged
//! into the table together, so that many records share each page write. This is a two-level LSM
//! tree (O'Neil et al., "The Log-Structured Merge-Tree", 1996).
//!
//! A record in a run supersedes the records for the same key in older runs and in the table.

use super::tables::{Lying, RECORDS};
use super::view::View;
use super::{DatabaseError, Shard};
use crate::record;
use crate::run::{Block, Head, Writer};
use crate::scan_chunk::{LOOKS_MAX, ScanChunk, ScanFilter};
use bytes::Bytes;
use kvd_core::quorum::scan::Order;
use kvd_runtime::clock;
use redb::{
    ReadOnlyTable, ReadableDatabase, ReadableTable, ReadableTableMetadata, TableDefinition,
    WriteTransaction,
};
use std::collections::BinaryHeap;
use std::iter::Peekable;
use std::ops::Bound;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// The table that maps a run number and block number to a block. Block 0 holds the run's header,
/// which is written last.
pub(super) const RUNS: TableDefinition<'static, u64, &[u8]> = TableDefinition::new("runs");

/// The approximate size of the records written to a run in one transaction.
const PIECE_BYTES: usize = 2 * 1024 * 1024;

/// Records are merged into the table once their number reaches the table's record count divided by
/// this value. Several records then share each page write.
const MERGED_PART: u64 = 2;

/// The number of runs in a shard that triggers a merge. It is limited because a read checks every
/// run's filter. With half this limit and ten million keys, a merge would write one table page for
/// every three records.
const RUNS_MAX: usize = 32;

/// The number of records in a shard's runs that triggers a merge. It is limited because
/// anti-entropy waits for the merge. Merge time depends on the pages written, and with ten million
/// keys, a quarter as many records would also modify most pages.
const RECORDS_MAX: u64 = 1024 * 1024;

/// The age of the oldest run that triggers a merge. It bounds how stale the derived tables can
/// become if no caller requests a merge.
const RUN_AGE_MAX: Duration = Duration::from_secs(300);

/// The number of records merged into the table in one transaction. Unit tests use a small value so
/// that their merges also need several transactions.
pub const MERGED_AT_ONCE: usize = if cfg!(test) { 64 } else { 4096 };

/// A read-only handle to the table of run blocks.
pub(super) type Blocks = ReadOnlyTable<u64, &'static [u8]>;

/// A range of stored keys.
pub(super) type Range<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// A sorted run stored in a shard.
#[derive(Debug)]
pub(super) struct Run {
    number: u32,
    pub(super) head: Head,
    /// The time at which the run was written, or loaded at startup.
    since: Instant,
}

/// The runs of one shard, newest first.
pub(super) type Runs = Arc<Vec<Arc<Run>>>;

fn place(run: u32, block: usize) -> u64 {
    u64::from(run) << 32 | block as u64
}

fn damaged() -> DatabaseError {
    DatabaseError::Corrupted("corrupt block in a sorted run".into())
}

/// Loads the headers of all complete runs in a shard.
pub(super) fn load(blocks: &Blocks) -> Result<Runs, DatabaseError> {
    let (mut runs, mut from) = (Vec::new(), 0);
    while let Some(entry) = blocks.range(from..)?.next() {
        let (at, head) = entry?;
        let number = (at.value() >> 32) as u32;
        // A run without a header is unfinished, and its records are still in the log.
        if at.value() == place(number, 0) {
            let head = Head::decode(head.value()).ok_or_else(damaged)?;
            runs.push(Arc::new(Run { number, head, since: clock::now() }));
        }
        let Some(next) = number.checked_add(1) else { break };
        from = place(next, 0);
    }
    runs.reverse();
    Ok(Arc::new(runs))
}

/// Writes a new run over several transactions.
pub(super) struct Writing {
    number: u32,
    writer: Writer,
    /// The change in live bytes per segment. It is counted when the run is written, because dead
    /// bytes would otherwise stay unknown until the merge.
    lying: Lying,
}

impl Writing {
    fn begin(blocks: &Blocks) -> Result<Self, DatabaseError> {
        let last = blocks.last()?.map_or(0, |(at, _)| (at.value() >> 32) as u32);
        let number = last.checked_add(1).ok_or_else(damaged)?;
        Ok(Self { number, writer: Writer::default(), lying: Lying::default() })
    }

    /// Writes the next batch of records to the run. `before` is a view of the records that they
    /// supersede.
    pub(super) fn write<'a>(
        &mut self,
        transaction: &WriteTransaction,
        before: &View,
        records: &mut Peekable<impl Iterator<Item = (&'a [u8], &'a [u8])>>,
    ) -> Result<(), DatabaseError> {
        let (mut table, mut bytes) = (transaction.open_table(RUNS)?, 0);
        while bytes < PIECE_BYTES
            && let Some((key, value)) = records.next()
        {
            bytes += key.len() + value.len();
            self.lying.change(key, before.place(key)?, record::place(key, value));
            let blocks = self.writer.blocks();
            if let Some(full) = self.writer.push(key, value) {
                table.insert(place(self.number, blocks), &full[..])?;
            }
        }
        Ok(())
    }

    /// Writes the last block and the header. The run exists once this transaction commits.
    pub(super) fn finish(self, transaction: &WriteTransaction) -> Result<Run, DatabaseError> {
        self.lying.write(transaction)?;
        let (last, head) = self.writer.finish();
        let mut table = transaction.open_table(RUNS)?;
        table.insert(place(self.number, head.blocks()), &last[..])?;
        table.insert(place(self.number, 0), &head.encode()[..])?;
        Ok(Run { number: self.number, head, since: clock::now() })
    }
}

impl Run {
    /// Looks up a key in this run. An empty record marks a removed key. A missing block means that
    /// the run has been merged in the meantime, so its records are in the table.
    pub(super) fn get(&self, blocks: &Blocks, key: &[u8]) -> Result<Option<Bytes>, DatabaseError> {
        let Some(block) = self.head.block_of(key) else { return Ok(None) };
        let Some(block) = blocks.get(place(self.number, block + 1))? else { return Ok(None) };
        let block = Block::open(block.value()).ok_or_else(damaged)?;
        Ok(block.get(key).map(Bytes::copy_from_slice))
    }

    /// Iterates over the run's records in a range, in the given order.
    fn records<'a>(
        &self,
        blocks: &'a Blocks,
        (start, end): Range<'a>,
        order: Order,
    ) -> impl Iterator<Item = Result<(Bytes, Bytes), DatabaseError>> + use<'a> {
        let first = match start {
            Bound::Included(key) | Bound::Excluded(key) => self.head.block_of(key).unwrap_or(0),
            Bound::Unbounded => 0,
        };
        let after_last = match end {
            Bound::Included(key) | Bound::Excluded(key) => {
                self.head.block_of(key).map_or(0, |last| last + 1)
            }
            Bound::Unbounded => self.head.blocks(),
        };
        let (number, mut left) = (self.number, first..after_last);
        let next = std::iter::from_fn(move || match order {
            Order::Ascending => left.next(),
            Order::Descending => left.next_back(),
        });
        next.flat_map(move |block| {
            let mut records = match read(blocks, place(number, block + 1)) {
                Ok(records) => records,
                Err(error) => return vec![Err(error)],
            };
            records.retain(|(key, _)| contains((start, end), key));
            if order == Order::Descending {
                records.reverse();
            }
            records.into_iter().map(Ok).collect()
        })
    }

    /// Scans a range of the run for up to `limit` records that match the filter.
    pub(super) fn scan_chunk(
        &self,
        blocks: &Blocks,
        range: Range<'_>,
        (wanted, limit): (ScanFilter<'_>, usize),
        order: Order,
    ) -> Result<ScanChunk, DatabaseError> {
        let mut found = ScanChunk::default();
        for (looks, record) in (1..).zip(self.records(blocks, range, order)) {
            let (key, value) = record?;
            if wanted.takes(&key) {
                found.records.push((key.clone(), value));
            }
            if found.records.len() >= limit || looks >= LOOKS_MAX {
                found.through = Some(key);
                break;
            }
        }
        Ok(found)
    }
}

/// Returns a key in `range` before which these runs contain no matching record, or `None` if they
/// contain no matching record in the range.
pub(super) fn next(
    (runs, blocks): (&Runs, &Blocks),
    range: Range<'_>,
    wanted: ScanFilter<'_>,
) -> Result<Option<Bytes>, DatabaseError> {
    let mut next = None;
    for run in runs.iter() {
        let through = run.scan_chunk(blocks, range, (wanted, 1), Order::Ascending)?.through;
        next = next.into_iter().chain(through).min();
    }
    Ok(next)
}

fn contains((start, end): Range<'_>, key: &[u8]) -> bool {
    let is_after = match start {
        Bound::Included(start) => start <= key,
        Bound::Excluded(start) => start < key,
        Bound::Unbounded => true,
    };
    is_after
        && match end {
            Bound::Included(end) => key <= end,
            Bound::Excluded(end) => key < end,
            Bound::Unbounded => true,
        }
}

/// Reads all records of a block.
fn read(blocks: &Blocks, at: u64) -> Result<Vec<(Bytes, Bytes)>, DatabaseError> {
    let Some(stored) = blocks.get(at)? else { return Ok(Vec::new()) };
    let bytes = Bytes::copy_from_slice(stored.value());
    let block = Block::open(&bytes).ok_or_else(damaged)?;
    Ok(block.records().map(|(key, value)| (bytes.slice_ref(key), bytes.slice_ref(value))).collect())
}

/// Returns up to `limit` records that follow the key `after` in the union of these runs, keeping
/// only the newest record of each key.
fn merged(
    blocks: &Blocks,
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

/// Returns the change in live bytes per segment that these runs cause, relative to the record table
/// in `transaction`.
pub(super) fn lying_over(
    runs: &Runs,
    blocks: &Blocks,
    transaction: &WriteTransaction,
) -> Result<Lying, DatabaseError> {
    let (table, mut lying) = (transaction.open_table(RECORDS)?, Lying::default());
    let mut through: Option<Bytes> = None;
    loop {
        let records = merged(blocks, runs, through.as_deref(), MERGED_AT_ONCE)?;
        for (key, value) in &records {
            let under = table.get(&key[..])?.and_then(|under| record::place(key, under.value()));
            lying.change(key, under, record::place(key, value));
        }
        through = records.last().map(|(key, _)| key.clone());
        if records.len() < MERGED_AT_ONCE {
            return Ok(lying);
        }
    }
}

/// The progress of merging a shard's runs into its record table.
#[derive(Debug)]
pub struct Merging {
    /// The index of the shard.
    pub index: usize,
    /// The number of the newest run in this merge. Later runs are left for the next merge.
    newest: u32,
    /// The last key merged so far.
    through: Option<Bytes>,
    records: u64,
}

impl Merging {
    /// Returns the maximum disk space that the next merge step may need, in bytes. Each record may
    /// cause a leaf page and its share of branch pages to be rewritten.
    pub fn bytes_max(&self) -> u64 {
        const PAGES_BYTES: u64 = 2 * 4096;
        self.records.min(MERGED_AT_ONCE as u64) * PAGES_BYTES
    }
}

/// The records written to the table by one merge step, in key order. An empty record marks a
/// removed key.
pub type Merged = Vec<(Bytes, Bytes)>;

impl Shard {
    /// Starts a new run for a flush of `records` records, or returns `None` if they should be
    /// written directly to the table.
    pub(super) fn run_for(&self, records: u64) -> Result<Option<Writing>, DatabaseError> {
        let transaction = self.begin_read()?;
        let is_much = || -> Result<bool, DatabaseError> {
            Ok(records * MERGED_PART >= transaction.open_table(RECORDS)?.len()?)
        };
        // Never write to the table while runs exist, because the runs would shadow the newer
        // records.
        if records == 0 || (self.runs().is_empty() && is_much()?) {
            return Ok(None);
        }
        Writing::begin(&transaction.open_table(RUNS)?).map(Some)
    }

    /// Returns whether the shard's runs should be merged into its table.
    pub(super) fn is_to_merge(&self) -> Result<bool, DatabaseError> {
        let runs = self.runs();
        let Some(oldest) = runs.last() else { return Ok(false) };
        if runs.len() >= RUNS_MAX || oldest.since.elapsed() > RUN_AGE_MAX {
            return Ok(true);
        }
        let records: u64 = runs.iter().map(|run| run.head.records).sum();
        if records >= RECORDS_MAX {
            return Ok(true);
        }
        Ok(records * MERGED_PART >= self.begin_read()?.open_table(RECORDS)?.len()?)
    }

    /// Returns whether the shard has more runs than reads should have to check.
    pub(super) fn is_behind(&self) -> bool {
        self.runs().len() >= 2 * RUNS_MAX
    }

    /// Starts a merge of the shard's current runs. Returns `None` if there are no runs.
    pub(super) fn merging(&self, index: usize) -> Option<Merging> {
        let runs = self.runs();
        let records = runs.iter().map(|run| run.head.records).sum();
        Some(Merging { index, newest: runs.first()?.number, through: None, records })
    }

    /// Merges the next batch of records from the runs into the table. Returns those records, and
    /// whether the merge is complete and the runs have been deleted.
    ///
    /// A crash during a merge is harmless, because the restarted merge writes the same records.
    pub(super) fn merge(&self, merging: &mut Merging) -> Result<(Merged, bool), DatabaseError> {
        let all = self.runs();
        let runs: Vec<_> = all.iter().filter(|run| run.number <= merging.newest).cloned().collect();
        let blocks = self.begin_read()?.open_table(RUNS)?;
        if runs.is_empty() {
            return Ok((Vec::new(), true)); // another merge has already covered these runs
        }
        let records = merged(&blocks, &runs, merging.through.as_deref(), MERGED_AT_ONCE)?;
        let is_last = records.len() < MERGED_AT_ONCE;
        let pairs = records.iter().map(|(key, value)| (&key[..], &value[..]));
        let (mut transaction, _) = self.begin_with(pairs)?; // live bytes were counted with the runs
        transaction.set_quick_repair(true);
        if is_last {
            let mut blocks = transaction.open_table(RUNS)?;
            blocks.retain_in(..place(merging.newest + 1, 0), |_, _| false)?;
        }
        let newer = || all.iter().filter(|run| run.number > merging.newest).cloned().collect();
        self.commit(transaction, is_last.then(|| Arc::new(newer())))?;
        merging.through = records.last().map(|(key, _)| key.clone());
        Ok((records, is_last))
    }
}
