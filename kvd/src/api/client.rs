//! Client request handling shared by the gRPC, HTTP and Redis APIs. This module applies admission
//! control and timeouts, and ensures that writes run to completion.
//!
//! Each request future is boxed once to keep the enclosing futures small. If they were stored
//! inline, every request would use as much memory as the largest request type.

use super::admission::{self, AdmissionRequest, RequestPermits, check_size_quota};
use super::daemon::Daemon;
use super::interpreter::create_interpreter;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use kvd_cluster::node::Node;
use kvd_coordinator::batch::check_batch_size;
use kvd_coordinator::{get, put};
use kvd_maintenance::admin::hot;
use kvd_net::access::Permission;
use kvd_net::errors::{self, Failure};
use kvd_net::listener::window::WriteWindow;
use kvd_net::listener::{failures, trace};
use kvd_net::stats::requests::RequestKind;
use kvd_runtime::{clock, panics};
use proto::v1::{
    AddReply, AddRequest, DeleteRequest, GetManyReply, GetManyRequest, GetReply, GetRequest,
    ProgramCall, PutOutcome, PutRequest, ScanReply, ScanRequest, TouchRequest, WriteReply,
    batch_write, get_outcome, put_outcome,
};
use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use tokio::runtime::Handle;
use tokio::time::Instant;
use tonic::Extensions;

/// Handles a get request, which returns all live values of a key.
pub(super) async fn handle_get(
    daemon: &Daemon,
    extensions: &Extensions,
    mut request: GetRequest,
) -> Result<GetReply, Failure> {
    let tracker = RequestTracker::new(&daemon.node, RequestKind::Get, &request.keyspace);
    let permits = tracker.admit(extensions, &request.key, &mut request.timeout_ms).await?;
    tracker.record_outcome(get::get(&daemon.node, request, permits.admitted.since).await)
}

/// Handles a put request. The write completes even if the client disconnects.
pub(super) fn handle_put(
    daemon: &Daemon,
    extensions: Extensions,
    mut request: PutRequest,
) -> impl Future<Output = Result<WriteReply, Failure>> {
    let node = Arc::clone(&daemon.node);
    run_to_completion(async move {
        let tracker = RequestTracker::new(&node, RequestKind::Put, &request.keyspace);
        let tracker = RequestTracker { bytes: request.value.len(), ..tracker };
        let permits = tracker.admit(&extensions, &request.key, &mut request.timeout_ms).await?;
        tracker.check_size_quota()?;
        let window = WriteWindow::from_extensions(&extensions);
        tracker.record_outcome(put::put(&node, request, window, permits.admitted.since).await)
    })
}

/// Handles a counter increment. The write completes even if the client disconnects.
pub(super) fn handle_add(
    daemon: &Daemon,
    extensions: Extensions,
    mut request: AddRequest,
) -> impl Future<Output = Result<AddReply, Failure>> {
    let node = Arc::clone(&daemon.node);
    run_to_completion(async move {
        let tracker = RequestTracker::new(&node, RequestKind::Put, &request.keyspace);
        let permits = tracker.admit(&extensions, &request.key, &mut request.timeout_ms).await?;
        tracker.check_size_quota()?;
        tracker.record_outcome(put::add(&node, request, permits.admitted.since).await)
    })
}

/// Handles a read-modify-write program, which is authorized and counted as a request of type `kind`.
pub(super) fn handle_program(
    daemon: &Daemon,
    extensions: Extensions,
    mut call: ProgramCall,
    kind: RequestKind,
) -> impl Future<Output = Result<Bytes, Failure>> {
    let (node, interpreter) = (Arc::clone(&daemon.node), create_interpreter(&daemon.redis));
    run_to_completion(async move {
        let tracker = RequestTracker::new(&node, kind, &call.keyspace);
        let tracker = RequestTracker { bytes: call.body.len(), ..tracker };
        let permits = tracker.admit(&extensions, &call.key, &mut call.timeout_ms).await?;
        tracker.record_outcome(
            put::run_program(&node, call, interpreter, permits.admitted.since).await,
        )
    })
}

/// Handles a touch request, which changes the TTL of a value.
pub(super) fn handle_touch(
    daemon: &Daemon,
    extensions: Extensions,
    mut request: TouchRequest,
) -> impl Future<Output = Result<WriteReply, Failure>> {
    let node = Arc::clone(&daemon.node);
    run_to_completion(async move {
        let tracker = RequestTracker::new(&node, RequestKind::Put, &request.keyspace);
        let permits = tracker.admit(&extensions, &request.key, &mut request.timeout_ms).await?;
        let window = WriteWindow::from_extensions(&extensions);
        tracker.record_outcome(put::touch(&node, request, window, permits.admitted.since).await)
    })
}

