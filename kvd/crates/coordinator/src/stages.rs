//! The stages of a single-key write, in the order in which they run:
//!
//! 1. [`prepare`] validates the write, and reads the causal context if the client sent none.
//! 2. [`route`] chooses the coordinator, and [forwards](forward) the write if that is another node.
//!    Only a replica or a fallback has an actor ID with which to version the write.
//! 3. [`coordinate_locally`] applies the write to the local store, and replicates it.
//! 4. [`finish`] retries an LWW write that lost because of clock skew, and adds the retry details
//!    to an error.
//!
//! A linearizable keyspace uses [`register`] instead.

use super::forward::Forwarder;
use super::register::WriteOrigin;
use super::replication::{self, WritePlan};
use super::write::{Arrival, ClientWrite, Origin, Precedence, ValidatedWrite};
use super::{register, value};
use bytes::Bytes;
use kvd_cluster::node::Node;
use kvd_cluster::store_errors::store_error_to_failure;
use kvd_core::placement::layout::{ConflictPolicy, Keyspace};
use kvd_core::placement::preference::ReplicaSets;
use kvd_core::quorum::forward::{ForwardPolicy, rank_above_attempts};
use kvd_core::quorum::route::Coordinator;
use kvd_core::value::Value;
use kvd_core::version::object::{Rank, WriteAction, WriteRejection};
use kvd_core::version::vector::Actor;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_storage::StoreError;
use proto::v1::{ErrorCode, Outcome, WriteReply};
use std::sync::Arc;

/// The maximum number of attempts of a write that is rejected because this node's state was stale.
const ATTEMPTS_MAX: u32 = 4;

/// Runs the stages, and repeats them if the write was rejected because of stale state.
pub(crate) async fn write(
    node: &Arc<Node>,
    mut request: ClientWrite,
    arrival: Arrival,
) -> Result<WriteReply, Failure> {
    request.pin_region_and_timeout(&*node.cluster()?);
    if request.is_linearizable(node)? {
        let forwarded = (arrival.origin == Origin::Peer).then_some(arrival.precedence.attempt);
        let origin = WriteOrigin {
            forwarded,
            generation: None,
            started: arrival.started,
            interpreter: None,
        };
        return Box::pin(register::write(node, request, origin)).await;
    }
    request.ensure_request_id(clock::random_u128);
    let is_replacing = request.replaces_current_values();
    let mut attempts = 0;
    let result = loop {
        let Some(write) = prepare(node, &mut request, arrival).await? else {
            return Ok(WriteReply { coordinator: node.name(), ..Default::default() });
        };
        attempts += 1;
        match route(node, write, &request, arrival.origin).await {
            result if arrival.origin == Origin::Peer || attempts == ATTEMPTS_MAX => break result,
            // The client sent no context, so it must not receive an error about a stale one.
            Err(failure)
                if is_replacing && is_rejected_with(&failure, ErrorCode::ConditionFailed) => {}
            // The store rejected the write because a layout change moved its key in the meantime.
            Err(failure) if is_rejected_with(&failure, ErrorCode::LayoutStale) => {}
            result => break result,
        }
        if is_replacing {
            request.set_context(Bytes::new());
        }
    };
    finish(node, &request, result, arrival).await
}

/// Validates the write and, if it replaces the current values, reads their context. Returns `None` for a
/// delete that has nothing to remove.
async fn prepare(
    node: &Arc<Node>,
    request: &mut ClientWrite,
    arrival: Arrival,
) -> Result<Option<ValidatedWrite>, Failure> {
    let Arrival { origin, precedence, started } = arrival;
    let mut write = request.validate(node, precedence, started)?;
    if write.intent.record.rank.is_some() {
        precedence.window.check()?;
    } else if origin == Origin::Client && request.replaces_current_values() {
        match Box::pin(write.read_current_context(node)).await? {
            Some(context) if context.is_empty() && !write.is_put() => return Ok(None),
            Some(context) => {
                precedence.window.check()?;
                request.pin_context(context, &mut write)?;
            }
            None if write.is_put() => {}
            None => return Err(errors::delete_quorum_unmet(write.key.bytes())),
        }
    }
    Ok(Some(write))
}

