//! One client put or delete: drives `dynamo::write` over the store and the peers.
//!
//! It is coordinated by a replica, since only a replica has an actor to name it with: a node that
//! is not one forwards it.

use super::replication::{LINK_PAUSE, Put, own_disk};
use super::write::{Checked, ClientWrite, Order};
use super::{get, register, value};
use bytes::Bytes;
use kvd_cluster::node::Node;
use kvd_cluster::node::lane::CallError;
use kvd_cluster::node::peer::Peer;
use kvd_cluster::replica::selection::rank;
use kvd_cluster::store_errors::store_failure;
use kvd_core::id::{RequestId, Uid};
use kvd_core::key::Key;
use kvd_core::membership::feature::Feature;
use kvd_core::placement::preference::Parties;
use kvd_core::quorum::route::Coordinator;
use kvd_core::quorum::write::Write;
use kvd_core::value::Value;
use kvd_core::version::object::{Action, Rank, WriteRefused};
use kvd_core::version::vector::Actor;
use kvd_net::errors::{self, Failure, Unmet};
use kvd_runtime::clock;
use kvd_storage::StoreError;
use proto::v1::{
    self, AddReply, AddRequest, CoordinateCall, DeleteRequest, GetRequest, Outcome, PutRequest,
    ReplicaAnswer, TouchRequest, WriteReply, answer, call, coordinate_call, replica_answer,
};
use std::sync::Arc;
use std::time::Instant;

/// How often a write without a context reads the key if the result keeps becoming stale.
const READS_MAX: u32 = 4;

/// Stores a value, as was asked at `started`.
pub async fn put(
    node: &Arc<Node>,
    request: PutRequest,
    started: Instant,
) -> Result<WriteReply, Failure> {
    let outcome = of_a_client(node, ClientWrite::Put(request), Order::above(None), started).await;
    node.stats.puts.add();
    outcome
}

/// Leaves a tombstone, as was asked at `started`.
pub async fn delete(
    node: &Arc<Node>,
    request: DeleteRequest,
    started: Instant,
) -> Result<WriteReply, Failure> {
    let outcome =
        of_a_client(node, ClientWrite::Delete(request), Order::above(None), started).await;
    node.stats.deletes.add();
    outcome
}

/// Adds to the number that a key holds, as was asked at `started`.
pub async fn add(
    node: &Arc<Node>,
    request: AddRequest,
    started: Instant,
) -> Result<AddReply, Failure> {
    let outcome = match node.cluster()?.keyspace(&request.keyspace)?.is_linearizable() {
        true => register::write(node, register::Write::Add(request), true, started).await,
        false => {
            let AddRequest { keyspace, key, by, timeout_ms, request_id, retry, ttl_ms } = request;
            let (adds, rest) = (Some(by), PutRequest::default());
            let put =
                PutRequest { keyspace, key, adds, timeout_ms, request_id, retry, ttl_ms, ..rest };
            write(node, ClientWrite::Put(put), Order::above(None), true, started).await
        }
    };
    node.stats.puts.add();
    match &outcome {
        Ok(_) => node.stats.put_latency.add(started.elapsed()),
        Err(failure) => node.stats.count_failure(failure),
    }
    outcome.map(|WriteReply { number, context, revision, .. }| AddReply {
        number,
        context,
        revision,
    })
}

/// Changes the expiry of a key's value.
pub async fn touch(
    node: &Arc<Node>,
    request: TouchRequest,
    started: Instant,
) -> Result<WriteReply, Failure> {
    let is_linearizable = node.cluster()?.keyspace(&request.keyspace)?.is_linearizable();
    match is_linearizable || node.has_feature(Feature::ObjectMetadata) {
        true => of_a_client(node, ClientWrite::Touch(request), Order::above(None), started).await,
        false => Box::pin(touch_by_rewriting(node, request, started)).await,
    }
}