/// Handles a batch get request, which returns all live values of each key.
pub(super) async fn handle_get_many(
    daemon: &Daemon,
    extensions: &Extensions,
    request: GetManyRequest,
) -> Result<GetManyReply, Failure> {
    let (node, keyspace) = (&daemon.node, request.keyspace.clone());
    let began = clock::now();
    let outcome = async {
        check_batch_size(request.keys.len())?;
        let properties = AdmissionRequest {
            permission: Permission::Read,
            keys: &[(&keyspace, request.keys.len())],
            bytes: 0,
            timeout_ms: request.timeout_ms,
        };
        let permits = admission::admit(node, extensions, properties).await?;
        request.keys.iter().for_each(|key| record_key_access(node, &keyspace, key));
        let timeout_ms = permits.timeout_ms;
        Box::pin(
            daemon.batches.get(GetManyRequest { timeout_ms, ..request }, permits.admitted.since),
        )
        .await
    };
    let outcome = outcome.await.map_err(errors::into_read_failure);
    let count =
        |error| node.stats.requests.record(&keyspace, RequestKind::Get, error, began.elapsed());
    match &outcome {
        Err(failure) if is_throttled(failure) => {}
        Err(failure) => count(Some(failure.code())),
        Ok(reply) => reply.outcomes.iter().for_each(|outcome| match &outcome.outcome {
            Some(get_outcome::Outcome::Failed(failure)) => count(Some(failure.code())),
            _ => count(None),
        }),
    }
    outcome
}

