//! Computes the progress of each layout transition as a single ratio. All nodes report the same
//! ratio, because they compute it from the shared layout history.

use super::{History, LayoutId, ReplicaConfig, Uid};
use std::collections::BTreeMap;

/// Weights of the layout transition steps in the progress ratio, based on how long each step takes.
/// A new replica must first fetch the partition's data and then compare it with the other replicas.
const FETCH_WEIGHT: u64 = 6;
const COMPARE_WEIGHT: u64 = 2;

/// Progress weights for synchronizing the existing replicas of a changed replica set and for
/// closing the old replica set.
const SYNC_WEIGHT: u64 = 1;
const CLOSE_WEIGHT: u64 = 1;

/// The percentage of the total progress that is reserved for the final handoff by leaving nodes.
const LEAVE_PERCENT: u64 = 10;

/// The progress of the transition to one layout.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct TransitionProgress {
    /// The number of keyspace partitions whose replica set or quorum changes.
    pub transitions: u64,
    /// The number of changed partitions whose new replica configuration can serve reads.
    pub flipped: u64,
    /// The number of changed partitions whose old replica configurations have been retired.
    pub closed: u64,
    /// The total number of partition transfers to new replicas.
    pub copies: u64,
    /// The number of completed partition transfers to new replicas.
    pub copies_done: u64,
    /// The number of partition transfers to each node, as `(total, completed)`.
    pub by_node: BTreeMap<Uid, (u64, u64)>,
    /// The number of nodes that this layout removes, and the number of those that have finished
    /// handing off their data.
    pub leaving_nodes: (u64, u64),
    /// The total weight of all transition steps.
    work: u64,
    done: f64,
}

impl TransitionProgress {
    /// Returns whether all partitions have been transferred and all old replica configurations have
    /// been retired.
    pub fn is_transfer_complete(&self) -> bool {
        self.closed == self.transitions && self.copies_done == self.copies
    }

    /// Returns whether all partitions have been transferred and all leaving nodes have handed off
    /// their data.
    pub fn is_complete(&self) -> bool {
        self.is_transfer_complete() && self.leaving_nodes.0 == self.leaving_nodes.1
    }

    /// Returns the transition progress as a fraction, including the steps that follow the data
    /// transfer. The value never decreases. It is capped at 0.99, because the operation is not
    /// finished until its layout has settled.
    pub fn ratio(&self) -> f64 {
        let part = |done: f64, all: u64| if all == 0 { 1.0 } else { done / all as f64 };
        let (leave, gone) = self.leaving_nodes;
        let leaving = if leave == 0 { 0.0 } else { LEAVE_PERCENT as f64 / 100.0 };
        let moved = part(self.done, self.work);
        let ratio = moved * (1.0 - leaving) + part(gone as f64, leave) * leaving;
        ratio.min(0.99)
    }

    fn add_config(&mut self, config: &ReplicaConfig, configs: &[ReplicaConfig]) {
        let below = configs.iter().filter(|other| other.precedes(config, configs));
        let below: Vec<&ReplicaConfig> = below.collect();
        let is_closed = below.iter().all(|below| below.is_retired);
        self.transitions += 1;
        self.flipped += u64::from(config.is_readable);
        self.closed += u64::from(is_closed);
        self.add_step(CLOSE_WEIGHT, is_closed);
        for uid in &config.members {
            let is_new = !below.iter().any(|below| below.members.contains(uid));
            let is_lost = config.lost.contains(uid);
            // No more data is fetched for a retired config.
            let is_done = config.synced.contains(uid) || config.is_retired;
            // Count a lost node's steps as done. Removing them from the total could make the ratio
            // decrease.
            self.add_step(if is_new { COMPARE_WEIGHT } else { SYNC_WEIGHT }, is_done || is_lost);
            if is_new {
                self.add_step(FETCH_WEIGHT, is_done || is_lost);
            }
            if is_new && !is_lost {
                let (all, received) = self.by_node.entry(*uid).or_default();
                (*all, *received) = (*all + 1, *received + u64::from(is_done));
                (self.copies, self.copies_done) =
                    (self.copies + 1, self.copies_done + u64::from(is_done));
            }
        }
    }

    fn add_step(&mut self, weight: u64, is_done: bool) {
        self.work += weight;
        self.done += if is_done { weight as f64 } else { 0.0 };
    }
}

impl History {
    /// Returns the transition progress of each active layout, in layout order. The `fetched`
    /// callback returns the number of partitions that a node has reported as fetched for a layout.
    pub fn compute_progress(
        &self,
        fetched: impl Fn(LayoutId, Uid) -> f64,
    ) -> Vec<TransitionProgress> {
        let mut all = vec![TransitionProgress::default(); self.layouts.len()];
        self.for_each_in_transition(|_, _, configs| {
            for config in configs.iter().filter(|config| !config.is_initial()) {
                if let Some(at) = self.position(config.origin) {
                    all[at].add_config(config, configs);
                }
            }
        });
        for (at, progress) in all.iter_mut().enumerate() {
            let leavers = self.leaving_nodes(at);
            let gone = |uid: &&Uid| {
                self.acknowledged.get(uid).and_then(|id| self.position(*id)) >= Some(at)
            };
            progress.leaving_nodes =
                (leavers.len() as u64, leavers.iter().filter(gone).count() as u64);
            // Add the copies that are fetched but not yet synced. Synced copies are already
            // counted.
            for (uid, (all, received)) in &progress.by_node {
                let fetched = fetched(self.layouts[at].id(), *uid).min(*all as f64);
                progress.done += (fetched - *received as f64).max(0.0) * FETCH_WEIGHT as f64;
            }
        }
        all
    }

    /// Returns the nodes that must hand off their data because the layout at index `at` removes
    /// them.
    fn leaving_nodes(&self, at: usize) -> Vec<Uid> {
        let layout = &self.layouts[at];
        let removed = layout.removed().iter();
        let by_this =
            removed.filter(|(uid, it)| it.stamp == layout.depth() && !self.is_lost(**uid));
        // Ignore nodes that were removed before the oldest active layout.
        let is_here = |uid: &Uid| self.layouts[..at].iter().any(|it| it.member(*uid).is_some());
        by_this.map(|(uid, _)| *uid).filter(is_here).collect()
    }
}
