//! Batches the gets and puts of concurrently loaded keys by the replica that receives them. If a
//! batch fails or the node does not support batches, each request is retried individually.

use super::expiry::Expiry;
use super::queues::{Batch, Queues};
use super::target::TargetKeyspace;
use super::unsettled::UnsettledKeys;
use crate::args::WriteQuorum;
use crate::commands::data::put::strict_override;
use crate::config::Settings;
use crate::connection::{Connection, RetryPolicy, Route, server_timeout_ms};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kvd_client::cluster::{Attempt, AttemptLog, Node, may_succeed_elsewhere};
use proto::v1::{
    GetManyRequest, GetOutcome, OnlyIf, Outcome, PutManyRequest, PutRequest, get_outcome,
    put_outcome,
};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;
use tokio::sync::{mpsc, oneshot};
use tokio::task::coop::unconstrained;

/// Maximum number of keys per batch if the requests are not routed.
const KEYS_MAX: usize = 256;

/// Maximum number of batch RPCs in flight. The limit applies separately to gets and puts.
const CALLS_MAX: usize = 4;

/// Number of RPCs in flight below which a batch is sent before it is full. Otherwise its keys wait
/// for more keys with the same destination, because every call costs the replicas an fsync.
const PARTIAL_CALLS_MAX: usize = 2;

/// Maximum size of a batched value. Larger values are sent individually.
const VALUE_BYTES_MAX: usize = 64 * 1024;

/// A get that is waiting to be batched.
struct PendingGet {
    key: Bytes,
    caller: oneshot::Sender<GetOutcome>,
}

/// A put that is waiting to be batched. The `retry` field of the request records whether an earlier
/// attempt may have been applied.
struct PendingPut {
    request: PutRequest,
    expiry: Expiry,
    caller: oneshot::Sender<BatchOutcome>,
}

/// A handle for submitting gets and puts to be batched.
pub(super) struct Batcher {
    gets: mpsc::UnboundedSender<PendingGet>,
    puts: mpsc::UnboundedSender<PendingPut>,
    unsettled: Arc<UnsettledKeys>,
}

/// The result of submitting a put to the batcher.
#[allow(clippy::large_enum_variant, reason = "almost every put ends as `Done`")]
pub(super) enum BatchOutcome {
    Done(put_outcome::Outcome),
    /// The put was not batched, so the caller must send it individually.
    NotSent,
    /// The batch request failed, so the put may or may not have been applied. The caller must
    /// resend the put and mark it as a retry.
    Unknown(AttemptLog),
}

/// The receiving end of a [`Batcher`], which holds the requests waiting to be sent.
pub(super) struct BatchQueue {
    gets: mpsc::UnboundedReceiver<PendingGet>,
    puts: mpsc::UnboundedReceiver<PendingPut>,
    unsettled: Arc<UnsettledKeys>,
}

/// Sends the batches of one load. Each method returns the requests that must be queued again.
struct Sender<'a> {
    connection: &'a Connection,
    target: &'a TargetKeyspace,
    keyspace: &'a str,
    r: u32,
    unsettled: Arc<UnsettledKeys>,
}