/// A touch in a cluster with members that do not understand object metadata: a put of the same value. In a
/// last-write-wins keyspace its rank is just above that of the value, so that a concurrent put wins.
async fn touch_by_rewriting(
    node: &Arc<Node>,
    request: TouchRequest,
    started: Instant,
) -> Result<WriteReply, Failure> {
    let TouchRequest { keyspace, key, ttl_ms, timeout_ms } = request;
    let get = GetRequest { keyspace, key, timeout_ms, ..GetRequest::default() };
    let (shown, context) = get::shown(node, &get, started).await.map_err(errors::not_seen)?;
    let [record] = &shown[..] else {
        return Err(errors::not_one_value(&get.key, shown.len()));
    };
    let order = Order::just_above(record.rank);
    let stored_key = node.cluster()?.keyspace(&get.keyspace)?.id();
    let stored_key = Key::new(stored_key, get.key.clone()).map_err(|error| errors::key(&error))?;
    let value = value::prove(&stored_key, record)?;
    let GetRequest { keyspace, key, .. } = get;
    let rest = PutRequest::default();
    let put = PutRequest { keyspace, key, value, context, ttl_ms, timeout_ms, ..rest };
    // A retry reads the key again, so the context of this attempt is of no use to the client.
    of_a_client(node, ClientWrite::Put(put), order, started).await.map_err(|mut failure| {
        failure.context.clear();
        failure
    })
}

async fn of_a_client(
    node: &Arc<Node>,
    request: ClientWrite,
    order: Order,
    started: Instant,
) -> Result<WriteReply, Failure> {
    let outcome = write(node, request, order, true, started).await;
    match &outcome {
        Ok(_) => node.stats.put_latency.add(started.elapsed()),
        Err(failure) => node.stats.count_failure(failure),
    }
    outcome
}

/// Coordinates a write another node forwarded; the node the client spoke to counts it. It is not
/// forwarded again: were two nodes to disagree about who is a replica, it would go round for ever.
pub async fn coordinate(
    node: &Arc<Node>,
    write_call: CoordinateCall,
) -> Result<WriteReply, Failure> {
    let admitted = node.intake.admit()?;
    let request = match write_call.write {
        Some(coordinate_call::Write::Add(request)) => {
            return register::write(node, register::Write::Add(request), false, admitted.since)
                .await;
        }
        Some(coordinate_call::Write::Put(request)) => ClientWrite::Put(request),
        Some(coordinate_call::Write::Delete(request)) => ClientWrite::Delete(request),
        Some(coordinate_call::Write::Touch(request)) => ClientWrite::Touch(request),
        None => return Err(errors::argument("the forwarded write is empty", "")),
    };
    let order = Order { rank: write_call.rank, is_above: write_call.is_above };
    write(node, request, order, false, admitted.since).await
}

async fn write(
    node: &Arc<Node>,
    mut request: ClientWrite,
    order: Order,
    may_forward: bool,
    started: Instant,
) -> Result<WriteReply, Failure> {
    let cluster = node.cluster()?;
    if cluster.keyspace(request.keyspace())?.is_linearizable() {
        let write = match request {
            ClientWrite::Put(put) => register::Write::Put(put),
            ClientWrite::Delete(delete) => register::Write::Delete(delete),
            ClientWrite::Touch(touch) => return Err(errors::no_touch(&touch.keyspace)),
        };
        return Box::pin(register::write(node, write, may_forward, started)).await;
    }
    let request_id = request.settle_id()?;
    let is_replacing = may_forward && request.is_to_replace();
    let mut attempts = 0;
    let outcome = loop {
        let mut checked = request.check(node, request_id, order, started)?;
        if is_replacing && checked.intent.record.rank.is_none() {
            match Box::pin(checked.context_to_replace(node)).await? {
                Some(context) if context.is_empty() && !checked.is_put() => {
                    return Ok(WriteReply { coordinator: node.name(), ..Default::default() });
                }
                Some(context) => request.supersede(context, &mut checked)?,
                None if checked.is_put() => {}
                None => return Err(errors::nothing_known(checked.key.bytes())),
            }
        }
        attempts += 1;
        match coordinate_somewhere(node, checked, &request, may_forward).await {
            // The client sent no context, so it must not be told that ours became stale.
            Err(failure) if is_replacing && is_stale_context(&failure) && attempts < READS_MAX => {
                request.set_context(Bytes::new());
            }
            outcome => break outcome,
        }
    };
    match may_forward {
        true => above_all(node, &request, request_id, outcome, started).await,
        false => outcome.map_err(|failure| request.may_be_repeated(failure)),
    }
}

fn is_stale_context(failure: &v1::ErrorDetail) -> bool {
    failure.code() == v1::ErrorCode::ConditionFailed && failure.outcome() == Outcome::NotApplied
}

