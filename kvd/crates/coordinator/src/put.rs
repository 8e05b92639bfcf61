//! The entry points for single-key writes. They record metrics, and run the stages in `stages`.

use super::register::{Interpreter, WriteOrigin};
use super::stages::write;
use super::write::{Arrival, ClientWrite, Origin};
use super::{register, ttl};
use bytes::Bytes;
use kvd_cluster::node::call_flow::forwarded_flow;
use kvd_cluster::node::{Node, clock_monitor};
use kvd_net::errors::Failure;
use kvd_net::listener::window::WriteWindow;
use kvd_runtime::task::boxed;
use proto::v1::{
    AddReply, AddRequest, CoordinateCall, DeleteRequest, Outcome, ProgramCall, PutRequest,
    TouchRequest, WriteReply,
};
use std::sync::Arc;
use tokio::time::Instant;

/// Stores a value. `started` is the start of the request's timeout.
pub async fn put(
    node: &Arc<Node>,
    request: PutRequest,
    window: WriteWindow,
    started: Instant,
) -> Result<WriteReply, Failure> {
    let result =
        write(node, ClientWrite::Put(request), Arrival::from_client(window, started)).await;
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
        write(node, ClientWrite::Delete(request), Arrival::from_client(window, started)).await;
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
    // An increment replaces nothing, so the check of its window on arrival is sufficient.
    let mut result = write(
        node,
        ClientWrite::Add(request),
        Arrival::from_client(WriteWindow::Unlimited, started),
    )
    .await;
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
    let keyspace = node.cluster()?.keyspace(&request.keyspace)?.clone();
    if !keyspace.is_linearizable()
        && let Err(failure) = ttl::require_touch_ttl(&keyspace, request.ttl_ms)
    {
        return record_result(node, Err(failure), started);
    }
    let arrival = Arrival::from_client(window, started);
    let result = write(node, ClientWrite::Touch(request), arrival).await;
    record_result(node, result, started)
}

/// Coordinates a write that another node forwarded. Only the forwarding node counts the write in
/// its metrics. The write's timeout starts at `sent_at`.
#[boxed]
pub async fn coordinate(
    node: &Arc<Node>,
    call: CoordinateCall,
    interpreter: Arc<dyn Interpreter>,
    sent_at: Instant,
) -> Result<WriteReply, Failure> {
    clock_monitor::wait_until_checked(node).await;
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
    write(node, request, Arrival { origin: Origin::Peer, precedence, started: sent_at }).await
}

/// Records the latency of a client's write, or the overload that rejected it.
pub(crate) fn record_result(
    node: &Node,
    result: Result<WriteReply, Failure>,
    started: Instant,
) -> Result<WriteReply, Failure> {
    match &result {
        Ok(_) => node.stats.put_latency.record(started.elapsed()),
        Err(failure) => node.stats.record_overload(failure),
    }
    result
}