impl Batcher {
    pub(super) fn new() -> (Self, BatchQueue) {
        let ((gets, queued_gets), (puts, queued_puts)) =
            (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        let unsettled = Arc::new(UnsettledKeys::default());
        let batcher = Self { gets, puts, unsettled: Arc::clone(&unsettled) };
        (batcher, BatchQueue { gets: queued_gets, puts: queued_puts, unsettled })
    }

    /// Returns the keys for which an earlier put could still replace a new value.
    pub(super) fn unsettled_keys(&self) -> &UnsettledKeys {
        &self.unsettled
    }

    /// Reads a key as part of a batch. Returns `None` if the caller must read it individually.
    pub(super) async fn get(&self, key: &Bytes) -> Option<GetOutcome> {
        let (caller, response) = oneshot::channel();
        self.gets.send(PendingGet { key: key.clone(), caller }).ok()?;
        // Otherwise, tokio would wake all keys of a batch again after every 128 of them.
        let outcome = unconstrained(response).await.ok()?;
        matches!(outcome.outcome, Some(get_outcome::Outcome::Found(_))).then_some(outcome)
    }

    /// Sends a put as part of a batch, if possible.
    pub(super) async fn put(&self, put: PutRequest, expiry: Expiry) -> BatchOutcome {
        if put.value.len() > VALUE_BYTES_MAX {
            return BatchOutcome::NotSent;
        }
        let (caller, response) = oneshot::channel();
        if self.puts.send(PendingPut { request: put, expiry, caller }).is_err() {
            return BatchOutcome::NotSent;
        }
        unconstrained(response)
            .await
            .unwrap_or_else(|_| BatchOutcome::Unknown(AttemptLog::default()))
    }
}

impl BatchQueue {
    /// Sends the queued requests in batches until the [`Batcher`] is dropped. Gets use a read
    /// quorum of `r`.
    pub(super) async fn run(
        self,
        settings: &Settings,
        connection: &Connection,
        target: &TargetKeyspace,
        r: u32,
    ) {
        let (cluster, keyspace) = (connection.cluster(), &settings.keyspace[..]);
        let keys_max = cluster.ring().and_then(|it| Some(it.placement(keyspace)?.batch_keys_max()));
        let keys_max = keys_max.unwrap_or(KEYS_MAX);
        let sender = Sender { connection, target, keyspace, r, unsettled: self.unsettled };
        let gets = run_batches(
            self.gets,
            Queues::new(keys_max, |get: &PendingGet| get.key.len()),
            |get| cluster.batch_destination(keyspace, &get.key),
            |batch| sender.send_gets(batch),
        );
        let puts = run_batches(
            self.puts,
            Queues::new(keys_max, |it: &PendingPut| it.request.key.len() + it.request.value.len()),
            |put| cluster.batch_destination(keyspace, &put.request.key),
            |batch| sender.send_puts(batch),
        );
        tokio::join!(gets, puts);
    }
}

impl Sender<'_> {
    async fn send_gets(&self, Batch { node, items }: Batch<PendingGet>) -> Batch<PendingGet> {
        let route = node.as_ref().map_or(Route::Any, Route::Node);
        let request = |budget| GetManyRequest {
            keyspace: self.keyspace.to_owned(),
            keys: items.iter().map(|get| get.key.clone()).collect(),
            r: Some(self.r),
            timeout_ms: server_timeout_ms(budget),
            ..Default::default()
        };
        let reply = self.connection.call_routed("get many keys", RetryPolicy::Read, route, request);
        let outcomes = reply.await.map(|reply| reply.outcomes).unwrap_or_default();
        if outcomes.is_empty() {
            return Batch { node, items: Vec::new() };
        }
        let mut items = items.into_iter();
        for (outcome, get) in outcomes.into_iter().zip(&mut items) {
            let _ = get.caller.send(outcome); // the caller may have been cancelled
        }
        // A reply that reached its size limit covers only the first keys.
        Batch { node, items: items.collect() }
    }

    async fn send_puts(&self, Batch { node, items }: Batch<PendingPut>) -> Batch<PendingPut> {
        let log = AttemptLog::default();
        let mut items = self.try_puts(&log, node.as_ref(), items).await;
        if !items.is_empty() {
            items = self.try_puts(&log.for_retry(), None, items).await;
        }
        Batch { node: None, items }
    }

