//! The progress of the transition that each layout started, as one number per operation. All nodes
//! report the same number, because they compute it from the shared layout history.

use super::{Config, History, LayoutId, Uid};
use std::collections::BTreeMap;

/// The relative weights of the steps, based on how long they take. A new replica must fetch its
/// copy and then compare it with the other replicas.
const FETCH: u64 = 6;
const COMPARE: u64 = 2;

/// Every other replica of a changed set must synchronize its copy, and the old set must be closed.
const LEVEL: u64 = 1;
const CLOSE: u64 = 1;

/// The percentage of the total progress that is reserved for the final handoff by leaving nodes.
const LEAVE_PERCENT: u64 = 10;

/// The progress of the transition that one layout started.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Progress {
    /// The number of keyspace partitions whose replica set or quorum changes.
    pub transitions: u64,
    /// The number of those partitions whose new config is readable.
    pub flipped: u64,
    /// The number of those partitions whose old configs are retired.
    pub closed: u64,
    /// The number of partition copies that new replicas must receive.
    pub copies: u64,
    /// The number of partition copies that new replicas have received.
    pub copies_done: u64,
    /// The total and received numbers of partition copies, by node.
    pub by_node: BTreeMap<Uid, (u64, u64)>,
    /// The number of nodes that leave with this layout, and the number of them that have handed off
    /// all their data.
    pub leavers: (u64, u64),
    /// The total weight of all steps; `done` is the weight of the completed ones.
    work: u64,
    done: f64,
}

impl Progress {
    /// Returns whether all copies have been transferred and all old configs are retired.
    pub fn is_moved(&self) -> bool {
        self.closed == self.transitions && self.copies_done == self.copies
    }

    /// Returns whether all copies have been transferred and all leaving nodes have handed off their
    /// data.
    pub fn is_over(&self) -> bool {
        self.is_moved() && self.leavers.0 == self.leavers.1
    }

    /// Returns the progress as a ratio, including the steps that follow the data transfer. The
    /// ratio never decreases. It is capped at 0.99, because the operation is finished only when
    /// every node has acknowledged it.
    pub fn ratio(&self) -> f64 {
        let part = |done: f64, all: u64| if all == 0 { 1.0 } else { done / all as f64 };
        let (leave, gone) = self.leavers;
        let leaving = if leave == 0 { 0.0 } else { LEAVE_PERCENT as f64 / 100.0 };
        let moved = part(self.done, self.work);
        let ratio = moved * (1.0 - leaving) + part(gone as f64, leave) * leaving;
        ratio.min(0.99)
    }

    fn count(&mut self, config: &Config, configs: &[Config]) {
        let below = configs.iter().filter(|other| other.is_below(config, configs));
        let below: Vec<&Config> = below.collect();
        let is_closed = below.iter().all(|below| below.certified);
        self.transitions += 1;
        self.flipped += u64::from(config.flipped);
        self.closed += u64::from(is_closed);
        self.note(CLOSE, is_closed);
        for uid in &config.members {
            let is_new = !below.iter().any(|below| below.members.contains(uid));
            let is_lost = config.lost.contains(uid);
            // No more data is fetched for a retired config.
            let is_there = config.synced.contains(uid) || config.certified;
            // Count a lost node's steps as done. Removing them from the total could make the ratio
            // decrease.
            self.note(if is_new { COMPARE } else { LEVEL }, is_there || is_lost);
            if is_new {
                self.note(FETCH, is_there || is_lost);
            }
            if is_new && !is_lost {
                let (all, there) = self.by_node.entry(*uid).or_default();
                (*all, *there) = (*all + 1, *there + u64::from(is_there));
                (self.copies, self.copies_done) =
                    (self.copies + 1, self.copies_done + u64::from(is_there));
            }
        }
    }

    fn note(&mut self, share: u64, is_done: bool) {
        self.work += share;
        self.done += if is_done { share as f64 } else { 0.0 };
    }
}

impl History {
    /// Returns the progress of each active layout, in layout order. `fetched` returns how many of
    /// the copies that a layout assigns to a node have been fetched, as last reported by that node.
    pub fn progress(&self, fetched: impl Fn(LayoutId, Uid) -> f64) -> Vec<Progress> {
        let mut all = vec![Progress::default(); self.layouts.len()];
        self.each_open(|_, _, configs| {
            for config in configs.iter().filter(|config| !config.is_initial()) {
                if let Some(at) = self.position(config.origin) {
                    all[at].count(config, configs);
                }
            }
        });
        for (at, progress) in all.iter_mut().enumerate() {
            let leavers = self.leavers(at);
            let gone =
                |uid: &&Uid| self.left.get(uid).and_then(|id| self.position(*id)) >= Some(at);
            progress.leavers = (leavers.len() as u64, leavers.iter().filter(gone).count() as u64);
            // Add the copies that are fetched but not yet synced. Synced copies are already
            // counted.
            for (uid, (all, there)) in &progress.by_node {
                let fetched = fetched(self.layouts[at].id(), *uid).min(*all as f64);
                progress.done += (fetched - *there as f64).max(0.0) * FETCH as f64;
            }
        }
        all
    }

    /// Returns the nodes that the layout at index `at` removes and that have data to hand off.
    fn leavers(&self, at: usize) -> Vec<Uid> {
        let layout = &self.layouts[at];
        let removed = layout.removed().iter();
        let by_this =
            removed.filter(|(uid, it)| it.stamp == layout.depth() && !self.is_lost(**uid));
        // Ignore nodes that were removed before the oldest active layout.
        let is_here = |uid: &Uid| self.layouts[..at].iter().any(|it| it.member(*uid).is_some());
        by_this.map(|(uid, _)| *uid).filter(is_here).collect()
    }
}
