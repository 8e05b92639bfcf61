//! The register state machine, which applies the requests of one Paxos round in order.
//!
//! A request takes effect at most once, regardless of the number and order of its attempts. An
//! attempt is acknowledged only if the register's state proves that the request was applied. If the
//! state is inconclusive, nothing is applied and the outcome is reported as unknown.

use super::change::{Attempt, Change, Operation, Outcome, RecordedReply, read_integer_value};
use super::entry::{Entry, RecordedResult};
use super::history::History;
use super::sessions::{RETRY_WINDOW_MS, Session, SessionLookup};
use super::{Ballot, Lease, Register, SUPERSEDED, legacy};
use crate::id::RequestId;
use crate::membership::clock_vote::is_in_future;
use crate::version::hlc::Counter;
use crate::version::object::Record;
use crate::version::vector::Dot;
use bytes::Bytes;

/// The Paxos proposer's state, used as input when a request is applied to a register.
#[derive(Clone, Copy, Default, Debug)]
pub struct Proposer {
    /// The ballot of this round.
    pub ballot: Ballot,
    /// The current wall clock time, in Unix milliseconds.
    pub now_ms: u64,
    /// A lower bound on the age of the key's lease.
    pub lease_age_ms: u64,
    /// The version that started this key's lease. Set only if the lease has expired according to
    /// this node's monotonic clock, or is [overdue](Lease::is_overdue).
    pub expired: Option<Dot>,
    /// An upper bound on the ballot time of any tombstone that has been garbage-collected for this
    /// key.
    pub collected: u64,
    /// Whether other nodes have confirmed `now_ms`.
    pub is_clock_verified: bool,
    /// Whether a majority of at least three clocks currently confirms `now_ms`, and every member can
    /// decode that fact in a request history.
    pub confirms_lease_start: bool,
}

