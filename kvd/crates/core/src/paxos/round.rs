//! One try to decide about a key, from the side of who tries: it is fed the replicas' answers.

use super::{Ballot, Refused, Register};
use crate::id::Uid;
use crate::placement::preference::WriteSet;
use std::collections::{BTreeMap, BTreeSet};

/// How a round stands.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Stand {
    /// Answers are still wanted.
    Open,
    /// A majority of each set of replicas has said so.
    Met,
    /// None can any more.
    Lost,
}

/// One try under one ballot. While copies move, a key has several sets of replicas, and each of them has a say.
#[derive(Debug)]
pub struct Round {
    sets: Vec<WriteSet>,
    promised: BTreeMap<Uid, Register>,
    taken: BTreeSet<Uid>,
    lost: BTreeSet<Uid>,
    /// What was made of the promises was sent out.
    is_proposed: bool,
    /// The highest ballot that anybody told.
    above: Ballot,
}

impl Round {
    /// One that begins.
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

    /// One that begins where another ended: these have taken what it decided, and promised the next ballot.
    pub fn after(sets: Vec<WriteSet>, takers: &[Uid], decided: &Register) -> Self {
        let mut round = Self::new(sets);
        round.above = decided.taken();
        round.promised = takers.iter().map(|uid| (*uid, decided.clone())).collect();
        round
    }

    /// A replica has promised the ballot, and had taken this.
    pub fn promise(&mut self, from: Uid, register: Register) -> Stand {
        self.above = self.above.max(register.taken());
        self.promised.insert(from, register);
        self.stand(|uid| self.promised.contains_key(uid))
    }

    /// A replica has taken what was proposed.
    pub fn take(&mut self, from: Uid) -> Stand {
        self.taken.insert(from);
        self.stand(|uid| self.taken.contains(uid))
    }

    /// A replica did not answer, or refused.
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

    /// What there is, by those who have promised: the newest that any of them has taken. And whether it is
    /// decided already, since so many have it.
    pub fn there(&self) -> (Register, bool) {
        let newest = self.promised.values().max_by_key(|register| register.taken());
        let newest = newest.cloned().unwrap_or_default();
        let has = |uid: &Uid| self.promised.get(uid).is_some_and(|it| it.taken() == newest.taken());
        let is_decided = self.stand(has) == Stand::Met;
        (newest, is_decided)
    }

    /// Goes on to have something taken. Returns who may be asked to: those who have promised, and nobody else.
    pub fn propose(&mut self) -> Vec<Uid> {
        self.is_proposed = true;
        let homes = self.sets.iter().flat_map(|set| &set.members);
        self.lost.extend(homes.filter(|uid| !self.promised.contains_key(uid)));
        self.promised.keys().copied().collect()
    }

    #[cfg(test)]
    pub(super) fn first(&self) -> &Register {
        self.promised.values().next().expect("somebody has promised")
    }

    /// Whether a replica said that what it had taken was of this ballot.
    pub fn has_taken(&self, uid: Uid, ballot: Ballot) -> bool {
        self.promised.get(&uid).is_some_and(|register| register.taken() == ballot)
    }

    /// The next ballot has to be above this.
    pub fn above(&self) -> Ballot {
        self.above
    }

    /// Who has taken what was proposed.
    pub fn takers(&self) -> &BTreeSet<Uid> {
        &self.taken
    }
}
