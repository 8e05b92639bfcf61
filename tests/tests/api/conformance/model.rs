//! A reference model of a single key, based on docs/reference/semantics.md. The model shares no
//! code with kvd.
//!
//! The specification sometimes permits several behaviours. For example, a tombstone may or may not
//! have been collected yet. In such cases the model returns every permitted transition, and the
//! runner keeps the transitions that match the cluster's response.

use super::request::{
    Action, Condition, Context, ObservedWrites, Request, Response, Status, Value, WriteId,
};
use super::spec::Spec;
use super::step::{
    ForeignHeader, GC_AFTER_MS, Keyspace, KeyspaceKind, MAX_TTL_MS, Op, Placement, SHORT_TTL_MS,
    Transport, TtlPolicy,
};
use bytes::Bytes;
use proto::v1::Consistency;
use std::ops::RangeInclusive;

/// The error codes for an unsupported option or operation.
const UNSUPPORTED_ERROR_CODES: [&str; 2] = ["ARGUMENT_INVALID", "USAGE"];

/// The maximum length, in characters, of the causal context of a key that has a single value.
const CONTEXT_CHARS_MAX: usize = 511;

/// A request ID, paired with the index of an item within that request.
type RequestId = (u128, usize);

#[derive(Clone, PartialEq, Debug)]
struct Version {
    write: WriteId,
    bytes: Bytes,
    /// The range of possible expiry times. The range narrows to a single time once the cluster has
    /// reported it. `0..=0` means that the value never expires.
    expires_at_ms: RangeInclusive<u64>,
    /// The range of possible TTLs. A restored value keeps its remaining TTL, which is not known
    /// exactly.
    ttl_ms: RangeInclusive<u64>,
    request: Option<RequestId>,
    /// The value's dot, which is unknown until the cluster first reports it.
    dot: Option<(u64, u64)>,
    /// Whether a bulk command may have skipped writing this value because the key already held an
    /// identical one.
    may_be_kept: bool,
    /// The components that sum to a counter's value in a siblings keyspace: increments, and any
    /// numeric values that were merged into the counter. Empty if this value is not a counter in a
    /// siblings keyspace.
    parts: Vec<CounterPart>,
}

#[derive(Clone, PartialEq, Debug)]
struct CounterPart {
    write: WriteId,
    amount: i64,
    /// The request ID of the put that wrote this component. Set only for a plain numeric value that
    /// was later merged into the counter.
    request: Option<RequestId>,
    is_from_put: bool,
}

impl Version {
    fn is_counter(&self) -> bool {
        !self.parts.is_empty()
    }

    /// Returns the components that this value would contribute if it were merged into a counter, or
    /// `None` if the value is not numeric.
    fn as_parts(&self) -> Option<Vec<CounterPart>> {
        match self.is_counter() {
            true => Some(self.parts.clone()),
            false => Some(vec![CounterPart {
                write: self.write,
                amount: parse_integer(&self.bytes)?,
                request: self.request,
                is_from_put: true,
            }]),
        }
    }

    /// Returns a counter value that is the sum of `parts` and has the same expiry as `self`.
    fn with_parts(&self, parts: Vec<CounterPart>) -> Self {
        let bytes = parts.iter().map(|part| part.amount).sum::<i64>().to_string().into();
        Self { bytes, parts, dot: None, request: None, ..self.clone() }
    }

    /// Returns the IDs of the writes that produced this value. A client that reads the value
    /// observes these writes.
    fn writes(&self) -> Vec<WriteId> {
        match self.is_counter() {
            true => self.parts.iter().map(|part| part.write).collect(),
            false => vec![self.write],
        }
    }

    /// Returns the portion of this value that survives an overwrite whose causal context covers the
    /// writes in `seen`. Returns `None` if the overwrite replaces the whole value.
    fn without_observed_writes(&self, seen: &ObservedWrites) -> Option<Self> {
        if !self.writes().iter().any(|write| seen.values.contains(write)) {
            return Some(self.clone());
        }
        let mut parts = self.parts.clone();
        parts.retain(|part| !seen.values.contains(&part.write));
        (!parts.is_empty()).then(|| self.with_parts(parts))
    }