/// The outcome of a client's write, once it is above all that was acknowledged before it began: by a node
/// whose clock is ahead there may be newer, as its replicas say. Then it goes out once more.
pub(super) async fn above_all(
    node: &Arc<Node>,
    request: &ClientWrite,
    request_id: RequestId,
    mut outcome: Result<WriteReply, Failure>,
    started: Instant,
) -> Result<WriteReply, Failure> {
    if let Ok(WriteReply { outranked_by: by @ 1.., .. }) = outcome {
        let order = Order::above(Some(Rank(by)));
        let checked = request.check(node, request_id, order, started);
        outcome = match checked {
            Ok(checked) => Box::pin(coordinate_somewhere(node, checked, request, true)).await,
            Err(failure) => Err(failure),
        };
        outcome = outcome.map_err(errors::in_doubt); // the first round stored it
    }
    outcome.map_err(|failure| request.may_be_repeated(failure))
}

/// Here or at a replica, whoever has to.
async fn coordinate_somewhere(
    node: &Arc<Node>,
    checked: Checked,
    request: &ClientWrite,
    may_forward: bool,
) -> Result<WriteReply, Failure> {
    let parties = checked.parties()?;
    let way = checked.writer(node, &parties, !may_forward);
    match way.coordinator(|uid| checked.reaches(uid)) {
        Coordinator::Here => match checked.settle_copy(node).await {
            Ok(()) => coordinate_here(node, checked, parties).await,
            // Another replica may hold what this one cannot say it covers.
            Err(_) if may_forward => Box::pin(forward(node, &checked, request, &parties)).await,
            Err(damaged) => Err(damaged),
        },
        Coordinator::Elsewhere => Err(errors::layout_stale()),
        Coordinator::Replica => match Box::pin(forward(node, &checked, request, &parties)).await {
            Err(failure)
                if is_taken_by_none(&failure)
                    && checked
                        .writer(node, &parties, false)
                        .makes_do(|uid| checked.reaches(uid)) =>
            {
                coordinate_here(node, checked, parties).await
            }
            outcome => outcome,
        },
    }
}

/// Whether no replica took it, and none was sent anything. One that refused it for what it is has
/// judged it by a whole copy: nobody with less is to be asked again.
fn is_taken_by_none(failure: &v1::ErrorDetail) -> bool {
    failure.outcome() == Outcome::NotApplied && failure.code() == v1::ErrorCode::QuorumUnmet
}

/// Forwards the write to the first replica that accepts it. A put or delete whose outcome is unknown is
/// sent to the next replica with the same request ID, so both attempts are one write. An add or touch is
/// not, because a delayed first attempt would count twice or undo a later touch.
async fn forward(
    node: &Node,
    checked: &Checked,
    request: &ClientWrite,
    parties: &Parties,
) -> Result<WriteReply, Failure> {
    let bytes = checked.intent.record.value.as_ref().map_or(0, Value::length);
    let (mut why, mut sent) = (Vec::new(), false);
    let rank = |uid| rank(node, &checked.cluster, uid, Peer::write_us);
    let order = checked.writer(node, parties, false).order(rank);
    let is_repeatable = checked.intent.action == Action::Write;
    for home in order {
        if sent && !is_repeatable {
            break;
        }
        let Some(peer) = checked.cluster.peers.get(&home) else {
            continue;
        };
        let left = checked.deadline.saturating_duration_since(clock::now());
        // Half of what is left, so that one which hangs leaves time for another.
        let patience = if is_repeatable { left / 2 } else { left * 7 / 8 };
        let body = call::Body::Coordinate(Box::new(request.forwarded(checked, patience)));
        let name = checked.cluster.name_of(home);
        match peer.call(body, bytes, clock::now() + patience).await {
            Ok(answer::Body::Coordinate(reply)) => return Ok(*reply),
            Ok(_) => why.push(format!("{name} answered something else")),
            Err(CallError::Refused(detail)) if !worth_another_try(&detail) => {
                return Err(if sent { errors::in_doubt(detail) } else { detail });
            }
            Err(error) => {
                sent |= error.may_have_been_applied();
                why.push(format!("{name} {}", error.text()));
            }
        }
    }
    Err(errors::forward_failed(checked.verb, checked.key.bytes(), &why, sent))
}

