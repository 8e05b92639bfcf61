//! Instrumented wrappers for the request handlers in `client`. Each wrapper attaches the request's
//! trace context to log events, counts the traffic, and logs the request if it is slow.

use super::meter::RequestMeter;
use crate::api::client;
use crate::api::daemon::Daemon;
use bytes::Bytes;
use kvd_net::errors::{self, Failure};
use kvd_net::listener::slow::{Participants, RequestSummary};
use kvd_net::stats::requests::RequestKind;
use proto::v1::{
    AddReply, AddRequest, DeleteRequest, GetManyReply, GetManyRequest, GetReply, GetRequest,
    ProgramCall, PutManyReply, PutManyRequest, PutOutcome, PutRequest, ScanReply, ScanRequest,
    TouchRequest, WriteManyReply, WriteManyRequest, WriteReply, batch_write, get_outcome,
    put_outcome,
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
    let mut meter = RequestMeter::start(&daemon.node, extensions, summary);
    let mut reply = meter.run(work, get_read_participants).await?;
    meter.count_read(&meter.summary.key.clone(), &reply.siblings);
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
    let mut meter = RequestMeter::start(&daemon.node, &extensions, summary);
    meter.count_written(&request.keyspace, &request.key, &request.value);
    let work = client::handle_put(daemon, extensions, request);
    let mut reply = meter.run(work, get_write_participants).await?;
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
    let mut meter = RequestMeter::start(&daemon.node, &extensions, summary);
    let work = client::handle_delete(daemon, extensions, request);
    let mut reply = meter.run(work, get_write_participants).await?;
    reply.replicas.retain(|_| explain);
    Ok(reply)
}

pub(in crate::api) async fn handle_add(
    daemon: &Daemon,
    extensions: Extensions,
    request: AddRequest,
) -> Result<AddReply, Failure> {
    let summary = describe_request("add", &request.keyspace, &request.key);
    let mut meter = RequestMeter::start(&daemon.node, &extensions, summary);
    let work = client::handle_add(daemon, extensions, request);
    meter.run(work, no_participants).await
}

pub(in crate::api) async fn handle_program(
    daemon: &Daemon,
    extensions: Extensions,
    call: ProgramCall,
    kind: RequestKind,
) -> Result<Bytes, Failure> {
    let summary = describe_request("read-modify-write", &call.keyspace, &call.key);
    let mut meter = RequestMeter::start(&daemon.node, &extensions, summary);
    meter.counts.bytes_in = call.body.len() as u64;
    let work = client::handle_program(daemon, extensions, call, kind);
    meter
        .run(work, no_participants)
        .await
        .inspect(|reply| meter.counts.bytes_out = reply.len() as u64)
}

pub(in crate::api) async fn handle_touch(
    daemon: &Daemon,
    extensions: Extensions,
    request: TouchRequest,
) -> Result<WriteReply, Failure> {
    let summary = describe_request("touch", &request.keyspace, &request.key);
    let mut meter = RequestMeter::start(&daemon.node, &extensions, summary);
    let work = client::handle_touch(daemon, extensions, request);
    meter.run(work, no_participants).await
}

pub(in crate::api) async fn handle_scan(
    daemon: &Daemon,
    extensions: &Extensions,
    request: ScanRequest,
) -> Result<ScanReply, Failure> {
    let summary = describe_request("scan", &request.keyspace, &request.prefix);
    let mut meter = RequestMeter::start(&daemon.node, extensions, summary);
    let reply = meter
        .run(Box::pin(client::handle_scan(daemon, extensions, request)), no_participants)
        .await?;
    reply.items.iter().for_each(|item| meter.count_read(&item.key, &item.siblings));
    Ok(reply)
}

pub(in crate::api) async fn handle_get_many(
    daemon: &Daemon,
    extensions: &Extensions,
    request: GetManyRequest,
) -> Result<GetManyReply, Failure> {
    let summary = describe_request("batch of gets", &request.keyspace, &Bytes::new());
    let mut meter = RequestMeter::start(&daemon.node, extensions, summary);
    let keys = request.keys.clone();
    meter.counts.requests = keys.len() as u64;
    let reply = meter
        .run(Box::pin(client::handle_get_many(daemon, extensions, request)), no_participants)
        .await?;
    for (key, outcome) in keys.iter().zip(reply.outcomes.iter().flat_map(|it| &it.outcome)) {
        match outcome {
            get_outcome::Outcome::Found(found) => meter.count_read(key, &found.siblings),
            get_outcome::Outcome::Failed(failure) => meter.count_failures(failure.code(), 0..1),
        }
    }
    Ok(reply)
}

pub(in crate::api) async fn handle_put_many(
    daemon: &Daemon,
    extensions: Extensions,
    request: PutManyRequest,
) -> Result<PutManyReply, Failure> {
    let writes = request.puts.into_iter().map(batch_write::Write::Put).collect();
    Ok(PutManyReply {
        outcomes: handle_writes(daemon, extensions, writes, request.timeout_ms).await?,
    })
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
    Ok(WriteManyReply {
        outcomes: handle_writes(daemon, extensions, writes, request.timeout_ms).await?,
    })
}

pub(in crate::api) async fn handle_writes(
    daemon: &Daemon,
    extensions: Extensions,
    writes: Vec<batch_write::Write>,
    timeout_ms: u32,
) -> Result<Vec<PutOutcome>, Failure> {
    let keyspace = writes.first().map_or("", |write| client::describe_write(write).1);
    let summary = describe_request("batch of writes", keyspace, &Bytes::new());
    let mut meter = RequestMeter::start(&daemon.node, &extensions, summary);
    meter.counts.requests = writes.len() as u64;
    for (position, write) in (0..).zip(&writes) {
        let keyspace = client::describe_write(write).1;
        if keyspace != meter.summary.keyspace {
            meter.other_keyspaces.insert(position, keyspace.to_owned());
        }
        if let batch_write::Write::Put(put) = write {
            meter.count_written(&put.keyspace, &put.key, &put.value);
        }
    }
    let outcomes = meter
        .run(client::handle_write_many(daemon, extensions, writes, timeout_ms), no_participants)
        .await?;
    for (position, outcome) in (0..).zip(&outcomes) {
        if let Some(put_outcome::Outcome::Failed(failure)) = &outcome.outcome {
            meter.count_failures(failure.code(), position..position + 1);
        }
    }
    Ok(outcomes)
}

fn describe_request(verb: &'static str, keyspace: &str, key: &Bytes) -> RequestSummary {
    RequestSummary { verb, keyspace: keyspace.to_owned(), key: key.clone() }
}

fn get_read_participants(reply: &GetReply) -> Participants<'_> {
    (&reply.replicas, &reply.coordinator)
}

fn get_write_participants(reply: &WriteReply) -> Participants<'_> {
    (&reply.replicas, &reply.coordinator)
}

/// Returns an empty list of participating replicas for the slow request log. Used for reply types
/// that do not identify the replicas involved.
fn no_participants<T>(_: &T) -> Participants<'_> {
    (&[], "")
}
