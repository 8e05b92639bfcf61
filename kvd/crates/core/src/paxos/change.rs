//! The state machine of a register: client requests and their results.
//!
//! A request takes effect at most once, however many attempts arrive and in whatever order. An
//! attempt is acknowledged only if the register proves that the request was applied. If the
//! register cannot tell, it applies nothing and the outcome is unknown.

use super::history::{Entry, History, Verdict};
use super::{Ballot, Register, SUPERSEDED, UNWRITTEN, clients};
use crate::id::RequestId;
use crate::value::Value;
use crate::version::hlc::Counter;
use crate::version::object::{self, Record, encoding};
use crate::version::vector::{Clock, Dot};
use bytes::Bytes;

/// A client's retry is recognized, or answered as unknown, for this long after the first attempt.
pub const RETRY_WINDOW_MS: u64 = 60 * 60 * 1000;

/// A client request to read or modify a register.
#[derive(Clone, Debug)]
pub struct Change {
    /// The request ID, shared by all attempts of the request.
    pub request: RequestId,
    /// Whether another attempt may exist.
    pub attempt: Attempt,
    /// The precondition that must hold for the operation to be applied.
    pub condition: Condition,
    /// The operation to apply.
    pub what: What,
}

/// Indicates whether other attempts of a request may exist.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Attempt {
    /// No other attempt is known.
    First,
    /// This node forwarded the request a moment ago and received no response.
    Failover,
    /// The client marked the request as a retry. The earlier attempt may be of any age.
    Retry,
}

/// The precondition of a write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Condition {
    /// The write is unconditional.
    None,
    /// The key has no value.
    Absent,
    /// The key has a value.
    Present,
    /// The key is at a version that this context covers.
    Unchanged(Clock),
    /// The value has the lease that this version started.
    Leased(Dot),
}

/// An operation on a register.
#[derive(Clone, Debug)]
pub enum What {
    /// Reads the register.
    Same,
    /// Stores this value or tombstone.
    This(Record),
    /// Increments the register's integer value.
    More {
        /// The amount to add, which may be negative.
        by: i64,
        /// The TTL of the counter if this request creates it, encoded by [`encode_ttl`].
        ends_ms: Option<u64>,
    },
    /// Replaces an expired value with this tombstone. The condition makes the operation idempotent,
    /// so it needs no deduplication.
    Expire(Record),
}

/// The result of a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Done {
    /// The request was a read, or a delete of a key that has no value.
    Read,
    /// The write created this version. For a retry that other writes have followed, the version is
    /// [`SUPERSEDED`], because the client has not seen the current value.
    Written(Dot),
    /// The increment created this version and produced this sum. The version follows the same rules
    /// as in `Written`.
    Added(Dot, i64),
    /// The precondition failed.
    Otherwise,
    /// The value is not an integer, or the sum overflows.
    NoNumber,
    /// The result of an earlier attempt is no longer recorded. Nothing was applied now.
    Forgotten,
    /// The client has since sent a request with a higher sequence number. Nothing was applied now.
    Fenced,
}

impl Done {
    /// Returns whether the request was decided without changing the value.
    pub fn is_refusal(&self) -> bool {
        matches!(self, Self::Read | Self::Otherwise | Self::NoNumber)
    }
}

/// The proposer's state when it applies a request.
#[derive(Clone, Copy, Default, Debug)]
pub struct Proposer {
    /// The ballot of this round.
    pub ballot: Ballot,
    /// The wall clock, in Unix milliseconds.
    pub now_ms: u64,
    /// Whether every member can decode a request history.
    pub keeps_history: bool,
    /// Whether every member can decode the TTL origin in a history. Without it, an add restarts the
    /// counter's TTL.
    pub keeps_ttl_origin: bool,
    /// The origin of a lease on this key that has run out on this node's monotonic clock.
    pub expired: Option<Dot>,
    /// The newest ballot time of a collected tombstone that may have belonged to this key.
    pub collected: u64,
    /// Set if an earlier round proposed this write, which may then have been decided.
    pub sent: Option<Sent>,
}

/// A write that an earlier round proposed.
#[derive(Clone, Copy, Debug)]
pub struct Sent {
    /// The request ID of the write that preceded the proposed one. A register that still records
    /// the preceding write cannot have evicted the proposed one.
    pub after: Option<RequestId>,
}

/// The effect of a request on a register.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    /// The register is unchanged.
    None,
    /// Only the request history changes.
    History,
    /// The value changes.
    Value,
}

/// The result of applying a request to a register.
#[derive(Clone, Debug)]
pub struct Applied {
    /// The state to propose.
    pub register: Register,
    /// The result to return to the client once the proposed state is decided.
    pub done: Done,
    /// The difference between the proposed state and the previous one.
    pub effect: Effect,
}

