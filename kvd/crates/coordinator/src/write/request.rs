//! A write request of any kind, as received from a client or forwarded to a peer.

use super::arrival::{ForwardAttempt, Precedence};
use crate::ttl::request_ttl_ms;
use bytes::Bytes;
use kvd_cluster::node::{Cluster, Locality, Node};
use kvd_core::id::RequestId;
use kvd_core::key::Key;
use kvd_core::placement::layout::Keyspace;
use kvd_core::version::object::{AttemptTag, ForwardingId, Rank, RankRange, WriteAction};
use kvd_net::errors::{self, Failure};
use kvd_net::listener::window::WriteWindow;
use kvd_runtime::clock;
use proto::v1::{
    AddRequest, CoordinateCall, DeleteRequest, ProgramCall, PutRequest, TouchRequest, WriteAttempt,
    coordinate_call,
};
use std::time::Duration;
use tokio::time::Instant;

/// The highest minimum rank that a client may request. It leaves room to outrank the write.
const MIN_RANK_MAX: u64 = u64::MAX / 2;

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

pub(super) struct AttemptIdentity {
    pub(super) tag: Option<AttemptTag>,
    /// Whether an earlier attempt may have been applied.
    pub(super) is_retry: bool,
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
    pub(super) fn choose_rank(&self, precedence: Precedence) -> Result<Rank, Failure> {
        let range = self.rank_range();
        if range.min > MIN_RANK_MAX {
            let reason = format!("{} exceeds the limit of {MIN_RANK_MAX}", range.min);
            return Err(errors::invalid_argument("invalid minimum rank", reason));
        }
        range.fit(Rank(precedence.rank)).ok_or_else(errors::write_window_expired)
    }

    /// Identifies this attempt of a put. The client's identity takes priority, because it also covers
    /// the client's retries.
    pub(super) fn identify_attempt(
        &self,
        request: RequestId,
        forward: ForwardAttempt,
    ) -> AttemptIdentity {
        let Some(&WriteAttempt { writer, sequence, is_retry, number, .. }) = self.attempt else {
            let tag = forward.id.map(|id| {
                let writer = (request.0 >> 64) as u64 ^ u64::from(id.get());
                AttemptTag::Numbered { writer, sequence: request.0 as u32, number: 0 }
            });
            return AttemptIdentity { tag, is_retry: forward.is_retry };
        };
        let number = number.min(u32::from(u8::MAX - 1)) as u8;
        let tag = Some(AttemptTag::Numbered { writer, sequence, number });
        AttemptIdentity { tag, is_retry: is_retry || forward.is_retry }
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
            Self::Put(put) => {
                // Nodes before version 0.12.0 ignore `expires_at_ms`, and need the remaining TTL.
                let ttl_ms = keyspace
                    .map_or(put.ttl_ms, |keyspace| request_ttl_ms(&put, keyspace, clock::now_ms()));
                Write::Put(PutRequest { timeout_ms, ttl_ms, ..put })
            }
            Self::Delete(delete) => Write::Delete(DeleteRequest { timeout_ms, ..delete }),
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
}