/// Handles a batch of puts and deletes, and returns a separate outcome for each write.
pub(super) async fn handle_write_many(
    daemon: &Daemon,
    extensions: Extensions,
    mut writes: Vec<batch_write::Write>,
    timeout_ms: u32,
) -> Result<Vec<PutOutcome>, Failure> {
    let (node, batches) = (Arc::clone(&daemon.node), Arc::clone(&daemon.batches));
    run_to_completion(async move {
        let began = clock::now();
        let (kinds, keyspaces): (Vec<RequestKind>, Vec<String>) = writes
            .iter()
            .map(describe_write)
            .map(|(kind, keyspace, _)| (kind, keyspace.to_owned()))
            .unzip();
        check_batch_size(writes.len())?;
        let mut keys = BTreeMap::new();
        keyspaces.iter().for_each(|it| *keys.entry(it.as_str()).or_default() += 1);
        // An empty batch still requires a permission.
        let keys = if keys.is_empty() { vec![("", 0)] } else { Vec::from_iter(keys) };
        let bytes = writes.iter().map(|it| it.encoded_len()).sum();
        let properties =
            AdmissionRequest { permission: Permission::Write, keys: &keys, bytes, timeout_ms };
        let permits = admission::admit(&node, &extensions, properties).await?;
        let mut rejections = Vec::with_capacity(writes.len());
        writes.retain(|write| {
            let (kind, keyspace, key) = describe_write(write);
            record_key_access(&node, keyspace, key);
            let rejection =
                check_size_quota(&node, keyspace).err().filter(|_| kind == RequestKind::Put);
            let is_accepted = rejection.is_none();
            rejections.push(rejection);
            is_accepted
        });
        let window = WriteWindow::from_extensions(&extensions);
        let mut results = batches
            .write(writes, permits.timeout_ms, window, permits.admitted.since)
            .await?
            .into_iter();
        let results =
            rejections.into_iter().filter_map(|it| it.map(Err).or_else(|| results.next()));
        let outcomes = results.zip(kinds).zip(keyspaces).map(|((outcome, kind), keyspace)| {
            let error = outcome.as_ref().err().map(|failure| failure.code());
            node.stats.requests.record(&keyspace, kind, error, began.elapsed());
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
        Ok(outcomes.collect())
    })
    .await
}

/// Returns the request kind, keyspace and key of one write in a batch.
pub(super) fn describe_write(write: &batch_write::Write) -> (RequestKind, &str, &Bytes) {
    match write {
        batch_write::Write::Put(put) => (RequestKind::Put, &put.keyspace, &put.key),
        batch_write::Write::Delete(delete) => (RequestKind::Delete, &delete.keyspace, &delete.key),
    }
}

/// Deletes a key by writing a tombstone.
pub(super) fn handle_delete(
    daemon: &Daemon,
    extensions: Extensions,
    mut request: DeleteRequest,
) -> impl Future<Output = Result<WriteReply, Failure>> {
    let node = Arc::clone(&daemon.node);
    run_to_completion(async move {
        let tracker = RequestTracker::new(&node, RequestKind::Delete, &request.keyspace);
        let permits = tracker.admit(&extensions, &request.key, &mut request.timeout_ms).await?;
        let window = WriteWindow::from_extensions(&extensions);
        tracker.record_outcome(put::delete(&node, request, window, permits.admitted.since).await)
    })
}

/// Returns one page of a keyspace scan.
pub(super) async fn handle_scan(
    daemon: &Daemon,
    extensions: &Extensions,
    mut request: ScanRequest,
) -> Result<ScanReply, Failure> {
    let tracker = RequestTracker::new(&daemon.node, RequestKind::Scan, &request.keyspace);
    let permits = tracker.admit(extensions, &request.prefix, &mut request.timeout_ms).await?;
    tracker.record_outcome(daemon.scans.scan(request, permits.admitted.since).await)
}

/// Returns whether a rate limit rejected a request. Such requests have their own metric, because they must
/// not trigger the alerts for an overloaded node.
fn is_throttled(failure: &Failure) -> bool {
    failure.retry_after_ms > 0
}

/// Records an access to a key or key prefix for hot-key tracking.
fn record_key_access(node: &Node, keyspace: &str, key: &Bytes) {
    panics::inject_test_panic("coordinator", key);
    hot::record_access(|| Some((node.cluster().ok()?.keyspace(keyspace).ok()?.id(), key.clone())));
}

/// Records the outcome and latency of a single-key request or a scan in the node's request
/// statistics.
struct RequestTracker<'a> {
    node: &'a Node,
    kind: RequestKind,
    keyspace: String,
    /// The size of the value to write.
    bytes: usize,
    started_at: Instant,
}

impl<'a> RequestTracker<'a> {
    fn new(node: &'a Node, kind: RequestKind, keyspace: &str) -> Self {
        Self { node, kind, keyspace: keyspace.to_owned(), bytes: 0, started_at: clock::now() }
    }

    /// Admits the request, and reduces `timeout_ms` to the transport's deadline. A rejection is recorded in
    /// the request statistics.
    async fn admit(
        &self,
        extensions: &Extensions,
        key: &Bytes,
        timeout_ms: &mut u32,
    ) -> Result<RequestPermits<'a>, Failure> {
        let permission = match self.kind {
            RequestKind::Get | RequestKind::Scan => Permission::Read,
            RequestKind::Put | RequestKind::Delete => Permission::Write,
        };
        let properties = AdmissionRequest {
            permission,
            keys: &[(&self.keyspace, 1)],
            bytes: self.bytes,
            timeout_ms: *timeout_ms,
        };
        let permits = match admission::admit(self.node, extensions, properties).await {
            Err(failure) if !is_throttled(&failure) => self.record_outcome(Err(failure))?,
            result => result?,
        };
        *timeout_ms = permits.timeout_ms;
        record_key_access(self.node, &self.keyspace, key);
        Ok(permits)
    }

    fn check_size_quota(&self) -> Result<(), Failure> {
        check_size_quota(self.node, &self.keyspace).or_else(|full| self.record_outcome(Err(full)))
    }

    fn record_outcome<T>(&self, outcome: Result<T, Failure>) -> Result<T, Failure> {
        let error = outcome.as_ref().err().map(|failure| failure.code());
        self.node.stats.requests.record(
            &self.keyspace,
            self.kind,
            error,
            self.started_at.elapsed(),
        );
        outcome
    }
}

/// A write future that continues in a background task if it is dropped before completion.
///
/// The transport drops a request's future when the client cancels the request. A write that has
/// started must still finish, so that every replica either receives it or has a hint stored for it.
struct UncancellableWrite<T: 'static>(Option<BoxFuture<'static, T>>);

/// Wraps `write` so that it runs to completion even if the caller drops the returned future.
fn run_to_completion<T: 'static>(
    write: impl Future<Output = Result<T, Failure>> + Send + 'static,
) -> UncancellableWrite<Result<T, Failure>> {
    // Panics are caught here as well as in the listener, because the write may outlive its request
    // and must never be resumed in the background after a panic.
    UncancellableWrite(Some(Box::pin(failures::catch_panic(write))))
}

impl<T: 'static> Future for UncancellableWrite<T> {
    type Output = T;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let write = self.0.as_mut().expect("write future polled after completion");
        let outcome = std::task::ready!(write.as_mut().poll(context));
        self.0 = None;
        Poll::Ready(outcome)
    }
}

impl<T: 'static> Drop for UncancellableWrite<T> {
    fn drop(&mut self) {
        // If there is no runtime, the node has already shut down.
        if let (Some(write), Ok(runtime)) = (self.0.take(), Handle::try_current()) {
            trace::spawn(&runtime, async move { drop(write.await) });
        }
    }
}
