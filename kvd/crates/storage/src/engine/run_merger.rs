//! Merges sorted runs into the main tables of the database shards, in small steps between
//! checkpoints. Notifies callers that are waiting for all sorted runs to be merged.

use super::compactor::Compactor;
use super::job::{CompletionSender, notify_all};
use super::state::StoreInner;
use crate::error::StoreError;
use crate::shards;
use std::collections::VecDeque;

/// One item in the merge queue.
enum MergeTask {
    Merge(shards::MergeProgress),
    /// A marker that notifies the given callers once all earlier merges in the queue are complete.
    Notify(Vec<CompletionSender>),
}

/// The queue of pending and in-progress sorted-run merges.
#[derive(Default)]
pub(super) struct RunMerger(VecDeque<MergeTask>);

impl RunMerger {
    /// Returns whether any merge or notification is pending.
    pub(super) fn has_work(&self) -> bool {
        !self.0.is_empty()
    }

    /// Schedules a merge of all existing sorted runs. The `waiting` callers are notified when the
    /// merges are complete.
    pub(super) fn schedule_all(&mut self, store: &StoreInner, waiting: Vec<CompletionSender>) {
        self.0.extend(store.shards.pending_merges().into_iter().map(MergeTask::Merge));
        self.0.push_back(MergeTask::Notify(waiting));
    }

    /// Schedules a merge for a database shard whose sorted runs have reached a merge threshold.
    /// Does nothing if the merge queue is not empty.
    pub(super) fn schedule_if_needed(&mut self, store: &StoreInner) -> Result<(), StoreError> {
        if self.0.is_empty() {
            let next = store.shards.next_merge().map_err(|error| store.stop(&error))?;
            self.0.extend(next.map(MergeTask::Merge));
        }
        Ok(())
    }

    /// Performs one step of the current sorted-run merge and returns the number of records merged.
    /// If a compaction is running, the records are also applied to its output file.
    pub(super) fn advance(
        &mut self,
        store: &StoreInner,
        compactor: &mut Option<Compactor>,
    ) -> Result<usize, StoreError> {
        let mut merging = match self.0.pop_front() {
            Some(MergeTask::Merge(merging)) => merging,
            Some(MergeTask::Notify(waiting)) => {
                notify_all(waiting, &Ok(()));
                return Ok(0);
            }
            None => return Ok(0),
        };
        store.ensure_space(merging.max_step_bytes())?;
        let _writing = store.reserve.lock_database();
        let merged = store.shards.run_merge_step(&mut merging);
        let (records, is_last) = merged.map_err(|error| store.stop(&error))?;
        if let Some(before) = compactor.take() {
            *compactor = before.apply_merge(store, merging.index, &records)?;
        }
        match is_last {
            true => self.schedule_if_needed(store)?,
            false => self.0.push_front(MergeTask::Merge(merging)),
        }
        Ok(records.len())
    }

    /// Cancels all pending merges and sends `error` to the waiting callers.
    pub(super) fn abort(self, error: &StoreError) {
        for step in self.0 {
            if let MergeTask::Notify(waiting) = step {
                notify_all(waiting, &Err(error.clone()));
            }
        }
    }
}