    /// Merges this value with `other`, keeping the later of the two expiry times.
    fn merge_with(self, other: Self) -> Self {
        let later = |a: &RangeInclusive<u64>, b: &RangeInclusive<u64>| match (a.end(), b.end()) {
            (0, _) | (_, 0) => 0..=0,
            _ => *a.start().max(b.start())..=*a.end().max(b.end()),
        };
        let expires_at_ms = later(&self.expires_at_ms, &other.expires_at_ms);
        Self { expires_at_ms, ttl_ms: later(&self.ttl_ms, &other.ttl_ms), dot: None, ..self }
    }
}

#[derive(Clone, PartialEq, Debug)]
enum WriteOutcome {
    Written(WriteId, Option<i64>),
    NothingToDelete,
    Rejected(&'static str),
}

/// One possible state of a key.
#[derive(Clone, Default, PartialEq, Debug)]
pub(crate) struct KeyState {
    values: Vec<Version>,
    last_write: WriteId,
    /// The revision of the last write, or `None` until the cluster has reported it.
    revision: Option<u64>,
    revision_max: u64,
    history: Vec<(RequestId, WriteOutcome)>,
    /// Whether the key has no stored record, either because it was never written or because its
    /// tombstone was garbage-collected.
    is_blank: bool,
    has_collected_writes: bool,
    last_write_ms: u64,
    /// The causal context that a get of this key returns.
    etag: Bytes,
}

/// A response that the specification permits for one request item.
#[derive(Clone, Default, Debug)]
pub(crate) struct ExpectedResponse {
    status: Status,
    /// Whether the response contains the key's values.
    is_read: bool,
    sum: Option<i64>,
    revision: ExpectedRevision,
    /// The writes covered by the causal context in the response, or `None` if the model does not
    /// track them.
    pub(crate) seen: Option<ObservedWrites>,
}

#[derive(Clone, Copy, Default, Debug)]
enum ExpectedRevision {
    #[default]
    Unspecified,
    OfLastWrite,
    None,
}

/// A single item of an executed request, with the information that the model needs to evaluate it.
pub(crate) struct ExecutedItem<'a> {
    pub(crate) spec: &'a Spec,
    pub(crate) keyspace: &'a Keyspace,
    pub(crate) request: &'a Request,
    pub(crate) index: usize,
    pub(crate) write: WriteId,
    /// The interval from sending the request to receiving the response, in Unix milliseconds.
    pub(crate) times: RangeInclusive<u64>,
}

type Transition = (ExpectedResponse, KeyState);

impl ExecutedItem<'_> {
    fn action(&self) -> &Action {
        &self.request.items[self.index].action
    }

    fn condition(&self) -> Option<&Condition> {
        self.request.condition.as_ref().filter(|_| self.index == 0)
    }

    /// Returns the causal context for this request item. If the request has a write condition, the
    /// condition takes precedence over the request's context.
    fn context(&self) -> Option<&Context> {
        self.request.context.as_ref().filter(|_| self.index == 0 && self.condition().is_none())
    }

    fn id(&self) -> Option<RequestId> {
        let index = if self.request.op.is_batch() { self.index + 1 } else { 0 };
        self.request.id.map(|id| (id, index))
    }

    fn ttl_ms(&self) -> u64 {
        self.request.ttl_ms.unwrap_or(self.keyspace.default_ttl_ms())
    }

    fn build_version(&self, bytes: &Bytes, ttl_ms: u64) -> Version {
        let expires_at_ms = match ttl_ms {
            0 => 0..=0,
            _ => self.times.start() + ttl_ms..=self.times.end() + ttl_ms,
        };
        Version {
            write: self.write,
            bytes: bytes.clone(),
            expires_at_ms,
            ttl_ms: ttl_ms..=ttl_ms,
            request: self.id(),
            dot: None,
            may_be_kept: false,
            parts: Vec::new(),
        }
    }

    /// Validates the request without regard to the key's state, and returns the error code of each
    /// violation.
    fn validation_errors(&self) -> Vec<&'static str> {
        let Self { spec, keyspace, request, .. } = self;
        let (op, is_http) = (request.op, request.transport == Transport::Http);
        let is_write = !matches!(self.action(), Action::Read);
        // A gRPC batch carries its options in each item.
        let is_whole = !op.is_batch() || is_http || self.index == 0;
        let accepts = |option: &_| spec.accepts(op, *option, request.transport, keyspace.kind);
        let rejects_consistency = match (keyspace.placement, request.consistency) {
            (Placement::Global, Consistency::Each) => !matches!(op, Op::Backup | Op::Restore),
            (Placement::Global, consistency) => consistency != Consistency::Unspecified,
            (Placement::Regional, Consistency::Local) => {
                op == Op::Touch && keyspace.ttl == TtlPolicy::Max
            }
            _ => false,
        };
        let is_redis_touch = op == Op::Touch && request.transport == Transport::Redis;
        let is_unsupported = !(spec.allows(op, keyspace) || is_redis_touch)
            || rejects_consistency
            || (op == Op::Touch && request.ttl_ms.is_none() && self.ttl_ms() == 0)
            || (is_whole && !request.options.iter().all(accepts))
            || (is_write && matches!(self.condition(), Some(Condition::Changed(_))))
            || (request.header == Some(ForeignHeader::ContentRange)
                && !matches!(op, Op::Get | Op::Head | Op::List))
            || (is_write
                && request.strict == Some(false)
                && keyspace.kind == KeyspaceKind::Linearizable)
            || (is_write
                && !matches!(self.action(), Action::Delete)
                && keyspace.ttl == TtlPolicy::Max
                && !(1..=MAX_TTL_MS).contains(&self.ttl_ms()));
        let mut codes = if is_unsupported { UNSUPPORTED_ERROR_CODES.to_vec() } else { Vec::new() };
        if (request.r > Some(3) && (is_http || !is_write)) || (request.w > Some(3) && is_write) {
            codes.push("QUORUM_INVALID");
        }
        if self.context().is_some_and(|it| it.key != request.items[0].key) {
            codes.push("CONTEXT_MISMATCH");
        }
        codes
    }
}

