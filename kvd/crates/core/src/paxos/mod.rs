//! Leaderless consensus on one value per key, using CASPaxos (Rystsov, "CASPaxos: Replicated State
//! Machines without logs", 2018).
//!
//! To change a key, a proposer asks the replicas to promise a **ballot**, which means that they
//! will reject all lower ballots. The responses of a majority include every previously decided
//! state. The proposer applies the change to the newest of these states, and the result is decided
//! once a majority has accepted it. A read follows the same steps without a change, and can finish
//! after the first phase if a majority holds the same state.
//!
//! | Module | Contents |
//! |---|---|
//! | this module | The acceptor's state and its responses |
//! | `change` | Client requests and their results |
//! | `batch` | Application and deduplication of the requests in one round |
//! | `history`, `sessions`, `entry` | Recent requests and their results |
//! | `legacy` | The older format of the request history |
//! | `deadlines` | The lease deadlines that a replica tracks |
//! | `round` | One Paxos round, from the proposer's side |
//!
//! A register is stored as an [`Object`] with one sibling, whose rank and dot encode the accepted
//! ballot. When two replicas are compared, the state with the higher ballot therefore wins, as in a
//! last-write-wins keyspace. The object also carries the request history that deduplicates retries.
//! The promised ballot and the lease deadline are stored in the field that other objects use for
//! their local actor, because they too are local to the replica and are never copied from a peer.

pub mod batch;
pub mod change;
pub mod deadlines;
mod entry;
mod history;
pub mod layouts;
mod legacy;
pub mod round;
mod sessions;
#[cfg(test)]
mod tests;

use crate::id::{Incarnation, RequestId};
use crate::membership::clock_vote::{ROUND_TRIP_MS_MAX, TOLERANCE_MS};
use crate::version::hlc::Counter;
use crate::version::object::{LocalActor, Object, Rank, Record};
use crate::version::vector::{Actor, Clock, Dot};
use bytes::Bytes;
use history::History;
use legacy::ClientTable;

/// The version of a key that has never been written or whose tombstone has been garbage-collected.
pub const UNWRITTEN: Dot = Dot { actor: Actor(0), counter: Counter(0) };

/// The placeholder version reported for a write that has since been overwritten. No register ever
/// has this version, so a context that contains only this version never satisfies a precondition.
pub const SUPERSEDED: Dot = Dot { actor: Actor(u64::MAX), counter: Counter(0) };

/// A wildcard version. A causal context that contains it imposes no precondition. If an
/// unconditional write has an unknown outcome, the client receives such a context to use for its
/// retry.
pub const ANY_VERSION: Dot = Dot { actor: Actor(u64::MAX), counter: Counter(1) };

/// The time after its expiry time at which a lease is overdue. It exceeds the combined error of two
/// confirmed clocks.
const OVERDUE_MARGIN_MS: u64 = 10_000;

const _: () = assert!(OVERDUE_MARGIN_MS > 2 * (TOLERANCE_MS + ROUND_TRIP_MS_MAX));

/// A Paxos ballot. Each round has a unique ballot, and ballots totally order the rounds for a key.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct Ballot {
    /// The ballot's timestamp, as a [`Counter`] value. This is normally the creation time, but it
    /// is raised if necessary to exceed every ballot that the proposer has seen.
    pub time: u64,
    /// A random tie-breaker between ballots with the same time.
    pub tag: u64,
}

impl Ballot {
    /// Returns a new ballot that is higher than `seen`.
    pub fn new_above(seen: Self, now_ms: u64, tag: u64) -> Self {
        Self { time: Counter::at_ms(now_ms).0.max(seen.time.saturating_add(1)), tag }
    }

    fn dot(self) -> Dot {
        Dot { actor: Actor(self.tag), counter: Counter(self.time) }
    }
}

/// One replica's Paxos state for a key: the accepted state and the promised ballot.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct Register(Object);

