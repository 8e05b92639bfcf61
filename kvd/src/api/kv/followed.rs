//! Wrappers around the request handlers in `client` that attach the request's trace to log events
//! and log slow requests.

use crate::api::client;
use crate::api::daemon::Daemon;
use bytes::Bytes;
use kvd_net::errors::Failure;
use kvd_net::listener::slow::{Asked, Parts};
use kvd_net::listener::trace::Trace;
use proto::v1::{
    AddReply, AddRequest, DeleteRequest, GetManyReply, GetManyRequest, GetReply, GetRequest,
    PutManyReply, PutManyRequest, PutRequest, ScanReply, ScanRequest, TouchRequest, WriteReply,
};
use tonic::Extensions;

pub(in crate::api) async fn read(
    daemon: &Daemon,
    from: &Extensions,
    request: GetRequest,
) -> Result<GetReply, Failure> {
    let asked = one("get", &request.keyspace, &request.key);
    let explain = request.explain;
    let work = Box::pin(client::read(daemon, from, request));
    let mut reply = follow(daemon, trace(from), asked, work, of_a_read).await?;
    reply.replicas.retain(|_| explain);
    Ok(reply)
}

pub(in crate::api) async fn store(
    daemon: &Daemon,
    from: Extensions,
    request: PutRequest,
) -> Result<WriteReply, Failure> {
    let asked = one("put", &request.keyspace, &request.key);
    let explain = request.explain;
    let (trace, work) = (trace(&from), client::store(daemon, from, request));
    let mut reply = follow(daemon, trace, asked, work, of_a_write).await?;
    reply.replicas.retain(|_| explain);
    Ok(reply)
}

pub(in crate::api) async fn remove(
    daemon: &Daemon,
    from: Extensions,
    request: DeleteRequest,
) -> Result<WriteReply, Failure> {
    let asked = one("delete", &request.keyspace, &request.key);
    let explain = request.explain;
    let (trace, work) = (trace(&from), client::remove(daemon, from, request));
    let mut reply = follow(daemon, trace, asked, work, of_a_write).await?;
    reply.replicas.retain(|_| explain);
    Ok(reply)
}

pub(in crate::api) async fn add(
    daemon: &Daemon,
    from: Extensions,
    request: AddRequest,
) -> Result<AddReply, Failure> {
    let asked = one("add", &request.keyspace, &request.key);
    let (trace, work) = (trace(&from), client::add(daemon, from, request));
    follow(daemon, trace, asked, work, nobody).await
}

pub(in crate::api) async fn touch(
    daemon: &Daemon,
    from: Extensions,
    request: TouchRequest,
) -> Result<WriteReply, Failure> {
    let asked = one("touch", &request.keyspace, &request.key);
    let (trace, work) = (trace(&from), client::touch(daemon, from, request));
    follow(daemon, trace, asked, work, nobody).await
}

pub(in crate::api) async fn list(
    daemon: &Daemon,
    from: &Extensions,
    request: ScanRequest,
) -> Result<ScanReply, Failure> {
    let asked = one("scan", &request.keyspace, &request.prefix);
    follow(daemon, trace(from), asked, Box::pin(client::list(daemon, from, request)), nobody).await
}

pub(in crate::api) async fn read_many(
    daemon: &Daemon,
    from: &Extensions,
    request: GetManyRequest,
) -> Result<GetManyReply, Failure> {
    let asked = one("batch of gets", &request.keyspace, &Bytes::new());
    follow(daemon, trace(from), asked, Box::pin(client::read_many(daemon, from, request)), nobody)
        .await
}

pub(in crate::api) async fn store_many(
    daemon: &Daemon,
    from: Extensions,
    request: PutManyRequest,
) -> Result<PutManyReply, Failure> {
    let keyspace = request.puts.first().map_or("", |put| &put.keyspace);
    let asked = one("batch of puts", keyspace, &Bytes::new());
    let (trace, work) = (trace(&from), client::store_many(daemon, from, request));
    follow(daemon, trace, asked, work, nobody).await
}

fn one(verb: &'static str, keyspace: &str, key: &Bytes) -> Asked {
    Asked { verb, keyspace: keyspace.to_owned(), key: key.clone() }
}

pub(in crate::api) fn trace(from: &Extensions) -> Option<Trace> {
    from.get().copied()
}

/// Runs `work` within its trace, if it has one, and logs the request if it is slow. See
/// [`kvd_net::listener::slow::SlowRequests::watch`].
pub(in crate::api) async fn follow<T>(
    daemon: &Daemon,
    trace: Option<Trace>,
    asked: Asked,
    work: impl Future<Output = Result<T, Failure>>,
    parts: impl Fn(&T) -> Parts<'_>,
) -> Result<T, Failure> {
    let own_name = || daemon.node.name();
    let work = daemon.node.intake.slow.watch(asked, own_name, work, parts);
    match trace {
        None => work.await,
        Some(trace) => trace.begin(Box::pin(work)).await, // boxed so that it does not enlarge the futures of untraced requests
    }
}

fn of_a_read(reply: &GetReply) -> Parts<'_> {
    (&reply.replicas, &reply.coordinator)
}

fn of_a_write(reply: &WriteReply) -> Parts<'_> {
    (&reply.replicas, &reply.coordinator)
}

/// Returns an empty participant list, for replies that do not report their replicas.
pub(in crate::api) fn nobody<T>(_: &T) -> Parts<'_> {
    (&[], "")
}
