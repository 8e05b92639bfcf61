//! Entry points and coordinator selection for single-key writes.
//!
//! A write must be coordinated by one of the key's replicas, because only a replica has an actor ID
//! for versioning the write. Other nodes forward the write to a replica.

use super::forward::Forwarder;
use super::register::{Interpreter, WriteOrigin};
use super::replication::{self, WritePlan};
use super::write::{ClientWrite, Precedence, ValidatedWrite, too_few_replicas_error};
use super::{get, register, value};
use bytes::Bytes;
use kvd_cluster::node::Node;
use kvd_cluster::node::call_flow::forwarded_flow;
use kvd_cluster::store_errors::store_error_to_failure;
use kvd_core::key::Key;
use kvd_core::membership::feature::Feature;
use kvd_core::placement::layout::{ConflictPolicy, Keyspace};
use kvd_core::placement::preference::ReplicaSets;
use kvd_core::quorum::forward::{ForwardPolicy, rank_above_attempts};
use kvd_core::quorum::route::Coordinator;
use kvd_core::value::Value;
use kvd_core::version::object::{Rank, WriteAction, WriteRejection};
use kvd_core::version::vector::Actor;
use kvd_net::errors::{self, Failure};
use kvd_net::listener::window::WriteWindow;
use kvd_runtime::clock;
use kvd_storage::StoreError;
use proto::v1::{
    AddReply, AddRequest, CoordinateCall, DeleteRequest, ErrorCode, GetRequest, Outcome,
    ProgramCall, PutRequest, TouchRequest, WriteReply,
};
use std::sync::Arc;
use tokio::time::Instant;

/// Maximum number of attempts for a write without a client-supplied causal context. The coordinator
/// reads the context itself and retries if that context becomes stale.
const READS_MAX: u32 = 4;

/// Stores a value. `started` is the time at which the request arrived.
pub async fn put(
    node: &Arc<Node>,
    request: PutRequest,
    window: WriteWindow,
    started: Instant,
) -> Result<WriteReply, Failure> {
    let result =
        write(node, ClientWrite::Put(request), Precedence::now(window), true, started).await;
    node.stats.puts.increment();
    record_result(node, result, started)
}

/// Deletes a key by writing a tombstone.
pub async fn delete(
    node: &Arc<Node>,
    request: DeleteRequest,
    window: WriteWindow,
    started: Instant,
) -> Result<WriteReply, Failure> {
    let result =
        write(node, ClientWrite::Delete(request), Precedence::now(window), true, started).await;
    node.stats.deletes.increment();
    record_result(node, result, started)
}

/// Increments a counter.
pub async fn add(
    node: &Arc<Node>,
    request: AddRequest,
    started: Instant,
) -> Result<AddReply, Failure> {
    let is_linearizable = node.cluster()?.keyspace(&request.keyspace)?.is_linearizable();
    let request = match is_linearizable {
        true => ClientWrite::Add(request),
        false => {
            let AddRequest {
                keyspace,
                key,
                by,
                timeout_ms,
                request_id,
                retry,
                ttl_ms,
                consistency,
                region,
            } = request;
            let (adds, rest) =
                (Some(by), PutRequest { consistency, region, ..PutRequest::default() });
            let put =
                PutRequest { keyspace, key, adds, timeout_ms, request_id, retry, ttl_ms, ..rest };
            ClientWrite::Put(put)
        }
    };
    // An increment replaces nothing, so the check of its window on arrival is sufficient.
    let mut result =
        write(node, request, Precedence::now(WriteWindow::Unlimited), true, started).await;
    if let Err(failure) = &mut result
        && failure.outcome() == Outcome::Unknown
        && !is_linearizable
    {
        failure.advice = "retry only if counting the increment twice is acceptable".into();
    }
    node.stats.puts.increment();
    let WriteReply { number, context, revision, .. } = record_result(node, result, started)?;
    Ok(AddReply { number, context, revision })
}