impl KeyState {
    /// Returns the state after a truncation, which keeps only the lower bound on the next revision.
    pub(crate) fn truncated(&self, now_ms: u64) -> Self {
        Self { revision_max: self.revision_max, ..Self::new(now_ms) }
    }

    pub(crate) fn new(now_ms: u64) -> Self {
        Self { is_blank: true, last_write_ms: now_ms, ..Self::default() }
    }

    pub(crate) fn has_value(&self) -> bool {
        !self.values.is_empty()
    }

    pub(crate) fn has_short_lived_value(&self) -> bool {
        self.values.iter().any(|version| *version.ttl_ms.end() == SHORT_TTL_MS)
    }

    /// Returns the values that a get of this key would return. Concurrent empty values are
    /// collapsed into one.
    fn visible_values(&self) -> Vec<Version> {
        let (empty, others): (Vec<_>, Vec<_>) =
            self.values.iter().cloned().partition(|version| version.bytes.is_empty());
        others.into_iter().chain(empty.into_iter().reduce(Version::merge_with)).collect()
    }

    /// Returns the maximum length, in characters, of a causal context for this key.
    pub(crate) fn context_chars_max(&self) -> usize {
        CONTEXT_CHARS_MAX * self.values.len().max(1)
    }

    /// Returns the values and expiry times that a dump or backup of this key must contain.
    pub(crate) fn snapshot(&self) -> Vec<(Bytes, u64)> {
        self.visible_values()
            .iter()
            .map(|it| (it.bytes.clone(), *it.expires_at_ms.start()))
            .collect()
    }

    /// Returns the writes that a client observes by reading the key.
    pub(crate) fn observed_writes(&self) -> ObservedWrites {
        let values = self.values.iter().flat_map(Version::writes).collect();
        ObservedWrites { values, version: Some(self.last_write) }
    }

    /// Removes the values whose TTL is `SHORT_TTL_MS`, to model their expiry.
    pub(crate) fn expire_short_lived_values(&mut self) {
        self.values.retain(|version| *version.ttl_ms.end() != SHORT_TTL_MS);
        (self.last_write, self.revision) = (self.last_write + 1, None);
    }

    /// Returns every permitted response to `call`, each paired with the resulting state.
    pub(crate) fn transitions(&self, call: &ExecutedItem) -> Vec<Transition> {
        let mut all = self.apply(call);
        if !self.has_value() && call.times.end() - self.last_write_ms >= GC_AFTER_MS {
            let has_collected_writes = self.has_collected_writes || !self.is_blank;
            let collected =
                Self { history: Vec::new(), is_blank: true, has_collected_writes, ..self.clone() };
            all.extend(collected.apply(call));
        }
        all
    }