/// A register stores a TTL in the expiry field, offset into the far future. No clock then treats
/// the value as expired, and the expiry index still finds it.
const TTL_OFFSET: u64 = 1 << 62;

/// Returns the TTL of a register's value, in milliseconds.
pub(super) fn ttl_of(record: &Record) -> Option<u64> {
    record.ends_ms.and_then(|ends_ms| ends_ms.checked_sub(TTL_OFFSET))
}

/// Encodes a TTL for storage in a record's expiry field.
pub fn end_after(ttl_ms: u64) -> u64 {
    TTL_OFFSET + ttl_ms
}

impl Change {
    /// Creates a read request.
    pub fn read() -> Self {
        let (attempt, condition) = (Attempt::First, Condition::None);
        Self { request: RequestId(0), attempt, condition, what: What::Same }
    }

    /// Returns whether the request is a read.
    pub fn is_read(&self) -> bool {
        matches!(self.what, What::Same)
    }

    /// Returns the stored size of the value in the request, in bytes.
    pub fn bytes(&self) -> usize {
        match &self.what {
            What::This(Record { value: Some(value), .. }) => value.stored().len(),
            _ => 0,
        }
    }

    /// Applies the request to the newest accepted state of a register. `checksum` computes the
    /// checksum of a value that an add creates.
    pub fn apply_after(
        &self,
        proposer: &Proposer,
        there: &Register,
        checksum: impl Fn(&[u8]) -> u32,
    ) -> Applied {
        let unchanged = |done| Applied {
            register: there.proposed(proposer.ballot),
            done,
            effect: Effect::None,
        };
        if self.is_read() {
            return unchanged(Done::Read);
        }
        let mut history = there.history();
        // An existing history proves that the feature is active, even if this node does not know yet.
        let keeps_history = proposer.keeps_history || there.has_history();
        let recorded = |history: &History, done| {
            let register = there.with_history(history, proposer.ballot);
            Applied { register, done, effect: Effect::History }
        };
        let is_expiry = matches!(self.what, What::Expire(_));
        let is_retry = self.attempt > Attempt::First;
        let is_earlier = |entry: &&Entry| entry.fingerprint == self.fingerprint(entry.verdict);
        let earlier = history.find(self.request).find(is_earlier).copied();
        if let Some(entry) = earlier {
            let done = self.result(entry.verdict, there);
            // A delayed retry is evaluated again once its refusal is evicted. An evicted write needs
            // no such protection, because a delayed retry of it is answered as unknown.
            return match is_retry && !entry.verdict.is_write() && history.record_retry(entry) {
                true => recorded(&history, done),
                false => unchanged(done),
            };
        }
        if !is_expiry && let Some(done) = self.result_if_unrecorded(proposer, there, &history) {
            return unchanged(done);
        }
        // An increment does not wait for the expiry task, because it would otherwise be added to a
        // counter whose TTL has already elapsed.
        let is_expired = there.lease().is_some_and(|lease| Some(lease.origin) == proposer.expired);
        let counter = there.value().filter(|_| !is_expired);
        let (verdict, record) = self.evaluate(there, counter, checksum);
        let entry =
            Entry { request: self.request, fingerprint: self.fingerprint(verdict), verdict };
        history.record(entry);
        if is_retry {
            history.record_retry(entry);
        }
        match record {
            Some(record) => {
                let keeps_lease = matches!(self.what, What::More { .. })
                    && !is_expired
                    && (proposer.keeps_ttl_origin || history.ttl_origin.is_some());
                history.ttl_origin = there.lease().filter(|_| keeps_lease).map(|it| it.origin);
                let history = keeps_history.then_some(&history);
                let register = there.written(record, history, proposer.ballot, proposer.now_ms);
                Applied { done: self.result(verdict, &register), register, effect: Effect::Value }
            }
            None if keeps_history && !is_expiry => recorded(&history, self.result(verdict, there)),
            None => unchanged(self.result(verdict, there)),
        }
    }

