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
use crate::simulation::harness::disk::SimulatedDisk;
use crate::simulation::harness::machine::DiskAttached;
use crate::simulation::{index_of_name, name_of};
use commits::StoredVote;
use kvd::simulation::{
    Acknowledgement, Commit, LayoutVote, Node, PaxosVote, PeerCall, Process, Publication, ReadVote,
    Recovery,
};
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::version::vector::Actor;
use parking_lot::{Mutex, MutexGuard};
use proto::v1::call::Body;
use quorums::Write;
use std::any::Any;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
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
    /// Whether a fault may have made a node appear dead, so that a transition could complete without it.
    has_had_outage: bool,
}

/// The state of one node that is not specific to a key.
#[derive(Default)]
struct Replica {
    uid: Option<Uid>,
    /// The daemon, unless it has crashed.
    node: Option<Arc<Node>>,
    disk: Option<Arc<SimulatedDisk>>,
    /// The commit groups that are durable but not visible. They count once published, or after a crash.
    unpublished: VecDeque<Commit>,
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
    /// The last record that each node stored while the key's newest replica set had a given epoch.
    records_by_epoch: BTreeMap<(usize, u64), Version>,
    /// The last record that each node stored while it was a replica. It does not acknowledge later ones.
    records_as_replica: BTreeMap<usize, Version>,
    has_had_value: bool,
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
            self.record_commit(node, commit);
        } else if event.is::<Publication>() {
            self.apply_oldest_commit(node);
        } else if let Some(acknowledgement) = event.downcast_ref::<Acknowledgement>() {
            self.check_acknowledgement(node, acknowledgement);
        } else if let Some(vote) = event.downcast_ref::<ReadVote>() {
            self.check_read_vote(node, vote);
        } else if let Some(vote) = event.downcast_ref::<PaxosVote>() {
            self.check_paxos_vote(node, vote);
        } else if let Some(vote) = event.downcast_ref::<LayoutVote>() {
            self.check_layout_vote(node, vote);
        } else if let Some(call) = event.downcast_ref::<PeerCall>() {
            self.check_fence(node, call);
        }
    }

    fn check_fence(&self, node: usize, PeerCall { body, .. }: &PeerCall) {
        use Body::{Decide, Hint, Merge, MergeMany, Relay};
        let carries_copy = matches!(body, Decide(_) | Hint(_) | Merge(_) | MergeMany(_) | Relay(_));
        if carries_copy && !self.daemon(node).fence().is_open() {
            fail(
                "closed fence",
                node,
                format_args!("sent a copy that it has not screened: {body:?}"),
            );
        }
    }

    pub(super) fn record_crash(&mut self, node: usize) {
        while !self.replicas[node].unpublished.is_empty() {
            self.apply_oldest_commit(node);
        }
        self.replicas[node].node = None;
    }

    pub(super) fn record_outage(&mut self) {
        self.has_had_outage = true;
    }

    /// Returns whether any node has ever stored a value for the key.
    pub(super) fn has_stored_value(&self, key: &Key) -> bool {
        self.keys.get(key).is_some_and(|state| state.has_had_value)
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
            state.records_as_replica.remove(&node);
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

    /// Returns whether a running node is a replica of the key in its own view.
    fn is_replica(&self, node: usize, key: &Key) -> bool {
        let (view, uid) = (self.view_of(node), self.replicas[node].uid.unwrap());
        view.is_some_and(|view| !view.history.is_foreign_key(uid, key.keyspace(), key.token()))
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

    /// Returns whether the node had learned of a replica set that is newer than `epoch` before it stored
    /// `write`. A new replica may have synchronized with the node in between.
    fn is_late(&self, node: usize, write: &Version, epoch: u64) -> bool {
        let mut records = self.records_by_epoch.range((node, 0)..(node + 1, 0));
        let first = records.find(|(_, record)| record.includes(write, &self.retired));
        // A fallback counts because of its hint, whichever layouts it knows.
        let mut hints = self.hints.iter().filter(|((holder, _), _)| *holder == node);
        let has_hint = hints.any(|(_, hint)| hint.includes(write, &self.retired));
        !has_hint && first.is_some_and(|((_, stored_under), _)| *stored_under > epoch)
    }

    /// Returns all records and hints, with the nodes that store them.
    fn copies(&self) -> impl Iterator<Item = (usize, &Version)> {
        let records = self.records.iter().map(|(node, record)| (*node, record));
        records.chain(self.hints.iter().map(|((node, _), hint)| (*node, hint)))
    }
}
