//! Client request handling shared by gRPC and HTTP: admission control, timeouts and running writes
//! to completion.
//!
//! Each request future is boxed once. Otherwise each of the many enclosing layers would embed it,
//! and the largest request type would determine the future size for all requests.

use super::caller::session;
use super::daemon::Daemon;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvd_cluster::node::Node;
use kvd_coordinator::{get, put};
use kvd_maintenance::admin::hot;
use kvd_net::access::Right;
use kvd_net::errors::{self, Failure};
use kvd_net::listener::admission::Admitted;
use kvd_net::listener::memory::Lease;
use kvd_net::listener::timeout::timeout_ms;
use kvd_net::listener::{failures, trace};
use kvd_net::stats::requests::Kind;
use kvd_runtime::{clock, panics};
use proto::v1::{
    AddReply, AddRequest, DeleteRequest, GetManyReply, GetManyRequest, GetReply, GetRequest,
    PutManyReply, PutManyRequest, PutOutcome, PutRequest, ScanReply, ScanRequest, TouchRequest,
    WriteReply, get_outcome, put_outcome,
};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Instant;
use tokio::runtime::Handle;
use tokio::sync::OwnedSemaphorePermit;
use tonic::Extensions;

/// Reads all live values of a key.
pub(super) async fn read(
    daemon: &Daemon,
    from: &Extensions,
    mut request: GetRequest,
) -> Result<GetReply, Failure> {
    let counted = Counted::of(&daemon.node, Kind::Get, &request.keyspace);
    let place = counted.admit(from, &request.key).await?;
    request.timeout_ms = timeout_ms(from, request.timeout_ms);
    counted.ended(get::get(&daemon.node, request, place.admitted.since).await)
}

/// Stores a value.
pub(super) fn store(
    daemon: &Daemon,
    from: Extensions,
    mut request: PutRequest,
) -> impl Future<Output = Result<WriteReply, Failure>> {
    let node = Arc::clone(&daemon.node);
    see_through(async move {
        let counted = Counted::of(&node, Kind::Put, &request.keyspace);
        let place = counted.admit(&from, &request.key).await?;
        request.timeout_ms = timeout_ms(&from, request.timeout_ms);
        counted.ended(put::put(&node, request, place.admitted.since).await)
    })
}

/// Increments a counter.
pub(super) fn add(
    daemon: &Daemon,
    from: Extensions,
    mut request: AddRequest,
) -> impl Future<Output = Result<AddReply, Failure>> {
    let node = Arc::clone(&daemon.node);
    see_through(async move {
        let counted = Counted::of(&node, Kind::Put, &request.keyspace);
        let place = counted.admit(&from, &request.key).await?;
        request.timeout_ms = timeout_ms(&from, request.timeout_ms);
        counted.ended(put::add(&node, request, place.admitted.since).await)
    })
}

/// Changes the TTL of a value.
pub(super) fn touch(
    daemon: &Daemon,
    from: Extensions,
    mut request: TouchRequest,
) -> impl Future<Output = Result<WriteReply, Failure>> {
    let node = Arc::clone(&daemon.node);
    see_through(async move {
        let counted = Counted::of(&node, Kind::Put, &request.keyspace);
        let place = counted.admit(&from, &request.key).await?;
        request.timeout_ms = timeout_ms(&from, request.timeout_ms);
        counted.ended(put::touch(&node, request, place.admitted.since).await)
    })
}

/// Reads all live values of a batch of keys.
pub(super) async fn read_many(
    daemon: &Daemon,
    from: &Extensions,
    request: GetManyRequest,
) -> Result<GetManyReply, Failure> {
    let (node, keyspace) = (&daemon.node, request.keyspace.clone());
    let began = clock::now();
    let outcome = async {
        let place = admit(node, from, Right::Read, &keyspace).await?;
        request.keys.iter().for_each(|key| note(node, &keyspace, key));
        let timeout_ms = timeout_ms(from, request.timeout_ms);
        Box::pin(daemon.batches.get(GetManyRequest { timeout_ms, ..request }, place.admitted.since))
            .await
    };
    let outcome = outcome.await.map_err(errors::of_a_read);
    let count = |error| node.stats.requests.add(&keyspace, Kind::Get, error, began.elapsed());
    match &outcome {
        Err(failure) => count(Some(failure.code())),
        Ok(reply) => reply.outcomes.iter().for_each(|outcome| match &outcome.outcome {
            Some(get_outcome::Outcome::Failed(failure)) => count(Some(failure.code())),
            _ => count(None),
        }),
    }
    outcome
}

/// Stores a batch of values.
pub(super) async fn store_many(
    daemon: &Daemon,
    from: Extensions,
    request: PutManyRequest,
) -> Result<PutManyReply, Failure> {
    let (node, batches) = (Arc::clone(&daemon.node), Arc::clone(&daemon.batches));
    see_through(async move {
        let began = clock::now();
        let keyspaces: Vec<String> = request.puts.iter().map(|put| put.keyspace.clone()).collect();
        let place =
            admit(&node, &from, Right::Write, keyspaces.first().map_or("", |it| it)).await?;
        for (number, keyspace) in keyspaces.iter().enumerate().skip(1) {
            if *keyspace != keyspaces[number - 1] {
                may(&node, &from, Right::Write, keyspace)?;
            }
        }
        request.puts.iter().for_each(|put| note(&node, &put.keyspace, &put.key));
        let timeout_ms = timeout_ms(&from, request.timeout_ms);
        let ended = batches.put(request.puts, timeout_ms, place.admitted.since).await?;
        let outcomes = ended.into_iter().zip(keyspaces).map(|(outcome, keyspace)| {
            let error = outcome.as_ref().err().map(|failure| failure.code());
            node.stats.requests.add(&keyspace, Kind::Put, error, began.elapsed());
            let outcome = match outcome {
                Ok(reply) => put_outcome::Outcome::Stored(WriteReply {
                    quorum: None,
                    replicas: Vec::new(),
                    coordinator: String::new(),
                    ..reply
                }),
                Err(failure) => put_outcome::Outcome::Failed(*failure),
            };
            PutOutcome { outcome: Some(outcome) }
        });
        Ok(PutManyReply { outcomes: outcomes.collect() })
    })
    .await
}