/// Coordinates the write on this node or forwards it.
async fn route(
    node: &Arc<Node>,
    write: ValidatedWrite,
    request: &ClientWrite,
    origin: Origin,
) -> Result<WriteReply, Failure> {
    let replica_sets = write.replica_sets()?;
    let routing = write.routing(node, &replica_sets, origin);
    let bypasses_replicas = write.forward_attempt.bypasses_replicas;
    let is_up = |uid| !bypasses_replicas && write.is_reachable(uid);
    // If a fallback limit is set, older releases forward a write to a fallback without marking it.
    let is_sent_to_fallback = || {
        (bypasses_replicas || write.cluster.history.holders().limits_fallbacks())
            && routing.needs_fallback_coordinator(is_up)
    };
    match routing.choose_coordinator(is_up) {
        Coordinator::Local => match write.repair_before_blind_delete(node).await {
            Ok(()) => {}
            // Another replica may have an intact copy.
            Err(_) if origin == Origin::Client => {
                return Box::pin(forward(node, &write, request, &replica_sets)).await;
            }
            Err(corrupt) => return Err(corrupt),
        },
        Coordinator::Reject if is_sent_to_fallback() && !routing.refuses_hints => {}
        Coordinator::Reject => return Err(errors::layout_stale()),
        Coordinator::Replica => {
            return Box::pin(forward(node, &write, request, &replica_sets)).await;
        }
    }
    coordinate_locally(node, write, replica_sets, origin).await
}

fn is_rejected_with(failure: &Failure, code: ErrorCode) -> bool {
    failure.code() == code && failure.outcome() == Outcome::NotApplied
}

/// Forwards a write to each replica in turn. If none can coordinate it, this node or another fallback
/// does.
async fn forward(
    node: &Arc<Node>,
    write: &ValidatedWrite,
    request: &ClientWrite,
    replica_sets: &ReplicaSets,
) -> Result<WriteReply, Failure> {
    let ValidatedWrite { cluster, deadline, .. } = write;
    let mut forwarder = Forwarder::new(match write.intent.action {
        WriteAction::Write => ForwardPolicy::Idempotent,
        WriteAction::Add(_) | WriteAction::Touch => ForwardPolicy::AtMostOnce,
    });
    let mut precedence = write.precedence();
    let replicas = write.rank_coordinators(node, replica_sets);
    if let Some(result) = forwarder.send(cluster, &replicas, request, precedence, *deadline).await {
        return result;
    }
    // The client widens its window only in response to this error.
    write.window.check().map_err(|failure| forwarder.mark_unknown_if_in_doubt(failure))?;
    let bypasses_replicas = forwarder.attempts.may_bypass_replicas();
    let is_up = |uid| !bypasses_replicas && write.is_reachable(uid);
    let routing = write.routing(node, replica_sets, Origin::Client);
    if forwarder.attempts.may_retry() && routing.can_coordinate_as_last_resort(is_up) {
        let retry = request.validate(node, forwarder.next_attempt(precedence), write.started);
        if let Ok(mut retry) = retry
            && retry.key == write.key
        {
            retry.adopt_layout(Arc::clone(cluster)); // the layout of `replica_sets`
            match Box::pin(coordinate_locally(node, retry, replica_sets.clone(), Origin::Client))
                .await
            {
                // The replicas' errors explain the failure better.
                Err(failure) if is_rejected_with(&failure, ErrorCode::QuorumUnmet) => {}
                Err(failure) if failure.outcome() == Outcome::NotApplied => {
                    return Err(forwarder.mark_unknown_if_in_doubt(failure));
                }
                result => return result,
            }
        }
    } else if routing.needs_fallback_coordinator(is_up) {
        precedence.attempt.bypasses_replicas = bypasses_replicas;
        let fallbacks = write.find_fallbacks().nodes;
        if let Some(result) =
            forwarder.send(cluster, &fallbacks, request, precedence, *deadline).await
        {
            return result;
        }
    }
    Err(forwarder.exhausted_error(write))
}

