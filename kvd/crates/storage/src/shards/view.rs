//! A file of the database as it is at one moment: its table of records, and the runs over it.

use super::runs::{Blocks, RUNS, Range, Runs};
use super::tables::{self, table};
use super::{DatabaseError, OpenTable, Shard, leaf_of};
use crate::record::{self, Place};
use crate::run::{self, SharedFilter};
use crate::scan_chunk::{LOOKS_MAX, ScanChunk, ScanFilter};
use crate::wal::Space;
use bytes::Bytes;
use kvd_core::quorum::scan::Order;
use kvd_core::repair::merkle::{LEAVES, Span};
use redb::{ReadTransaction, ReadableDatabase};
use std::collections::BTreeSet;
use std::ops::Bound;
use std::sync::{Arc, OnceLock};

/// After so many records in a row that are not wanted the tree is asked where there may be more.
const PASSED_OVER_MAX: usize = 64;

/// One space of a file. What is freed in the file is not used again while it is held.
pub(super) struct View {
    /// Learned before the transaction began: those merged in between are in the table by then.
    runs: Runs,
    blocks: OnceLock<Blocks>,
    /// Of the keys in the table.
    filter: Option<Arc<SharedFilter>>,
    table: OpenTable,
    transaction: ReadTransaction,
}

impl View {
    pub(super) fn of(shard: &Shard, space: Space) -> Result<Self, DatabaseError> {
        let runs = match space {
            Space::Records => shard.runs(),
            Space::Hints => Runs::default(),
        };
        let transaction = shard.begin_read()?;
        let table = transaction.open_table(table(space))?;
        let filter = shard.keys.filter().filter(|_| space == Space::Records);
        Ok(Self { runs, blocks: OnceLock::new(), filter, table, transaction })
    }

    fn blocks(&self) -> Result<&Blocks, DatabaseError> {
        if let Some(blocks) = self.blocks.get() {
            return Ok(blocks);
        }
        let blocks = self.transaction.open_table(RUNS)?;
        Ok(self.blocks.get_or_init(|| blocks))
    }

    /// The record under a key.
    pub(super) fn record(&self, key: &[u8]) -> Result<Option<Bytes>, DatabaseError> {
        let hash = run::hash(key);
        for run in self.runs.iter().filter(|run| run.head.may_have(hash)) {
            if let Some(found) = run.get(self.blocks()?, key)? {
                return Ok(Some(found).filter(|record| !record.is_empty())); // else it is gone
            }
        }
        if self.filter.as_ref().is_some_and(|filter| !filter.may_have(hash)) {
            return Ok(None);
        }
        Ok(self.table.get(key)?.map(|found| Bytes::copy_from_slice(found.value())))
    }

    /// Where in the log the record under a key is.
    pub(super) fn place(&self, key: &[u8]) -> Result<Option<Place>, DatabaseError> {
        Ok(self.record(key)?.and_then(|found| record::place(key, &found)))
    }

    /// Records that are in some segments of the log, and where: up to `limit` after a key, or a few more. It takes a
    /// look at every one.
    pub(super) fn lying_in(
        &self,
        segments: &BTreeSet<u64>,
        (after, limit): (&[u8], usize),
    ) -> Result<Vec<(Bytes, Place)>, DatabaseError> {
        let mut lying = Vec::new();
        let mut next = Some([after, &[0]].concat());
        while let Some(start) = next.take().filter(|_| lying.len() < limit) {
            let range = (&start[..], Bound::Unbounded);
            let page =
                self.scan_chunk(range, ScanFilter::All, (LOOKS_MAX, usize::MAX), LEAVES - 1)?;
            next = page.next();
            for (key, stored) in page.records {
                let place = record::place(&key, &stored);
                let place = place.filter(|place| segments.contains(&place.segment));
                lying.extend(place.map(|place| (key, place)));
            }
        }
        Ok(lying)
    }

