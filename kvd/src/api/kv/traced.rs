//! Instrumented wrappers for the request handlers in `client`. Each wrapper attaches the request's
//! trace context to log events, and logs the request if it is slow.

use crate::api::client;
use crate::api::daemon::Daemon;
use bytes::Bytes;
use kvd_net::errors::{self, Failure};
use kvd_net::listener::slow::{Participants, RequestSummary};
use kvd_net::listener::trace::Trace;
use kvd_net::stats::requests::RequestKind;
use proto::v1::{
    AddReply, AddRequest, DeleteRequest, GetManyReply, GetManyRequest, GetReply, GetRequest,
    ProgramCall, PutManyReply, PutManyRequest, PutRequest, ScanReply, ScanRequest, TouchRequest,
    WriteManyReply, WriteManyRequest, WriteReply, batch_write,
};
use tonic::Extensions;

pub(in crate::api) async fn handle_get(
    daemon: &Daemon,
    extensions: &Extensions,
    request: GetRequest,
) -> Result<GetReply, Failure> {
    let summary = describe_request("get", &request.keyspace, &request.key);
    let explain = request.explain;
    let work = Box::pin(client::handle_get(daemon, extensions, request));
    let mut reply =
        instrument(daemon, get_trace(extensions), summary, work, get_read_participants).await?;
    reply.replicas.retain(|_| explain);
    Ok(reply)
}

pub(in crate::api) async fn handle_put(
    daemon: &Daemon,
    extensions: Extensions,
    request: PutRequest,
) -> Result<WriteReply, Failure> {
    let summary = describe_request("put", &request.keyspace, &request.key);
    let explain = request.explain;
    let (trace, work) = (get_trace(&extensions), client::handle_put(daemon, extensions, request));
    let mut reply = instrument(daemon, trace, summary, work, get_write_participants).await?;
    reply.replicas.retain(|_| explain);
    Ok(reply)
}

pub(in crate::api) async fn handle_delete(
    daemon: &Daemon,
    extensions: Extensions,
    request: DeleteRequest,
) -> Result<WriteReply, Failure> {
    let summary = describe_request("delete", &request.keyspace, &request.key);
    let explain = request.explain;
    let (trace, work) =
        (get_trace(&extensions), client::handle_delete(daemon, extensions, request));
    let mut reply = instrument(daemon, trace, summary, work, get_write_participants).await?;
    reply.replicas.retain(|_| explain);
    Ok(reply)
}

pub(in crate::api) async fn handle_add(
    daemon: &Daemon,
    extensions: Extensions,
    request: AddRequest,
) -> Result<AddReply, Failure> {
    let summary = describe_request("add", &request.keyspace, &request.key);
    let (trace, work) = (get_trace(&extensions), client::handle_add(daemon, extensions, request));
    instrument(daemon, trace, summary, work, no_participants).await
}

pub(in crate::api) async fn handle_program(
    daemon: &Daemon,
    extensions: Extensions,
    call: ProgramCall,
    kind: RequestKind,
) -> Result<Bytes, Failure> {
    let summary = describe_request("read-modify-write", &call.keyspace, &call.key);
    let (trace, work) =
        (get_trace(&extensions), client::handle_program(daemon, extensions, call, kind));
    instrument(daemon, trace, summary, work, no_participants).await
}

pub(in crate::api) async fn handle_touch(
    daemon: &Daemon,
    extensions: Extensions,
    request: TouchRequest,
) -> Result<WriteReply, Failure> {
    let summary = describe_request("touch", &request.keyspace, &request.key);
    let (trace, work) = (get_trace(&extensions), client::handle_touch(daemon, extensions, request));
    instrument(daemon, trace, summary, work, no_participants).await
}

