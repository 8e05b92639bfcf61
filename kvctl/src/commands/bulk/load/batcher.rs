//! Batches the gets and puts of concurrently loaded keys by the replica that receives them. If a
//! batch fails, each request is retried individually.

use super::expiry::Expiry;
use super::queues::{Batch, Queues};
use super::target::TargetKeyspace;
use super::unsettled::UnsettledKeys;
use crate::config::Settings;
use crate::connection::{Connection, RetryPolicy, Route, server_timeout_ms};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use kvd_client::bulk::{BatchCall, BatchItem, ItemFailure, Recovery, batch_keys_max};
use kvd_client::cluster::{Attempt, Node};
use proto::v1::{GetManyRequest, GetOutcome, PutRequest, WriteReply, batch_write, get_outcome};
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::{mpsc, oneshot};
use tokio::task::coop::unconstrained;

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

/// A put that is waiting to be batched.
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

type BatchOutcome = Result<WriteReply, Box<ItemFailure>>;

/// A put whose TTL is computed for each attempt, so that waiting does not extend its expiry.
struct ExpiringPut<'a> {
    put: PendingPut,
    target: &'a TargetKeyspace,
}

impl BatchItem for ExpiringPut<'_> {
    fn build(&self, attempt: &Attempt) -> batch_write::Write {
        batch_write::Write::Put(PutRequest {
            ttl_ms: self.target.ttl_ms(self.put.expiry),
            retry: attempt.is_retry,
            ..self.put.request.clone()
        })
    }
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

    /// Sends a put as part of a batch. Returns `None` if the caller must send it individually.
    pub(super) async fn put(&self, put: PutRequest, expiry: Expiry) -> Option<BatchOutcome> {
        if put.value.len() > VALUE_BYTES_MAX {
            return None;
        }
        let (caller, response) = oneshot::channel();
        self.puts.send(PendingPut { request: put, expiry, caller }).ok()?;
        // Every put that is sent gets a result, because the queue runs for as long as the loader.
        unconstrained(response).await.ok()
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
        let keys_max = batch_keys_max(cluster, keyspace);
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
        let target = self.target;
        let is_last_write_wins = !target.keeps_siblings() && !target.is_linearizable();
        let call = BatchCall {
            node: node.as_ref(),
            policy: self.connection.write_policy(self.keyspace),
            recovery: Recovery::AtSeedOrIndividually,
        };
        let puts = items.into_iter().map(|put| ExpiringPut { put, target });
        let batch = call.send(self.connection, puts, |ExpiringPut { put, .. }, result| {
            if result.was_request_in_doubt && is_last_write_wins {
                self.unsettled.insert(&put.request.key);
            }
            let _ = put.caller.send(result.reply); // the caller may have been cancelled
        });
        batch.await;
        Batch { node: None, items: Vec::new() }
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
