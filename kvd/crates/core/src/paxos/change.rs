//! The register state machine, which applies client requests and computes their results.
//!
//! A request takes effect at most once, regardless of the number and order of its attempts. An
//! attempt is acknowledged only if the register's state proves that the request was applied. If the
//! state is inconclusive, nothing is applied and the outcome is reported as unknown.

use super::history::{Entry, History, RecordedResult};
use super::{Ballot, Lease, Register, SUPERSEDED, UNWRITTEN, clients};
use crate::id::RequestId;
use crate::membership::clock_vote::is_in_future;
use crate::value::Value;
use crate::version::hlc::Counter;
use crate::version::object::{self, Record, encoding};
use crate::version::vector::{Clock, Dot};
use bytes::Bytes;

/// The deduplication window for client retries, measured from the first attempt. A retry within the
/// window is either recognized as a duplicate or reported as having an unknown outcome.
pub const RETRY_WINDOW_MS: u64 = 60 * 60 * 1000;

/// A client request to read or modify a register.
#[derive(Clone, Debug)]
pub struct Change {
    /// The request ID, shared by all attempts of the request.
    pub request: RequestId,
    /// Whether this is the first attempt of the request, a failover or a client retry.
    pub attempt: Attempt,
    /// The precondition that must hold for the operation to be applied.
    pub condition: Condition,
    /// The operation to apply.
    pub operation: Operation,
}

/// Indicates whether other attempts of a request may exist.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Attempt {
    /// No other attempt is known.
    First,
    /// This node recently forwarded the request to another node and received no response.
    Failover,
    /// The client marked the request as a retry. The earlier attempt may be of any age.
    Retry,
}

/// The precondition of a write.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Condition {
    /// The write is unconditional.
    None,
    /// The key must not have a value.
    Absent,
    /// The key must have a value.
    Present,
    /// The key's current version must be covered by this causal context.
    Unchanged(Clock),
    /// The key must still hold the lease that the given version started.
    Leased(Dot),
}

/// An operation on a register.
#[derive(Clone, Debug)]
pub enum Operation {
    /// Reads the register.
    Read,
    /// Stores this value or tombstone.
    Write(Record),
    /// Stores this value, but keeps the lease of the current value. The record's TTL applies only if
    /// the key has no value.
    Update(Record),
    /// Increments the register's integer value.
    Increment {
        /// The amount to add, which may be negative.
        delta: i64,
        /// The TTL of the counter if this request creates it, encoded by [`encode_ttl`].
        ends_ms: Option<u64>,
    },
    /// Replaces an expired value with the given tombstone. The request's precondition makes this
    /// operation idempotent, so it needs no deduplication.
    Expire(Record),
}

/// The result of a request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The request was a read, or a delete of a key that has no value.
    Read,
    /// The write succeeded and created the given version. If the request is a retry and the key has
    /// since been overwritten, the version is [`SUPERSEDED`]. Returning the current version instead
    /// would let the client overwrite a value that it has never read.
    Written(Dot),
    /// The increment succeeded. Contains the new version and the new counter value. The version is
    /// [`SUPERSEDED`] if the request is a retry and the key has since been overwritten.
    Added(Dot, i64),
    /// The precondition failed.
    ConditionFailed,
    /// The value is not an integer, or the sum overflows.
    NotANumber,
    /// The result of an earlier attempt may have been evicted from the request history. This
    /// attempt was not applied.
    Evicted,
    /// The client has since sent a request with a higher sequence number. This attempt was not
    /// applied.
    Fenced,
}

impl Outcome {
    /// Returns whether the request completed without changing the value. This is true for reads and
    /// failed preconditions.
    pub fn is_decided_without_write(&self) -> bool {
        matches!(self, Self::Read | Self::ConditionFailed | Self::NotANumber)
    }
}

