//! The proposer's state machine for one Paxos round. The caller feeds it the acceptors' responses.

use super::{Ballot, Refused, Register};
use crate::id::Uid;
use crate::placement::preference::WriteSet;
use std::collections::{BTreeMap, BTreeSet};

/// The status of the current phase of a round.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stand {
    /// More responses are needed.
    Open,
    /// A majority of every replica set has responded positively.
    Met,
    /// Some replica set can no longer reach a majority.
    Lost,
}

/// One Paxos round under one ballot. During rebalancing a key has several replica sets, and the
/// round needs a majority in each.
#[derive(Debug)]
pub struct Round {
    sets: Vec<WriteSet>,
    promised: BTreeMap<Uid, Register>,
    taken: BTreeSet<Uid>,
    lost: BTreeSet<Uid>,
    /// Whether the round has entered the accept phase.
    is_proposed: bool,
    /// The highest ballot that any acceptor has reported.
    above: Ballot,
}

impl Round {
    /// Starts a round in the prepare phase.
    pub fn new(sets: Vec<WriteSet>) -> Self {
        Self {
            sets,
            promised: BTreeMap::new(),
            taken: BTreeSet::new(),
            lost: BTreeSet::new(),
            is_proposed: false,
            above: Ballot::default(),
        }
    }

    /// Starts a round that skips the prepare phase. `acceptors` accepted `decided` in the previous
    /// round and promised this round's ballot at the same time.
    pub fn after(sets: Vec<WriteSet>, takers: &[Uid], decided: &Register) -> Self {
        let mut round = Self::new(sets);
        round.above = decided.taken();
        round.promised = takers.iter().map(|uid| (*uid, decided.clone())).collect();
        round
    }

    /// Records a promise from a replica, together with the state that it had accepted.
    pub fn promise(&mut self, from: Uid, register: Register) -> Stand {
        self.above = self.above.max(register.taken());
        self.promised.insert(from, register);
        self.stand(|uid| self.promised.contains_key(uid))
    }

    /// Records that a replica accepted the proposal.
    pub fn take(&mut self, from: Uid) -> Stand {
        self.taken.insert(from);
        self.stand(|uid| self.taken.contains(uid))
    }

    /// Records that a replica did not respond or rejected the request.
    pub fn fail(&mut self, from: Uid, refused: Option<Refused>) -> Stand {
        self.lost.insert(from);
        self.above = self.above.max(refused.map_or_else(Ballot::default, |Refused(by)| by));
        match self.is_proposed {
            true => self.stand(|uid| self.taken.contains(uid)),
            false => self.stand(|uid| self.promised.contains_key(uid)),
        }
    }

    fn stand(&self, has: impl Fn(&Uid) -> bool) -> Stand {
        let enough = |set: &WriteSet, count: usize| count >= usize::from(set.needed);
        let count = |set: &WriteSet| set.members.iter().filter(|uid| has(uid)).count();
        let possible = |set: &WriteSet| {
            set.members.iter().filter(|uid| has(uid) || !self.lost.contains(uid)).count()
        };
        match () {
            () if self.sets.iter().all(|set| enough(set, count(set))) => Stand::Met,
            () if self.sets.iter().all(|set| enough(set, possible(set))) => Stand::Open,
            () => Stand::Lost,
        }
    }

    /// Returns the newest state accepted by any replica that promised, and whether that state is
    /// already decided because a majority of every set holds it.
    pub fn there(&self) -> (Register, bool) {
        let newest = self.promised.values().max_by_key(|register| register.taken());
        let newest = newest.cloned().unwrap_or_default();
        let has = |uid: &Uid| self.promised.get(uid).is_some_and(|it| it.taken() == newest.taken());
        let is_decided = self.stand(has) == Stand::Met;
        (newest, is_decided)
    }

    /// Enters the accept phase and returns the replicas to send the proposal to. Only replicas that
    /// promised may receive it.
    pub fn propose(&mut self) -> Vec<Uid> {
        self.is_proposed = true;
        let homes = self.sets.iter().flat_map(|set| &set.members);
        self.lost.extend(homes.filter(|uid| !self.promised.contains_key(uid)));
        self.promised.keys().copied().collect()
    }

    #[cfg(test)]
    pub(super) fn first(&self) -> &Register {
        self.promised.values().next().expect("at least one replica should have promised")
    }

    /// Returns whether a replica reported, in its promise, that it had accepted `ballot`.
    pub fn has_taken(&self, uid: Uid, ballot: Ballot) -> bool {
        self.promised.get(&uid).is_some_and(|register| register.taken() == ballot)
    }

    /// Returns the highest ballot seen in this round. The next ballot must exceed it.
    pub fn above(&self) -> Ballot {
        self.above
    }

    /// Returns the replicas that accepted the proposal.
    pub fn takers(&self) -> &BTreeSet<Uid> {
        &self.taken
    }
}
