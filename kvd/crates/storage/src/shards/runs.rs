//! Sorted runs in a file of the database. A checkpoint that brings in few records among many would write
//! almost a page for each; so it writes them side by side, as a run, and when runs have come to be many
//! records they are merged into the table together, many to a page. (O'Neil et al., "The Log-Structured
//! Merge-Tree", 1996, with two levels.)
//!
//! What a run has of a key is newer than what older runs and the table have.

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

/// Run and block → block; in place of block 0 the head, which is written last.
pub(super) const RUNS: TableDefinition<'static, u64, &[u8]> = TableDefinition::new("runs");

/// Bytes of records in one transaction, about.
const PIECE_BYTES: usize = 2 * 1024 * 1024;

/// Records are brought into the table once they are one part in so many of those there: then several share each
/// page that is written.
const MERGED_PART: u64 = 2;

/// Runs of a file, at most, before they are merged: a read looks at the filter of each. With half as many a page of the
/// table is written for every third record among ten million.
const RUNS_MAX: usize = 32;

/// Records in runs of a file, at most: who compares copies waits until they are merged. That takes its time by
/// the pages written, and among ten million keys a quarter as many records would touch most of them too.
const RECORDS_MAX: u64 = 1024 * 1024;

/// So long what is derived from records may be behind, at most, while nobody asks for it.
const RUN_AGE_MAX: Duration = Duration::from_secs(300);

/// Records merged into the table by one transaction: a few to a page. In unit tests a merge is to have several too.
pub const MERGED_AT_ONCE: usize = if cfg!(test) { 64 } else { 4096 };

/// The table of blocks, open.
pub(super) type Blocks = ReadOnlyTable<u64, &'static [u8]>;

/// A range of stored keys.
pub(super) type Range<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// One run.
#[derive(Debug)]
pub(super) struct Run {
    number: u32,
    pub(super) head: Head,
    /// When it was written, or found.
    since: Instant,
}

/// Those of a file, the newest first.
pub(super) type Runs = Arc<Vec<Arc<Run>>>;

fn place(run: u32, block: usize) -> u64 {
    u64::from(run) << 32 | block as u64
}

fn damaged() -> DatabaseError {
    DatabaseError::Corrupted("a block of a run is damaged".into())
}