    /// What there is in a range of what is wanted, up to `limit` records or about `bytes_max`; the range ends in
    /// `last_leaf`.
    pub(super) fn scan_chunk(
        &self,
        (start, end): (&[u8], Bound<&[u8]>),
        wanted: ScanFilter<'_>,
        bounds: (usize, usize),
        last_leaf: u32,
    ) -> Result<ScanChunk, DatabaseError> {
        let older = self.in_table((start, end), wanted, bounds, last_leaf)?;
        let range = (Bound::Included(start), end);
        self.under_runs(older, range, (wanted, bounds.0), Order::Ascending)
    }

    /// The records from stored key `low` on to `high`, which is above it, in this order: up to `limit`, or about
    /// `bytes_max`.
    pub(super) fn walk(
        &self,
        (low, high): (&[u8], &[u8]),
        order: Order,
        (limit, bytes_max): (usize, usize),
    ) -> Result<ScanChunk, DatabaseError> {
        let mut entries = self.table.range::<&[u8]>(low..high)?;
        let (mut found, mut bytes) = (ScanChunk::default(), 0);
        while let Some(entry) = match order {
            Order::Ascending => entries.next(),
            Order::Descending => entries.next_back(),
        } {
            let (key, value) = entry?;
            let (key, value) = (key.value(), value.value());
            bytes += record::length(key, value);
            found.records.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
            if found.records.len() >= limit || bytes >= bytes_max {
                found.through = Some(Bytes::copy_from_slice(key));
                break;
            }
        }
        let range = (Bound::Included(low), Bound::Excluded(high));
        self.under_runs(found, range, (ScanFilter::All, limit), order)
    }

    /// What runs have in a range over what the table has.
    fn under_runs(
        &self,
        older: ScanChunk,
        (start, end): Range<'_>,
        wanted: (ScanFilter<'_>, usize),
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
            let found = run.scan_chunk(self.blocks()?, range, wanted, order)?;
            if found != ScanChunk::default() {
                newer = newer.over(found, order);
            }
        }
        Ok(if newer == ScanChunk::default() { older } else { newer.over(older, order) })
    }

    fn in_table(
        &self,
        (start, end): (&[u8], Bound<&[u8]>),
        wanted: ScanFilter<'_>,
        (limit, bytes_max): (usize, usize),
        last_leaf: u32,
    ) -> Result<ScanChunk, DatabaseError> {
        let (mut found, mut bytes, mut looks) = (ScanChunk::default(), 0, 0);
        let mut next = Some(start.to_vec());
        while let Some(from) = next.take() {
            let mut passed_over = 0;
            for entry in self.table.range::<&[u8]>((Bound::Included(&from[..]), end))? {
                let (key, value) = entry?;
                let key = key.value();
                looks += 1;
                if wanted.takes(key) {
                    passed_over = 0;
                    bytes += record::length(key, value.value());
                    let value = Bytes::copy_from_slice(value.value());
                    found.records.push((Bytes::copy_from_slice(key), value));
                } else {
                    passed_over += 1;
                }
                if found.records.len() >= limit || bytes >= bytes_max || looks >= LOOKS_MAX {
                    found.through = Some(Bytes::copy_from_slice(key));
                    return Ok(found);
                }
                if let ScanFilter::Prefix(keyspace, _) = wanted
                    && passed_over == PASSED_OVER_MAX
                {
                    next = self.further(keyspace.0, key, last_leaf)?;
                    break;
                }
            }
        }
        Ok(found)
    }

    /// Where after `key` records of a keyspace may be in the table, through `last_leaf`, as its tree says.
    fn further(
        &self,
        keyspace: u64,
        key: &[u8],
        last_leaf: u32,
    ) -> Result<Option<Vec<u8>>, DatabaseError> {
        let here = leaf_of(key);
        let rest = Span { first: here, leaves: last_leaf + 1 - here };
        let tree = self.transaction.open_table(tables::TREE)?;
        let leaf = tables::next_leaf(&tree, keyspace, rest)?;
        Ok(leaf.map(|leaf| match leaf == here {
            true => [key, &[0]].concat(),
            false => Span { first: leaf, leaves: 1 }.token().to_bytes().to_vec(),
        }))
    }
}
