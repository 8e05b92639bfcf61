//! Types that represent a client write (put, delete, add or touch), both as received and after
//! validation.

use super::ttl::resolve_ttl_ms;
use bytes::Bytes;
use kvd_cluster::node::lane::Lane;
use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::{Cluster, KnownLayouts, Locality, Node, compute_deadline};
use kvd_cluster::replica::corrupt;
use kvd_cluster::replica::selection::rank_node;
use kvd_core::id::{RequestId, Uid};
use kvd_core::key::Key;
use kvd_core::membership::feature::Feature;
use kvd_core::placement::layout::{ConflictPolicy, Keyspace, Mode};
use kvd_core::placement::preference::{self, ReplicaSets};
use kvd_core::placement::region::Consistency;
use kvd_core::quorum::forward::attempt_lifetime;
use kvd_core::quorum::route::{self, WriteRouting};
use kvd_core::quorum::sizes::Quorum;
use kvd_core::quorum::write::{Fallbacks, WriteSpec};
use kvd_core::value::{Codec, Value};
use kvd_core::version::object::{
    AttemptTag, ForwardingId, Rank, RankRange, Record, WriteAction, WriteIntent,
};
use kvd_net::errors::{self, Failure, UnmetQuorum};
use kvd_net::listener::window::WriteWindow;
use kvd_runtime::clock;
use kvd_storage::record::compute_value_checksum;
use proto::v1::{
    AddRequest, CoordinateCall, DeleteRequest, Outcome, ProgramCall, PutRequest, ReplicaAnswer,
    TouchRequest, WriteAttempt, coordinate_call, replica_answer,
};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The highest minimum rank that a client may request. It leaves room to outrank the write.
const MIN_RANK_MAX: u64 = u64::MAX / 2;

/// The sender of a write.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Origin {
    /// A client. This node chooses what the write replaces, and may forward or retry it.
    Client,
    /// A node that forwarded the write. It is not forwarded again, because two nodes that disagree about
    /// the key's replicas would form a loop.
    Peer,
}

/// The circumstances in which a write reached this node.
#[derive(Clone, Copy)]
pub(crate) struct Arrival {
    pub(crate) origin: Origin,
    pub(crate) precedence: Precedence,
    /// The start of the write's timeout.
    pub(crate) started: Instant,
}

impl Arrival {
    pub(crate) fn from_client(window: WriteWindow, started: Instant) -> Self {
        Self { origin: Origin::Client, precedence: Precedence::now(window), started }
    }
}

/// The ordering of a write relative to its own earlier attempts and, in a last-write-wins keyspace,
/// to other writes to the same key.
#[derive(Clone, Copy, Default)]
pub(crate) struct Precedence {
    /// The write's sort key for last-write-wins conflict resolution, or 0 if it has none. The
    /// highest rank wins.
    rank: u64,
    /// Whether `rank` is known to exceed the rank of every earlier write to the key. If true, any
    /// write with a higher rank must have happened later.
    is_above: bool,
    pub(crate) attempt: ForwardAttempt,
    /// Limits when the rank or the replaced versions may be chosen. Except for a touch, the node that
    /// received the client's request makes that choice.
    pub(crate) window: WriteWindow,
}

/// Identifies one attempt to forward a write.
#[derive(Clone, Copy, Default)]
pub(crate) struct ForwardAttempt {
    /// The ID shared by all attempts, or `None` if the write has not been forwarded.
    pub(crate) id: Option<ForwardingId>,
    /// Whether an earlier attempt may have been applied.
    pub(crate) is_retry: bool,
    /// Whether every replica has failed to coordinate the write, so that a fallback may.
    pub(crate) bypasses_replicas: bool,
    /// The session request ID shared by all attempts of a linearizable write.
    pub(crate) session: Option<RequestId>,
}

impl Precedence {
    /// Returns the last-write-wins precedence for a new write, based on the current time.
    pub(crate) fn now(window: WriteWindow) -> Self {
        Self { rank: Rank::now(clock::now_ms(), None).0, window, ..Self::default() }
    }

    pub(crate) fn rank(self) -> Rank {
        Rank(self.rank)
    }

    pub(crate) fn at_least(self, rank: Rank) -> Self {
        Self { rank: self.rank.max(rank.0), ..self }
    }

    /// Returns whether the write has no last-write-wins rank.
    pub(crate) fn is_unranked(self) -> bool {
        self.rank == 0
    }

