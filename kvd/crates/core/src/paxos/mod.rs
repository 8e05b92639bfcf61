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
//! | `history` | recent requests and their results |
//! | `clients` | the older form of that record |
//! | `round` | one try to decide, from the proposer's side |
//!
//! A register is stored as an [`Object`] of one sibling, whose rank and dot are the ballot under which it was
//! taken. So of two copies the one of the higher ballot is the newer, as where the newest write wins. The
//! object also carries the request history that deduplicates retries. What was promised
//! is kept where other objects have `mine`: it is this replica's own, and never learned from another.

pub mod change;
mod clients;
mod history;
pub mod round;
#[cfg(test)]
mod tests;

use crate::id::{Incarnation, RequestId};
use crate::version::hlc::Counter;
use crate::version::object::{Mine, Object, Rank, Record};
use crate::version::vector::{Actor, Clock, Dot};
use bytes::Bytes;
use clients::Clients;
use history::History;

/// The version of a key that was never written, or whose tombstone has been collected.
pub const UNWRITTEN: Dot = Dot { actor: Actor(0), counter: Counter(0) };

/// The version reported for a write that later writes have replaced. No register has this version,
/// so a context that covers only it matches nothing.
pub const SUPERSEDED: Dot = Dot { actor: Actor(u64::MAX), counter: Counter(0) };

/// A context that covers this version imposes no condition. It lets the response to an
/// unconditional write with an unknown outcome carry a context for the retry.
pub const ANY_VERSION: Dot = Dot { actor: Actor(u64::MAX), counter: Counter(1) };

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

/// The TTL of a register's value. A put starts a lease, as does an add that creates a counter. Later
/// adds change the value but keep its lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lease {
    /// The version that started the lease. It identifies the lease, because versions are unique.
    pub origin: Dot,
    /// The duration of the lease.
    pub ttl_ms: u64,
}

impl Lease {
    /// The expiry time that clients see, in Unix milliseconds. It is only informational: replicas
    /// measure the lease on their monotonic clocks.
    pub fn expires_at_ms(self) -> u64 {
        self.origin.counter.ms() + self.ttl_ms
    }
}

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

    /// The lease of the value, if it has a TTL.
    pub fn lease(&self) -> Option<Lease> {
        let ttl_ms = self.value().and_then(change::ttl_of)?;
        let origin = History::decode_ttl_origin(self.0.history()).or_else(|| self.name())?;
        Some(Lease { origin, ttl_ms })
    }

    /// Whether it has accepted nothing.
    pub fn is_blank(&self) -> bool {
        self.0.siblings().is_empty()
    }

    /// The version of the last write, or `None` if there has been none.
    pub fn name(&self) -> Option<Dot> {
        let ballot = self.0.siblings().keys().next()?;
        let dots = self.0.clock().dots();
        Some(*dots.iter().find(|dot| *dot != ballot).unwrap_or(ballot))
            .filter(|it| *it != UNWRITTEN)
    }

    /// The version that an applied request created, or [`SUPERSEDED`] if other writes followed it.
    pub fn name_of(&self, request: RequestId) -> Dot {
        self.name().filter(|_| self.last_request() == Some(request)).unwrap_or(SUPERSEDED)
    }

    /// The context that matches the current state. The context of a deleted key also matches after
    /// its tombstone is collected, because clients cannot observe collection.
    pub fn context(&self) -> Clock {
        match self.name() {
            None => Clock::new(),
            Some(name) if self.value().is_some() => Clock::of_dots([name]),
            Some(name) => Clock::of_dots([name, UNWRITTEN]),
        }
    }

    /// The newest ballot or version time in the register. A replica that drops the register must
    /// promise only later ballots.
    pub fn newest_time(&self) -> u64 {
        self.taken().max(self.promised()).time.max(self.name().map_or(0, |name| name.counter.0))
    }

    /// Whether it lacks nothing that another replica has taken.
    pub fn has_all_of(&self, other: &Self) -> bool {
        self.taken() >= other.taken()
    }

    /// The request of the last write.
    pub fn last_request(&self) -> Option<RequestId> {
        self.name().and(self.0.siblings().values().next()).map(|record| record.request)
    }

    /// Whether it has a request history, and therefore records refusals.
    pub fn has_history(&self) -> bool {
        !self.0.history().is_empty()
    }

    fn history(&self) -> History {
        History::decode(self.0.history())
    }

    fn clients(&self) -> &Clients {
        self.0.clock().upto()
    }

    /// The same state under another ballot.
    pub fn proposed(&self, ballot: Ballot) -> Self {
        match self.is_blank() {
            true => Self::default(),
            false => self.with_encoded_history(self.0.history().clone(), ballot),
        }
    }

    /// The same value with another request history.
    fn with_history(&self, history: &History, ballot: Ballot) -> Self {
        self.with_encoded_history(history.encode(), ballot)
    }

    fn with_encoded_history(&self, history: Bytes, ballot: Ballot) -> Self {
        let tombstone =
            Record { value: None, request: RequestId(0), checksum: 0, rank: None, ends_ms: None };
        let record = self.0.siblings().values().next().cloned().unwrap_or(tombstone);
        let name = self.name().unwrap_or(UNWRITTEN);
        Self::made_of((self.clients().clone(), history), name, record, ballot)
    }

    /// The state after a write. Without a history, the client table records the request.
    fn written(
        &self,
        record: Record,
        history: Option<&History>,
        ballot: Ballot,
        now_ms: u64,
    ) -> Self {
        let requests = match history {
            None => (clients::after(self.clients(), record.request), Bytes::new()),
            Some(history) if history.has_evicted_writes() => (Clients::new(), history.encode()),
            Some(history) => (self.clients().clone(), history.encode()),
        };
        // A ballot that was promised with the previous write is as old as that write, but clients
        // read the write time and the expiry time from the version.
        let after_last = self.name().map_or(0, |name| name.counter.0.saturating_add(1));
        let time = ballot.time.max(Counter::at_ms(now_ms).0).max(after_last);
        Self::made_of(requests, Ballot { time, ..ballot }.dot(), record, ballot)
    }

    fn made_of(requests: (Clients, Bytes), name: Dot, record: Record, ballot: Ballot) -> Self {
        let (clients, history) = requests;
        let record = Record { rank: Some(Rank(ballot.time)), ..record };
        let clock = Clock::from_parts(clients, [name, ballot.dot()].into());
        Self(Object::from_parts(clock, [(ballot.dot(), record)]).with_history(history))
    }
}