pub(in crate::api) async fn handle_scan(
    daemon: &Daemon,
    extensions: &Extensions,
    request: ScanRequest,
) -> Result<ScanReply, Failure> {
    let summary = describe_request("scan", &request.keyspace, &request.prefix);
    instrument(
        daemon,
        get_trace(extensions),
        summary,
        Box::pin(client::handle_scan(daemon, extensions, request)),
        no_participants,
    )
    .await
}

pub(in crate::api) async fn handle_get_many(
    daemon: &Daemon,
    extensions: &Extensions,
    request: GetManyRequest,
) -> Result<GetManyReply, Failure> {
    let summary = describe_request("batch of gets", &request.keyspace, &Bytes::new());
    instrument(
        daemon,
        get_trace(extensions),
        summary,
        Box::pin(client::handle_get_many(daemon, extensions, request)),
        no_participants,
    )
    .await
}

pub(in crate::api) async fn handle_put_many(
    daemon: &Daemon,
    extensions: Extensions,
    request: PutManyRequest,
) -> Result<PutManyReply, Failure> {
    let keyspace = request.puts.first().map_or("", |put| &put.keyspace);
    let summary = describe_request("batch of puts", keyspace, &Bytes::new());
    let writes = request.puts.into_iter().map(batch_write::Write::Put).collect();
    let trace = get_trace(&extensions);
    let work = client::handle_write_many(daemon, extensions, writes, request.timeout_ms);
    let outcomes = instrument(daemon, trace, summary, work, no_participants).await?;
    Ok(PutManyReply { outcomes })
}

pub(in crate::api) async fn handle_write_many(
    daemon: &Daemon,
    extensions: Extensions,
    request: WriteManyRequest,
) -> Result<WriteManyReply, Failure> {
    let writes = request.writes.into_iter().enumerate().map(|(index, item)| {
        item.write.ok_or_else(|| {
            errors::invalid_argument(
                &format!("invalid write {} in the batch", index + 1),
                "the write is neither a put nor a delete; the request may come from a newer client",
            )
        })
    });
    let writes = writes.collect::<Result<Vec<_>, Failure>>()?;
    let keyspace = writes.first().map_or("", |write| client::describe_write(write).1);
    let summary = describe_request("batch of writes", keyspace, &Bytes::new());
    let trace = get_trace(&extensions);
    let work = client::handle_write_many(daemon, extensions, writes, request.timeout_ms);
    let outcomes = instrument(daemon, trace, summary, work, no_participants).await?;
    Ok(WriteManyReply { outcomes })
}

fn describe_request(verb: &'static str, keyspace: &str, key: &Bytes) -> RequestSummary {
    RequestSummary { verb, keyspace: keyspace.to_owned(), key: key.clone() }
}

pub(in crate::api) fn get_trace(extensions: &Extensions) -> Option<Trace> {
    extensions.get().copied()
}

/// Runs `work` in the request's trace context, if there is one, and logs the request if it is slow.
/// See [`kvd_net::listener::slow::SlowRequestLog::track`].
pub(in crate::api) async fn instrument<T>(
    daemon: &Daemon,
    trace: Option<Trace>,
    summary: RequestSummary,
    work: impl Future<Output = Result<T, Failure>>,
    get_participants: impl Fn(&T) -> Participants<'_>,
) -> Result<T, Failure> {
    let own_name = || daemon.node.name();
    let work = daemon.node.admission.slow.track(summary, own_name, work, get_participants);
    match trace {
        None => work.await,
        Some(trace) => trace.run_traced(Box::pin(work)).await, // boxed so that it does not enlarge the futures of untraced requests
    }
}

fn get_read_participants(reply: &GetReply) -> Participants<'_> {
    (&reply.replicas, &reply.coordinator)
}

fn get_write_participants(reply: &WriteReply) -> Participants<'_> {
    (&reply.replicas, &reply.coordinator)
}

/// Returns an empty list of participating replicas for the slow request log. Used for reply types
/// that do not identify the replicas involved.
pub(in crate::api) fn no_participants<T>(_: &T) -> Participants<'_> {
    (&[], "")
}
