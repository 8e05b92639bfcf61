//! One value a key that its replicas agree on, without a leader: CASPaxos (Rystsov, "CASPaxos: Replicated
//! State Machines without logs", 2018).
//!
//! Whoever changes a key asks its replicas to promise a **ballot**: to take nothing of a lower one any more.
//! A majority's answers have among them whatever was decided before; the change is made of the newest of
//! these, and decided once a majority has taken it. A read does the same without changing anything, and
//! needs no more than the first answers if a majority has the same.
//!
//! | file | what |
//! |---|---|
//! | here | what a replica holds, and how it answers |
//! | `change` | what clients may ask for, and what comes of it |
//! | `clients` | which requests it remembers |
//! | `round` | one try to decide, from the proposer's side |
//!
//! A register is stored as an [`Object`] of one sibling, whose rank and dot are the ballot under which it was
//! taken. So of two copies the one of the higher ballot is the newer, as where the newest write wins. The
//! clock says which request of each client was carried out last: a retry finds itself there. What was promised
//! is kept where other objects have `mine`: it is this replica's own, and never learned from another.

pub mod change;
mod clients;
pub mod round;
#[cfg(test)]
mod tests;

use crate::dynamo::clock::Counter;
use crate::dynamo::node::{Incarnation, RequestId};
use crate::dynamo::object::{Mine, Object, Rank, Record};
use crate::dynamo::version::{Actor, Clock, Dot};
use clients::{CLIENTS_MAX, Clients};

/// Orders all tries to decide about a key. No two have the same.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Ballot {
    /// Mostly when it was made, as a reading of a [`Counter`]; above all that its proposer has heard of.
    pub time: u64,
    /// Random: tells apart those of one time.
    pub tag: u64,
}

impl Ballot {
    /// One that is above `seen`.
    pub fn above(seen: Self, now_ms: u64, tag: u64) -> Self {
        Self { time: Counter::at_ms(now_ms).0.max(seen.time.saturating_add(1)), tag }
    }

    fn dot(self) -> Dot {
        Dot { actor: Actor(self.tag), counter: Counter(self.time) }
    }
}

/// What one replica holds of a key.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Register(Object);

/// What a replica is asked.
#[derive(Clone, Debug)]
pub enum Ask {
    /// To take nothing of a lower ballot any more, and to say what it has taken.
    Promise(Ballot),
    /// To take this, if it has promised this ballot and nothing since; and to promise the `next` one at once:
    /// then its proposer need not ask for it.
    Take {
        /// Under which it was proposed.
        ballot: Ballot,
        /// What.
        register: Register,
        /// Above that.
        next: Ballot,
    },
}

/// Why it did not: it has promised this, or taken it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Refused(pub Ballot);

impl Register {
    /// That of a stored copy, whole or none.
    pub fn of(copy: Object) -> Self {
        Self(copy)
    }

    /// As it is stored.
    pub fn into_object(self) -> Object {
        self.0
    }

    /// The same, to be encoded.
    pub fn object(&self) -> &Object {
        &self.0
    }

    /// The ballot under which it took what it has; the lowest if it has nothing.
    pub fn taken(&self) -> Ballot {
        let taken = self.0.newest().map(|(rank, dot)| Ballot { time: rank.0, tag: dot.actor.0 });
        taken.unwrap_or_default()
    }

    /// The highest that it has promised.
    pub fn promised(&self) -> Ballot {
        let parts = self.0.mine().map(|mine| mine.incarnation.0);
        parts.map_or_else(Ballot::default, |parts| Ballot {
            time: (parts >> 64) as u64,
            tag: parts as u64,
        })
    }

    /// The same, with this promise.
    pub fn with_promise(self, ballot: Ballot) -> Self {
        let incarnation = Incarnation(u128::from(ballot.time) << 64 | u128::from(ballot.tag));
        Self(self.0.with_mine(Some(Mine { incarnation, actor: Actor(0) })))
    }

    /// What is to be the copy once it was asked. `floor`: the replica has forgotten ballots of other keys, or
    /// of this one, up to this time.
    pub fn answer(self, ask: Ask, floor: u64) -> Result<Self, Refused> {
        let above = self.promised().max(self.taken()).max(Ballot { time: floor, tag: u64::MAX });
        match ask {
            Ask::Promise(ballot) if ballot > above => Ok(self.with_promise(ballot)),
            // Without a promise of its own, it may have forgotten a higher one. And it may have learned since of
            // what was taken under one.
            Ask::Take { ballot, register, next }
                if ballot == self.promised() && ballot > self.taken() =>
            {
                Ok(register.with_promise(next.max(ballot)))
            }
            _ => Err(Refused(above)),
        }
    }

    /// Takes in what another replica has taken, as if it had been asked to in time; says whether that was so.
    pub fn learn(&mut self, other: &Self) -> bool {
        let is_news = other.taken() > self.taken() && other.taken() >= self.promised();
        if is_news {
            self.0.merge(&other.0);
        }
        is_news
    }

    /// The value, if there is one.
    pub fn value(&self) -> Option<&Record> {
        self.0.siblings().values().next().filter(|record| record.value.is_some())
    }

    /// The name of the write that made it what it is: the ballot under which it was made first. `None`: none
    /// has, or all is forgotten.
    pub fn name(&self) -> Option<Dot> {
        let ballot = self.0.siblings().keys().next()?;
        let dots = self.0.clock().dots();
        Some(*dots.iter().find(|dot| *dot != ballot).unwrap_or(ballot))
    }

    /// The name of the write that a request left. Once others have written nobody knows it any more: then it is one
    /// that no write has.
    pub fn name_of(&self, request: RequestId) -> Dot {
        let is_its = self.0.siblings().values().any(|record| record.request == request);
        let replaced = Dot { actor: Actor((request.0 >> 64) as u64), counter: Counter::default() };
        self.name().filter(|_| is_its).unwrap_or(replaced)
    }

    /// Whether it lacks nothing that another replica has taken.
    pub fn has_all_of(&self, other: &Self) -> bool {
        self.taken() >= other.taken()
    }

    /// Whether this request was carried out, or a later one of its client.
    pub fn knows(&self, request: RequestId) -> bool {
        clients::know(self.0.clock().upto(), request)
    }

    /// Whether clients made requests that it does not know any more.
    pub fn has_forgotten(&self) -> bool {
        self.0.clock().upto().len() >= CLIENTS_MAX
    }

    /// The request that made it what it is.
    pub fn last_request(&self) -> Option<RequestId> {
        self.0.siblings().values().next().map(|record| record.request)
    }

    /// Whether it knows all requests that were carried out after this one.
    pub fn knows_all_after(&self, request: RequestId) -> bool {
        clients::reach_back_to(self.0.clock().upto(), request)
    }

    /// The same under another ballot.
    pub fn proposed(&self, ballot: Ballot) -> Self {
        match (self.name(), self.0.siblings().values().next()) {
            (Some(name), Some(record)) => {
                Self::made_of(self.0.clock().upto().clone(), name, record.clone(), ballot)
            }
            _ => Self::default(),
        }
    }

    /// What a write leaves.
    pub fn written(&self, record: Record, ballot: Ballot) -> Self {
        let clients = clients::after(self.0.clock().upto(), record.request);
        Self::made_of(clients, ballot.dot(), record, ballot)
    }

    fn made_of(clients: Clients, name: Dot, record: Record, ballot: Ballot) -> Self {
        let record = Record { rank: Some(Rank(ballot.time)), ..record };
        let clock = Clock::from_parts(clients, [name, ballot.dot()].into());
        Self(Object::from_parts(clock, [(ballot.dot(), record)]))
    }
}
