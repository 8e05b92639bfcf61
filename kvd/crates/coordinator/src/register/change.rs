//! A client's write to a linearizable keyspace: validation, and translation into a register change.

use crate::{ttl, value};
use bytes::Bytes;
use kvd_cluster::node::{Cluster, Node};
use kvd_cluster::proposer::Wanted;
use kvd_core::id::RequestId;
use kvd_core::key::Key;
use kvd_core::membership::feature::Feature;
use kvd_core::paxos::change::{Attempt, Change, Condition, What, end_after};
use kvd_core::paxos::{ANY_VERSION, UNWRITTEN};
use kvd_core::placement::layout::Keyspace;
use kvd_core::quorum::sizes::Quorum;
use kvd_core::version::object::Record;
use kvd_core::version::vector::Clock;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_storage::record::value_checksum;
use proto::v1::{AddRequest, CoordinateCall, DeleteRequest, OnlyIf, PutRequest, coordinate_call};
use std::time::{Duration, Instant};

/// What a client wants changed.
#[derive(Clone, Debug)]
pub enum Write {
    /// A value there.
    Put(PutRequest),
    /// None there.
    Delete(DeleteRequest),
    /// A number greater.
    Add(AddRequest),
}

impl Write {
    pub(super) fn keyspace(&self) -> &str {
        match self {
            Self::Put(it) => &it.keyspace,
            Self::Delete(it) => &it.keyspace,
            Self::Add(it) => &it.keyspace,
        }
    }

    pub(super) fn key(&self) -> &Bytes {
        match self {
            Self::Put(it) => &it.key,
            Self::Delete(it) => &it.key,
            Self::Add(it) => &it.key,
        }
    }

    pub(super) fn timeout_ms(&self) -> u32 {
        match self {
            Self::Put(it) => it.timeout_ms,
            Self::Delete(it) => it.timeout_ms,
            Self::Add(it) => it.timeout_ms,
        }
    }

    pub(super) fn explain(&self) -> bool {
        match self {
            Self::Put(it) => it.explain,
            Self::Delete(it) => it.explain,
            Self::Add(_) => false,
        }
    }

    /// The context that a client sends with a retry of this write. Over HTTP an empty context requires
    /// the key to be absent, so an unconditional write gets a context that matches any version.
    pub(super) fn retry_context(&self, node: &Node) -> Bytes {
        let (only_if, context) = match self {
            Self::Put(it) => (it.only_if(), &it.context),
            Self::Delete(it) => (it.only_if(), &it.context),
            Self::Add(_) => return Bytes::new(),
        };
        let any_version = || {
            let cluster = node.cluster().ok()?;
            let key = Key::new(cluster.keyspace(self.keyspace()).ok()?.id(), self.key().clone());
            Some(cluster.sealer.seal(&key.ok()?, &Clock::of_dots([ANY_VERSION])).into())
        };
        let is_unconditional = only_if == OnlyIf::Unspecified && context.is_empty();
        match is_unconditional && node.has_feature(Feature::RequestHistory) {
            true => any_version().unwrap_or_default(),
            false => context.clone(),
        }
    }

    /// The replicas that must accept the write.
    pub(super) fn quorum(&self, keyspace: &Keyspace) -> Result<Wanted, Failure> {
        let (w, strict) = match self {
            Self::Put(it) => (it.w, it.strict),
            Self::Delete(it) => (it.w, it.strict),
            Self::Add(_) => (None, None),
        };
        if strict == Some(false) {
            return Err(errors::sloppy_in_linearizable(&keyspace.name));
        }
        quorum(keyspace, "W", w)
    }

    /// Names it, if it has no name yet: so it is the same however often it is sent.
    pub(super) fn settle_id(&mut self) -> Result<RequestId, Failure> {
        let id = match self {
            Self::Put(it) => &mut it.request_id,
            Self::Delete(it) => &mut it.request_id,
            Self::Add(it) => &mut it.request_id,
        };
        if id.is_empty() {
            *id = clock::random_u128().to_be_bytes().to_vec().into();
        }
        RequestId::from_slice(id).ok_or_else(|| {
            errors::argument("the request id is not allowed", "it has 16 bytes, or none")
        })
    }

    pub(super) fn forwarded(&self, timeout: Duration) -> CoordinateCall {
        use coordinate_call::Write as Sent;
        let timeout_ms = timeout.as_millis().max(1) as u32;
        let write = match self.clone() {
            Self::Put(it) => Sent::Put(PutRequest { timeout_ms, ..it }),
            Self::Delete(it) => Sent::Delete(DeleteRequest { timeout_ms, ..it }),
            Self::Add(it) => Sent::Add(AddRequest { timeout_ms, ..it }),
        };
        CoordinateCall { write: Some(write), ..CoordinateCall::default() }
    }