/// The Paxos proposer's state, used as input when a request is applied to a register.
#[derive(Clone, Copy, Default, Debug)]
pub struct Proposer {
    /// The ballot of this round.
    pub ballot: Ballot,
    /// The current wall clock time, in Unix milliseconds.
    pub now_ms: u64,
    /// Whether every member can decode a request history.
    pub keeps_history: bool,
    /// Whether every member can decode the TTL origin (the version that started a value's TTL) in a
    /// request history. If `false`, an increment restarts the counter's TTL.
    pub keeps_ttl_origin: bool,
    /// Whether every member can decode the times in a request history.
    pub keeps_times: bool,
    /// A lower bound on the age of the key's lease.
    pub lease_age_ms: u64,
    /// The version that started this key's lease. Set only if the lease has expired according to
    /// this node's monotonic clock.
    pub expired: Option<Dot>,
    /// An upper bound on the ballot time of any tombstone that has been garbage-collected for this
    /// key.
    pub collected: u64,
    /// The proposal that an earlier Paxos round sent for this write, if any. That proposal may
    /// already have been decided.
    pub sent: Option<PriorProposal>,
}

impl Proposer {
    /// Records the time of the write that follows `current`, and the lease that the write keeps.
    fn record_times(&self, history: &mut History, current: &Register, kept: Option<Lease>) {
        let unless_implied = |time_ms, version: Dot| {
            (self.keeps_times && time_ms != version.counter.ms()).then_some(time_ms)
        };
        history.written_ms =
            unless_implied(self.now_ms, current.next_version(self.ballot, self.now_ms));
        history.ttl_origin = kept.map(|lease| lease.origin);
        history.ttl_started_ms = kept.and_then(|lease| {
            let measured_ms = self.now_ms.saturating_sub(self.lease_age_ms);
            let was_ahead = is_in_future(lease.started_ms, measured_ms);
            unless_implied(if was_ahead { measured_ms } else { lease.started_ms }, lease.origin)
        });
    }
}

/// A write that was proposed in an earlier Paxos round.
#[derive(Clone, Copy, Debug)]
pub struct PriorProposal {
    /// The request ID of the write that preceded this proposal. If that ID is still in the
    /// register's request history, every later write is recorded or fenced, so the history shows
    /// whether this proposal was applied.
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
pub struct ApplyResult {
    /// The state to propose.
    pub register: Register,
    /// The result to return to the client once the proposed state is decided.
    pub outcome: Outcome,
    /// The part of the register that the request changed.
    pub effect: Effect,
}

/// The offset added to a register's TTL before it is stored in the record's expiry field. The sum
/// is so far in the future that the value never expires by wall clock time, but the value still
/// appears in the expiry index.
const TTL_OFFSET: u64 = 1 << 62;

/// Returns the TTL of a register's value, in milliseconds.
pub(super) fn decode_ttl(record: &Record) -> Option<u64> {
    record.expires_at_ms.and_then(|ends_ms| ends_ms.checked_sub(TTL_OFFSET))
}

/// Encodes a TTL for storage in a record's expiry field.
pub fn encode_ttl(ttl_ms: u64) -> u64 {
    TTL_OFFSET + ttl_ms
}

impl Change {
    /// Creates a read request.
    pub fn read() -> Self {
        let (attempt, condition) = (Attempt::First, Condition::None);
        Self { request: RequestId(0), attempt, condition, operation: Operation::Read }
    }

    /// Returns whether the request is a read.
    pub fn is_read(&self) -> bool {
        matches!(self.operation, Operation::Read)
    }

    /// Returns whether an expired value must be deleted before the request is applied, because the
    /// result would otherwise depend on that value. An increment replaces an expired value itself.
    pub fn needs_prior_expiry(&self) -> bool {
        match self.operation {
            Operation::Read => true,
            Operation::Write(_) | Operation::Update(_) => self.condition != Condition::None,
            Operation::Increment { .. } | Operation::Expire(_) => false,
        }
    }

    /// Returns the stored size of the value in the request, in bytes.
    pub fn value_size(&self) -> usize {
        match &self.operation {
            Operation::Write(Record { value: Some(value), .. })
            | Operation::Update(Record { value: Some(value), .. }) => value.stored_bytes().len(),
            _ => 0,
        }
    }