    /// Returns a precedence greater than `rank`. Used to retry a write that lost to a stored value
    /// with that rank.
    pub(crate) fn above(rank: Rank) -> Self {
        Self { rank: Rank::now(clock::now_ms(), Some(rank)).0, is_above: true, ..Self::default() }
    }

    /// Returns a precedence immediately above `rank`, so that the write supersedes the value with
    /// that rank but not any later write.
    pub(crate) fn just_above(rank: Option<Rank>) -> Self {
        Self {
            rank: rank.map_or(0, |rank| rank.0.saturating_add(1)),
            is_above: true,
            ..Self::default()
        }
    }
}

/// A client's write request, before validation.
#[derive(Clone)]
pub(crate) enum ClientWrite {
    Put(PutRequest),
    Delete(DeleteRequest),
    /// A counter increment.
    Add(AddRequest),
    Touch(TouchRequest),
    /// A read-modify-write operation in a linearizable keyspace.
    Program(ProgramCall),
}

/// A uniform view of the fields of any kind of write request. Fields that do not apply to the
/// request have empty or default values.
#[derive(Clone, Copy)]
pub(crate) struct WriteFields<'a> {
    pub(crate) verb: &'static str,
    pub(crate) action: WriteAction,
    pub(crate) keyspace: &'a str,
    pub(crate) key: &'a Bytes,
    /// The value to write, or `None` for a delete.
    pub(crate) value: Option<&'a Bytes>,
    pub(crate) context: &'a Bytes,
    pub(crate) replace: bool,
    pub(crate) only_if: i32,
    pub(crate) request_id: &'a Bytes,
    pub(crate) retry: bool,
    pub(crate) attempt: Option<&'a WriteAttempt>,
    pub(crate) ttl_ms: Option<u64>,
    pub(crate) w: Option<u32>,
    pub(crate) strict: Option<bool>,
    pub(crate) timeout_ms: u32,
    pub(crate) explain: bool,
    pub(crate) locality: Locality<'a>,
}

impl WriteFields<'_> {
    pub(crate) fn value_len(&self) -> usize {
        self.value.map_or(0, Bytes::len)
    }

    /// Validates the key and the value size against the keyspace's limits, and returns the parsed
    /// key.
    pub(crate) fn validate_key_and_value(&self, keyspace: &Keyspace) -> Result<Key, Failure> {
        let key = Key::new(keyspace.id(), self.key.clone())
            .map_err(|error| errors::invalid_key(&error))?;
        let (bytes, max) = (self.value_len(), keyspace.value_bytes_max);
        if bytes > max as usize {
            return Err(errors::value_too_large(bytes, max, &keyspace.name));
        }
        Ok(key)
    }

    pub(crate) fn rank_range(&self) -> RankRange {
        self.attempt.map(|it| RankRange { min: it.min_rank, max: it.max_rank }).unwrap_or_default()
    }

    /// Returns the write's last-write-wins rank, within the range that the client allows.
    fn choose_rank(&self, precedence: Precedence) -> Result<Rank, Failure> {
        let range = self.rank_range();
        if range.min > MIN_RANK_MAX {
            let reason = format!("{} exceeds the limit of {MIN_RANK_MAX}", range.min);
            return Err(errors::invalid_argument("invalid minimum rank", reason));
        }
        range.fit(Rank(precedence.rank)).ok_or_else(errors::write_window_expired)
    }

    /// Returns the tag for this attempt of a put, and whether an earlier attempt may have been
    /// applied. The client's identity takes priority, because it also covers the client's retries.
    fn identify_attempt(
        &self,
        node: &Node,
        request: RequestId,
        forward: ForwardAttempt,
    ) -> (Option<AttemptTag>, bool) {
        if !node.has_feature(Feature::ReceiptsAndHoles) {
            let id = forward.id.filter(|_| node.has_feature(Feature::RetryRecords));
            return (id.map(AttemptTag::Legacy), forward.is_retry);
        }
        let Some(&WriteAttempt { writer, sequence, is_retry, number, .. }) = self.attempt else {
            let tag = forward.id.map(|id| {
                let writer = (request.0 >> 64) as u64 ^ u64::from(id.get());
                AttemptTag::Numbered { writer, sequence: request.0 as u32, number: 0 }
            });
            return (tag, forward.is_retry);
        };
        let number = number.min(u32::from(u8::MAX - 1)) as u8;
        (Some(AttemptTag::Numbered { writer, sequence, number }), is_retry || forward.is_retry)
    }

    pub(crate) fn parse_request_id(&self) -> Result<RequestId, Failure> {
        if self.action == WriteAction::Touch {
            return Ok(RequestId::default());
        }
        RequestId::from_slice(self.request_id).ok_or_else(|| {
            errors::invalid_argument(
                "invalid request ID",
                "a request ID must be 16 bytes, and may be empty only if `attempt` is not set",
            )
        })
    }
}

