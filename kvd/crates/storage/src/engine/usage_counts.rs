//! Counts the live keys and bytes of selected keyspaces, which their size limits require.
//!
//! The counts are not persisted. A scan counts the existing records in key order, and the writer
//! thread updates the count whenever it changes a record that the scan has passed.

use crate::record;
use crate::scan_chunk::ScanChunk;
use crate::shards::DatabaseError;
use bytes::Bytes;
use kvd_core::health::usage::{CountedUsage, LocalUsage, RecordSize, UsageTally};
use kvd_core::id::KeyspaceId;
use kvd_core::placement::history::PartitionSet;
use kvd_runtime::clock;
use proto_base::token::Token;
use std::collections::BTreeMap;

/// If the clock is set back by more than this, records that had expired are counted again.
const CLOCK_SETBACK_MAX_MS: u64 = 10_000;

/// The counts of the selected keyspaces.
///
/// The writer thread holds the lock on this value while it makes a commit group visible, so a step
/// of a scan sees each group either entirely or not at all.
#[derive(Default)]
pub(super) struct UsageCounts {
    keyspaces: BTreeMap<KeyspaceId, Count>,
    /// The time at which expired records were last discarded from the counts.
    advanced_to_ms: u64,
}

struct Count {
    /// The partitions whose records are counted.
    partitions: PartitionSet,
    tally: UsageTally,
    /// The stored key at which the scan continues, or `None` if it has finished.
    next_key: Option<Vec<u8>>,
}

impl Count {
    fn new(partitions: PartitionSet) -> Self {
        let next_key = skip_to_partitions(&partitions, Token(0).to_bytes().to_vec());
        Self { partitions, tally: UsageTally::default(), next_key }
    }

    fn covers(&self, stored_key: &[u8]) -> bool {
        self.next_key.as_deref().is_none_or(|next_key| stored_key < next_key)
            && self.partitions.contains_token(token_of(stored_key))
    }
}

impl UsageCounts {
    pub(super) fn select(&mut self, selected: BTreeMap<KeyspaceId, PartitionSet>) {
        self.keyspaces.retain(|keyspace, count| selected.get(keyspace) == Some(&count.partitions));
        for (keyspace, partitions) in selected {
            self.keyspaces.entry(keyspace).or_insert_with(|| Count::new(partitions));
        }
    }

    /// Counts the records that `scan` returns, starting at a given key. Returns whether any remain.
    pub(super) fn continue_scan(
        &mut self,
        keyspace: KeyspaceId,
        scan: impl FnOnce(&[u8]) -> Result<ScanChunk, DatabaseError>,
    ) -> Result<bool, DatabaseError> {
        let Some(count) = self.keyspaces.get_mut(&keyspace) else { return Ok(false) };
        let Some(start) = &count.next_key else { return Ok(false) };

        let (page, now_ms) = (scan(start)?, clock::now_ms());
        let counted =
            page.records.iter().filter(|(key, _)| count.partitions.contains_token(token_of(key)));
        for size in counted.filter_map(|(key, entry)| measure(key, entry)) {
            count.tally.add(size, now_ms);
        }
        count.next_key =
            page.next_start().and_then(|key| skip_to_partitions(&count.partitions, key));
        Ok(count.next_key.is_some())
    }

    pub(super) fn advance_to(&mut self, now_ms: u64) -> CountedUsage {
        if now_ms + CLOCK_SETBACK_MAX_MS < self.advanced_to_ms {
            self.keyspaces
                .values_mut()
                .for_each(|count| *count = Count::new(count.partitions.clone()));
        }
        self.advanced_to_ms = now_ms;

        let mut counted = CountedUsage::default();
        for (keyspace, count) in &mut self.keyspaces {
            let group =
                if count.next_key.is_none() { &mut counted.complete } else { &mut counted.partial };
            let (usage, ring_fraction) =
                (count.tally.advance_to(now_ms), count.partitions.ring_fraction());
            group.insert(*keyspace, LocalUsage { usage, ring_fraction });
        }
        counted
    }

    /// Applies a write that is not visible yet. `read_old` returns the entry that the key has now.
    pub(super) fn apply(
        &mut self,
        keyspace: KeyspaceId,
        key: &[u8],
        new: &Bytes,
        read_old: impl FnOnce() -> Result<Option<Bytes>, DatabaseError>,
    ) -> Result<(), DatabaseError> {
        let count = self.keyspaces.get_mut(&keyspace).filter(|count| count.covers(key));
        let Some(Count { tally, .. }) = count else { return Ok(()) };

        let now_ms = clock::now_ms();
        if let Some(size) = read_old()?.and_then(|old| measure(key, &old)) {
            tally.remove(size, now_ms);
        }
        if let Some(size) = measure(key, new) {
            tally.add(size, now_ms);
        }
        Ok(())
    }
}

pub(super) fn token_of(stored_key: &[u8]) -> Token {
    Token(stored_key.first_chunk().map_or(0, |token| u128::from_be_bytes(*token)))
}

/// Returns the first stored key in `partitions` that is not below `start`.
pub(super) fn skip_to_partitions(partitions: &PartitionSet, start: Vec<u8>) -> Option<Vec<u8>> {
    let next = partitions.next_token(token_of(&start))?;
    Some(start.max(next.to_bytes().to_vec()))
}

/// Returns the size of a database entry, or `None` for a removal or a tombstone.
fn measure(stored_key: &[u8], entry: &Bytes) -> Option<RecordSize> {
    if entry.is_empty() {
        return None;
    }
    let summary = record::summarize(stored_key, entry);
    let bytes = (stored_key.len() + record::full_record_length(stored_key, entry)) as u64;
    (!summary.is_tombstone).then_some(RecordSize { bytes, expiry_ms: summary.expiry_ms })
}