/// Runs a read-modify-write operation at the proposer of a linearizable key, and returns its reply.
pub async fn run_program(
    node: &Arc<Node>,
    call: ProgramCall,
    interpreter: Arc<dyn Interpreter>,
    started: Instant,
) -> Result<Bytes, Failure> {
    let mut request = ClientWrite::Program(call);
    request.pin_region_and_timeout(&*node.cluster()?);
    let result = register::write(
        node,
        request,
        WriteOrigin { forwarded: None, generation: None, started, interpreter: Some(interpreter) },
    )
    .await;
    node.stats.puts.increment();
    Ok(record_result(node, result, started)?.program_reply)
}

/// Changes the expiry of a key's value.
pub async fn touch(
    node: &Arc<Node>,
    request: TouchRequest,
    window: WriteWindow,
    started: Instant,
) -> Result<WriteReply, Failure> {
    let is_linearizable = node.cluster()?.keyspace(&request.keyspace)?.is_linearizable();
    if !is_linearizable && !node.has_feature(Feature::ObjectMetadata) {
        return Box::pin(touch_by_rewriting(node, request, window, started)).await;
    }
    let result =
        write(node, ClientWrite::Touch(request), Precedence::now(window), true, started).await;
    record_result(node, result, started)
}

/// Changes a value's expiry by rewriting the value. Used when some cluster members do not support
/// object metadata. In a last-write-wins keyspace, the rewrite is ordered immediately after the
/// original value, so that any concurrent put wins.
async fn touch_by_rewriting(
    node: &Arc<Node>,
    request: TouchRequest,
    window: WriteWindow,
    started: Instant,
) -> Result<WriteReply, Failure> {
    let TouchRequest { keyspace, key, ttl_ms, timeout_ms, consistency, region } = request;
    let get =
        GetRequest { keyspace, key, timeout_ms, consistency, region, ..GetRequest::default() };
    let (records, context) = get::read_live_records(node, &get, started)
        .await
        .map_err(errors::read_before_write_failed)?;
    let [record] = &records[..] else {
        return Err(errors::touch_requires_one_value(&get.key, records.len()));
    };
    window.check()?;
    let precedence = Precedence::just_above(record.rank);
    let stored_key = node.cluster()?.keyspace(&get.keyspace)?.id();
    let stored_key =
        Key::new(stored_key, get.key.clone()).map_err(|error| errors::invalid_key(&error))?;
    let value = value::decode_verified(&stored_key, record)?;
    let GetRequest { keyspace, key, .. } = get;
    let rest = PutRequest::default();
    let put = PutRequest { keyspace, key, value, context, ttl_ms, timeout_ms, ..rest };
    let result = write(node, ClientWrite::Put(put), precedence, true, started).await;
    // A retry reads the key again, so the context of this attempt is of no use to the client.
    record_result(node, result, started).map_err(|mut failure| {
        failure.context.clear();
        failure
    })
}

/// Coordinates a write that another node forwarded. Only the forwarding node counts the write in
/// its metrics. The write's timeout starts at `sent_at`.
pub async fn coordinate(
    node: &Arc<Node>,
    call: CoordinateCall,
    interpreter: Arc<dyn Interpreter>,
    sent_at: Instant,
) -> Result<WriteReply, Failure> {
    let _admitted = node.admission.admit(forwarded_flow(Some(&call)))?;
    let generation = call.generation;
    let (request, precedence) = ClientWrite::accept_call(node, call, sent_at)?;
    if matches!(request, ClientWrite::Program(_)) || request.is_linearizable(node)? {
        let origin = WriteOrigin {
            forwarded: Some(precedence.attempt),
            generation,
            started: sent_at,
            interpreter: Some(interpreter),
        };
        return Box::pin(register::write(node, request, origin)).await;
    }
    write(node, request, precedence, false, sent_at).await
}

/// Records the latency or the failure of a client's write.
pub(crate) fn record_result(
    node: &Node,
    result: Result<WriteReply, Failure>,
    started: Instant,
) -> Result<WriteReply, Failure> {
    match &result {
        Ok(_) => node.stats.put_latency.record(started.elapsed()),
        Err(failure) => node.stats.count_failure(failure),
    }
    result
}