    fn apply(&self, call: &ExecutedItem) -> Vec<Transition> {
        let mut codes = call.validation_errors();
        let is_redis = call.request.transport == Transport::Redis;
        let valid = match call.action() {
            Action::Read => vec![self.read(call)],
            Action::Touch if is_redis => vec![self.touch_through_redis(call)],
            // Unlike other deletes, `DEL` reports whether the key existed.
            Action::Delete if is_redis && !self.has_value() => vec![self.reject("KEY_UNKNOWN")],
            Action::Touch => vec![self.touch(call)],
            Action::AddMember => self.add_set_member(call),
            Action::RemoveMember | Action::DeleteListed if self.has_value() => {
                vec![self.replace_values(call, Vec::new())]
            }
            Action::RemoveMember | Action::DeleteListed => vec![self.no_op_transition()],
            Action::Load(bytes) => {
                // A load may skip a value that has the same expiry. A TTL, including the keyspace's
                // default, always produces a new expiry time.
                let is_same = |it: &Version| it.bytes == bytes && it.expires_at_ms == (0..=0);
                let has_same = matches!(&self.visible_values()[..], [only] if is_same(only));
                let kept = (has_same && call.ttl_ms() == 0).then(|| self.no_op_transition());
                let loaded =
                    self.replace_values(call, vec![call.build_version(bytes, call.ttl_ms())]);
                kept.into_iter().chain([loaded]).collect()
            }
            Action::Restore(saved) => self.restore(call, saved),
            _ if call.keyspace.kind == KeyspaceKind::Linearizable => self.write_register(call),
            Action::Add(by) => vec![self.add_to_counter(call, *by)],
            Action::Put(_) | Action::Delete => vec![self.write_siblings(call)],
        };
        if codes.is_empty() {
            return valid;
        }
        for (expected, _) in &valid {
            if let Status::Rejected(more) = &expected.status {
                codes.extend(more);
            }
        }
        // These clients leave the options to the server, and send nothing if there is nothing to
        // write.
        let may_skip = (call.request.transport == Transport::Kvctl
            || call.request.op == Op::PrefixDelete)
            && (call.request.w.is_some() || call.request.strict.is_some());
        let skipped = valid.iter().any(|(_, next)| may_skip && next.values == self.values);
        let rejected = (
            ExpectedResponse { status: Status::Rejected(codes), ..ExpectedResponse::default() },
            self.clone(),
        );
        skipped.then(|| self.no_op_transition()).into_iter().chain([rejected]).collect()
    }

    fn no_op_transition(&self) -> Transition {
        (ExpectedResponse::default(), self.clone())
    }

    fn respond_with(&self, status: Status) -> Transition {
        (ExpectedResponse { status, ..ExpectedResponse::default() }, self.clone())
    }

    fn reject(&self, code: &'static str) -> Transition {
        self.respond_with(Status::Rejected(vec![code]))
    }

    /// Returns the transition for a write that replaces all of the key's values with `values`.
    fn replace_values(&self, call: &ExecutedItem, values: Vec<Version>) -> Transition {
        let next = Self {
            values,
            last_write: call.write,
            revision: None,
            is_blank: false,
            last_write_ms: *call.times.start(),
            ..self.clone()
        };
        let revision = match call.keyspace.kind {
            KeyspaceKind::Linearizable => ExpectedRevision::OfLastWrite,
            _ => ExpectedRevision::None,
        };
        (ExpectedResponse { revision, ..ExpectedResponse::default() }, next)
    }

    fn read(&self, call: &ExecutedItem) -> Transition {
        let is_current = |context: &Context| context.bytes == self.etag;
        match call.condition().filter(|_| self.visible_values().len() == 1) {
            Some(Condition::Absent) => self.respond_with(Status::NotModified),
            Some(Condition::Changed(tag)) if is_current(tag) => {
                self.respond_with(Status::NotModified)
            }
            Some(Condition::Unchanged(tags)) if !tags.iter().any(is_current) => {
                self.reject("CONDITION_FAILED")
            }
            _ => {
                let seen = Some(self.observed_writes());
                (
                    ExpectedResponse { is_read: true, seen, ..ExpectedResponse::default() },
                    self.clone(),
                )
            }
        }
    }

    /// Models a touch (TTL refresh). A touch changes only the expiry time, so a causal context
    /// obtained before the touch still covers the value.
    fn touch(&self, call: &ExecutedItem) -> Transition {
        let Version { expires_at_ms, ttl_ms, .. } =
            call.build_version(&Bytes::new(), call.ttl_ms());
        let touched = |version: &Version| Version {
            expires_at_ms: expires_at_ms.clone(),
            ttl_ms: ttl_ms.clone(),
            ..version.clone()
        };
        match self.visible_values().len() {
            0 => self.reject("KEY_UNKNOWN"),
            1 => self.replace_values(call, self.values.iter().map(touched).collect()),
            _ => self.reject("TOO_MANY_SIBLINGS"),
        }
    }