/// A validated write to a keyspace that is not linearizable.
#[derive(Clone)]
pub(crate) struct ValidatedWrite {
    pub(crate) verb: &'static str,
    pub(crate) cluster: Arc<Cluster>,
    pub(crate) keyspace: String,
    pub(crate) key: Key,
    pub(crate) quorum: Quorum,
    pub(crate) consistency: Consistency,
    /// The region that the request came from or named. Empty means this node's region.
    pub(crate) region: String,
    /// The write quorum W, if the request overrides it.
    pub(crate) w: Option<u8>,
    pub(crate) mode: Mode,
    /// The request's override of the keyspace's quorum mode: `true` for strict and `false` for
    /// sloppy.
    strict: Option<bool>,
    pub(crate) compression: Option<Codec>,
    pub(crate) intent: WriteIntent,
    /// Whether the write's last-write-wins rank is known to exceed the rank of every earlier write
    /// to the key. See [`Precedence::is_above`].
    pub(crate) is_above: bool,
    pub(crate) forward_attempt: ForwardAttempt,
    /// Limits when the coordinator may apply the write. Only a touch needs this limit, because it
    /// changes whichever value the coordinator finds.
    pub(crate) window: WriteWindow,
    pub(crate) explain: bool,
    pub(crate) started: Instant,
    pub(crate) deadline: Instant,
}

impl ClientWrite {
    /// Decodes a write that another node forwarded.
    fn from_call(call: CoordinateCall, sent_at: Instant) -> Result<(Self, Precedence), Failure> {
        let request = match call.write {
            Some(coordinate_call::Write::Put(put)) => Self::Put(put),
            Some(coordinate_call::Write::Delete(delete)) => Self::Delete(delete),
            Some(coordinate_call::Write::Add(add)) => Self::Add(add),
            Some(coordinate_call::Write::Touch(touch)) => Self::Touch(touch),
            Some(coordinate_call::Write::Program(program)) => Self::Program(program),
            None => return Err(errors::invalid_argument("the forwarded write is empty", "")),
        };
        let attempt = ForwardAttempt {
            id: ForwardingId::new(call.forwarding_id),
            is_retry: call.is_retry,
            bypasses_replicas: call.bypasses_replicas,
            session: RequestId::from_slice(&call.session),
        };
        let end = call.window_ms.map(|ms| sent_at + Duration::from_millis(ms.into()));
        let window = end.map_or(WriteWindow::Unlimited, WriteWindow::Until);
        Ok((request, Precedence { rank: call.rank, is_above: call.is_above, attempt, window }))
    }

    /// Encodes the write for forwarding.
    pub(crate) fn into_call(
        self,
        cluster: &Cluster,
        precedence: Precedence,
        timeout: Duration,
    ) -> CoordinateCall {
        use coordinate_call::Write;
        let keyspace = cluster.keyspace(self.fields().keyspace).ok();
        let generation = keyspace.map(|it| it.generation);
        let timeout_ms = timeout.as_millis().max(1) as u32;
        let write = match self {
            Self::Put(put) => Write::Put(PutRequest { timeout_ms, ..put }),
            Self::Delete(delete) => Write::Delete(DeleteRequest { timeout_ms, ..delete }),
            // Earlier releases accept a forwarded `Add` only for a linearizable keyspace.
            Self::Add(add) if !keyspace.is_some_and(|it| it.is_linearizable()) => {
                Write::Put(PutRequest {
                    keyspace: add.keyspace,
                    key: add.key,
                    adds: Some(add.by),
                    timeout_ms,
                    request_id: add.request_id,
                    retry: add.retry,
                    ttl_ms: add.ttl_ms,
                    consistency: add.consistency,
                    region: add.region,
                    ..PutRequest::default()
                })
            }
            Self::Add(add) => Write::Add(AddRequest { timeout_ms, ..add }),
            Self::Touch(touch) => Write::Touch(TouchRequest { timeout_ms, ..touch }),
            Self::Program(program) => Write::Program(ProgramCall { timeout_ms, ..program }),
        };
        let Precedence { rank, is_above, attempt, window } = precedence;
        let ForwardAttempt { id, is_retry, bypasses_replicas, session } = attempt;
        let forwarding_id = id.map_or(0, ForwardingId::get);
        CoordinateCall {
            write: Some(write),
            rank,
            is_above,
            forwarding_id,
            is_retry,
            generation,
            bypasses_replicas,
            session: session.map(|id| Bytes::copy_from_slice(&id.to_bytes())).unwrap_or_default(),
            window_ms: window.remaining().map(|it| it.as_millis() as u32),
        }
    }