/// A lease, which represents the TTL of a register's value. A lease is started by a put, or by an
/// increment that creates a counter. Later increments change the value but keep the lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Lease {
    /// The version of the write that started the lease. Versions are unique, so this also
    /// identifies the lease.
    pub origin: Dot,
    /// The duration of the lease.
    pub ttl_ms: u64,
    /// The proposer's time when the lease started, in Unix milliseconds.
    pub started_ms: u64,
    /// Whether a majority of at least three clocks confirmed `started_ms`.
    pub is_start_confirmed: bool,
}

impl Lease {
    /// Returns the expiry time reported to clients, in Unix milliseconds. Replicas measure the lease on
    /// their monotonic clocks, unless it is [overdue](Self::is_overdue).
    pub fn expires_at_ms(self) -> u64 {
        self.started_ms.saturating_add(self.ttl_ms)
    }

    /// Returns whether the reported expiry time has passed on the wall clock. This is only a reason to
    /// check a replica's deadline.
    pub fn may_have_expired(self, now_ms: u64) -> bool {
        self.expires_at_ms() <= now_ms
    }

    /// Returns whether the wall clock proves that the lease has expired, although the replicas may not
    /// have measured its whole duration. `confirmed_ms` is the current time, if a majority of at least
    /// three clocks confirms it.
    pub fn is_overdue(self, confirmed_ms: Option<u64>) -> bool {
        let overdue_at_ms = self.expires_at_ms().saturating_add(OVERDUE_MARGIN_MS);
        self.is_start_confirmed && confirmed_ms.is_some_and(|now_ms| overdue_at_ms <= now_ms)
    }
}

/// A request from a proposer to an acceptor.
#[derive(Clone, Debug)]
pub enum AcceptorRequest {
    /// Phase 1: promise to reject lower ballots, and return the accepted state.
    Promise(Ballot),
    /// Phase 2: accept `register` if `ballot` is still the promised ballot. The acceptor also
    /// promises `next`, so that the proposer can skip phase 1 of its next round.
    Accept {
        /// The ballot of the proposal.
        ballot: Ballot,
        /// The proposed state.
        register: Register,
        /// The ballot to promise after accepting. It is higher than `ballot`.
        next: Ballot,
    },
}

/// The way in which an acceptor treats a register whose value is lost on every replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LostRegister {
    /// The acceptor does not take part, so the key never appears to be absent.
    Reject,
    /// The acceptor reports a blank register, which the proposer must overwrite. The register remains
    /// lost until the acceptor has accepted the new state.
    Replace,
}

/// An acceptor's rejection, with the highest ballot that it has promised or accepted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BallotRejected(pub Ballot);

impl Register {
    /// Creates a register from a stored object. The object must be either empty or complete (not
    /// marked as partial).
    pub fn from_object(copy: Object) -> Self {
        Self(copy)
    }

    /// Converts the register into the object that represents it in storage.
    pub fn into_object(self) -> Object {
        self.0
    }

    /// Returns the underlying object, for encoding.
    pub fn object(&self) -> &Object {
        &self.0
    }

    /// Returns the ballot of the accepted state, or the lowest ballot if nothing has been accepted.
    pub fn accepted_ballot(&self) -> Ballot {
        let accepted =
            self.0.ranked_write().map(|(rank, dot)| Ballot { time: rank.0, tag: dot.actor.0 });
        accepted.unwrap_or_default()
    }

    /// Returns the highest promised ballot.
    pub fn promised_ballot(&self) -> Ballot {
        let parts = self.0.local_actor().map(|mine| mine.incarnation.0);
        parts.map_or_else(Ballot::default, |parts| Ballot {
            time: (parts >> 64) as u64,
            tag: parts as u64,
        })
    }

    /// Returns the register with its promised ballot set to `ballot`, and without a lease deadline.
    pub fn with_promise(self, ballot: Ballot) -> Self {
        let incarnation = Incarnation(u128::from(ballot.time) << 64 | u128::from(ballot.tag));
        Self(self.0.with_local_actor(Some(LocalActor { incarnation, actor: Actor(0) })))
    }

