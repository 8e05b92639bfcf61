//! A commit group, which the stages of the write pipeline pass to each other.

use super::hint_arcs::HintChange;
use super::hint_totals::HintTotals;
use super::job::Reply;
use crate::observed;
use crate::shards::SHARDS;
use crate::wal::{CommitGroup, Entry};
use kvd_core::admission::SMALL_BYTES_MAX;
use kvd_core::id::Uid;
use kvd_core::key::Key;
use std::collections::BTreeMap;
use tokio::sync::OwnedSemaphorePermit;

/// The log entries of one sync, their other effects, and the callers that wait for them.
#[derive(Default)]
pub(super) struct Group {
    pub(super) log: CommitGroup,
    /// The number of [pending writes](super::pending) that belong to this group.
    pub(super) writes: usize,
    pub(super) node_metadata: Vec<Entry>,
    /// The keys to queue for actor retirement.
    pub(super) retirement_candidates: Vec<Key>,
    /// The change in the number of records in each database shard. Negative changes are represented
    /// with wrapping arithmetic.
    pub(super) key_changes: [u64; SHARDS],
    /// The new hint totals of each affected target node.
    pub(super) hint_totals: BTreeMap<Uid, HintTotals>,
    /// The changes to individual hints, which update the hint counts for each token range (arc).
    pub(super) hint_changes: Vec<HintChange>,
    /// Whether applying the jobs missed the cache.
    pub(super) has_read_disk: bool,
    /// The event to report once the group is durable, if this is a simulation.
    pub(super) observed: Option<observed::Commit>,
    /// The queue memory of the group's jobs, which covers their records until they are published.
    pub(super) permit: Option<OwnedSemaphorePermit>,
    pub(super) synced: Vec<Reply<()>>,
    /// The callers that wait for a step of the scan that counts the stored hints.
    pub(super) hint_count_waiters: Vec<Reply<bool>>,
    pub(super) checkpoint_waiters: Vec<Reply<()>>,
}

impl Group {
    /// Returns whether the average write is large.
    pub(super) fn has_large_writes(&self) -> bool {
        self.log.bytes() > self.writes.max(1) * SMALL_BYTES_MAX
    }

    /// Returns whether any job has been applied to this group.
    pub(super) fn has_jobs(&self) -> bool {
        self.permit.is_some()
    }

    /// Returns the number of entries in the log.
    pub(super) fn entry_count(&self) -> usize {
        self.writes + self.node_metadata.len()
    }

    pub(super) fn add_permit(&mut self, permit: OwnedSemaphorePermit) {
        match &mut self.permit {
            Some(held) => held.merge(permit),
            None => self.permit = Some(permit),
        }
    }
}
