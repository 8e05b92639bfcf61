//! Read-modify-write programs, which run at a key's proposer so that no other write can starve them.

use crate::{ttl, value};
use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvd_cluster::node::Cluster;
use kvd_cluster::proposer::Program;
use kvd_core::id::RequestId;
use kvd_core::key::Key;
use kvd_core::paxos::change::{ProgramOutput, encode_ttl};
use kvd_core::paxos::{Lease, Register};
use kvd_core::version::object::Record;
use kvd_core::version::vector::Clock;
use kvd_net::errors::Failure;
use kvd_storage::record::compute_value_checksum;
use proto::v1::ProgramCall;
use proto::value_type::ValueType;
use std::sync::Arc;
use tokio::time::Instant;

/// Runs the body of a [`ProgramCall`], which is opaque to the coordinator.
pub trait Interpreter: Send + Sync {
    /// Runs `body` on a key's state, without side effects. Returns `None`, after a brief wait, if
    /// it lacks the resources to start.
    fn run<'a>(&'a self, body: &'a [u8], state: KeyState) -> BoxFuture<'a, Option<ProgramResult>>;
}

/// The input of a program.
pub struct KeyState {
    pub value: Option<Bytes>,
    pub value_type: ValueType,
    pub expires_at_ms: Option<u64>,
    /// The context that a get would return, if the call needs it.
    pub context: Bytes,
    /// The context of the previous value, if the call needs it and that value has expired.
    pub expired_context: Bytes,
}

/// The output of a program.
pub struct ProgramResult {
    pub write: Option<ProgramWrite>,
    /// The reply for the client, which must not be empty.
    pub reply: Bytes,
}

/// The change that a program makes to its key.
pub enum ProgramWrite {
    /// Stores a value with a new TTL; 0 means no expiry.
    Put {
        value: Bytes,
        value_type: ValueType,
        ttl_ms: u64,
    },
    /// Stores a value and keeps the expiry time.
    Update {
        value: Bytes,
        value_type: ValueType,
    },
    Delete,
}

/// A call together with everything that it needs to run on a register.
pub(super) struct BoundProgram {
    pub(super) call: ProgramCall,
    pub(super) interpreter: Arc<dyn Interpreter>,
    pub(super) cluster: Arc<Cluster>,
    pub(super) key: Key,
    pub(super) request: RequestId,
    /// Whether there is space for a value. Without it, the program may still read and delete.
    pub(super) space: Result<(), Failure>,
    /// Whether the keyspace is below its size limit. If it is full, the program can only read, delete,
    /// shrink a collection or change the TTL.
    pub(super) quota: Result<(), Failure>,
    pub(super) until: Instant,
}

impl Program for BoundProgram {
    fn may_be_slow(&self) -> bool {
        self.call.may_be_slow
    }

    fn run<'a>(
        &'a self,
        current: &'a Register,
    ) -> BoxFuture<'a, Result<Option<ProgramOutput>, Failure>> {
        Box::pin(async move {
            let seal = |seen: Option<Clock>| match seen.filter(|_| self.call.needs_context) {
                Some(seen) => self.cluster.sealer.seal(&self.key, &seen).into(),
                None => Bytes::new(),
            };
            let state = KeyState {
                value: current
                    .value()
                    .map(|it| value::decode_verified(&self.key, it))
                    .transpose()?,
                value_type: current.value().map(|it| it.value_type).unwrap_or_default(),
                expires_at_ms: current.lease().map(Lease::expires_at_ms),
                context: seal(Some(current.context())),
                expired_context: seal(current.expired_version().map(|it| Clock::from_dots([it]))),
            };
            let previous = self.quota.is_err().then(|| state.value.clone());
            let Some(ProgramResult { write, reply }) =
                self.interpreter.run(&self.call.body, state).await
            else {
                return Ok(None);
            };
            if let Some(
                ProgramWrite::Put { value, value_type, .. }
                | ProgramWrite::Update { value, value_type },
            ) = &write
                && let Some(previous) = previous
                && !previous.is_some_and(|it| {
                    it == value || (value_type.is_collection() && value.len() < it.len())
                })
            {
                self.quota.clone()?;
            }
            let keeps_lease = matches!(write, Some(ProgramWrite::Update { .. }));
            let record = match write {
                Some(write) => Some(self.build_record(write).await?),
                None => None,
            };
            Ok(Some(ProgramOutput { record, keeps_lease, reply }))
        })
    }
}

impl BoundProgram {
    async fn build_record(&self, write: ProgramWrite) -> Result<Record, Failure> {
        let keyspace = self.cluster.keyspace(&self.call.keyspace)?;
        let (plain, value_type, ttl_ms) = match write {
            ProgramWrite::Put { value, value_type, ttl_ms } => {
                (Some(value), value_type, ttl::resolve_ttl_ms(keyspace, Some(ttl_ms))?)
            }
            ProgramWrite::Update { value, value_type } => (Some(value), value_type, None),
            ProgramWrite::Delete => (None, ValueType::default(), None),
        };
        let checksum = compute_value_checksum(self.key.bytes(), plain.as_deref());
        let mut value = None;
        if let Some(plain) = plain {
            self.space.clone()?;
            value = Some(value::encode_for_storage(keyspace.compression, plain, self.until).await?);
        }
        Ok(Record {
            value,
            value_type,
            request: self.request,
            checksum,
            rank: None,
            expires_at_ms: ttl_ms.map(encode_ttl),
            attempt_tag: None,
        })
    }
}