    /// Applies the request to the newest accepted state of a register. `checksum` is used to
    /// compute the checksum of the new value after an increment.
    pub fn apply(
        &self,
        proposer: &Proposer,
        current: &Register,
        checksum: impl Fn(&[u8]) -> u32,
    ) -> ApplyResult {
        let unchanged = |outcome| ApplyResult {
            register: current.with_ballot(proposer.ballot),
            outcome,
            effect: Effect::None,
        };
        if self.is_read() {
            return unchanged(Outcome::Read);
        }
        let mut history = current.history();
        // An existing history proves that the feature is active, even if this node does not know yet.
        let keeps_history = proposer.keeps_history || current.has_history();
        let recorded = |history: &History, outcome| {
            let register = current.with_history(history, proposer.ballot);
            ApplyResult { register, outcome, effect: Effect::History }
        };
        let is_expiry = matches!(self.operation, Operation::Expire(_));
        let is_retry = self.attempt > Attempt::First;
        let is_earlier = |entry: &&Entry| entry.fingerprint == self.fingerprint(entry.verdict);
        let earlier = history.find(self.request).find(is_earlier).copied();
        if let Some(entry) = earlier {
            let outcome = self.verdict_to_outcome(entry.verdict, current);
            // A delayed retry is evaluated again once its refusal is evicted. An evicted write needs
            // no such protection, because a delayed retry of it is answered as unknown.
            return match is_retry && !entry.verdict.is_write() && history.record_retry(entry) {
                true => recorded(&history, outcome),
                false => unchanged(outcome),
            };
        }
        if !is_expiry
            && let Some(outcome) = self.check_unrecorded_request(proposer, current, &history)
        {
            return unchanged(outcome);
        }
        // An increment does not wait for the expiry task, because it would otherwise be added to a
        // counter whose TTL has already elapsed.
        let is_expired =
            current.lease().is_some_and(|lease| Some(lease.origin) == proposer.expired);
        let live = current.value().filter(|_| !is_expired);
        let (verdict, record) = self.evaluate(current, live, checksum);
        let entry =
            Entry { request: self.request, fingerprint: self.fingerprint(verdict), verdict };
        history.record(entry);
        if is_retry {
            history.record_retry(entry);
        }
        match record {
            Some(record) => {
                let keeps_lease =
                    matches!(self.operation, Operation::Increment { .. } | Operation::Update(_))
                        && !is_expired
                        && (proposer.keeps_ttl_origin || history.ttl_origin.is_some());
                proposer.record_times(
                    &mut history,
                    current,
                    current.lease().filter(|_| keeps_lease),
                );
                let history = keeps_history.then_some(&history);
                let register =
                    current.after_write(record, history, proposer.ballot, proposer.now_ms);
                ApplyResult {
                    outcome: self.verdict_to_outcome(verdict, &register),
                    register,
                    effect: Effect::Value,
                }
            }
            None if keeps_history && !is_expiry => {
                recorded(&history, self.verdict_to_outcome(verdict, current))
            }
            None => unchanged(self.verdict_to_outcome(verdict, current)),
        }
    }