    /// Decodes a forwarded write, and rejects it if only one of the two nodes knows of a truncation.
    /// The write could otherwise be lost with the old generation, or outlive the truncation.
    pub(crate) fn accept_call(
        node: &Node,
        call: CoordinateCall,
        sent_at: Instant,
    ) -> Result<(Self, Precedence), Failure> {
        let theirs = call.generation;
        let (write, precedence) = Self::from_call(call, sent_at)?;
        let ours = node.cluster()?.keyspace(write.fields().keyspace).ok().map(|it| it.generation);
        match theirs.zip(ours) {
            Some((theirs, ours)) if theirs != ours => Err(errors::keyspace_dropped()),
            _ => Ok((write, precedence)),
        }
    }

    pub(crate) fn is_linearizable(&self, node: &Node) -> Result<bool, Failure> {
        Ok(node.cluster()?.keyspace(self.fields().keyspace)?.is_linearizable())
    }

    /// Returns the size of the key and the value, in bytes.
    pub(crate) fn size(&self) -> usize {
        let fields = self.fields();
        let body = if let Self::Program(program) = self { program.body.len() } else { 0 };
        fields.key.len() + fields.value_len() + body
    }

    /// Fills in the options that depend on the node that received the request from the client, so
    /// that they survive forwarding.
    pub(crate) fn pin_region_and_timeout(&mut self, cluster: &Cluster) {
        if cluster.regions.len() == 1 {
            return;
        }
        let WriteFields { keyspace, locality, timeout_ms, .. } = self.fields();
        let resolved_ms = cluster.resolve_timeout_ms(keyspace, locality, timeout_ms);
        let (region, timeout_ms) = match self {
            Self::Put(put) => (&mut put.region, &mut put.timeout_ms),
            Self::Delete(delete) => (&mut delete.region, &mut delete.timeout_ms),
            Self::Add(add) => (&mut add.region, &mut add.timeout_ms),
            Self::Touch(touch) => (&mut touch.region, &mut touch.timeout_ms),
            Self::Program(program) => (&mut String::new(), &mut program.timeout_ms),
        };
        *timeout_ms = resolved_ms;
        if region.is_empty() {
            region.push_str(cluster.region.as_str());
        }
    }

    /// Generates a request ID if the client did not send one, so that retries can be recognized as
    /// the same write. A client that identifies its attempts must send the ID itself.
    pub(crate) fn ensure_request_id(&mut self, generate: impl FnOnce() -> u128) {
        let id = match self {
            Self::Put(PutRequest { attempt: Some(_), .. })
            | Self::Delete(DeleteRequest { attempt: Some(_), .. }) => return,
            Self::Put(put) => &mut put.request_id,
            Self::Delete(delete) => &mut delete.request_id,
            Self::Add(add) => &mut add.request_id,
            Self::Program(program) => &mut program.request_id,
            Self::Touch(_) => return,
        };
        if id.is_empty() {
            *id = generate().to_be_bytes().to_vec().into();
        }
    }

    /// Returns whether the write has no context and must replace all of the key's current values.
    pub(crate) fn replaces_current_values(&self) -> bool {
        let fields = self.fields();
        fields.replace && fields.context.is_empty()
    }

    /// Stores `context` in both the request and the validated write, so that retries reuse the same
    /// causal context. If a retry read the context again, it could wrongly overwrite values written
    /// since the first read.
    pub(crate) fn pin_context(
        &mut self,
        context: Bytes,
        write: &mut ValidatedWrite,
    ) -> Result<(), Failure> {
        let seen = write.cluster.sealer.open_context(&write.key, &context);
        write.intent.context = Some(seen.map_err(|error| errors::invalid_context(&error))?);
        self.set_context(context);
        Ok(())
    }