/// Executes one write. `may_forward` is false for a write that was forwarded to this node. This
/// prevents a forwarding loop between two nodes that disagree about the key's replicas.
pub(crate) async fn write(
    node: &Arc<Node>,
    mut request: ClientWrite,
    precedence: Precedence,
    may_forward: bool,
    started: Instant,
) -> Result<WriteReply, Failure> {
    request.pin_region_and_timeout(&*node.cluster()?);
    if request.is_linearizable(node)? {
        let forwarded = (!may_forward).then_some(precedence.attempt);
        return Box::pin(register::write(
            node,
            request,
            WriteOrigin { forwarded, generation: None, started, interpreter: None },
        ))
        .await;
    }
    request.ensure_request_id(clock::random_u128);
    let is_replacing = may_forward && request.replaces_current_values();
    let mut attempts = 0;
    let result = loop {
        let mut write = request.validate(node, precedence, started)?;
        if write.intent.record.rank.is_some() {
            precedence.window.check()?;
        } else if is_replacing {
            match Box::pin(write.read_current_context(node)).await? {
                Some(context) if context.is_empty() && !write.is_put() => {
                    return Ok(WriteReply { coordinator: node.name(), ..Default::default() });
                }
                Some(context) => {
                    precedence.window.check()?;
                    request.pin_context(context, &mut write)?;
                }
                None if write.is_put() => {}
                None => return Err(errors::delete_quorum_unmet(write.key.bytes())),
            }
        }
        attempts += 1;
        match route_write(node, write, &request, may_forward).await {
            // The client sent no context, so it must not be told that ours became stale.
            Err(failure)
                if is_replacing
                    && is_rejected_with(&failure, ErrorCode::ConditionFailed)
                    && attempts < READS_MAX =>
            {
                request.set_context(Bytes::new());
            }
            // The store rejected the write because a layout change moved its key in the meantime.
            Err(failure)
                if may_forward
                    && is_rejected_with(&failure, ErrorCode::LayoutStale)
                    && attempts < READS_MAX => {}
            result => break result,
        }
    };
    finalize_write(node, &request, result, precedence, may_forward, started).await
}

