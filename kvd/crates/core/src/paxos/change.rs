//! The requests that a register accepts, and their results.

use super::entry::RecordedResult;
use super::{Register, SUPERSEDED, UNWRITTEN};
use crate::id::RequestId;
use crate::value::Value;
use crate::version::object::{self, Record, encoding};
use crate::version::vector::{Clock, Dot};
use bytes::Bytes;

/// A client request to read or modify a register.
#[derive(Clone, Debug)]
pub struct Change {
    /// The request ID, shared by all attempts of the request.
    pub request: RequestId,
    /// The session request ID, from protocol level 10. It equals `request` unless the client chose
    /// another kind of ID. In that case, it is shared only by the attempts of one forwarding node.
    pub session: Option<RequestId>,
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
    /// A node recently forwarded the request to another node and received no response.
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
    /// A read-modify-write operation. The proposer runs it on the current value and fills in the output.
    Program(ProgramOutput),
}

/// The effect and the reply of a read-modify-write operation.
#[derive(Clone, Debug, Default)]
pub struct ProgramOutput {
    /// The value or tombstone to store, if any.
    pub record: Option<Record>,
    /// Whether the new value keeps the lease of the current one.
    pub keeps_lease: bool,
    /// The reply for the client, which is never empty.
    pub reply: Bytes,
}

/// The reply of a program, as far as a register has recorded it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct RecordedReply {
    pub(super) digest: u32,
    /// Empty if the reply was not recorded.
    pub(super) bytes: Bytes,
}

impl RecordedReply {
    /// Returns the reply if it was recorded, or if it is among those that this proposer has `computed`.
    pub fn recover(&self, computed: &[Bytes]) -> Option<Bytes> {
        if !self.bytes.is_empty() {
            return Some(self.bytes.clone());
        }
        computed.iter().find(|it| crc32fast::hash(it) == self.digest).cloned()
    }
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
    /// The program ran.
    Computed(RecordedReply),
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
    /// The session's timestamp is in the future, and the key has too many such sessions. This attempt
    /// was not applied.
    TimestampAhead,
}

impl Outcome {
    /// Returns whether the request completed without changing the value. This is true for reads and
    /// failed preconditions.
    pub fn is_decided_without_write(&self) -> bool {
        matches!(self, Self::Read | Self::ConditionFailed | Self::NotANumber)
    }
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
        Self {
            request: RequestId(0),
            session: None,
            attempt,
            condition,
            operation: Operation::Read,
        }
    }

    /// Returns whether the request is a read.
    pub fn is_read(&self) -> bool {
        matches!(self.operation, Operation::Read)
    }

    /// Returns whether the request overwrites or deletes the value regardless of the key's state.
    pub fn replaces_any_value(&self) -> bool {
        self.condition == Condition::None && matches!(self.operation, Operation::Write(_))
    }

    /// Returns whether an expired value must be deleted before the request is applied, because the
    /// result would otherwise depend on that value. An increment replaces an expired value itself.
    pub fn needs_prior_expiry(&self) -> bool {
        match self.operation {
            Operation::Read | Operation::Program(_) => true,
            Operation::Write(_) | Operation::Update(_) => self.condition != Condition::None,
            Operation::Increment { .. } | Operation::Expire(_) => false,
        }
    }

    /// Returns whether the request ID is recorded in the lists of the request history.
    pub(super) fn has_opaque_id(&self) -> bool {
        self.session != Some(self.request)
    }

    /// Returns whether the value that the request writes keeps the lease of the current value.
    pub(super) fn keeps_lease(&self) -> bool {
        matches!(
            self.operation,
            Operation::Increment { .. }
                | Operation::Update(_)
                | Operation::Program(ProgramOutput { keeps_lease: true, .. })
        )
    }

    /// Evaluates a new request against the register. Returns the result and the record to write, if
    /// any. `live` is the current value, unless it has expired.
    pub(super) fn evaluate(
        &self,
        current: &Register,
        live: Option<&Record>,
        checksum: impl Fn(&[u8]) -> u32,
    ) -> (RecordedResult, Option<Record>) {
        if !self.condition.is_satisfied_by(current) {
            return (RecordedResult::ConditionFailed, None);
        }
        match &self.operation {
            Operation::Update(record)
            | Operation::Program(ProgramOutput {
                record: Some(record), keeps_lease: true, ..
            }) => {
                let expires_at_ms = live.unwrap_or(record).expires_at_ms;
                (RecordedResult::Written, Some(Record { expires_at_ms, ..record.clone() }))
            }
            Operation::Write(record)
            | Operation::Expire(record)
            | Operation::Program(ProgramOutput { record: Some(record), .. })
                if record.value.is_some() || current.value().is_some() =>
            {
                (RecordedResult::Written, Some(record.clone()))
            }
            Operation::Read
            | Operation::Write(_)
            | Operation::Expire(_)
            | Operation::Program(_) => (RecordedResult::NothingToDelete, None),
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
                    value_type: Default::default(),
                };
                (RecordedResult::Added { sum }, Some(record))
            }
        }
    }

    /// Converts a result from the request history into the outcome for the client, based on the
    /// register's current state.
    pub(super) fn verdict_to_outcome(
        &self,
        verdict: RecordedResult,
        register: &Register,
    ) -> Outcome {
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
    /// a duplicate. For a program, the hash covers the reply instead.
    pub(super) fn fingerprint(&self, verdict: RecordedResult) -> u32 {
        let mut bytes = match &self.operation {
            Operation::Read => Vec::new(),
            Operation::Program(output) => return crc32fast::hash(&output.reply),
            Operation::Write(record) | Operation::Update(record) | Operation::Expire(record) => {
                let kind = (record.value_type as u8) << 4 | u8::from(record.value.is_some());
                [&[kind][..], &record.checksum.to_be_bytes()].concat()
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