/// The runs in a file.
pub(super) fn load(blocks: &Blocks) -> Result<Runs, DatabaseError> {
    let (mut runs, mut from) = (Vec::new(), 0);
    while let Some(entry) = blocks.range(from..)?.next() {
        let (at, head) = entry?;
        let number = (at.value() >> 32) as u32;
        // One without a head was not finished: it is still in the log.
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

/// A run being written, by pieces.
pub(super) struct Writing {
    number: u32,
    writer: Writer,
    /// Counted now, and not when it is merged: until then room that was overwritten would not be known of.
    lying: Lying,
}

impl Writing {
    fn begin(blocks: &Blocks) -> Result<Self, DatabaseError> {
        let last = blocks.last()?.map_or(0, |(at, _)| (at.value() >> 32) as u32);
        let number = last.checked_add(1).ok_or_else(damaged)?;
        Ok(Self { number, writer: Writer::default(), lying: Lying::default() })
    }

    /// Writes a piece of it, over what there is by now.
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

    /// Writes the rest: from this transaction on it is there.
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
    /// What it has of a key; an empty record: the key is gone. A block that is not there was merged
    /// meanwhile, and is in the table.
    pub(super) fn get(&self, blocks: &Blocks, key: &[u8]) -> Result<Option<Bytes>, DatabaseError> {
        let Some(block) = self.head.block_of(key) else { return Ok(None) };
        let Some(block) = blocks.get(place(self.number, block + 1))? else { return Ok(None) };
        let block = Block::open(block.value()).ok_or_else(damaged)?;
        Ok(block.get(key).map(Bytes::copy_from_slice))
    }

    /// What it has in a range, in this order.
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

    /// What it has in a range of what is wanted, up to `limit` records.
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

/// Through which key these runs have nothing of what is wanted in a range but, perhaps, under that key; `None`: they
/// have nothing.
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

/// The records of a block.
fn read(blocks: &Blocks, at: u64) -> Result<Vec<(Bytes, Bytes)>, DatabaseError> {
    let Some(stored) = blocks.get(at)? else { return Ok(Vec::new()) };
    let bytes = Bytes::copy_from_slice(stored.value());
    let block = Block::open(&bytes).ok_or_else(damaged)?;
    Ok(block.records().map(|(key, value)| (bytes.slice_ref(key), bytes.slice_ref(value))).collect())
}

/// The next records after a key of all these runs together, the newest of each key, up to `limit`.
fn merged(
    blocks: &Blocks,
    runs: &[Arc<Run>],
    after: Option<&[u8]>,
    limit: usize,
) -> Result<Vec<(Bytes, Bytes)>, DatabaseError> {
    let start = after.map_or(Bound::Unbounded, Bound::Excluded);
    let records = |run: &Arc<Run>| run.records(blocks, (start, Bound::Unbounded), Order::Ascending);
    let mut records: Vec<_> = runs.iter().map(records).collect();
    // The least key first, and of the same key the newest run.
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

/// What these runs have elsewhere in the log than the table that the transaction writes.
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

/// How far the runs of a file have been merged into its table of records.
#[derive(Debug)]
pub struct Merging {
    /// The file.
    pub index: usize,
    /// The newest of them: what comes later is for the next time.
    newest: u32,
    /// Up to this key.
    through: Option<Bytes>,
    records: u64,
}

impl Merging {
    /// What the next piece may take of the disk, bytes: each record may have a page written anew, and there are those
    /// above.
    pub fn bytes_max(&self) -> u64 {
        const PAGES_BYTES: u64 = 2 * 4096;
        self.records.min(MERGED_AT_ONCE as u64) * PAGES_BYTES
    }
}

/// Records that were brought into the table, in key order; an empty one was taken away.
pub type Merged = Vec<(Bytes, Bytes)>;

impl Shard {
    /// The run that so many records are to become; `None`: they go into the table at once.
    pub(super) fn run_for(&self, records: u64) -> Result<Option<Writing>, DatabaseError> {
        let transaction = self.begin_read()?;
        let is_much = || -> Result<bool, DatabaseError> {
            Ok(records * MERGED_PART >= transaction.open_table(RECORDS)?.len()?)
        };
        // Over runs nothing may get into the table: they would hide it.
        if records == 0 || (self.runs().is_empty() && is_much()?) {
            return Ok(None);
        }
        Writing::begin(&transaction.open_table(RUNS)?).map(Some)
    }

    /// Whether its runs should be merged into the table.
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

    /// Whether it has more runs than reads should have to look into.
    pub(super) fn is_behind(&self) -> bool {
        self.runs().len() >= 2 * RUNS_MAX
    }

    /// Begins to merge the runs there are.
    pub(super) fn merging(&self, index: usize) -> Option<Merging> {
        let runs = self.runs();
        let records = runs.iter().map(|run| run.head.records).sum();
        Some(Merging { index, newest: runs.first()?.number, through: None, records })
    }

    /// Brings the next records of these runs into the table; returns them, and whether that was all and the runs
    /// are gone. A crash in between costs nothing: it is begun again, and writes the same.
    pub(super) fn merge(&self, merging: &mut Merging) -> Result<(Merged, bool), DatabaseError> {
        let all = self.runs();
        let runs: Vec<_> = all.iter().filter(|run| run.number <= merging.newest).cloned().collect();
        let blocks = self.begin_read()?.open_table(RUNS)?;
        if runs.is_empty() {
            return Ok((Vec::new(), true)); // they were merged for somebody else
        }
        let records = merged(&blocks, &runs, merging.through.as_deref(), MERGED_AT_ONCE)?;
        let is_last = records.len() < MERGED_AT_ONCE;
        let pairs = records.iter().map(|(key, value)| (&key[..], &value[..]));
        let (mut transaction, _) = self.begin_with(pairs)?; // it was counted when the runs were written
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