    /// Models a change of TTL as in docs/reference/redis.md. A linearizable keyspace writes the value
    /// again.
    fn touch_through_redis(&self, call: &ExecutedItem) -> Transition {
        match &self.values[..] {
            [only] if call.ttl_ms() == 0 && only.expires_at_ms == (0..=0) => {
                self.no_op_transition()
            }
            [only] if call.keyspace.kind == KeyspaceKind::Linearizable => {
                self.replace_values(call, vec![call.build_version(&only.bytes, call.ttl_ms())])
            }
            _ => self.touch(call),
        }
    }

    fn add_set_member(&self, call: &ExecutedItem) -> Vec<Transition> {
        if self.values.iter().any(|it| !it.bytes.is_empty()) {
            return vec![self.reject("VALUE_EXISTS")];
        }
        let added =
            self.replace_values(call, vec![call.build_version(&Bytes::new(), call.ttl_ms())]);
        let never_expires = |it: &Version| it.expires_at_ms == (0..=0);
        let is_same = call.ttl_ms() == 0 && self.values.iter().any(never_expires);
        is_same.then(|| self.no_op_transition()).into_iter().chain([added]).collect()
    }

    /// Models a restore. kvctl converts each saved expiry time to a TTL, which the node converts
    /// back when the request arrives. The restored expiry time may therefore be later than the
    /// saved one by up to the duration of the command.
    fn restore(&self, call: &ExecutedItem, saved: &[(Bytes, u64)]) -> Vec<Transition> {
        let drift_ms = call.times.end() - call.times.start();
        let version = |(offset, (bytes, at_ms)): (usize, &(Bytes, u64))| Version {
            write: call.write + offset,
            expires_at_ms: if *at_ms == 0 { 0..=0 } else { *at_ms..=at_ms + drift_ms },
            ttl_ms: at_ms.saturating_sub(*call.times.end())
                ..=at_ms.saturating_sub(*call.times.start()),
            may_be_kept: true,
            ..call.build_version(bytes, 0)
        };
        let restored = self.replace_values(call, saved.iter().enumerate().map(version).collect());
        // A value that an earlier restore wrote has already drifted.
        let is_close = |a: u64, b: u64| (a == 0) == (b == 0) && a.abs_diff(b) <= 60_000;
        let is_same = |a: &(Bytes, u64), b: &(Bytes, u64)| a.0 == b.0 && is_close(a.1, b.1);
        let kept = find_matching(&self.snapshot(), saved, is_same).map(|_| self.no_op_transition());
        kept.into_iter().chain([restored]).collect()
    }

    /// Models a put or delete in a siblings or LWW keyspace.
    fn write_siblings(&self, call: &ExecutedItem) -> Transition {
        let is_put = matches!(call.action(), Action::Put(_));
        let mut seen = match call.context() {
            _ if call.keyspace.kind == KeyspaceKind::Newest => self.observed_writes(),
            None => self.observed_writes(),
            Some(empty)
                if empty.bytes.is_empty()
                    && !is_put
                    && call.request.transport != Transport::Http =>
            {
                // A blind delete removes everything, but its client has still seen nothing.
                let (expected, next) = self.replace_values(call, Vec::new());
                return (
                    ExpectedResponse { seen: Some(ObservedWrites::default()), ..expected },
                    next,
                );
            }
            Some(context) => context.seen.clone(),
        };
        let is_earlier_attempt = |request: Option<_>| request.is_some() && request == call.id();
        let earlier = self.values.iter().find(|it| is_earlier_attempt(it.request));
        let mut parts = self.values.iter().flat_map(|it| &it.parts);
        let adopted = parts.find(|part| is_earlier_attempt(part.request));
        let earlier = earlier.map(|it| it.write).or(adopted.map(|it| it.write));
        if let Some(earlier) = earlier.filter(|_| call.keyspace.kind == KeyspaceKind::Siblings) {
            // The put replaces nothing, so its context covers no other value or increment.
            seen.values = [earlier].into();
            let expected = ExpectedResponse { seen: Some(seen), ..ExpectedResponse::default() };
            return (expected, self.clone());
        }
        let mut values: Vec<_> =
            self.values.iter().filter_map(|it| it.without_observed_writes(&seen)).collect();
        if let Action::Put(bytes) = call.action() {
            values.push(call.build_version(bytes, call.ttl_ms()));
            seen.values.insert(call.write);
        } else if !self.has_value() {
            return (
                ExpectedResponse { seen: Some(seen), ..ExpectedResponse::default() },
                self.clone(),
            );
        }
        let (expected, next) = self.replace_values(call, values);
        (ExpectedResponse { seen: Some(seen), ..expected }, next)
    }