/// Whether another replica may take what this one refused.
fn worth_another_try(detail: &v1::ErrorDetail) -> bool {
    use v1::ErrorCode::{DiskFull, Draining, LayoutStale, Overloaded, RecordBad, StorageFailed};
    let code = detail.code();
    matches!(code, DiskFull | Draining | LayoutStale | Overloaded | RecordBad | StorageFailed)
}

async fn coordinate_here(
    node: &Arc<Node>,
    mut checked: Checked,
    mut parties: Parties,
) -> Result<WriteReply, Failure> {
    if checked.is_put() && node.intake.is_disk_full() {
        return Err(errors::disk_full(&checked.cluster.name_of(node.uid)));
    }
    let (write, steps, stand_in_for) = loop {
        let spec = checked.spec(node, &parties);
        let stand_in_for = spec.stands_in_for();
        match Write::start(spec) {
            Ok((write, steps)) => break (write, steps, stand_in_for),
            Err(_too_few) if !checked.may_wait() => {
                return Err(refused_at_once(&checked, &parties.homes));
            }
            // Who has just been made a member is linked to in a moment.
            Err(_too_few) => tokio::time::sleep(LINK_PAUSE).await,
        }
        checked.goes_on_with(node.cluster()?);
        parties = checked.parties()?;
    };
    if let Some(Value::Plain(sent)) = &checked.intent.record.value {
        let kept = value::keep(checked.compression, sent.clone(), checked.deadline).await?;
        checked.intent.record.value = Some(kept);
    }
    if stand_in_for.is_some() && checked.intent.action == Action::Touch {
        // A read of all replicas must find every touch; see `ReadCoverage`.
        return Err(refused_at_once(&checked, &parties.homes));
    }
    if checked.intent.needs_read() {
        Box::pin(checked.read_quorum(node)).await?;
    }
    let (prepared, synced) = loop {
        let (key, intent) = (checked.key.clone(), checked.intent.clone());
        let fresh_actor = Actor(clock::random_u64());
        let (mut prepared, synced) =
            node.store.coordinate(key, intent, stand_in_for, clock::now_ms(), fresh_actor);
        match tokio::time::timeout_at(checked.deadline.into(), &mut prepared).await {
            Ok(Ok(Ok(prepared))) => break (prepared, synced),
            // Only an intent without a read is refused like this, so it happens once.
            Ok(Ok(Err(StoreError::Refused(WriteRefused::NeedsRead)))) => {
                Box::pin(checked.read_reachable(node, &parties)).await?;
            }
            Ok(Ok(Err(StoreError::Refused(WriteRefused::NotOneValue(values))))) => {
                return Err(errors::not_one_value(checked.key.bytes(), values));
            }
            Ok(Ok(Err(StoreError::Refused(WriteRefused::NoNumber)))) => {
                return Err(errors::not_a_number(checked.key.bytes()));
            }
            Ok(Ok(Err(error))) => return Err(store_failure(&error)),
            Ok(Err(_)) => return Err(errors::storage_dropped()),
            Err(_) => {
                let put = Put::new(node, checked, parties, write, (Bytes::new(), 0));
                return Err(put.disk_was_late(prepared, steps));
            }
        }
    };
    Put::see_through(node, (checked, parties), (write, steps), prepared, own_disk(synced)).await
}

/// Fewer than W up: the client is told so with nothing written.
fn refused_at_once(checked: &Checked, homes: &[Uid]) -> Failure {
    let replicas = homes.iter().map(|uid| {
        let peer = checked.cluster.peers.get(uid).filter(|peer| !peer.takes_puts());
        let error = peer.map(|peer| peer.why_not());
        ReplicaAnswer {
            node: checked.cluster.name_of(*uid),
            verdict: replica_answer::Verdict::NotAsked.into(),
            error: error.unwrap_or_default(),
            ..Default::default()
        }
    });
    errors::quorum_unmet(Unmet {
        verb: checked.verb,
        key: checked.key.bytes(),
        quorum: ("W", checked.quorum.needed),
        acks: Vec::new(),
        replicas: replicas.collect(),
        waited_ms: checked.started.elapsed().as_millis(),
        outcome: Some(Outcome::NotApplied),
    })
}