impl Proposer {
    /// Records the time of the write that follows `current`, and the lease that the write keeps.
    fn record_times(&self, history: &mut History, current: &Register, kept: Option<Lease>) {
        let unless_implied =
            |time_ms, version: Dot| (time_ms != version.counter.ms()).then_some(time_ms);
        history.written_ms =
            unless_implied(self.now_ms, current.next_version(self.ballot, self.now_ms));
        history.is_ttl_start_confirmed =
            kept.map_or(self.confirms_lease_start, |lease| lease.is_start_confirmed);
        history.ttl_origin = kept.map(|lease| lease.origin);
        history.ttl_started_ms = kept.and_then(|lease| {
            let measured_ms = self.now_ms.saturating_sub(self.lease_age_ms);
            // A clock that is behind must not move a confirmed start, or the lease would be overdue early.
            let may_correct = self.confirms_lease_start || !lease.is_start_confirmed;
            let was_ahead = may_correct && is_in_future(lease.started_ms, measured_ms);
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

/// The effect of a batch on a register.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Effect {
    /// The register is unchanged.
    None,
    /// Only the request history changes.
    History,
    /// The value changes.
    Value,
}

/// The result of applying a batch to a register.
#[derive(Clone, Debug)]
pub struct BatchResult {
    /// The state to propose.
    pub register: Register,
    /// The part of the register that the batch changed.
    pub effect: Effect,
}

/// The state of a register while the requests of one round are applied to it.
pub struct Batch {
    proposer: Proposer,
    /// After a write, this holds only the header of `history`, which is encoded once at the end.
    register: Register,
    history: History,
    /// The request ID of the last write before this round.
    after: Option<RequestId>,
    effect: Effect,
    /// Whether the key's value is unknown, because it was lost and no write has replaced it yet.
    is_lost: bool,
}

impl Batch {
    /// Starts from the newest accepted state of a register.
    pub fn new(proposer: Proposer, current: &Register) -> Self {
        Self {
            proposer,
            register: current.clone(),
            history: current.history(),
            after: current.last_request(),
            effect: Effect::None,
            is_lost: false,
        }
    }

    /// Marks the starting state as unreliable, because the promises may come from replicas that have
    /// lost the key.
    pub fn mark_lost(&mut self) {
        self.is_lost = true;
    }

    /// Returns whether the key's state is known well enough to apply `change`.
    pub fn can_apply(&self, change: &Change) -> bool {
        !self.is_lost || change.replaces_any_value()
    }

    /// Returns the value, version and lease after the requests so far. This state must not be proposed.
    pub fn register(&self) -> &Register {
        &self.register
    }

    /// Returns the origin of the value's lease if that lease has expired.
    pub fn expired_lease(&self) -> Option<Dot> {
        self.proposer
            .expired
            .filter(|origin| self.register.lease().is_some_and(|it| it.origin == *origin))
    }

    /// Sets the time of the following writes.
    pub fn advance_to(&mut self, now_ms: u64) {
        self.proposer.now_ms = now_ms;
    }

    /// Applies a request unless it may be a duplicate. `sent` tracks whether this proposer has proposed
    /// the request's write, and must be kept across rounds. `checksum` computes the checksum of a sum.
    pub fn apply(
        &mut self,
        change: &Change,
        sent: &mut Option<PriorProposal>,
        checksum: impl Fn(&[u8]) -> u32,
    ) -> Outcome {
        if change.is_read() {
            return Outcome::Read;
        }
        if let Some(outcome) = self.check_duplicate(change, *sent) {
            return outcome;
        }
        // An increment does not wait for the expiry task, because it would otherwise be added to a
        // counter whose TTL has already elapsed.
        let live = self.register.value().filter(|_| self.expired_lease().is_none());
        let (verdict, record) = match &change.operation {
            // Even a delete must be written, because the lost value still occupies the key.
            Operation::Write(record) if self.is_lost => {
                (RecordedResult::Written, Some(record.clone()))
            }
            _ => change.evaluate(&self.register, live, checksum),
        };
        let entry =
            Entry { request: change.request, fingerprint: change.fingerprint(verdict), verdict };
        if let Some(record) = record {
            self.write(change, record);
            *sent = Some(PriorProposal { after: self.after });
        }
        let reply = match &change.operation {
            Operation::Program(output) => output.reply.clone(),
            _ => Bytes::new(),
        };
        let is_recorded = match change.operation {
            // Without sessions, a `PriorProposal` relies on every write being recorded.
            Operation::Expire(_) => verdict.is_write() && self.history.sessions.is_none(),
            // A later attempt can simply run a program again if the first one wrote nothing.
            Operation::Program(_) => sent.is_some() || change.attempt > Attempt::First,
            _ => true,
        };
        if is_recorded {
            self.record(change, entry, reply.clone());
        }
        self.to_outcome(change, entry, reply)
    }

    /// Returns the outcome of a request that must not be evaluated, because another attempt has been
    /// applied or may have been, or because the request cannot be recorded.
    pub fn check_duplicate(
        &mut self,
        change: &Change,
        sent: Option<PriorProposal>,
    ) -> Option<Outcome> {
        if matches!(change.operation, Operation::Expire(_)) {
            return None;
        }
        let outcome =
            self.check_session(change, sent).or_else(|| self.check_opaque_id(change, sent));
        // Only a client's retry is affected, because collecting a tombstone takes longer than any
        // request lasts.
        let window = Counter::at_ms(self.proposer.now_ms.saturating_sub(RETRY_WINDOW_MS));
        let is_collected = change.attempt == Attempt::Retry
            && sent.is_none()
            && self.proposer.collected > window.0;
        outcome.or(is_collected.then_some(Outcome::Evicted)).or_else(|| {
            let is_ahead = self
                .history
                .sessions
                .as_ref()?
                .is_too_far_ahead(change.session?, self.proposer.now_ms);
            (is_ahead && sent.is_none() && self.proposer.is_clock_verified)
                .then_some(Outcome::TimestampAhead)
        })
    }

    /// Returns the state to propose.
    pub fn finish(mut self) -> BatchResult {
        let Proposer { ballot, now_ms, is_clock_verified, .. } = self.proposer;
        let register = if self.effect == Effect::None {
            self.register.with_ballot(ballot)
        } else {
            if let Some(sessions) = &mut self.history.sessions {
                sessions.evict(is_clock_verified.then_some(now_ms));
            }
            self.register.with_history(&self.history, ballot)
        };
        BatchResult { register, effect: self.effect }
    }

    fn write(&mut self, change: &Change, mut record: Record) {
        // With sessions, an expiry is not recorded in the history, so its request ID is unused.
        if let (Operation::Expire(_), Some(_), Some(version)) =
            (&change.operation, &self.history.sessions, self.register.version())
        {
            record.request = Register::build_expiry_id(version);
        }
        let keeps_lease = change.keeps_lease() && self.expired_lease().is_none();
        let kept = self.register.lease().filter(|_| keeps_lease);
        self.proposer.record_times(&mut self.history, &self.register, kept);
        if kept.is_none() {
            self.proposer.lease_age_ms = 0;
        }
        let Proposer { ballot, now_ms, .. } = self.proposer;
        self.register = self.register.after_write(record, &self.history, ballot, now_ms);
        self.effect = Effect::Value;
        self.is_lost = false;
    }

    fn record(&mut self, change: &Change, entry: Entry, reply: Bytes) {
        if let Some(request) = change.session {
            self.history.sessions.get_or_insert_default().record(Session {
                entry: Entry { request, ..entry },
                revision: self.register.version().map_or(0, |version| version.counter.0),
                is_retried: change.attempt > Attempt::First,
                reply,
            });
        }
        if change.has_opaque_id() {
            self.history.record(entry);
            if is_opaque_retry(change) {
                self.history.record_retry(entry);
            }
        }
        self.effect = self.effect.max(Effect::History);
    }

    fn check_session(&self, change: &Change, sent: Option<PriorProposal>) -> Option<Outcome> {
        match self.history.sessions.as_ref()?.look_up(change.session?) {
            SessionLookup::Recorded(session) if is_attempt_of(change, &session.entry) => {
                let mut outcome = self.to_outcome(change, session.entry, session.reply.clone());
                // Only a client that has retried expects a write without a revision.
                if let Outcome::Written(version) | Outcome::Added(version, _) = &mut outcome
                    && *version == SUPERSEDED
                    && change.attempt < Attempt::Retry
                {
                    version.counter = Counter(session.revision);
                }
                Some(outcome)
            }
            SessionLookup::Recorded(_) | SessionLookup::Fenced => Some(Outcome::Fenced),
            SessionLookup::Evicted if change.attempt == Attempt::First && sent.is_none() => None,
            SessionLookup::Evicted | SessionLookup::RetryEvicted => Some(Outcome::Evicted),
            SessionLookup::NotApplied => None,
        }
    }

    fn check_opaque_id(&mut self, change: &Change, sent: Option<PriorProposal>) -> Option<Outcome> {
        if !change.has_opaque_id() {
            return None;
        }
        let earlier =
            self.history.find(change.request).find(|it| is_attempt_of(change, it)).copied();
        if let Some(entry) = earlier {
            // A delayed retry is evaluated again once its refusal is evicted. An evicted write needs
            // no such protection, because a delayed retry of it is answered as unknown.
            if change.attempt > Attempt::First
                && !entry.verdict.is_write()
                && self.history.record_retry(entry)
            {
                self.effect = self.effect.max(Effect::History);
            }
            return Some(self.to_outcome(change, entry, Bytes::new()));
        }
        let (current, history, table) = (&self.register, &self.history, self.register.clients());
        if legacy::is_last_request_of_client(table, change.request) {
            // The client table does not store sums. The current value is this increment's sum only
            // until the next write.
            let verdict = match change.operation {
                Operation::Increment { .. } if current.last_request() == Some(change.request) => {
                    read_integer_value(current).map(|sum| RecordedResult::Added { sum })
                }
                Operation::Increment { .. } | Operation::Program(_) => None,
                _ => Some(RecordedResult::Written),
            };
            return Some(
                verdict.map_or(Outcome::Evicted, |it| change.verdict_to_outcome(it, current)),
            );
        }
        if legacy::is_fenced(table, change.request) || history.is_fenced(change.request) {
            return Some(Outcome::Fenced);
        }
        let has_evicted = history.may_have_evicted(change.request);
        let is_recorded = |write| {
            history.contains_write(write)
                || (legacy::is_last_request_of_client(table, write) && !has_evicted)
        };
        let needs_complete_history = match sent {
            Some(PriorProposal { after }) if change.session.is_none() => {
                !after.is_some_and(is_recorded)
            }
            _ => is_opaque_retry(change),
        };
        (needs_complete_history && (has_evicted || legacy::is_full(table)))
            .then_some(Outcome::Evicted)
    }

    fn to_outcome(&self, change: &Change, entry: Entry, reply: Bytes) -> Outcome {
        match change.operation {
            Operation::Program(_) => {
                Outcome::Computed(RecordedReply { digest: entry.fingerprint, bytes: reply })
            }
            _ => change.verdict_to_outcome(entry.verdict, &self.register),
        }
    }
}

/// Returns whether `entry`, which has the ID of `change`, also has its content. A program's ID is
/// generated by a node, and is never reused.
fn is_attempt_of(change: &Change, entry: &Entry) -> bool {
    matches!(change.operation, Operation::Program(_))
        || entry.fingerprint == change.fingerprint(entry.verdict)
}

/// Returns whether a request with an opaque ID may have an earlier attempt outside its session.
fn is_opaque_retry(change: &Change) -> bool {
    change.attempt == Attempt::Retry
        || (change.attempt == Attempt::Failover && change.session.is_none())
}

#[cfg(test)]
mod tests;
