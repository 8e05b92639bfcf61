//! Measures a keyspace's live keys, either in a sample of bounded size or with a
//! [running count](super::usage_counts). Neither reads values from the value log.

use super::store::Store;
use super::usage_counts::{skip_to_partitions, token_of};
use crate::error::StoreError;
use crate::record;
use crate::scan_chunk::ScanFilter;
use kvd_core::health::usage::{CountedUsage, Usage};
use kvd_core::id::KeyspaceId;
use kvd_core::placement::history::PartitionSet;
use kvd_core::repair::merkle::{LEAVES, Span};
use kvd_runtime::panics::enter_fail_stop;
use proto_base::token::Token;
use std::collections::BTreeMap;

/// The number of records after which a sample ends. The size of a larger keyspace is extrapolated.
const SAMPLED_RECORDS_MAX: u64 = 4096;

/// The maximum number of records in one page of a sample.
const PAGE_RECORDS: usize = 1024;

/// The maximum number of records that are counted in one step. Commits wait for the step.
const COUNT_STEP_RECORDS: usize = if cfg!(test) { 16 } else { 512 };

/// The first records of a keyspace, in token order.
#[derive(Clone, Copy, Debug, Default)]
pub struct KeyspaceSample {
    /// The live keys in the sample.
    pub usage: Usage,
    /// The number of records in the sample, including tombstones and expired values.
    pub records: u64,
    /// The token at which the sample ends, or `None` if it covers the whole keyspace.
    pub through: Option<Token>,
}

impl Store {
    /// Samples the given partitions of a keyspace by reading at most `pages_max` pages.
    pub fn sample_keyspace(
        &self,
        keyspace: KeyspaceId,
        partitions: &PartitionSet,
        pages_max: usize,
        now_ms: u64,
    ) -> Result<KeyspaceSample, StoreError> {
        let _fail_stop = enter_fail_stop();
        self.inner.check_running()?;
        let mut sample = KeyspaceSample::default();
        let Some(mut start) = skip_to_partitions(partitions, Token(0).to_bytes().to_vec()) else {
            return Ok(sample);
        };
        for _ in 0..pages_max {
            let filter = ScanFilter::Prefix(keyspace, b"");
            let page = self.inner.scan_stored(&start, Token(u128::MAX), filter, PAGE_RECORDS);
            let page = page.map_err(|error| self.inner.stop(&error))?;
            for (key, entry) in &page.records {
                if entry.is_empty() || !partitions.contains_token(token_of(key)) {
                    continue;
                }
                sample.records += 1;
                let summary = record::summarize(key, entry);
                if !summary.is_deleted_or_expired(now_ms) {
                    sample.usage.keys += 1;
                    sample.usage.expiring += u64::from(summary.is_deleted_or_expired(u64::MAX));
                    sample.usage.bytes +=
                        (key.len() + record::full_record_length(key, entry)) as u64;
                }
            }
            let Some(next) = page.next_start().and_then(|key| skip_to_partitions(partitions, key))
            else {
                return Ok(KeyspaceSample { through: None, ..sample });
            };
            sample.through = Some(token_of(&next));
            start = next;
            if sample.records >= SAMPLED_RECORDS_MAX {
                break;
            }
        }
        Ok(sample)
    }

    /// Selects the keyspaces and partitions whose usage is counted, and discards all other counts.
    pub fn select_counted_keyspaces(&self, selected: BTreeMap<KeyspaceId, PartitionSet>) {
        let _fail_stop = enter_fail_stop();
        self.inner.usage_counts.lock().select(selected);
    }

    /// Counts the next records of a selected keyspace, and returns whether any remain.
    pub fn count_next_records(&self, keyspace: KeyspaceId) -> Result<bool, StoreError> {
        let _fail_stop = enter_fail_stop();
        self.inner.check_running()?;
        let (last, filter) = (Token(u128::MAX), ScanFilter::Prefix(keyspace, b""));
        let scan = |start: &[u8]| self.inner.scan_stored(start, last, filter, COUNT_STEP_RECORDS);
        let has_more = self.inner.usage_counts.lock().continue_scan(keyspace, scan);
        has_more.map_err(|error| self.inner.stop(&error))
    }

    /// Returns the usage of the selected keyspaces.
    pub fn counted_usage(&self, now_ms: u64) -> CountedUsage {
        let _fail_stop = enter_fail_stop();
        self.inner.usage_counts.lock().advance_to(now_ms)
    }

    /// Returns the number of records in the given partitions of a keyspace's Merkle tree, which omits
    /// recent writes.
    pub fn merkle_record_count(
        &self,
        keyspace: KeyspaceId,
        partitions: &PartitionSet,
    ) -> Result<u64, StoreError> {
        let _fail_stop = enter_fail_stop();
        self.inner.check_running()?;
        let leaves = self.inner.shards.leaves(keyspace.0, Span { first: 0, leaves: LEAVES }, &[]);
        let leaves = leaves.map_err(|error| self.inner.stop(&error))?;
        let is_counted =
            |first: u32| partitions.contains_token(Span { first, leaves: 1 }.first_token());
        Ok(leaves
            .iter()
            .filter(|(index, _)| is_counted(**index))
            .map(|(_, leaf)| leaf.records)
            .sum())
    }
}
