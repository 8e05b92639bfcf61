//! A shadow copy of everything that each node has committed, and invariants over all those copies.
//!
//! The other replicas mask most faults long before a client could see them. The shadow instead fails a
//! run at the step that causes the fault. It sends no requests.
//!
//! | Module | Invariants |
//! |---|---|
//! | [`commits`] | State is durable when it is committed, and never goes backward |
//! | [`removals`] | A record or hint is removed only if the other nodes' copies make that safe |
//! | [`quorums`] | Acknowledged writes are durable, and no quorum can miss them |

mod commits;
mod quorums;
mod removals;
mod version;

use super::report;
use crate::simulation::disk::SimulatedDisk;
use crate::simulation::machine::DiskAttached;
use crate::simulation::{index_of_name, name_of};
use commits::StoredVote;
use kvd::simulation::{
    Acknowledgement, Commit, LayoutVote, Node, PaxosVote, Process, ReadVote, Recovery,
};
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::version::vector::Actor;
use parking_lot::{Mutex, MutexGuard};
use quorums::Write;
use std::any::Any;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Arguments;
use std::sync::{Arc, LazyLock};
use tokio::time::Instant;
use version::Version;

#[derive(Default)]
pub(super) struct Shadow {
    replicas: Vec<Replica>,
    keys: BTreeMap<Key, KeyState>,
    /// A reading of the correct wall clock, because the clock of the running node may be wrong.
    clock: Option<(Instant, u64)>,
}

/// The state of one node that is not specific to a key.
#[derive(Default)]
struct Replica {
    uid: Option<Uid>,
    /// The daemon, unless it has crashed.
    node: Option<Arc<Node>>,
    disk: Option<Arc<SimulatedDisk>>,
    ballot_floor: u64,
    vote: Option<StoredVote>,
    /// The number of times that the node's disk was wiped or rolled back.
    losses: u32,
    /// Whether the node has lost data, and has not yet reported that it has recovered.
    is_recovering: bool,
    /// Whether the node may have found a hint to be unreadable, which it then discards.
    has_had_read_errors: bool,
    /// The layout history that the node's claims were last checked under.
    checked_history: u64,
}

/// All copies of one key.
#[derive(Default)]
struct KeyState {
    /// The record of each node.
    records: BTreeMap<usize, Version>,
    /// The hints, by the node that stores them and their target.
    hints: BTreeMap<(usize, Uid), Version>,
    /// The copies that each node has removed or lost.
    former: Vec<(usize, Version)>,
    retired: BTreeSet<Actor>,
    /// The acknowledged writes that have not been collected.
    writes: Vec<Write>,
}

/// Locks the shadow.
pub(super) fn lock() -> MutexGuard<'static, Shadow> {
    static SHADOW: LazyLock<Mutex<Shadow>> = LazyLock::new(Mutex::default);
    SHADOW.lock()
}

fn fail(invariant: &str, node: usize, details: Arguments<'_>) -> ! {
    report::fail(invariant, format_args!("{} {details}", name_of(node)))
}

impl Shadow {
    /// Handles an event of the node that is currently running.
    pub(super) fn observe(&mut self, event: &dyn Any) {
        // A checker that inspects a node runs in the test's own process.
        let Some(node) = index_of_name(&Process::current().unwrap().name()) else { return };
        if self.replicas.len() <= node {
            self.replicas.resize_with(node + 1, Replica::default);
        }

        if let Some(DiskAttached(disk)) = event.downcast_ref() {
            self.replicas[node].disk = Some(Arc::clone(disk));
        } else if let Some(Recovery(daemon)) = event.downcast_ref() {
            self.check_recovery(node, daemon);
        } else if self.replicas[node].node.is_none() {
            // The destructors of a crashed daemon have no effect on its disk or its peers.
        } else if let Some(commit) = event.downcast_ref::<Commit>() {
            self.apply_commit(node, commit);
        } else if let Some(acknowledgement) = event.downcast_ref::<Acknowledgement>() {
            self.check_acknowledgement(node, acknowledgement);
        } else if let Some(vote) = event.downcast_ref::<ReadVote>() {
            self.check_read_vote(node, vote);
        } else if let Some(vote) = event.downcast_ref::<PaxosVote>() {
            self.check_paxos_vote(node, vote);
        } else if let Some(vote) = event.downcast_ref::<LayoutVote>() {
            self.check_layout_vote(node, vote);
        }
    }

    pub(super) fn record_crash(&mut self, node: usize) {
        self.replicas[node].node = None;
    }

    pub(super) fn record_read_errors(&mut self, node: usize) {
        self.replicas[node].has_had_read_errors = true;
    }

    /// Records that the disk of a crashed node has been wiped or replaced with a snapshot.
    pub(super) fn record_loss(&mut self, node: usize) {
        let Replica { uid, losses, .. } = self.replicas[node];
        self.replicas[node] =
            Replica { uid, losses: losses + 1, is_recovering: true, ..Replica::default() };
        for state in self.keys.values_mut() {
            let hints = state.hints.extract_if(.., |(holder, _), _| *holder == node);
            let lost = hints.map(|(_, hint)| hint).chain(state.records.remove(&node));
            state.former.extend(lost.map(|version| (node, version)));
        }
    }

    /// Checks the invariants that depend on the nodes' layouts and status, which change without events.
    pub(super) fn check_step(&mut self) {
        self.clock = Some((Instant::now(), tests::time::now_ms()));
        for node in 0..self.replicas.len() {
            self.check_recovery_claim(node);
            self.check_layout_claims(node);
        }
    }

    fn unix_ms(&self) -> u64 {
        self.clock.map_or(0, |(read_at, unix_ms)| unix_ms + read_at.elapsed().as_millis() as u64)
    }

    fn daemon(&self, node: usize) -> Arc<Node> {
        self.replicas[node].node.clone().unwrap()
    }

    fn index_of(&self, uid: Uid) -> usize {
        self.replicas.iter().position(|replica| replica.uid == Some(uid)).unwrap()
    }
}

impl KeyState {
    fn has_record(&self, node: usize, write: &Version) -> bool {
        self.records.get(&node).is_some_and(|record| record.includes(write, &self.retired))
    }

    /// Returns whether the node has, or once had, a record or a hint that includes `write`.
    fn has_stored(&self, node: usize, write: &Version) -> bool {
        let former = self.former.iter().map(|(holder, version)| (*holder, version));
        let mut all = self.copies().chain(former);
        all.any(|(holder, version)| holder == node && version.includes(write, &self.retired))
    }

    /// Returns all records and hints, with the nodes that store them.
    fn copies(&self) -> impl Iterator<Item = (usize, &Version)> {
        let records = self.records.iter().map(|(node, record)| (*node, record));
        records.chain(self.hints.iter().map(|((node, _), hint)| (*node, hint)))
    }
}