/// Deletes a key by writing a tombstone.
pub(super) fn remove(
    daemon: &Daemon,
    from: Extensions,
    mut request: DeleteRequest,
) -> impl Future<Output = Result<WriteReply, Failure>> {
    let node = Arc::clone(&daemon.node);
    see_through(async move {
        let counted = Counted::of(&node, Kind::Delete, &request.keyspace);
        let place = counted.admit(&from, &request.key).await?;
        request.timeout_ms = timeout_ms(&from, request.timeout_ms);
        counted.ended(put::delete(&node, request, place.admitted.since).await)
    })
}

/// Returns one page of a keyspace scan.
pub(super) async fn list(
    daemon: &Daemon,
    from: &Extensions,
    mut request: ScanRequest,
) -> Result<ScanReply, Failure> {
    let counted = Counted::of(&daemon.node, Kind::Scan, &request.keyspace);
    let place = counted.admit(from, &request.prefix).await?;
    request.timeout_ms = timeout_ms(from, request.timeout_ms);
    counted.ended(daemon.scans.scan(request, place.admitted.since).await)
}

/// Records an access to a key or key prefix for hot-key tracking.
fn note(node: &Node, keyspace: &str, key: &Bytes) {
    panics::inject("coordinator", key);
    hot::note(|| Some((node.cluster().ok()?.keyspace(keyspace).ok()?.id(), key.clone())));
}

/// Records the outcome and latency of one non-batch request in the request statistics.
struct Counted<'a> {
    node: &'a Node,
    kind: Kind,
    keyspace: String,
    began: Instant,
}

impl<'a> Counted<'a> {
    fn of(node: &'a Node, kind: Kind, keyspace: &str) -> Self {
        Self { node, kind, keyspace: keyspace.to_owned(), began: clock::now() }
    }

    /// Admits the request. If the request is rejected, records the rejection as its outcome.
    async fn admit(&self, from: &Extensions, key: &Bytes) -> Result<Place<'a>, Failure> {
        let right = match self.kind {
            Kind::Get | Kind::Scan => Right::Read,
            Kind::Put | Kind::Delete => Right::Write,
        };
        let place = admit(self.node, from, right, &self.keyspace).await;
        let place = place.or_else(|refused| self.ended(Err(refused)))?;
        note(self.node, &self.keyspace, key);
        Ok(place)
    }

    fn ended<T>(&self, outcome: Result<T, Failure>) -> Result<T, Failure> {
        let error = outcome.as_ref().err().map(|failure| failure.code());
        self.node.stats.requests.add(&self.keyspace, self.kind, error, self.began.elapsed());
        outcome
    }
}

/// The permits and memory lease that a request holds while it is in flight.
struct Place<'a> {
    admitted: Admitted<'a>,
    _turn: Option<OwnedSemaphorePermit>,
    _memory: Option<Arc<Lease>>,
}

/// Checks that the client has `right` on `keyspace`.
fn may(node: &Node, from: &Extensions, right: Right, keyspace: &str) -> Result<(), Failure> {
    let name = session(from).and_then(|session| session.name());
    node.security.access.load().check(name, right, keyspace)
}

/// Checks the client's rights and applies admission control. An admitted request may then wait
/// briefly behind earlier requests on the same connection.
async fn admit<'a>(
    node: &'a Node,
    from: &Extensions,
    right: Right,
    keyspace: &str,
) -> Result<Place<'a>, Failure> {
    may(node, from, right, keyspace)?;
    let admitted = node.intake.admit().map_err(|failure| {
        node.stats.count_failure(&failure);
        if right == Right::Read { errors::of_a_read(failure) } else { failure }
    })?;
    let turn = match session(from) {
        Some(session) => session.turn().await,
        None => None,
    };
    let memory = from.get::<Arc<Lease>>().cloned();
    if let (Some(memory), Right::Write) = (&memory, right) {
        memory.begin_write();
    }
    Ok(Place { admitted, _turn: turn, _memory: memory })
}

/// A write future that continues in a background task if it is dropped before completion.
///
/// The transport drops a request when the client cancels it, but a write that has started must
/// reach every replica or be stored as a hint for those that missed it.
struct SeenThrough<T: 'static>(Option<BoxFuture<'static, T>>);

/// Wraps `write` so that it runs to completion even if the caller drops the returned future.
fn see_through<T: 'static>(
    write: impl Future<Output = Result<T, Failure>> + Send + 'static,
) -> SeenThrough<Result<T, Failure>> {
    // Contained here rather than only by the listener: the write may outlive its request, and must never
    // be resumed in the background after it has panicked.
    SeenThrough(Some(Box::pin(failures::contain(write))))
}

impl<T: 'static> Future for SeenThrough<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let write = self.0.as_mut().expect("write future polled after completion");
        let outcome = std::task::ready!(write.as_mut().poll(context));
        self.0 = None;
        Poll::Ready(outcome)
    }
}

impl<T: 'static> Drop for SeenThrough<T> {
    fn drop(&mut self) {
        // If there is no runtime, the node has already shut down.
        if let (Some(write), Ok(runtime)) = (self.0.take(), Handle::try_current()) {
            trace::spawn(&runtime, async move { drop(write.await) });
        }
    }
}