    fn sum(&self) -> Option<i64> {
        self.values.iter().map(|version| parse_integer(&version.bytes)).sum()
    }

    fn recorded_outcome(&self, call: &ExecutedItem) -> Option<&WriteOutcome> {
        self.history.iter().find(|(id, _)| Some(*id) == call.id()).map(|(_, outcome)| outcome)
    }

    fn record_outcome(&mut self, call: &ExecutedItem, outcome: WriteOutcome) {
        self.history.extend(call.id().map(|id| (id, outcome)));
    }

    /// Models an increment in a siblings keyspace. The increment merges the existing values into one
    /// counter, unless several of them started as puts. The request's TTL applies only if the key has no values.
    fn add_to_counter(&self, call: &ExecutedItem, by: i64) -> Transition {
        let parts: Option<Vec<_>> = self.values.iter().map(Version::as_parts).collect();
        let puts = parts.iter().flatten().flatten().filter(|part| part.is_from_put).count();
        if self.recorded_outcome(call).is_some() {
            // With conflicting values, a retry reports only the counter.
            let counters = self.values.iter().filter(|version| version.is_counter());
            let counted = counters.map(|version| parse_integer(&version.bytes)).sum();
            let sum = if puts > 1 { counted } else { self.sum() };
            return (ExpectedResponse { sum, ..ExpectedResponse::default() }, self.clone());
        }
        let Some(parts) = parts else { return self.reject("NOT_A_NUMBER") };
        if puts > 1 {
            return self.reject("TOO_MANY_SIBLINGS");
        }
        let existing = self.values.iter().cloned().reduce(Version::merge_with);
        let counter = existing.unwrap_or_else(|| call.build_version(&Bytes::new(), call.ttl_ms()));
        let increment =
            CounterPart { write: call.write, amount: by, request: None, is_from_put: false };
        let counter = counter.with_parts([parts.concat(), vec![increment]].concat());
        let (expected, mut next) = self.replace_values(call, vec![counter]);
        next.record_outcome(call, WriteOutcome::Written(call.write, None));
        (ExpectedResponse { sum: next.sum(), seen: Some(next.observed_writes()), ..expected }, next)
    }

    /// Models a put, delete or increment in a linearizable keyspace.
    fn write_register(&self, call: &ExecutedItem) -> Vec<Transition> {
        if let Some(outcome) = self.recorded_outcome(call) {
            return vec![self.respond_with_outcome(outcome)];
        }
        let unknown = self.respond_with(Status::Unknown);
        let is_retry = call.request.is_retry;
        let is_fenced = self.history.iter().any(|(later, _)| supersedes(*later, call.id()));
        if is_fenced || (is_retry && self.has_collected_writes) {
            return vec![unknown];
        }
        let (outcome, mut next) = self.evaluate_register_write(call);
        next.record_outcome(call, outcome.clone());
        // The server may not be able to rule out that this key's tombstone was collected.
        is_retry
            .then_some(unknown)
            .into_iter()
            .chain([next.respond_with_outcome(&outcome)])
            .collect()
    }