    /// Sends puts to `node`, or else to a seed. Returns the puts that must be retried at a seed.
    async fn try_puts(
        &self,
        log: &AttemptLog,
        node: Option<&Node>,
        items: Vec<PendingPut>,
    ) -> Vec<PendingPut> {
        let route = node.map_or(Route::Any, Route::Node);
        let was_repeated = AtomicBool::new(false);
        let request = |attempt: &Attempt| {
            was_repeated.store(attempt.is_retry, Ordering::Relaxed);
            // The TTL is computed per attempt, so that waiting does not extend the expiry.
            let build = |put: &PendingPut| PutRequest {
                ttl_ms: self.target.ttl_ms(put.expiry),
                retry: attempt.is_retry || put.request.retry,
                ..put.request.clone()
            };
            let puts = items.iter().map(build).collect();
            PutManyRequest { puts, timeout_ms: server_timeout_ms(attempt.budget) }
        };
        let policy = self.connection.write_policy(self.keyspace);
        let reply = self.connection.call_in(log, "put many keys", policy, route, request).await;
        let (was_repeated, mut again) = (was_repeated.into_inner(), Vec::new());
        let is_in_doubt = was_repeated || reply.as_ref().is_err_and(|it| it.is_outcome_unknown());
        if is_in_doubt && !self.target.keeps_siblings() && !self.target.is_linearizable() {
            items.iter().for_each(|put| self.unsettled.insert(&put.request.key));
        }
        let mut outcomes = reply.map(|reply| reply.outcomes).unwrap_or_default().into_iter();
        for mut put in items {
            let Some(mut outcome) = outcomes.next().and_then(|it| it.outcome) else {
                let _ = put.caller.send(BatchOutcome::Unknown(log.for_retry()));
                continue;
            };
            if let put_outcome::Outcome::Failed(detail) = &mut outcome {
                if detail.outcome() == Outcome::Unknown {
                    log.record_unknown_outcome(Some(detail));
                }
                put.request.retry |= was_repeated || detail.outcome() == Outcome::Unknown;
                // The replica may be cut off from its peers while the seed is not.
                if node.is_some() && may_succeed_elsewhere(detail) {
                    again.push(put);
                    continue;
                }
                if put.request.retry && detail.outcome() != Outcome::Unknown {
                    detail.set_outcome(Outcome::Unknown);
                    detail.state =
                        "an earlier attempt may have been stored (outcome: unknown)".into();
                }
            }
            let _ = put.caller.send(BatchOutcome::Done(outcome));
        }
        again
    }
}

/// Builds the `PutRequest` for one entry of a batch put.
pub(super) fn build_put_request(
    settings: &Settings,
    key: &Bytes,
    (value, context, request_id): (Bytes, Bytes, Bytes),
    only_if: OnlyIf,
    quorum: &WriteQuorum,
) -> PutRequest {
    PutRequest {
        keyspace: settings.keyspace.clone(),
        key: key.clone(),
        value,
        context,
        request_id,
        only_if: only_if.into(),
        w: quorum.w,
        strict: strict_override(quorum),
        ..PutRequest::default()
    }
}

/// Sends requests in batches until `requests` is closed. If a request gets no response, its response
/// channel is closed.
async fn run_batches<T, F: Future<Output = Batch<T>>>(
    mut requests: mpsc::UnboundedReceiver<T>,
    mut queues: Queues<T>,
    destination: impl Fn(&T) -> Option<Node>,
    send: impl Fn(Batch<T>) -> F,
) {
    let mut in_flight = FuturesUnordered::new();
    loop {
        tokio::select! {
            biased;
            Some(again) = in_flight.next() => {
                let Batch { node, items } = again;
                items.into_iter().for_each(|it| queues.push(node.clone(), it, Instant::now()));
            }
            request = requests.recv() => {
                let Some(request) = request else { return };
                queues.push(destination(&request), request, Instant::now());
            }
        }
        // Yield so that tasks about to submit a request can join the next batch.
        tokio::task::yield_now().await;
        let now = Instant::now();
        while let Ok(request) = requests.try_recv() {
            queues.push(destination(&request), request, now);
        }
        while in_flight.len() < CALLS_MAX
            && let Some(batch) = queues.pop(in_flight.len() < PARTIAL_CALLS_MAX, now)
        {
            in_flight.push(send(batch));
        }
    }
}