    /// Processes a proposer's request and returns the new acceptor state to persist.
    ///
    /// `floor` is an upper bound on the ballot timestamps of all registers that this replica has
    /// deleted. Deleting a register discards its promise, so prepare requests with a ballot
    /// timestamp at or below `floor` are rejected.
    pub fn handle_request(
        self,
        request: AcceptorRequest,
        floor: u64,
    ) -> Result<Self, BallotRejected> {
        let above = self
            .promised_ballot()
            .max(self.accepted_ballot())
            .max(Ballot { time: floor, tag: u64::MAX });
        let known = self.deadline();
        match request {
            AcceptorRequest::Promise(ballot) if ballot > above => {
                Ok(self.with_promise(ballot).with_deadline(known))
            }
            // Accepting requires a promise for this exact ballot, because a replica without one may
            // have discarded a higher promise. The replica may also have learned a state with a
            // higher ballot since it promised.
            AcceptorRequest::Accept { ballot, register, next }
                if ballot == self.promised_ballot() && ballot > self.accepted_ballot() =>
            {
                let proposed = register.deadline();
                Ok(register
                    .with_promise(next.max(ballot))
                    .with_deadline(proposed)
                    .with_deadline(known))
            }
            _ => Err(BallotRejected(above)),
        }
    }

    /// Adopts a newer state that another replica has accepted, as if this replica had received the
    /// same accept request. Also adopts an earlier deadline for the same lease. Returns whether
    /// anything changed.
    pub fn adopt_if_newer(&mut self, other: &Self) -> bool {
        let is_newer = other.accepted_ballot() > self.accepted_ballot()
            && other.accepted_ballot() >= self.promised_ballot();
        let known = self.deadline();
        if is_newer {
            self.0.merge(&other.0);
            self.clear_deadline();
        }
        *self = std::mem::take(self).with_deadline(known).with_deadline(other.deadline());
        is_newer || self.deadline() != known
    }

    /// Returns the current value, or `None` if the key was deleted or has never been written.
    pub fn value(&self) -> Option<&Record> {
        self.0.siblings().values().next().filter(|record| record.value.is_some())
    }

    /// Returns the lease of the value, if it has a TTL.
    pub fn lease(&self) -> Option<Lease> {
        let ttl_ms = self.value().and_then(change::decode_ttl)?;
        let header = History::decode_header(self.0.history());
        let (origin, started_ms) = match header.ttl_origin {
            Some(origin) => (origin, header.ttl_started_ms),
            None => (self.version()?, header.written_ms),
        };
        let started_ms = started_ms.unwrap_or(origin.counter.ms());
        Some(Lease {
            origin,
            ttl_ms,
            started_ms,
            is_start_confirmed: header.is_ttl_start_confirmed,
        })
    }

    /// Returns the time of the last write, in Unix milliseconds.
    pub fn written_at_ms(&self) -> Option<u64> {
        History::decode_header(self.0.history())
            .written_ms
            .or_else(|| Some(self.version()?.counter.ms()))
    }

    /// Returns whether the replica has not accepted any state.
    pub fn is_blank(&self) -> bool {
        self.0.siblings().is_empty()
    }

    /// Returns the version of the last write, or `None` if there has been none.
    pub fn version(&self) -> Option<Dot> {
        let ballot = self.0.siblings().keys().next()?;
        let dots = self.0.clock().dots();
        Some(*dots.iter().find(|dot| *dot != ballot).unwrap_or(ballot))
            .filter(|it| *it != UNWRITTEN)
    }

    /// Returns the version created by an already applied request, or [`SUPERSEDED`] if the key has
    /// been written again since.
    pub fn version_of(&self, request: RequestId) -> Dot {
        self.version().filter(|_| self.last_request() == Some(request)).unwrap_or(SUPERSEDED)
    }

    /// Returns the request ID of the tombstone that replaces `version` when it expires.
    fn build_expiry_id(version: Dot) -> RequestId {
        RequestId(u128::from(version.actor.0) << 64 | u128::from(version.counter.0))
    }