    fn evaluate_register_write(&self, call: &ExecutedItem) -> (WriteOutcome, Self) {
        let matches = |context: &Context| match &context.seen {
            _ if context.bytes.is_empty() => self.is_blank,
            ObservedWrites { version: None, .. } => false,
            ObservedWrites { version, values } => {
                *version == Some(self.last_write) || (self.is_blank && values.is_empty())
            }
        };
        let holds = match (call.condition(), call.context()) {
            (Some(Condition::Absent), _) => !self.has_value(),
            (Some(Condition::Present), _) => self.has_value(),
            (Some(Condition::Unchanged(contexts)), _) => contexts.iter().any(matches),
            (None, Some(it)) if !it.bytes.is_empty() => matches(it),
            (None, Some(it)) if call.request.transport == Transport::Http => matches(it),
            _ => true,
        };
        let written = |values, sum| {
            (WriteOutcome::Written(call.write, sum), self.replace_values(call, values).1)
        };
        match (call.action(), self.sum()) {
            _ if !holds => (WriteOutcome::Rejected("CONDITION_FAILED"), self.clone()),
            (Action::Put(bytes), _) => {
                written(vec![call.build_version(bytes, call.ttl_ms())], None)
            }
            (Action::Add(_), None) => (WriteOutcome::Rejected("NOT_A_NUMBER"), self.clone()),
            (Action::Add(by), Some(number)) => {
                let sum = number + by;
                let mut counter = call.build_version(&sum.to_string().into(), call.ttl_ms());
                if let Some(Version { expires_at_ms, ttl_ms, .. }) = self.values.first().cloned() {
                    counter = Version { expires_at_ms, ttl_ms, ..counter };
                }
                written(vec![counter], Some(sum))
            }
            _ if self.has_value() => written(Vec::new(), None),
            _ => (WriteOutcome::NothingToDelete, self.clone()),
        }
    }

    /// Returns the transition that reports `outcome` to the client. The same transition applies to
    /// first attempts and to retries.
    fn respond_with_outcome(&self, outcome: &WriteOutcome) -> Transition {
        let (sum, revision, seen) = match *outcome {
            WriteOutcome::Rejected(code) => return self.reject(code),
            WriteOutcome::Written(write, sum) if write == self.last_write => {
                (sum, ExpectedRevision::OfLastWrite, self.observed_writes())
            }
            WriteOutcome::Written(_, sum) => {
                (sum, ExpectedRevision::None, ObservedWrites::default())
            }
            WriteOutcome::NothingToDelete if self.has_value() => {
                (None, ExpectedRevision::None, ObservedWrites::default())
            }
            WriteOutcome::NothingToDelete => {
                (None, ExpectedRevision::Unspecified, self.observed_writes())
            }
        };
        (
            ExpectedResponse { sum, revision, seen: Some(seen), ..ExpectedResponse::default() },
            self.clone(),
        )
    }

    /// Returns whether the response `actual` matches `expected`. Also records server-assigned
    /// details from the response, such as the revision. Call this method on the key state that
    /// results from the transition.
    pub(crate) fn accepts(
        &mut self,
        kind: KeyspaceKind,
        expected: &ExpectedResponse,
        actual: &Response,
    ) -> bool {
        match (&expected.status, &actual.status) {
            (Status::Rejected(allowed), Status::Rejected(codes)) => {
                return codes.iter().any(|code| allowed.contains(code));
            }
            (Status::Ok, Status::Ok) => {}
            (expected, actual) => return expected == actual,
        }
        if expected.is_read {
            return self.match_values(kind, actual).is_some();
        }
        let is_revision_right = match (expected.revision, actual.revision) {
            (ExpectedRevision::Unspecified, _) | (_, None) => true,
            (ExpectedRevision::None, Some(revision)) => revision == 0,
            (ExpectedRevision::OfLastWrite, Some(revision)) => self.accepts_revision(revision),
        };
        is_revision_right
            && expected.sum.is_none_or(|sum| actual.sum == Some(sum))
            && actual
                .siblings
                .is_none_or(|count| count.max(1) == self.visible_values().len().max(1) as u64)
    }

    fn accepts_revision(&mut self, revision: u64) -> bool {
        let is_right = self.revision.map_or(revision > self.revision_max, |it| it == revision);
        (self.revision, self.revision_max) = (Some(revision), revision);
        is_right
    }

    /// Matches the key's expected values against the values in `actual`. Returns the index of each
    /// expected value in the response, or `None` if the values do not match.
    fn match_values(&mut self, kind: KeyspaceKind, actual: &Response) -> Option<Vec<usize>> {
        let visible = self.visible_values();
        if actual.is_lower_bound {
            return (visible.len() >= actual.values.len()).then(Vec::new);
        }
        let fits = |version: &Version, value: &Value| {
            value.bytes.as_ref().is_none_or(|bytes| *bytes == version.bytes)
                && value.size.is_none_or(|size| size == version.bytes.len() as u64)
                && value.expires_at_ms.is_none_or(|at| version.expires_at_ms.contains(&at))
                && value.dot.zip(version.dot).is_none_or(|(actual, known)| actual == known)
                // A restore may bring a counter back as a counter or as a number.
                && value.is_counter.is_none_or(|is_counter| {
                    is_counter == version.is_counter() || (version.may_be_kept && version.dot.is_none())
                })
        };
        let order = find_matching(&visible, &actual.values, fits)?;
        let mut revisions = actual.values.iter().filter_map(|value| value.revision);
        let is_right = |revision| match kind {
            KeyspaceKind::Linearizable => self.accepts_revision(revision),
            _ => revision == 0,
        };
        revisions.all(is_right).then_some(order)
    }