    pub(crate) fn set_context(&mut self, context: Bytes) {
        match self {
            Self::Put(put) => put.context = context,
            Self::Delete(delete) => delete.context = context,
            Self::Add(_) | Self::Touch(_) | Self::Program(_) => {}
        }
    }

    /// Adds the causal context and request ID to `failure` so that the client can retry the write.
    /// Does nothing unless the outcome of the write is unknown.
    pub(crate) fn with_retry_details(&self, failure: Failure) -> Failure {
        let WriteFields { context, request_id, .. } = self.fields();
        errors::with_retry_info(failure, context.clone(), request_id.clone())
    }

    pub(crate) fn fields(&self) -> WriteFields<'_> {
        static EMPTY: Bytes = Bytes::new();
        let base = |verb, keyspace, key, timeout_ms, locality| WriteFields {
            locality,
            verb,
            action: WriteAction::Write,
            keyspace,
            key,
            value: Some(&EMPTY),
            context: &EMPTY,
            replace: false,
            only_if: 0,
            request_id: &EMPTY,
            retry: false,
            attempt: None,
            ttl_ms: None,
            w: None,
            strict: None,
            timeout_ms,
            explain: false,
        };
        match self {
            Self::Put(put) => WriteFields {
                verb: if put.adds.is_some() { "add" } else { "put" },
                action: put.adds.map_or(WriteAction::Write, WriteAction::Add),
                keyspace: &put.keyspace,
                key: &put.key,
                value: Some(&put.value),
                context: &put.context,
                replace: put.replace,
                only_if: put.only_if,
                request_id: &put.request_id,
                retry: put.retry,
                attempt: put.attempt.as_ref(),
                ttl_ms: put.ttl_ms,
                w: put.w,
                strict: put.strict,
                timeout_ms: put.timeout_ms,
                explain: put.explain,
                locality: Locality::new(put.consistency, &put.region),
            },
            Self::Delete(delete) => WriteFields {
                value: None,
                context: &delete.context,
                replace: delete.replace,
                only_if: delete.only_if,
                request_id: &delete.request_id,
                retry: delete.retry,
                attempt: delete.attempt.as_ref(),
                w: delete.w,
                strict: delete.strict,
                explain: delete.explain,
                ..base(
                    "delete",
                    &delete.keyspace,
                    &delete.key,
                    delete.timeout_ms,
                    Locality::new(delete.consistency, &delete.region),
                )
            },
            Self::Add(add) => WriteFields {
                action: WriteAction::Add(add.by),
                request_id: &add.request_id,
                retry: add.retry,
                ttl_ms: add.ttl_ms,
                ..base(
                    "add",
                    &add.keyspace,
                    &add.key,
                    add.timeout_ms,
                    Locality::new(add.consistency, &add.region),
                )
            },
            Self::Program(program) => WriteFields {
                value: None,
                request_id: &program.request_id,
                ..base(
                    "write",
                    &program.keyspace,
                    &program.key,
                    program.timeout_ms,
                    Locality::default(),
                )
            },
            Self::Touch(touch) => WriteFields {
                action: WriteAction::Touch,
                ttl_ms: touch.ttl_ms,
                ..base(
                    "touch",
                    &touch.keyspace,
                    &touch.key,
                    touch.timeout_ms,
                    Locality::new(touch.consistency, &touch.region),
                )
            },
        }
    }

    /// Validates the write against its keyspace and the cluster's protocol level.
    pub(crate) fn validate(
        &self,
        node: &Node,
        precedence: Precedence,
        started: Instant,
    ) -> Result<ValidatedWrite, Failure> {
        let cluster = node.cluster()?;
        let fields = self.fields();
        let WriteFields { verb, action, value, context, mut w, mut strict, explain, .. } = fields;
        let keyspace = cluster.keyspace(fields.keyspace)?.clone();
        let request = fields.parse_request_id()?;
        if fields.only_if != 0 || matches!(self, Self::Program(_)) {
            return Err(errors::keyspace_not_linearizable(&keyspace.name));
        }
        if matches!(self, Self::Put(put) if put.value_type != 0) {
            return Err(errors::invalid_argument(
                "a hash, set or sorted set requires a linearizable keyspace",
                "concurrent updates would be lost in other keyspaces",
            ));
        }
        if matches!(self, Self::Put(put) if put.keep_ttl) {
            return Err(errors::invalid_argument(
                "keep_ttl requires a linearizable keyspace",
                "other keyspaces cannot read the expiry time and write the value atomically",
            ));
        }
        let key = fields.validate_key_and_value(&keyspace)?;
        let mut consistency = cluster.resolve_consistency(&keyspace, fields.locality)?;
        if action == WriteAction::Touch && keyspace.ttl_max_ms > 0 {
            // Otherwise a minority could keep a replaced value alive until its replacement is forgotten.
            if keyspace.is_regional()
                && fields.locality.consistency == proto::v1::Consistency::Local as i32
            {
                let reason =
                    "the keyspace has a maximum TTL, so a touch needs a majority in every region";
                return Err(errors::invalid_argument(
                    "a touch requires consistency level each in this keyspace",
                    reason,
                ));
            }
            let majority = keyspace.w.max(keyspace.quorum_n() / 2 + 1);
            (w, strict, consistency) = (Some(majority.into()), Some(true), Consistency::Each);
        }
        let n = keyspace.quorum_n_at(&consistency);
        let quorum = Quorum::new(n, "W", w, keyspace.w.min(n));
        let quorum = quorum.map_err(|error| errors::invalid_quorum(&error))?;
        let seen = cluster.sealer.open_context(&key, context);
        let seen = seen.map_err(|error| errors::invalid_context(&error))?;
        let is_lww = keyspace.conflicts == ConflictPolicy::LastWriteWins;
        let is_add = matches!(action, WriteAction::Add(_));
        if is_add && is_lww {
            return Err(errors::counters_unsupported(&keyspace.name));
        }
        let ttl = value.map_or(Ok(None), |_| resolve_ttl_ms(&keyspace, fields.ttl_ms))?;
        let features = [
            (ttl.is_some(), Feature::Expiry),
            (is_add, Feature::Counters),
            (is_add && fields.ttl_ms.is_some(), Feature::CounterTtl),
        ];
        for (_, feature) in features.into_iter().filter(|(is_used, _)| *is_used) {
            node.require_feature(feature)?;
        }
        // A duplicate tombstone is harmless, and a last-write-wins object has only one sibling.
        let is_sibling = action == WriteAction::Write && value.is_some() && !is_lww;
        let (tag, is_retry) = fields.identify_attempt(node, request, precedence.attempt);
        let record = Record {
            value: value.cloned().map(Value::Plain),
            request,
            checksum: compute_value_checksum(key.bytes(), value.map(|value| &value[..])),
            rank: is_lww.then(|| fields.choose_rank(precedence)).transpose()?,
            expires_at_ms: ttl.map(|ttl_ms| clock::now_ms() + ttl_ms),
            attempt_tag: tag.filter(|_| is_sibling),
            value_type: Default::default(),
        };
        let blind_delete = value.is_none() && context.is_empty() && !is_lww;
        let deadline = compute_deadline(started, fields.timeout_ms);
        let intent = WriteIntent {
            action,
            context: (!blind_delete).then_some(seen),
            record,
            uses_metadata: node.has_feature(Feature::ObjectMetadata),
            skew_repair: crate::ttl::permit_skew_repair(node, &keyspace, action),
            read: None,
            is_retry,
            is_duplicate: precedence.attempt.is_retry,
            uses_holes: node.has_feature(Feature::ReceiptsAndHoles),
        };
        Ok(ValidatedWrite {
            verb,
            cluster,
            key,
            quorum,
            consistency,
            region: fields.locality.region.to_owned(),
            w: w.map(|_| quorum.needed),
            mode: resolve_mode(strict, &keyspace),
            strict,
            compression: keyspace.compression,
            keyspace: keyspace.name,
            intent,
            // A touch has no rank of its own, so a newer write simply wins.
            is_above: precedence.is_above || action == WriteAction::Touch,
            forward_attempt: precedence.attempt,
            window: match action {
                WriteAction::Touch => precedence.window,
                _ => WriteWindow::Unlimited,
            },
            explain,
            started,
            deadline,
        })
    }
}

