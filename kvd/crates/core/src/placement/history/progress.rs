//! How far the nodes are with what each layout began: one number for an operation, the same wherever
//! it is asked for, since every node reckons it from what all know and tell each other.

use super::{Config, History, LayoutId, Uid};
use std::collections::BTreeMap;

/// Shares in the whole, by how long things take. For a copy that a node gets: to fetch it, and to
/// compare it with others.
const FETCH: u64 = 6;
const COMPARE: u64 = 2;

/// For every other replica of a set that changes: to compare its copy. And for the old set: to close
/// it.
const LEVEL: u64 = 1;
const CLOSE: u64 = 1;

/// Of a hundred, what nodes that leave have to do after all that.
const LEAVE_PERCENT: u64 = 10;

/// How far what one layout began has come.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Progress {
    /// Partitions of keyspaces that go from one set of replicas, or one quorum, to another.
    pub transitions: u64,
    /// Of those, read from the new one.
    pub flipped: u64,
    /// Of those, with the old one heeded no more.
    pub closed: u64,
    /// Copies that nodes get.
    pub copies: u64,
    /// Of those, that they have.
    pub copies_done: u64,
    /// The same of each node.
    pub by_node: BTreeMap<Uid, (u64, u64)>,
    /// Nodes that leave by it, and of those, that have handed on everything.
    pub leavers: (u64, u64),
    /// What is to be done in all, and what is, by the shares above.
    work: u64,
    done: f64,
}

impl Progress {
    /// Whether every copy is where it is to be and nothing from before counts any more.
    pub fn is_moved(&self) -> bool {
        self.closed == self.transitions && self.copies_done == self.copies
    }

    /// Whether there is nothing left to do for it.
    pub fn is_over(&self) -> bool {
        self.is_moved() && self.leavers.0 == self.leavers.1
    }

    /// How far it is, 0 to 1, with all that is to be done after the copying. It never goes back, and
    /// 1 is for the operation that is over: a little always waits for everybody to have heard of it.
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
            // Of one that another has outdone nothing more is fetched.
            let is_there = config.synced.contains(uid) || config.certified;
            // For who is dead nothing is left to do; were it taken out, the rest would be less.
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
    /// How far everything is that each layout began, in their order. `fetched`: how many of the copies
    /// that a layout gives a node it has fetched, by its own last word.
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
            // Of those that are there more is known.
            for (uid, (all, there)) in &progress.by_node {
                let fetched = fetched(self.layouts[at].id(), *uid).min(*all as f64);
                progress.done += (fetched - *there as f64).max(0.0) * FETCH as f64;
            }
        }
        all
    }

    /// Who is a member no more by the layout at `at`, and has something to hand on.
    fn leavers(&self, at: usize) -> Vec<Uid> {
        let layout = &self.layouts[at];
        let removed = layout.removed().iter();
        let by_this =
            removed.filter(|(uid, it)| it.stamp == layout.depth() && !self.is_lost(**uid));
        // What went before the oldest that counts is long gone.
        let is_here = |uid: &Uid| self.layouts[..at].iter().any(|it| it.member(*uid).is_some());
        by_this.map(|(uid, _)| *uid).filter(is_here).collect()
    }
}