/// Returns the final result of a write, retrying the write once if it lost to a stored value under
/// last-write-wins (LWW).
///
/// A new write can lose to an older value if that value was written by a node whose clock is ahead.
/// The retry uses an LWW rank above that of the stored value. Only the node that received the
/// client's request performs the retry. After the write's window, the stored value may be a later
/// write by the same client, so the write fails instead.
pub(crate) async fn finalize_write(
    node: &Arc<Node>,
    request: &ClientWrite,
    mut result: Result<WriteReply, Failure>,
    mut precedence: Precedence,
    may_forward: bool,
    started: Instant,
) -> Result<WriteReply, Failure> {
    if may_forward && let Ok(WriteReply { outranked_by: rank @ 1.., .. }) = result {
        let window = precedence.window;
        precedence = Precedence::above(Rank(rank));
        result = match window.check().and_then(|()| request.validate(node, precedence, started)) {
            Ok(write) => Box::pin(route_write(node, write, request, true)).await,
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

/// Coordinates the write on this node or forwards it.
async fn route_write(
    node: &Arc<Node>,
    write: ValidatedWrite,
    request: &ClientWrite,
    may_forward: bool,
) -> Result<WriteReply, Failure> {
    let replica_sets = write.replica_sets()?;
    let routing = write.routing(node, &replica_sets, !may_forward);
    let bypasses_replicas = write.forward_attempt.bypasses_replicas;
    let is_up = |uid| !bypasses_replicas && write.is_reachable(uid);
    // Older releases forward a write to a fallback without marking it, but only under a limit.
    let is_sent_to_fallback = || {
        (bypasses_replicas || write.cluster.history.limits_fallbacks())
            && routing.needs_fallback_coordinator(is_up)
    };
    match routing.choose_coordinator(is_up) {
        Coordinator::Local => match write.repair_local_copy(node).await {
            Ok(()) => {}
            // Another replica may have an intact copy.
            Err(_) if may_forward => {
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
    coordinate_locally(node, write, replica_sets, !may_forward).await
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
    if let Some(result) = forwarder.send(cluster, &replicas, (request, precedence), *deadline).await
    {
        return result;
    }
    // The client widens its window only in response to this error.
    write.window.check().map_err(|failure| forwarder.mark_unknown_if_in_doubt(failure))?;
    let bypasses_replicas = forwarder.attempts.may_bypass_replicas();
    let is_up = |uid| !bypasses_replicas && write.is_reachable(uid);
    let routing = write.routing(node, replica_sets, false);
    if forwarder.attempts.may_retry() && routing.can_coordinate_as_last_resort(is_up) {
        let retry = request.validate(node, forwarder.next_attempt(precedence), write.started);
        if let Ok(mut retry) = retry
            && retry.key == write.key
        {
            retry.adopt_layout(Arc::clone(cluster)); // the layout of `replica_sets`
            match Box::pin(coordinate_locally(node, retry, replica_sets.clone(), false)).await {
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
            forwarder.send(cluster, &fallbacks, (request, precedence), *deadline).await
        {
            return result;
        }
    }
    Err(forwarder.exhausted_error(write))
}

async fn coordinate_locally(
    node: &Arc<Node>,
    mut write: ValidatedWrite,
    mut replica_sets: ReplicaSets,
    is_forwarded: bool,
) -> Result<WriteReply, Failure> {
    if write.is_put() && node.admission.is_disk_full() {
        return Err(errors::disk_full(&write.cluster.name_of(node.uid)));
    }
    let started = replication::start_replication(node, &mut write, &mut replica_sets).await?;
    // A fallback never coordinates a touch, because a read of all replicas must find every touch. See
    // `ReadCoverage`.
    let may_coordinate =
        write.intent.action != WriteAction::Touch || replica_sets.primaries.contains(&node.uid);
    let Some((state, steps)) = started.filter(|_| may_coordinate) else {
        let ValidatedWrite { cluster, verb, key, started, .. } = &write;
        return Err(write.explain_fallback_limit(too_few_replicas_error(
            cluster,
            (verb, key),
            &replica_sets,
            write.named_quorum(),
            *started,
        )));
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
        if write.needs_wider_read() {
            Box::pin(write.read_from_reachable_replicas(node, &lease, &replica_sets)).await?;
        }
    }
    let (prepared, synced) = loop {
        if is_forwarded && write.is_too_late_to_apply() {
            return Err(errors::forwarded_write_expired());
        }
        write.window.check()?;
        let (key, intent) = (write.key.clone(), write.intent.clone());
        let fresh_actor = Actor(clock::random_u64());
        let (mut prepared, synced) =
            node.store.coordinate(key, intent, state.fallback_for(), clock::now_ms(), fresh_actor);
        match tokio::time::timeout_at(write.deadline, &mut prepared).await {
            Ok(Ok(Ok(prepared))) => break (prepared, synced),
            // Only an intent without a read is rejected this way, so the loop repeats at most once.
            Ok(Ok(Err(StoreError::Refused(WriteRejection::NeedsRead)))) => {
                Box::pin(write.read_from_reachable_replicas(node, &lease, &replica_sets)).await?;
            }
            Ok(Ok(Err(StoreError::Refused(WriteRejection::NotOneValue(values))))) => {
                return Err(errors::touch_requires_one_value(write.key.bytes(), values));
            }
            Ok(Ok(Err(StoreError::Refused(WriteRejection::NotANumber)))) => {
                return Err(errors::value_not_a_number(write.key.bytes()));
            }
            Ok(Ok(Err(error))) => return Err(store_error_to_failure(&error)),
            Ok(Err(_)) => return Err(errors::storage_writer_exited()),
            Err(_) => {
                let applied = Box::pin(async { Vec::from_iter(prepared.await) });
                let plans = vec![WritePlan { write, replica_sets, state, steps }];
                return Err(replication::abandon_writes(node, plans, applied).remove(0));
            }
        }
    };
    let plan = WritePlan { write, replica_sets, state, steps };
    replication::replicate(node, plan, prepared, replication::share_local_sync(synced)).await
}