fn resolve_mode(strict: Option<bool>, keyspace: &Keyspace) -> Mode {
    match strict {
        Some(true) => Mode::Strict,
        Some(false) => Mode::Sloppy,
        None => keyspace.mode,
    }
}

impl ValidatedWrite {
    /// Updates the write to use a newer layout, which may change N, W and the quorum mode. A
    /// client-specified W is capped at the new N.
    pub(crate) fn adopt_layout(&mut self, cluster: Arc<Cluster>) {
        if let Some(keyspace) = cluster.layout.keyspace_by_id(self.key.keyspace()) {
            let n = keyspace.quorum_n_at(&self.consistency);
            self.quorum = Quorum { n, needed: self.w.unwrap_or(keyspace.w).min(n) };
            self.mode = resolve_mode(self.strict, keyspace);
        }
        self.cluster = cluster;
    }

    pub(crate) fn precedence(&self) -> Precedence {
        let rank = self.intent.record.rank.map_or(0, |rank| rank.0);
        let attempt = self.forward_attempt;
        Precedence { rank, is_above: self.is_above, attempt, window: self.window }
    }

    /// Returns whether the write is a blind delete. A blind delete has no context and removes
    /// whichever versions the coordinator stores.
    pub(crate) fn is_blind_delete(&self) -> bool {
        self.intent.context.is_none()
    }

