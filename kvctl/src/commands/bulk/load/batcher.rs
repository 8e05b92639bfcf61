//! Batches the gets and puts of concurrently loaded keys. If a batch fails or the node does not
//! support batches, each request is retried individually.

use super::expiry::Expiry;
use super::target::TargetKeyspace;
use crate::args::WriteQuorum;
use crate::commands::data::put::strict_override;
use crate::config::Settings;
use crate::connection::{Connection, RetryPolicy, server_timeout_ms};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use proto::v1::{
    GetManyRequest, GetOutcome, OnlyIf, PutManyRequest, PutOutcome, PutRequest, get_outcome,
    put_outcome,
};
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::sync::{mpsc, oneshot};

/// Maximum number of keys per batch.
const KEYS_MAX: usize = 256;

/// Maximum number of in-flight batch RPCs. The limit applies separately to gets and puts. While the
/// limit is reached, new requests are queued for the next batch.
const CALLS_MAX: usize = 4;

/// Maximum size of a batched value. Larger values are sent individually.
const VALUE_BYTES_MAX: usize = 64 * 1024;

/// A request waiting to be batched, and the channel for its response.
type PendingRequest<Q, A> = (Q, oneshot::Sender<A>);

/// A handle for submitting gets and puts to be batched.
pub(super) struct Batcher {
    gets: mpsc::UnboundedSender<PendingRequest<Bytes, GetOutcome>>,
    puts: mpsc::UnboundedSender<PendingRequest<(PutRequest, Expiry), PutOutcome>>,
}

/// The result of submitting a put to the batcher.
#[allow(clippy::large_enum_variant, reason = "almost every put ends as `Done`")]
pub(super) enum BatchOutcome {
    Done(put_outcome::Outcome),
    /// The put was not batched, so the caller must send it individually.
    NotSent,
    /// The batch request failed, so the put may or may not have been applied. The caller must
    /// resend the put and mark it as a retry.
    Unknown,
}

/// The receiving end of a [`Batcher`], which holds the requests waiting to be sent.
pub(super) struct BatchQueue {
    gets: mpsc::UnboundedReceiver<PendingRequest<Bytes, GetOutcome>>,
    puts: mpsc::UnboundedReceiver<PendingRequest<(PutRequest, Expiry), PutOutcome>>,
}

impl Batcher {
    pub(super) fn new() -> (Self, BatchQueue) {
        let ((gets, queued_gets), (puts, queued_puts)) =
            (mpsc::unbounded_channel(), mpsc::unbounded_channel());
        (Self { gets, puts }, BatchQueue { gets: queued_gets, puts: queued_puts })
    }

    /// Reads a key as part of a batch. Returns `None` if the caller must read it individually.
    pub(super) async fn get(&self, key: &Bytes) -> Option<GetOutcome> {
        let (responder, response) = oneshot::channel();
        self.gets.send((key.clone(), responder)).ok()?;
        let outcome = response.await.ok()?;
        matches!(outcome.outcome, Some(get_outcome::Outcome::Found(_))).then_some(outcome)
    }

    /// Sends a put as part of a batch, if possible.
    pub(super) async fn put(&self, put: PutRequest, expiry: Expiry) -> BatchOutcome {
        if put.value.len() > VALUE_BYTES_MAX {
            return BatchOutcome::NotSent;
        }
        let (responder, response) = oneshot::channel();
        if self.puts.send(((put, expiry), responder)).is_err() {
            return BatchOutcome::NotSent;
        }
        let outcome = response.await.ok().and_then(|response| response.outcome);
        outcome.map_or(BatchOutcome::Unknown, BatchOutcome::Done)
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
        let gets = run_batches(self.gets, |keys: Vec<Bytes>| async move {
            let reply = connection
                .call("get many keys", RetryPolicy::Read, |budget| GetManyRequest {
                    keyspace: settings.keyspace.clone(),
                    keys: keys.clone(),
                    r: Some(r),
                    timeout_ms: server_timeout_ms(budget),
                    ..Default::default()
                })
                .await;
            reply.map(|reply| reply.outcomes).unwrap_or_default()
        });
        let puts = run_batches(self.puts, |puts: Vec<(PutRequest, Expiry)>| async move {
            let was_sent = AtomicBool::new(false);
            let reply = connection
                .call("put many keys", RetryPolicy::Write, |budget| {
                    let retry = was_sent.swap(true, Ordering::Relaxed);
                    // The TTL is computed per attempt, so that waiting does not extend the expiry.
                    let put = |(put, expiry): &(PutRequest, Expiry)| PutRequest {
                        ttl_ms: target.ttl_ms(*expiry),
                        retry,
                        ..put.clone()
                    };
                    let (puts, timeout_ms) =
                        (puts.iter().map(put).collect(), server_timeout_ms(budget));
                    PutManyRequest { puts, timeout_ms }
                })
                .await;
            reply.map(|reply| reply.outcomes).unwrap_or_default()
        });
        tokio::join!(gets, puts);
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

/// Sends queued requests in batches and delivers each response to its caller. If a request gets no
/// response, its response channel is closed.
async fn run_batches<Q, A, F>(
    mut queue: mpsc::UnboundedReceiver<PendingRequest<Q, A>>,
    send: impl Fn(Vec<Q>) -> F,
) where
    F: Future<Output = Vec<A>>,
{
    let (mut in_flight, mut waiting) = (FuturesUnordered::new(), Vec::new());
    loop {
        tokio::select! {
            biased;
            Some(()) = in_flight.next() => {}
            count = queue.recv_many(&mut waiting, KEYS_MAX), if in_flight.len() < CALLS_MAX => {
                if count == 0 {
                    break;
                }
                // Yield so that tasks about to submit a request can join this batch.
                tokio::task::yield_now().await;
                while waiting.len() < KEYS_MAX && let Ok(next) = queue.try_recv() {
                    waiting.push(next);
                }
                let (requests, callers): (Vec<Q>, Vec<_>) = waiting.drain(..).unzip();
                let responses = send(requests);
                in_flight.push(async move {
                    for (caller, response) in callers.into_iter().zip(responses.await) {
                        let _ = caller.send(response); // the caller may have been cancelled
                    }
                });
            }
        }
    }
    while in_flight.next().await.is_some() {}
}
