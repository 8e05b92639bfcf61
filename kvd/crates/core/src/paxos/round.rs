//! The proposer's state machine for one Paxos round. The caller feeds it the acceptors' responses.

use super::{Ballot, BallotRejected, Register};
use crate::id::Uid;
use crate::placement::preference::WriteSet;
use std::collections::{BTreeMap, BTreeSet};

/// The status of the current phase of a round.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RoundStatus {
    /// More responses are needed.
    Pending,
    /// A majority of every replica set has promised or accepted the ballot.
    QuorumReached,
    /// At least one replica set can no longer reach a majority.
    Failed,
}

/// The proposer's state for one Paxos round, which uses a single ballot. During rebalancing a key
/// has several replica sets, and the round needs a majority in each set.
#[derive(Debug)]
pub struct Round {
    sets: Vec<WriteSet>,
    promised: BTreeMap<Uid, Register>,
    accepted: BTreeSet<Uid>,
    failed: BTreeSet<Uid>,
    /// Whether the round has entered the accept phase.
    is_proposed: bool,
    /// The highest ballot that any acceptor has reported.
    highest_ballot: Ballot,
}

impl Round {
    /// Starts a round in the prepare phase.
    pub fn new(sets: Vec<WriteSet>) -> Self {
        Self {
            sets,
            promised: BTreeMap::new(),
            accepted: BTreeSet::new(),
            failed: BTreeSet::new(),
            is_proposed: false,
            highest_ballot: Ballot::default(),
        }
    }

    /// Starts a Paxos round that skips the prepare phase. `decided` is the state decided in the
    /// previous round, and `acceptors` lists the replicas that accepted that state. No prepare
    /// phase is needed because the previous round's accept request also made those replicas promise
    /// the new round's ballot.
    pub fn continue_from(sets: Vec<WriteSet>, acceptors: &[Uid], decided: &Register) -> Self {
        let mut round = Self::new(sets);
        round.highest_ballot = decided.accepted_ballot();
        round.promised = acceptors.iter().map(|uid| (*uid, decided.clone())).collect();
        round
    }

    /// Records a replica's promise, together with the state that the replica had previously
    /// accepted.
    pub fn record_promise(&mut self, from: Uid, register: Register) -> RoundStatus {
        self.highest_ballot = self.highest_ballot.max(register.accepted_ballot());
        self.promised.insert(from, register);
        self.status(|uid| self.promised.contains_key(uid))
    }

    /// Records that a replica accepted the proposal.
    pub fn record_accept(&mut self, from: Uid) -> RoundStatus {
        self.accepted.insert(from);
        self.status(|uid| self.accepted.contains(uid))
    }

    /// Records that a replica did not respond or rejected the request.
    pub fn record_failure(&mut self, from: Uid, refused: Option<BallotRejected>) -> RoundStatus {
        self.failed.insert(from);
        self.highest_ballot =
            self.highest_ballot.max(refused.map_or_else(Ballot::default, |BallotRejected(by)| by));
        match self.is_proposed {
            true => self.status(|uid| self.accepted.contains(uid)),
            false => self.status(|uid| self.promised.contains_key(uid)),
        }
    }

    /// Returns whether the promises form a quorum without the replicas that satisfy `is_excluded`.
    pub fn is_promised_without(&self, is_excluded: impl Fn(Uid) -> bool) -> bool {
        let has = |uid: &Uid| self.promised.contains_key(uid) && !is_excluded(*uid);
        self.status(has) == RoundStatus::QuorumReached
    }

    fn status(&self, has: impl Fn(&Uid) -> bool) -> RoundStatus {
        let enough = |set: &WriteSet, count: usize| count >= usize::from(set.needed);
        let count = |set: &WriteSet| set.members.iter().filter(|uid| has(uid)).count();
        let possible = |set: &WriteSet| {
            set.members.iter().filter(|uid| has(uid) || !self.failed.contains(uid)).count()
        };
        match () {
            () if self.sets.iter().all(|set| enough(set, count(set))) => RoundStatus::QuorumReached,
            () if self.sets.iter().all(|set| enough(set, possible(set))) => RoundStatus::Pending,
            () => RoundStatus::Failed,
        }
    }

    /// Returns the accepted state with the highest ballot among all promises, and whether that
    /// state is already decided. A state is decided if a majority of every replica set has accepted
    /// it. The state has the earliest deadline that any replica reported for its lease.
    pub fn newest_accepted(&self) -> (Register, bool) {
        let newest = self.promised.values().max_by_key(|register| register.accepted_ballot());
        let deadlines = self.promised.values().map(Register::deadline);
        let newest = deadlines.fold(newest.cloned().unwrap_or_default(), Register::with_deadline);
        let has = |uid: &Uid| {
            self.promised
                .get(uid)
                .is_some_and(|it| it.accepted_ballot() == newest.accepted_ballot())
        };
        let is_decided = self.status(has) == RoundStatus::QuorumReached;
        (newest, is_decided)
    }

    /// Enters the accept phase and returns the recipients of the proposal. The proposal may be sent
    /// only to replicas that promised the ballot.
    pub fn propose(&mut self) -> Vec<Uid> {
        self.is_proposed = true;
        let replicas = self.sets.iter().flat_map(|set| &set.members);
        self.failed.extend(replicas.filter(|uid| !self.promised.contains_key(uid)));
        self.promised.keys().copied().collect()
    }

    #[cfg(test)]
    pub(super) fn first_promise(&self) -> &Register {
        self.promised.values().next().expect("at least one replica should have promised")
    }

    /// Returns whether a replica reported, in its promise, that it had accepted `ballot`.
    pub fn has_accepted(&self, uid: Uid, ballot: Ballot) -> bool {
        self.promised.get(&uid).is_some_and(|register| register.accepted_ballot() == ballot)
    }

    /// Returns the highest ballot seen in this round. The next ballot must exceed it.
    pub fn highest_ballot(&self) -> Ballot {
        self.highest_ballot
    }

    /// Returns the replicas that accepted the proposal.
    pub fn acceptors(&self) -> &BTreeSet<Uid> {
        &self.accepted
    }
}