    /// Returns whether the node that forwarded this write may already have completed it elsewhere.
    pub(crate) fn is_too_late_to_apply(&self) -> bool {
        let timeout = self.deadline.saturating_duration_since(self.started);
        self.started.elapsed() > attempt_lifetime(timeout, self.is_blind_delete())
    }

    /// Returns whether a new member is still connecting and there is time to wait for it.
    pub(crate) fn may_wait_for_new_members(&self) -> bool {
        self.has_half_timeout_left() && self.cluster.is_connecting_to_new_member()
    }

    /// Returns whether more than half of the timeout remains.
    pub(crate) fn has_half_timeout_left(&self) -> bool {
        self.deadline.saturating_duration_since(clock::now()) > self.started.elapsed()
    }

    /// Returns the replica sets of the key under the active layouts.
    pub(crate) fn replica_sets(&self) -> Result<ReplicaSets, Failure> {
        let (keyspace, token) = (self.key.keyspace(), self.key.token());
        let replica_sets = preference::compute_replica_sets_at(
            &self.cluster.history,
            keyspace,
            token,
            self.w,
            &self.consistency,
        );
        replica_sets.ok_or_else(errors::keyspace_dropped)
    }

    /// Returns the layouts from which `replica_sets` was computed.
    pub(crate) fn known_layouts(&self, replica_sets: &ReplicaSets) -> KnownLayouts {
        KnownLayouts { newest: self.cluster.layout.id(), sets: replica_sets.origins.clone().into() }
    }