    /// Returns whether this key state matches `actual`, the result of reading all replicas. If they
    /// match, updates the state with the exact expiry times and dots.
    pub(crate) fn verify_against_replicas(
        &mut self,
        kind: KeyspaceKind,
        before: &Self,
        actual: &Response,
    ) -> bool {
        let Some(order) = self.match_values(kind, actual) else { return false };
        let (mut empty, mut others): (Vec<_>, Vec<_>) =
            self.values.drain(..).partition(|version| version.bytes.is_empty());
        if empty.len() > 1 {
            narrow_expiry_ranges(
                &mut empty,
                actual.values[order[others.len()]].expires_at_ms.unwrap(),
            );
        } else {
            others.append(&mut empty);
        }
        for (version, at) in others.iter_mut().zip(order) {
            let Value { dot, expires_at_ms, is_counter, .. } = actual.values[at];
            let old = before.values.iter().find(|old| old.dot == dot);
            match old.filter(|_| version.dot.is_none() && !version.is_counter()) {
                Some(old) if version.may_be_kept => *version = old.clone(),
                // The write was acknowledged, but the old value is still there.
                Some(_) => return false,
                None if is_counter == Some(true) => {
                    version.parts = version.as_parts().unwrap_or_default();
                }
                None => {}
            }
            let expires_at_ms = expires_at_ms.unwrap();
            (version.dot, version.expires_at_ms) = (dot, expires_at_ms..=expires_at_ms);
            version.may_be_kept = false;
        }
        self.values = [others, empty].concat();
        self.etag = actual.context.clone().unwrap();
        true
    }
}

/// Narrows the expiry ranges of concurrent empty values. The server returns such values as a single
/// value and reports only their latest expiry time, `latest_ms`.
fn narrow_expiry_ranges(versions: &mut [Version], latest_ms: u64) {
    let candidates = versions.iter().filter(|it| it.expires_at_ms.contains(&latest_ms)).count();
    for Version { expires_at_ms, .. } in versions {
        if expires_at_ms.contains(&latest_ms) {
            *expires_at_ms =
                if candidates == 1 { latest_ms } else { *expires_at_ms.start() }..=latest_ms;
        }
    }
}

fn parse_integer(bytes: &[u8]) -> Option<i64> {
    str::from_utf8(bytes).ok()?.parse().ok()
}

/// Returns whether the request ID `later` supersedes `earlier`. This is the case if both have the
/// same client ID and `later` has the higher sequence number.
fn supersedes((later, later_item): RequestId, earlier: Option<RequestId>) -> bool {
    let Some((earlier, item)) = earlier else { return false };
    let digits = format!("{earlier:032x}").into_bytes();
    let is_uuid_v7 = digits[12] == b'7' && b"89ab".contains(&digits[16]);
    (later_item, item) == (0, 0) && later >> 64 == earlier >> 64 && later > earlier && !is_uuid_v7
}

/// Finds a one-to-one matching between `left` and `right` in which every pair satisfies `fits`.
/// Returns the index in `right` for each element of `left`.
fn find_matching<A, B>(
    left: &[A],
    right: &[B],
    fits: impl Fn(&A, &B) -> bool,
) -> Option<Vec<usize>> {
    fn extend_matching(
        order: &mut Vec<usize>,
        size: usize,
        fits: &dyn Fn(usize, usize) -> bool,
    ) -> bool {
        order.len() == size
            || (0..size).any(|next| {
                if order.contains(&next) || !fits(order.len(), next) {
                    return false;
                }
                order.push(next);
                extend_matching(order, size, fits) || order.pop().is_none()
            })
    }
    let mut order = Vec::new();
    let fits = |a: usize, b: usize| fits(&left[a], &right[b]);
    (left.len() == right.len() && extend_matching(&mut order, left.len(), &fits)).then_some(order)
}