    /// Returns a result if a request that is missing from the history must nevertheless not be
    /// evaluated, for example because it is fenced or may have been evicted.
    fn result_if_unrecorded(
        &self,
        proposer: &Proposer,
        there: &Register,
        history: &History,
    ) -> Option<Done> {
        let table = there.clients();
        if clients::is_last(table, self.request) {
            // The client table does not store sums. The current value is this increment's sum only
            // until the next write.
            let verdict = match self.what {
                What::More { .. } if there.last_request() == Some(self.request) => {
                    number(there).map(|sum| Verdict::Added { sum })
                }
                What::More { .. } => None,
                _ => Some(Verdict::Written),
            };
            return Some(verdict.map_or(Done::Forgotten, |verdict| self.result(verdict, there)));
        }
        if clients::fences(table, self.request) || history.fences(self.request) {
            return Some(Done::Fenced);
        }
        let has_evicted = history.has_evicted_writes() || clients::is_full(table);
        let may_be_forgotten = match proposer.sent {
            Some(Sent { after }) => {
                let is_recorded = |write| {
                    history.reaches_back_to(write)
                        || (clients::is_last(table, write) && !history.has_evicted_writes())
                };
                has_evicted && !after.is_some_and(is_recorded)
            }
            None => match self.attempt {
                Attempt::First => false,
                // Collecting a tombstone takes longer than any request lasts.
                Attempt::Failover => has_evicted,
                Attempt::Retry => {
                    let window = Counter::at_ms(proposer.now_ms.saturating_sub(RETRY_WINDOW_MS));
                    has_evicted || proposer.collected > window.0
                }
            },
        };
        may_be_forgotten.then_some(Done::Forgotten)
    }

    /// Evaluates a new request and returns its verdict and the record to write, if any. `counter`
    /// is the value that an increment starts from.
    fn evaluate(
        &self,
        there: &Register,
        counter: Option<&Record>,
        checksum: impl Fn(&[u8]) -> u32,
    ) -> (Verdict, Option<Record>) {
        if !self.condition.holds(there) {
            return (Verdict::ConditionFailed, None);
        }
        match &self.what {
            What::This(record) | What::Expire(record)
                if record.value.is_some() || there.value().is_some() =>
            {
                (Verdict::Written, Some(record.clone()))
            }
            What::Same | What::This(_) | What::Expire(_) => (Verdict::NothingToDelete, None),
            What::More { by, ends_ms } => {
                let number = counter.map_or(Some(0), object::number);
                let Some(sum) = number.and_then(|number| number.checked_add(*by)) else {
                    return (Verdict::NotANumber, None);
                };
                let text = Bytes::from(sum.to_string());
                let record = Record {
                    request: self.request,
                    checksum: checksum(&text),
                    value: Some(Value::Plain(text)),
                    rank: None,
                    ends_ms: counter.map_or(*ends_ms, |counter| counter.ends_ms),
                };
                (Verdict::Added { sum }, Some(record))
            }
        }
    }

    /// Converts a recorded verdict into the result for the client, given the register's current
    /// state.
    fn result(&self, verdict: Verdict, register: &Register) -> Done {
        match verdict {
            Verdict::Written => Done::Written(register.name_of(self.request)),
            Verdict::Added { sum } => Done::Added(register.name_of(self.request), sum),
            Verdict::NothingToDelete if register.value().is_some() => Done::Written(SUPERSEDED),
            Verdict::NothingToDelete => Done::Read,
            Verdict::ConditionFailed => Done::Otherwise,
            Verdict::NotANumber => Done::NoNumber,
        }
    }

    /// Returns a hash of the request's content. The condition is included only if it failed: a
    /// client that reads the key again and keeps the request ID is making a new attempt to write,
    /// unless the first attempt succeeded.
    fn fingerprint(&self, verdict: Verdict) -> u32 {
        let mut bytes = match &self.what {
            What::Same => Vec::new(),
            What::This(record) | What::Expire(record) => {
                [&[u8::from(record.value.is_some())][..], &record.checksum.to_be_bytes()].concat()
            }
            What::More { by, .. } => [&[2][..], &by.to_be_bytes()].concat(),
        };
        if verdict == Verdict::ConditionFailed {
            match &self.condition {
                Condition::None => {}
                Condition::Absent => bytes.push(0),
                Condition::Present => bytes.push(1),
                Condition::Unchanged(seen) => encoding::put_clock(&mut bytes, seen),
                Condition::Leased(_) => bytes.push(2),
            }
        }
        crc32fast::hash(&bytes)
    }
}

impl Condition {
    fn holds(&self, there: &Register) -> bool {
        match self {
            Self::None => true,
            Self::Absent => there.value().is_none(),
            Self::Present => there.value().is_some(),
            Self::Unchanged(seen) => match there.name() {
                Some(name) => seen.covers(name),
                None => seen.is_empty() || seen.covers(UNWRITTEN),
            },
            Self::Leased(origin) => there.lease().is_some_and(|lease| lease.origin == *origin),
        }
    }
}

/// Returns the register's value as an integer: 0 if there is no value, and `None` if the value is
/// not an integer.
pub fn number(there: &Register) -> Option<i64> {
    there.value().map_or(Some(0), object::number)
}

#[cfg(test)]
mod tests;
