//! Batched puts, deletes and gets. Each key in a batch succeeds or fails independently.
//!
//! The keys in a batch share one storage job and one RPC to each replica. Writes to keys that this
//! node does not replicate are forwarded with one RPC to each coordinator. If a key cannot be
//! batched, for example because a replica failed or rebalancing is in progress, it falls back to a
//! single-key request.

mod gets;
mod writes;

use crate::response::ReadPurpose;
use crate::write::ClientWrite;
use kvd_cluster::node::call_flow::forwarded_flow;
use kvd_cluster::node::{Node, clock_monitor, compute_deadline};
use kvd_net::errors::{self, Failure};
use kvd_net::listener::window::WriteWindow;
use kvd_runtime::task::boxed;
use proto::v1::{
    CoordinateManyAnswer, CoordinateManyCall, DeleteRequest, GetManyReply, GetManyRequest,
    PutOutcome, PutRequest, WriteReply, answer, batch_write, put_outcome,
};
use std::sync::Arc;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;
use writes::BatchItem;

/// The maximum number of keys in a batch.
pub const KEYS_MAX: usize = 1024;

/// The maximum number of keys in one call to a replica. The limit bounds how long a batch can delay
/// other requests.
const CALL_KEYS_MAX: usize = 256;

/// Maximum number of concurrent single-key requests when a group of keys falls back to individual
/// execution.
const CONCURRENCY_MAX: usize = 64;

/// The maximum number of concurrently executing batches. Additional batches are queued.
const BATCHES_MAX: usize = 16;

/// Executes batched writes and gets, and limits the number of concurrent batches on a node.
pub struct BatchExecutor {
    node: Arc<Node>,
    permits: Semaphore,
}

impl BatchExecutor {
    /// Creates a batch executor for `node`.
    pub fn new(node: &Arc<Node>) -> Arc<Self> {
        Arc::new(Self { node: Arc::clone(node), permits: Semaphore::new(BATCHES_MAX) })
    }

    /// Executes several puts and deletes, and returns their results in order. `started` is the time
    /// at which the request arrived.
    #[boxed]
    pub async fn write(
        &self,
        writes: Vec<batch_write::Write>,
        timeout_ms: u32,
        window: WriteWindow,
        started: Instant,
    ) -> Result<Vec<Result<WriteReply, Failure>>, Failure> {
        let _permit = self.acquire_permit(compute_deadline(started, timeout_ms)).await?;
        window.check()?;
        let items = writes.into_iter().enumerate().map(|(index, write)| {
            let request = match write {
                batch_write::Write::Put(put) => {
                    ClientWrite::Put(PutRequest { timeout_ms, explain: false, ..put })
                }
                batch_write::Write::Delete(delete) => {
                    ClientWrite::Delete(DeleteRequest { timeout_ms, explain: false, ..delete })
                }
            };
            BatchItem::new(index, request, None, window, started)
        });
        Ok(writes::write_all(&self.node, items.collect()).await)
    }

    /// Coordinates a batch of writes that another node forwarded. Forwarded writes are never
    /// forwarded again. Their timeouts start at `sent_at`.
    #[boxed]
    pub async fn coordinate(
        &self,
        call: CoordinateManyCall,
        sent_at: Instant,
    ) -> Result<answer::Body, Failure> {
        check_batch_size(call.writes.len())?;
        clock_monitor::wait_until_checked(&self.node).await;
        let _admitted = self.node.admission.admit(forwarded_flow(call.writes.first()))?;
        let mut items = Vec::with_capacity(call.writes.len());
        for (index, write) in call.writes.into_iter().enumerate() {
            let (request @ (ClientWrite::Put(_) | ClientWrite::Delete(_)), precedence) =
                ClientWrite::accept_call(&self.node, write, sent_at)?
            else {
                return Err(errors::invalid_argument(
                    "a forwarded batch may contain only puts and deletes",
                    "",
                ));
            };
            items.push(BatchItem::new(
                index,
                request,
                Some(precedence),
                WriteWindow::Unlimited,
                sent_at,
            ));
        }
        let outcomes = writes::write_all(&self.node, items).await.into_iter().map(|result| {
            let outcome = match result {
                Ok(reply) => put_outcome::Outcome::Stored(reply),
                Err(failure) => put_outcome::Outcome::Failed(*failure),
            };
            PutOutcome { outcome: Some(outcome) }
        });
        Ok(answer::Body::CoordinateMany(CoordinateManyAnswer { outcomes: outcomes.collect() }))
    }

    /// Reads the live values of several keys.
    #[boxed]
    pub async fn get(
        &self,
        request: GetManyRequest,
        started: Instant,
    ) -> Result<GetManyReply, Failure> {
        let _permit = self.acquire_permit(compute_deadline(started, request.timeout_ms)).await?;
        gets::get_all(ReadPurpose::ReturnValues, &self.node, request, started).await
    }

    async fn acquire_permit(&self, deadline: Instant) -> Result<SemaphorePermit<'_>, Failure> {
        let permit = tokio::time::timeout_at(deadline, self.permits.acquire()).await;
        let permit = permit.ok().and_then(Result::ok);
        permit.ok_or_else(|| errors::node_overloaded("too many batch requests are queued"))
    }
}

/// Fails if a batch has more than [`KEYS_MAX`] keys.
pub fn check_batch_size(keys: usize) -> Result<(), Failure> {
    match keys {
        ..=KEYS_MAX => Ok(()),
        _ => Err(errors::invalid_argument(
            "the batch is too large",
            format!(
                "the batch has {keys} keys, but the limit is {KEYS_MAX}; split it into smaller \
                 batches"
            ),
        )),
    }
}