    /// Returns the routing state that is used to choose the write's coordinator.
    pub(crate) fn routing<'a>(
        &self,
        node: &Node,
        parties: &'a ReplicaSets,
        origin: Origin,
    ) -> WriteRouting<'a> {
        WriteRouting {
            me: node.uid,
            replica_sets: parties,
            mode: self.mode,
            is_blind: self.is_blind_delete(),
            is_forwarded: origin == Origin::Peer,
            is_read_eligible: node.read_eligibility.is_eligible(),
            refuses_hints: self.cluster.layout.member(node.uid).is_none()
                || !parties.has_primary_in(&self.cluster.region)
                || !self.may_be_stored_on(node.uid, parties),
        }
    }

    /// Returns whether the cluster's fallback limit, if any, allows node `uid` to store the write.
    fn may_be_stored_on(&self, uid: Uid, replica_sets: &ReplicaSets) -> bool {
        replica_sets.primaries.contains(&uid)
            || self.cluster.history.holders().may_store(uid, self.key.keyspace(), self.key.token())
    }

    /// Returns the peers that can currently act as fallbacks for the write.
    pub(crate) fn find_fallbacks(&self) -> Fallbacks {
        let may_use_fallbacks = self.mode == Mode::Sloppy && clock::now() < self.deadline;
        let Some(sets) = self.replica_sets().ok().filter(|_| may_use_fallbacks) else {
            return Fallbacks::default();
        };
        let (layout, key) = (&self.cluster.layout, &self.key);
        let candidates =
            preference::find_fallbacks(layout, key.keyspace(), key.token(), &sets.primaries);
        route::select_fallbacks(layout, &sets, candidates, |uid| self.can_be_sent_to(uid, &sets))
    }

    fn can_be_sent_to(&self, peer: Uid, replica_sets: &ReplicaSets) -> bool {
        self.cluster.peers.get(&peer).is_some_and(|it| self.is_accepted_by(it))
            && self.may_be_stored_on(peer, replica_sets)
    }

    /// Returns the replicas to forward the write to, in order of preference.
    pub(crate) fn rank_coordinators(&self, node: &Node, replica_sets: &ReplicaSets) -> Vec<Uid> {
        self.routing(node, replica_sets, Origin::Client)
            .forward_order(|uid| rank_node(node, &self.cluster, uid, Peer::write_latency_us))
    }

    /// Returns whether the peer `uid` is reachable.
    pub(crate) fn is_reachable(&self, uid: Uid) -> bool {
        self.cluster.peers.get(&uid).is_some_and(|peer| peer.is_usable())
    }

    /// Repairs a corrupt local record before a blind delete (a delete without a causal context).
    /// Without the repair, the delete would supersede no versions, and the values would survive on
    /// the other replicas.
    pub(crate) async fn repair_local_copy(&self, node: &Arc<Node>) -> Result<(), Failure> {
        if self.is_blind_delete() {
            let until = corrupt::compute_repair_deadline(self.deadline);
            Box::pin(corrupt::repair_copy(node, &self.key, Lane::Requests, until)).await?;
        }
        Ok(())
    }

    /// Returns whether a replica accepts this write. A replica with a full disk accepts only
    /// deletes.
    pub(crate) fn is_accepted_by(&self, peer: &Peer) -> bool {
        if self.is_put() { peer.accepts_puts() } else { peer.is_usable() }
    }

    pub(crate) fn is_put(&self) -> bool {
        self.intent.record.value.is_some()
    }

    /// Builds the specification for the replication state machine, with this node as the
    /// coordinator.
    pub(crate) fn build_write_spec(&self, node: &Node, replica_sets: &ReplicaSets) -> WriteSpec {
        let placement = route::KeyPlacement {
            layout: &self.cluster.layout,
            keyspace: self.key.keyspace(),
            token: self.key.token(),
            replica_sets,
            mode: self.mode,
        };
        route::build_write_spec(placement, node.uid, |uid| self.can_be_sent_to(uid, replica_sets))
    }

    /// Returns whether the write waits for several regions of a regional keyspace.
    pub(crate) fn needs_each_region(&self) -> bool {
        self.consistency == Consistency::Each
            && self.cluster.keyspace(&self.keyspace).is_ok_and(|it| it.is_regional())
    }

    /// Adds the cluster's fallback limit to a quorum error if the write is sloppy.
    pub(crate) fn explain_fallback_limit(&self, failure: Failure) -> Failure {
        match self.mode {
            Mode::Sloppy => crate::fallback_limit::explain(&self.cluster.history, failure),
            Mode::Strict => failure,
        }
    }

    /// Returns the name and the size of the write quorum, for an error message.
    pub(crate) fn named_quorum(&self) -> (&'static str, u8) {
        (if self.needs_each_region() { errors::EACH_REGION } else { "W" }, self.quorum.needed)
    }

    /// Returns the error for a write that is rejected up front because too few replicas are available
    /// to reach the write quorum.
    pub(crate) fn too_few_replicas_error(&self, replica_sets: &ReplicaSets) -> Failure {
        self.explain_fallback_limit(errors::quorum_unmet(UnmetQuorum {
            verb: self.verb,
            key: self.key.bytes(),
            quorum: self.named_quorum(),
            acks: Vec::new(),
            replicas: describe_availability(&self.cluster, replica_sets),
            waited_ms: self.started.elapsed().as_millis(),
            outcome: Some(Outcome::NotApplied),
        }))
    }
}

/// Returns the status of each primary replica for a write that was not sent to any of them.
pub(crate) fn describe_availability(
    cluster: &Cluster,
    replica_sets: &ReplicaSets,
) -> Vec<ReplicaAnswer> {
    let replicas = replica_sets.primaries.iter().map(|uid| {
        let peer = cluster.peers.get(uid).filter(|peer| !peer.accepts_puts());
        ReplicaAnswer {
            node: cluster.name_of(*uid),
            verdict: replica_answer::Verdict::NotAsked.into(),
            error: peer.map(|peer| peer.unavailable_reason()).unwrap_or_default(),
            ..Default::default()
        }
    });
    replicas.collect()
}