    pub(super) async fn change(
        &self,
        (node, cluster, keyspace): (&Node, &Cluster, &Keyspace),
        key: &Key,
        request: RequestId,
        until: Instant,
    ) -> Result<Change, Failure> {
        let condition = |only_if: i32, context: &Bytes| {
            let seen = cluster.sealer.open(key, context).map_err(|error| errors::context(&error));
            match OnlyIf::try_from(only_if) {
                Ok(OnlyIf::Unspecified) if context.is_empty() => Ok(Condition::None),
                Ok(OnlyIf::Absent) => Ok(Condition::Absent),
                Ok(OnlyIf::Present) => {
                    node.require_feature(Feature::RequestHistory).map(|()| Condition::Present)
                }
                Ok(OnlyIf::Unspecified | OnlyIf::Unchanged) => seen.map(|seen| {
                    if seen.covers(ANY_VERSION) {
                        Condition::None
                    } else {
                        Condition::Unchanged(seen)
                    }
                }),
                Err(_) => {
                    Err(errors::argument("the condition is unknown", "a newer client sent it"))
                }
            }
        };
        let ends_ms = |asked| Ok::<_, Failure>(ttl::ttl_ms(keyspace, asked)?.map(end_after));
        let nothing =
            |checksum| Record { value: None, request, checksum, rank: None, ends_ms: None };
        let (is_retry, condition, what) = match self {
            Self::Put(it) if it.adds.is_some() => {
                return Err(errors::argument("adds is not allowed in a put", "call Add instead"));
            }
            Self::Put(it) => {
                if it.value.len() > keyspace.value_bytes_max as usize {
                    let most = keyspace.value_bytes_max;
                    return Err(errors::value_too_large(it.value.len(), most, &keyspace.name));
                }
                let ends_ms = ends_ms(it.ttl_ms)?;
                let checksum = value_checksum(key.bytes(), Some(&it.value));
                let value = value::keep(keyspace.compression, it.value.clone(), until).await?;
                let record = Record { value: Some(value), ends_ms, ..nothing(checksum) };
                (it.retry, condition(it.only_if, &it.context)?, What::This(record))
            }
            Self::Delete(it) => {
                let record = nothing(value_checksum(key.bytes(), None));
                (it.retry, condition(it.only_if, &it.context)?, What::This(record))
            }
            Self::Add(it) => {
                if it.ttl_ms.is_some() {
                    node.require_feature(Feature::CounterTtl)?;
                }
                (it.retry, Condition::None, What::More { by: it.by, ends_ms: ends_ms(it.ttl_ms)? })
            }
        };
        let attempt = if is_retry { Attempt::Retry } else { Attempt::First };
        Ok(Change { request, attempt, condition, what })
    }
}

/// The replicas that a request with this R or W needs. A majority is the minimum, and it satisfies any
/// lower value.
pub(super) fn quorum(
    keyspace: &Keyspace,
    name: &'static str,
    asked: Option<u32>,
) -> Result<Wanted, Failure> {
    let quorum = Quorum::new(keyspace.n, name, asked, keyspace.w);
    let needed = quorum.map_err(|error| errors::quorum_invalid(&error))?.needed;
    Ok(if needed > keyspace.w { Wanted::AtLeast(needed) } else { Wanted::Majority })
}

/// One context that matches every version that any of `contexts` matches. A context that is not valid
/// for the key matches nothing, and is an error only if no context is valid.
pub fn union_of_contexts(
    node: &Node,
    keyspace: &str,
    key: &Bytes,
    contexts: &[Bytes],
) -> Result<Bytes, Failure> {
    let cluster = node.cluster()?;
    let key = Key::new(cluster.keyspace(keyspace)?.id(), key.clone());
    let key = key.map_err(|error| errors::key(&error))?;
    let (mut union, mut invalid) = (Clock::new(), None);
    for context in contexts {
        match cluster.sealer.open(&key, context) {
            Ok(seen) if seen.is_empty() => union.add_dot(UNWRITTEN),
            Ok(seen) => union.join(&seen),
            Err(error) => invalid = Some(error),
        }
    }
    match invalid.filter(|_| union.is_empty()) {
        Some(error) => Err(errors::context(&error)),
        None => Ok(cluster.sealer.seal(&key, &union).into()),
    }
}