    /// Returns the version that has expired, if that was the last change. After a delete, the result
    /// is `None` or a version that the key never had.
    pub fn expired_version(&self) -> Option<Dot> {
        let RequestId(id) = self.last_request().filter(|_| self.value().is_none())?;
        Some(Dot { actor: Actor((id >> 64) as u64), counter: Counter(id as u64) })
    }

    /// Returns the causal context for the register's current state. For a deleted key, the context
    /// also covers [`UNWRITTEN`], so a conditional write that uses the context still succeeds after
    /// the tombstone is garbage-collected.
    pub fn context(&self) -> Clock {
        match self.version() {
            None => Clock::new(),
            Some(version) if self.value().is_some() => Clock::from_dots([version]),
            Some(version) => Clock::from_dots([version, UNWRITTEN]),
        }
    }

    /// Returns the latest timestamp in the register's ballots and version. A replica that deletes
    /// the register must afterwards reject all ballots up to this timestamp, so that it does not
    /// break an earlier promise.
    pub fn newest_time(&self) -> u64 {
        self.accepted_ballot()
            .max(self.promised_ballot())
            .time
            .max(self.version().map_or(0, |version| version.counter.0))
    }

    /// Returns whether this replica's accepted ballot is at least as high as that of `other`.
    pub fn is_up_to_date_with(&self, other: &Self) -> bool {
        self.accepted_ballot() >= other.accepted_ballot()
    }

    /// Returns the request ID of the last write.
    pub fn last_request(&self) -> Option<RequestId> {
        self.version().and(self.0.siblings().values().next()).map(|record| record.request)
    }

    /// Returns whether the register has a request history. Rejected requests are recorded only if
    /// it has one.
    pub fn has_history(&self) -> bool {
        !self.0.history().is_empty()
    }

    fn history(&self) -> History {
        History::decode(self.0.history())
    }

    fn clients(&self) -> &ClientTable {
        self.0.clock().upto()
    }

    /// Returns a copy of the register with its accepted ballot set to `ballot`.
    pub fn with_ballot(&self, ballot: Ballot) -> Self {
        match self.is_blank() {
            true => Self::default(),
            false => self.with_encoded_history(self.0.history().clone(), ballot),
        }
    }

    /// Returns a copy of the register with its request history and accepted ballot replaced.
    fn with_history(&self, history: &History, ballot: Ballot) -> Self {
        self.with_encoded_history(history.encode(), ballot)
    }

    fn with_encoded_history(&self, history: Bytes, ballot: Ballot) -> Self {
        let tombstone = Record {
            value: None,
            request: RequestId(0),
            checksum: 0,
            rank: None,
            expires_at_ms: None,
            attempt_tag: None,
            value_type: Default::default(),
        };
        let record = self.0.siblings().values().next().cloned().unwrap_or(tombstone);
        let version = self.version().unwrap_or(UNWRITTEN);
        Self::from_parts(self.clients().clone(), history, version, record, ballot)
    }

    /// Returns the register's state after writing `record`, with only the header of `history`.
    fn after_write(&self, record: Record, history: &History, ballot: Ballot, now_ms: u64) -> Self {
        let clients =
            if history.has_evicted_writes() { ClientTable::new() } else { self.clients().clone() };
        let history = history.encode_header().into();
        Self::from_parts(clients, history, self.next_version(ballot, now_ms), record, ballot)
    }

    fn next_version(&self, ballot: Ballot, now_ms: u64) -> Dot {
        // A ballot that was promised with the previous write is as old as that write, but clients
        // read the write time and the expiry time from the version.
        let after_last = self.version().map_or(0, |version| version.counter.0.saturating_add(1));
        let time = ballot.time.max(Counter::at_ms(now_ms).0).max(after_last);
        Ballot { time, ..ballot }.dot()
    }

    fn from_parts(
        clients: ClientTable,
        history: Bytes,
        version: Dot,
        record: Record,
        ballot: Ballot,
    ) -> Self {
        let record = Record { rank: Some(Rank(ballot.time)), ..record };
        let clock = Clock::from_parts(clients, [version, ballot.dot()].into());
        Self(Object::from_parts(clock, [(ballot.dot(), record)]).with_history(history))
    }
}
