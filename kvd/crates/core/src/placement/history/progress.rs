//! Computes the progress of each layout transition as a single ratio. All nodes report the same
//! ratio, because they compute it from the shared layout history.

use super::Transitions;
use super::{ReplicaConfig, Uid};
use crate::id::KeyspaceId;
use crate::placement::layout::Layout;
use std::collections::BTreeMap;

/// The part of the progress ratio that fetching accounts for. The rest is for the later steps: comparing
/// replicas, closing the old replica sets and handing off.
const FETCH_SHARE: f64 = 0.95;

/// The estimated size of one copy of each keyspace, in bytes.
pub type KeyspaceSizes = BTreeMap<KeyspaceId, u64>;

/// A number of partition copies and their estimated size. Transfers in progress count as fractions.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct Volume {
    pub copies: f64,
    pub bytes: f64,
}

impl std::ops::AddAssign for Volume {
    fn add_assign(&mut self, other: Self) {
        self.copies += other.copies;
        self.bytes += other.bytes;
    }
}

/// What a node has reported about its transfers for one layout.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct FetchReport {
    pub fetched: Volume,
    /// The actual size of `fetched`.
    pub received_bytes: u64,
}

/// The transfers to one node.
#[derive(Clone, Copy, PartialEq, Debug, Default)]
pub struct InboundProgress {
    planned: Volume,
    synced: Volume,
    pub report: FetchReport,
}

impl InboundProgress {
    /// Returns the number of copies that the node receives.
    pub fn copies(&self) -> u64 {
        self.planned.copies as u64
    }

    /// Returns the number of copies that are not in sync yet.
    pub fn copies_left(&self) -> u64 {
        self.copies() - self.synced.copies as u64
    }

    /// Returns the bytes received. Synced copies that the report does not cover count with their estimated size.
    pub fn bytes_done(&self) -> u64 {
        self.report.received_bytes + (self.fetched().bytes - self.report.fetched.bytes) as u64
    }

    /// Returns the estimated number of bytes that the node has yet to fetch.
    pub fn bytes_left(&self) -> u64 {
        let fetched = self.fetched();
        if self.planned.bytes == 0.0 && fetched.copies > 0.0 {
            // An older release made the plan, or the data was written after planning.
            return (self.bytes_done() as f64 * (self.planned.copies / fetched.copies - 1.0))
                as u64;
        }
        (self.planned.bytes - fetched.bytes) as u64
    }

    fn fetched(&self) -> Volume {
        Volume {
            copies: self.report.fetched.copies.max(self.synced.copies).min(self.planned.copies),
            bytes: self.report.fetched.bytes.max(self.synced.bytes).min(self.planned.bytes),
        }
    }
}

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
    /// The transfers to each new replica.
    pub by_node: BTreeMap<Uid, InboundProgress>,
    /// The number of nodes that this layout removes, and the number of those that have finished
    /// handing off their data.
    pub leaving_nodes: (u64, u64),
    /// The transfers that a later change has made unnecessary.
    abandoned: Volume,
    /// The number of steps other than fetching.
    steps: u64,
    steps_done: u64,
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

    /// Returns the progress as a fraction that follows the fetched bytes. It is capped at 0.99, because the
    /// operation is not finished until its layout has settled.
    pub fn ratio(&self) -> f64 {
        let steps = if self.steps == 0 { 1.0 } else { self.steps_done as f64 / self.steps as f64 };
        // Omitting the abandoned transfers could make the ratio decrease.
        let (mut planned, mut fetched) = (self.abandoned, self.abandoned);
        for inbound in self.by_node.values() {
            planned += inbound.planned;
            fetched += inbound.fetched();
        }
        let ratio = if planned.copies == 0.0 {
            steps
        } else if fetched.copies >= planned.copies {
            // These steps count only now, because they also advance while a receiving node is down.
            FETCH_SHARE + (0.99 - FETCH_SHARE) * steps
        } else if planned.bytes > 0.0 {
            FETCH_SHARE * fetched.bytes / planned.bytes
        } else {
            FETCH_SHARE * fetched.copies / planned.copies
        };
        ratio.min(0.99)
    }

    fn add_config(&mut self, config: &ReplicaConfig, configs: &[ReplicaConfig], copy: Volume) {
        let below = configs.iter().filter(|other| other.precedes(config, configs));
        let below: Vec<&ReplicaConfig> = below.collect();
        let is_closed = below.iter().all(|below| below.is_retired);
        self.transitions += 1;
        self.flipped += u64::from(config.is_readable);
        self.closed += u64::from(is_closed);
        self.add_step(is_closed);
        for uid in &config.members {
            let is_synced = config.synced.contains(uid);
            let is_abandoned = config.lost.contains(uid) || (config.is_retired && !is_synced);
            self.add_step(is_synced || is_abandoned);
            if below.iter().any(|below| below.members.contains(uid)) {
                continue;
            }
            if is_abandoned {
                self.abandoned += copy;
                continue;
            }
            let inbound = self.by_node.entry(*uid).or_default();
            inbound.planned += copy;
            self.copies += 1;
            if is_synced {
                inbound.synced += copy;
                self.copies_done += 1;
            }
        }
    }

    fn add_step(&mut self, is_done: bool) {
        self.steps += 1;
        self.steps_done += u64::from(is_done);
    }
}

impl Transitions<'_> {
    /// Returns the transition progress of each active layout, in layout order and without the nodes' reports.
    /// `sizes` returns the estimates with which a layout was planned.
    pub fn compute_progress(
        self,
        sizes: impl Fn(&Layout) -> KeyspaceSizes,
    ) -> Vec<TransitionProgress> {
        let sizes = Vec::from_iter(self.history.layouts.iter().map(|layout| sizes(layout)));
        let partitions = f64::from(1_u32 << self.history.partition_bits());
        let mut all = vec![TransitionProgress::default(); self.history.layouts.len()];
        self.for_each_in_transition(|keyspace, _, configs| {
            for config in configs.iter().filter(|config| !config.is_initial()) {
                if let Some(at) = self.history.position(config.origin) {
                    let bytes =
                        sizes[at].get(&keyspace).map_or(0.0, |size| *size as f64 / partitions);
                    all[at].add_config(config, configs, Volume { copies: 1.0, bytes });
                }
            }
        });
        for (at, progress) in all.iter_mut().enumerate() {
            let leavers = self.leaving_nodes(at);
            let gone = |uid: &&Uid| {
                self.history.acknowledged.get(uid).and_then(|id| self.history.position(*id))
                    >= Some(at)
            };
            progress.leaving_nodes =
                (leavers.len() as u64, leavers.iter().filter(gone).count() as u64);
            progress.steps += progress.leaving_nodes.0;
            progress.steps_done += progress.leaving_nodes.1;
        }
        all
    }

    /// Returns the nodes that must hand off their data because the layout at index `at` removes
    /// them.
    fn leaving_nodes(self, at: usize) -> Vec<Uid> {
        let layout = &self.history.layouts[at];
        let removed = layout.removed().iter();
        let by_this =
            removed.filter(|(uid, it)| it.stamp == layout.depth() && !self.history.is_lost(**uid));
        // Ignore nodes that were removed before the oldest active layout.
        let is_here =
            |uid: &Uid| self.history.layouts[..at].iter().any(|it| it.member(*uid).is_some());
        by_this.map(|(uid, _)| *uid).filter(is_here).collect()
    }
}