/// Applies the write to the local store, which assigns its version, and then waits for a write quorum.
async fn coordinate_locally(
    node: &Arc<Node>,
    mut write: ValidatedWrite,
    mut replica_sets: ReplicaSets,
    origin: Origin,
) -> Result<WriteReply, Failure> {
    if write.is_put() && node.admission.is_disk_full() {
        return Err(errors::disk_full(&write.cluster.name_of(node.uid)));
    }
    let initial = replication::start_replication(node, &mut write, &mut replica_sets).await?;
    // A fallback never coordinates a touch, because a read of all replicas must find every touch. See
    // `ReadCoverage`.
    let may_coordinate =
        write.intent.action != WriteAction::Touch || replica_sets.primaries.contains(&node.uid);
    let Some((state, steps)) = initial.filter(|_| may_coordinate) else {
        return Err(write.too_few_replicas_error(&replica_sets));
    };
    if let Some(Value::Plain(sent)) = &write.intent.record.value {
        let stored =
            value::encode_for_storage(write.compression, sent.clone(), write.deadline).await?;
        write.intent.record.value = Some(stored);
    }
    // The write holds the object that it reads until it is replicated.
    let lease = node.admission.reads.lease();
    write.reserve_siblings(node, &lease).await?;
    if write.intent.needs_replica_read() {
        Box::pin(write.read_from_quorum(node, &lease)).await?;
        if write.intent.needs_wider_read(clock::now_ms()) {
            Box::pin(write.read_from_reachable_replicas(node, &lease, &replica_sets)).await?;
        }
    }
    let (prepared, synced) = loop {
        if origin == Origin::Peer && write.is_too_late_to_apply() {
            return Err(errors::forwarded_write_expired());
        }
        write.window.check()?;
        let (key, intent) = (write.key.clone(), write.intent.clone());
        let fresh_actor = Actor(clock::random_u64());
        let (mut prepared, synced) =
            node.store.coordinate(key, intent, state.fallback_for(), clock::now_ms(), fresh_actor);
        let Ok(response) = tokio::time::timeout_at(write.deadline, &mut prepared).await else {
            let applied = Box::pin(async { Vec::from_iter(prepared.await) });
            let plans = vec![WritePlan { write, replica_sets, state, steps }];
            return Err(replication::abandon_writes(node, plans, applied).remove(0));
        };
        match response.map_err(|_| errors::storage_writer_exited())? {
            Ok(prepared) => break (prepared, synced),
            // Each of these reads prevents its rejection from recurring, so the loop is bounded.
            Err(StoreError::Refused(WriteRejection::NeedsRead)) => {
                Box::pin(write.read_from_reachable_replicas(node, &lease, &replica_sets)).await?;
            }
            Err(StoreError::Refused(WriteRejection::NeedsQuorumRead)) => {
                Box::pin(write.read_overlapping_quorum(node, &lease, &replica_sets)).await?;
            }
            Err(StoreError::Refused(WriteRejection::NotOneValue(values))) => {
                return Err(errors::touch_requires_one_value(write.key.bytes(), values));
            }
            Err(StoreError::Refused(WriteRejection::NotANumber)) => {
                return Err(errors::value_not_a_number(write.key.bytes()));
            }
            Err(error) => return Err(store_error_to_failure(&error)),
        }
    };
    let plan = WritePlan { write, replica_sets, state, steps };
    replication::replicate(node, plan, prepared, replication::share_local_sync(synced)).await
}

/// Returns the final result of a write, retrying the write once if it lost to a stored value under
/// last-write-wins (LWW).
///
/// A new write can lose to an older value if that value was written by a node whose clock is ahead.
/// The retry uses an LWW rank above that of the stored value. Only the node that received the
/// client's request performs the retry. After the write's window, the stored value may be a later
/// write by the same client, so the write fails instead.
pub(crate) async fn finish(
    node: &Arc<Node>,
    request: &ClientWrite,
    mut result: Result<WriteReply, Failure>,
    arrival: Arrival,
) -> Result<WriteReply, Failure> {
    let Arrival { origin, mut precedence, started } = arrival;
    if origin == Origin::Client
        && let Ok(WriteReply { outranked_by: rank @ 1.., .. }) = result
    {
        let window = precedence.window;
        precedence = Precedence::above(Rank(rank));
        result = match window.check().and_then(|()| request.validate(node, precedence, started)) {
            Ok(write) => Box::pin(route(node, write, request, origin)).await,
            Err(failure) => Err(failure),
        };
        result = result.map_err(errors::mark_outcome_unknown); // The first round stored the write.
    }
    result.map_err(|mut failure| {
        let fields = request.fields();
        let is_lww = |it: &Keyspace| it.conflicts == ConflictPolicy::LastWriteWins;
        if fields.attempt.is_some()
            && node.cluster().is_ok_and(|it| it.keyspace(fields.keyspace).is_ok_and(is_lww))
        {
            let first = precedence.rank().max(Rank(fields.rank_range().min));
            failure.min_rank = rank_above_attempts(first).0;
        }
        request.with_retry_details(failure)
    })
}