    /// Checks whether a request that is missing from the request history can be evaluated safely.
    /// Returns `None` if it can. Otherwise, returns the outcome to report, for example that the
    /// request is fenced or that its history entry may have been evicted.
    fn check_unrecorded_request(
        &self,
        proposer: &Proposer,
        current: &Register,
        history: &History,
    ) -> Option<Outcome> {
        let table = current.clients();
        if clients::is_last_request_of_client(table, self.request) {
            // The client table does not store sums. The current value is this increment's sum only
            // until the next write.
            let verdict = match self.operation {
                Operation::Increment { .. } if current.last_request() == Some(self.request) => {
                    read_integer_value(current).map(|sum| RecordedResult::Added { sum })
                }
                Operation::Increment { .. } => None,
                _ => Some(RecordedResult::Written),
            };
            return Some(
                verdict
                    .map_or(Outcome::Evicted, |verdict| self.verdict_to_outcome(verdict, current)),
            );
        }
        if clients::is_fenced(table, self.request) || history.is_fenced(self.request) {
            return Some(Outcome::Fenced);
        }
        let has_evicted = history.has_evicted_writes() || clients::is_full(table);
        let may_be_forgotten = match proposer.sent {
            Some(PriorProposal { after }) => {
                let is_recorded = |write| {
                    history.contains_write(write)
                        || (clients::is_last_request_of_client(table, write)
                            && !history.has_evicted_writes())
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
        may_be_forgotten.then_some(Outcome::Evicted)
    }

    /// Evaluates a new request against the register. Returns the result and the record to write, if
    /// any. `live` is the current value, unless it has expired.
    fn evaluate(
        &self,
        current: &Register,
        live: Option<&Record>,
        checksum: impl Fn(&[u8]) -> u32,
    ) -> (RecordedResult, Option<Record>) {
        if !self.condition.is_satisfied_by(current) {
            return (RecordedResult::ConditionFailed, None);
        }
        match &self.operation {
            Operation::Write(record) | Operation::Expire(record)
                if record.value.is_some() || current.value().is_some() =>
            {
                (RecordedResult::Written, Some(record.clone()))
            }
            Operation::Read | Operation::Write(_) | Operation::Expire(_) => {
                (RecordedResult::NothingToDelete, None)
            }
            Operation::Update(record) => {
                let expires_at_ms = live.unwrap_or(record).expires_at_ms;
                (RecordedResult::Written, Some(Record { expires_at_ms, ..record.clone() }))
            }
            Operation::Increment { delta: by, ends_ms } => {
                let number = live.map_or(Some(0), object::parse_integer);
                let Some(sum) = number.and_then(|number| number.checked_add(*by)) else {
                    return (RecordedResult::NotANumber, None);
                };
                let text = Bytes::from(sum.to_string());
                let record = Record {
                    request: self.request,
                    checksum: checksum(&text),
                    value: Some(Value::Plain(text)),
                    rank: None,
                    expires_at_ms: live.map_or(*ends_ms, |counter| counter.expires_at_ms),
                    attempt_tag: None,
                };
                (RecordedResult::Added { sum }, Some(record))
            }
        }
    }

    /// Converts a result from the request history into the outcome for the client, based on the
    /// register's current state.
    fn verdict_to_outcome(&self, verdict: RecordedResult, register: &Register) -> Outcome {
        match verdict {
            RecordedResult::Written => Outcome::Written(register.version_of(self.request)),
            RecordedResult::Added { sum } => Outcome::Added(register.version_of(self.request), sum),
            RecordedResult::NothingToDelete if register.value().is_some() => {
                Outcome::Written(SUPERSEDED)
            }
            RecordedResult::NothingToDelete => Outcome::Read,
            RecordedResult::ConditionFailed => Outcome::ConditionFailed,
            RecordedResult::NotANumber => Outcome::NotANumber,
        }
    }

    /// Returns a hash of the request's content, used to detect duplicates.
    ///
    /// The hash includes the precondition only if `verdict` is a precondition failure. This matters
    /// when a client rereads the key and resends the same request ID with a new precondition. If
    /// the first attempt failed its precondition, the hashes differ and the retry is evaluated as a
    /// new request. If the first attempt succeeded, the hashes match and the retry is recognized as
    /// a duplicate.
    fn fingerprint(&self, verdict: RecordedResult) -> u32 {
        let mut bytes = match &self.operation {
            Operation::Read => Vec::new(),
            Operation::Write(record) | Operation::Update(record) | Operation::Expire(record) => {
                [&[u8::from(record.value.is_some())][..], &record.checksum.to_be_bytes()].concat()
            }
            Operation::Increment { delta: by, .. } => [&[2][..], &by.to_be_bytes()].concat(),
        };
        if verdict == RecordedResult::ConditionFailed {
            match &self.condition {
                Condition::None => {}
                Condition::Absent => bytes.push(0),
                Condition::Present => bytes.push(1),
                Condition::Unchanged(seen) => encoding::encode_clock(&mut bytes, seen),
                Condition::Leased(_) => bytes.push(2),
            }
        }
        crc32fast::hash(&bytes)
    }
}

impl Condition {
    fn is_satisfied_by(&self, current: &Register) -> bool {
        match self {
            Self::None => true,
            Self::Absent => current.value().is_none(),
            Self::Present => current.value().is_some(),
            Self::Unchanged(seen) => match current.version() {
                Some(name) => seen.covers(name),
                None => seen.is_empty() || seen.covers(UNWRITTEN),
            },
            Self::Leased(origin) => current.lease().is_some_and(|lease| lease.origin == *origin),
        }
    }
}

/// Returns the register's value as an integer: 0 if there is no value, and `None` if the value is
/// not an integer.
pub fn read_integer_value(current: &Register) -> Option<i64> {
    current.value().map_or(Some(0), object::parse_integer)
}

#[cfg(test)]
mod tests;
