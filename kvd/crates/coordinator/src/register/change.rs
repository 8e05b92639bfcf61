//! Validates a client's write to a linearizable keyspace and converts it into a register change.

use crate::write::{ClientWrite, WriteFields};
use crate::{ttl, value};
use bytes::Bytes;
use kvd_cluster::node::{Cluster, Node};
use kvd_cluster::proposer::QuorumRequirement;
use kvd_core::key::Key;
use kvd_core::paxos::change::{Attempt, Change, Condition, Operation, ProgramOutput, encode_ttl};
use kvd_core::paxos::{ANY_VERSION, UNWRITTEN};
use kvd_core::placement::layout::Keyspace;
use kvd_core::quorum::sizes::Quorum;
use kvd_core::version::object::{Record, WriteAction};
use kvd_core::version::vector::Clock;
use kvd_net::errors::{self, Failure};
use kvd_storage::record::compute_value_checksum;
use proto::collection::Collection;
use proto::v1::{OnlyIf, PutRequest};
use proto::value_type::ValueType;
use tokio::time::Instant;

/// Converts a client's write into the change to apply to the key's register.
pub(super) async fn build_change(
    cluster: &Cluster,
    keyspace: &Keyspace,
    write: &ClientWrite,
    key: &Key,
    until: Instant,
) -> Result<Change, Failure> {
    let fields = write.fields();
    let request = fields.parse_request_id()?;
    let ends_ms =
        || Ok::<_, Failure>(ttl::resolve_ttl_ms(keyspace, fields.ttl_ms)?.map(encode_ttl));
    let record = |value, ends_ms| {
        let checksum = compute_value_checksum(key.bytes(), fields.value.map(|value| &value[..]));
        Record {
            value,
            request,
            checksum,
            rank: None,
            expires_at_ms: ends_ms,
            attempt_tag: None,
            value_type: Default::default(),
        }
    };
    let what = match write {
        ClientWrite::Put(put) if put.adds.is_some() => {
            return Err(errors::invalid_argument(
                "the `adds` field of a put request is not supported in a linearizable keyspace",
                "call Add instead",
            ));
        }
        ClientWrite::Put(put) if put.expires_at_ms > 0 => {
            return Err(errors::invalid_argument(
                "a put cannot set an expiry time in a linearizable keyspace",
                "the keyspace measures TTLs without a wall clock; set a TTL, or use keep_ttl",
            ));
        }
        ClientWrite::Put(put) => {
            let ends_ms = ends_ms()?;
            let value = value::encode_for_storage(keyspace.compression, put.value.clone(), until);
            let value_type = validate_type(put)?;
            let record = Record { value_type, ..record(Some(value.await?), ends_ms) };
            if put.keep_ttl { Operation::Update(record) } else { Operation::Write(record) }
        }
        ClientWrite::Delete(_) => Operation::Write(record(None, None)),
        ClientWrite::Add(add) => Operation::Increment { delta: add.by, ends_ms: ends_ms()? },
        ClientWrite::Program(_) => Operation::Program(ProgramOutput::default()),
        ClientWrite::Touch(touch) => return Err(errors::touch_unsupported(&touch.keyspace)),
    };
    let condition = match OnlyIf::try_from(fields.only_if) {
        Ok(OnlyIf::Unspecified) if fields.context.is_empty() => Condition::None,
        Ok(OnlyIf::Absent) => Condition::Absent,
        Ok(OnlyIf::Present) => Condition::Present,
        Ok(OnlyIf::Unspecified | OnlyIf::Unchanged) => {
            let seen = cluster.sealer.open(key, fields.context);
            let seen = seen.map_err(|error| errors::invalid_context(&error))?;
            if seen.covers(ANY_VERSION) { Condition::None } else { Condition::Unchanged(seen) }
        }
        Err(_) => {
            return Err(errors::invalid_argument(
                "unknown write condition",
                "the request may come from a newer client",
            ));
        }
    };
    let attempt = if fields.retry { Attempt::Retry } else { Attempt::First };
    Ok(Change { request, session: None, attempt, condition, operation: what })
}

/// Returns the type of a put's value, after checking that Redis commands will be able to decode it.
fn validate_type(put: &PutRequest) -> Result<ValueType, Failure> {
    let value_type = ValueType::from_number(put.value_type).ok_or_else(|| {
        errors::invalid_argument("unknown value type", "the request may come from a newer client")
    })?;
    if value_type.is_collection() {
        Collection::decode(value_type, &put.value).map_err(|reason| {
            errors::invalid_argument(
                &format!("the value is not a valid {}", value_type.name()),
                reason,
            )
        })?;
    }
    Ok(value_type)
}

/// Returns the causal context that a client must send when it retries this write.
///
/// For an unconditional write, returns a wildcard context that matches any version. An empty context is
/// unsuitable, because the HTTP API interprets it as a precondition that the key does not exist.
pub(super) fn build_retry_context(node: &Node, write: &ClientWrite) -> Bytes {
    let WriteFields { action, keyspace, key, only_if, context, .. } = write.fields();
    let any_version = || {
        let cluster = node.cluster().ok()?;
        let key = Key::new(cluster.keyspace(keyspace).ok()?.id(), key.clone()).ok()?;
        Some(cluster.sealer.seal(&key, &Clock::from_dots([ANY_VERSION])).into())
    };
    let is_unconditional = action == WriteAction::Write && only_if == 0 && context.is_empty();
    if is_unconditional { any_version().unwrap_or_default() } else { context.clone() }
}

/// Returns the quorum requirement for the requested R or W. Values below a majority are raised to a
/// majority.
pub(super) fn resolve_quorum_requirement(
    keyspace: &Keyspace,
    name: &'static str,
    requested: Option<u32>,
) -> Result<QuorumRequirement, Failure> {
    let quorum = Quorum::new(keyspace.n, name, requested, keyspace.w);
    let needed = quorum.map_err(|error| errors::invalid_quorum(&error))?.needed;
    Ok(if needed > keyspace.w {
        QuorumRequirement::AtLeast(needed)
    } else {
        QuorumRequirement::Majority
    })
}

/// Merges `contexts` into one causal context that matches every version matched by any of them.
/// Contexts that are invalid for the key are ignored. Returns an error if all of them are invalid.
pub fn merge_contexts(
    node: &Node,
    keyspace: &str,
    key: &Bytes,
    contexts: &[Bytes],
) -> Result<Bytes, Failure> {
    let cluster = node.cluster()?;
    let key = Key::new(cluster.keyspace(keyspace)?.id(), key.clone());
    let key = key.map_err(|error| errors::invalid_key(&error))?;
    let (mut union, mut invalid) = (Clock::new(), None);
    for context in contexts {
        match cluster.sealer.open(&key, context) {
            Ok(seen) if seen.is_empty() => union.add_dot(UNWRITTEN),
            Ok(seen) => union.merge(&seen),
            Err(error) => invalid = Some(error),
        }
    }
    match invalid.filter(|_| union.is_empty()) {
        Some(error) => Err(errors::invalid_context(&error)),
        None => Ok(cluster.sealer.seal(&key, &union).into()),
    }
}
