//! Merges sorted runs into the shards' tables, in small steps between checkpoints. Notifies callers
//! that are waiting for all runs to be merged.

use super::compactor::Compactor;
use super::job::{Synced, answer_all};
use super::state::Inner;
use crate::error::StoreError;
use crate::shards;
use std::collections::VecDeque;

/// One item in the merge queue.
enum Step {
    Merge(shards::Merging),
    /// Notifies these callers that all earlier merges in the queue are complete.
    Tell(Vec<Synced>),
}

/// The queue of pending and running merges.
#[derive(Default)]
pub(super) struct RunMerger(VecDeque<Step>);

impl RunMerger {
    /// Returns whether any merge or notification is pending.
    pub(super) fn is_due(&self) -> bool {
        !self.0.is_empty()
    }

    /// Schedules a merge of all existing runs, followed by a notification of the `waiting` callers.
    pub(super) fn want_all(&mut self, store: &Inner, waiting: Vec<Synced>) {
        self.0.extend(store.shards.mergings().into_iter().map(Step::Merge));
        self.0.push_back(Step::Tell(waiting));
    }

    /// Schedules a merge for a shard whose runs have reached a merge threshold, unless the queue
    /// already has work.
    pub(super) fn look(&mut self, store: &Inner) -> Result<(), StoreError> {
        if self.0.is_empty() {
            let next = store.shards.next_merging().map_err(|error| store.stop(&error))?;
            self.0.extend(next.map(Step::Merge));
        }
        Ok(())
    }

    /// Runs one merge step and returns the number of records merged. The records are also applied
    /// to any running compaction.
    pub(super) fn go_on(
        &mut self,
        store: &Inner,
        compactor: &mut Option<Compactor>,
    ) -> Result<usize, StoreError> {
        let mut merging = match self.0.pop_front() {
            Some(Step::Merge(merging)) => merging,
            Some(Step::Tell(waiting)) => {
                answer_all(waiting, &Ok(()));
                return Ok(0);
            }
            None => return Ok(0),
        };
        store.ensure_room(merging.bytes_max())?;
        let _writing = store.reserve.writing_database();
        let merged = store.shards.merge(&mut merging);
        let (records, is_last) = merged.map_err(|error| store.stop(&error))?;
        if let Some(before) = compactor.take() {
            *compactor = before.take_in_merged(store, merging.index, &records)?;
        }
        match is_last {
            true => self.look(store)?,
            false => self.0.push_front(Step::Merge(merging)),
        }
        Ok(records.len())
    }

    /// Cancels all pending merges and sends `error` to the waiting callers.
    pub(super) fn break_off(self, error: &StoreError) {
        for step in self.0 {
            if let Step::Tell(waiting) = step {
                answer_all(waiting, &Err(error.clone()));
            }
        }
    }
}
