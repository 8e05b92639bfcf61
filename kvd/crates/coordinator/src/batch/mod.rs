//! Many puts or gets at once, each with an outcome of its own.
//!
//! They go together: one job for the disk, one call to each replica. Puts of keys that this node is no replica
//! of go to nodes that are, one call to each, and from there on likewise. That is how it goes while all is well.
//! Whatever it is not well for goes on by itself, as any other request: puts with the objects that were made,
//! so that none is made twice.

mod forward;
mod gets;
mod puts;
mod sending;

use crate::response::Purpose;
use kvd_cluster::node::{Node, deadline};
use kvd_net::errors::{self, Failure};
use proto::v1::{GetManyReply, GetManyRequest, PutRequest, WriteReply};
use puts::Asked;
use std::sync::Arc;
use std::time::Instant;
use tokio::sync::{Semaphore, SemaphorePermit};

/// Keys of one batch, at most.
pub const KEYS_MAX: usize = 1024;

/// Keys that go together, at most: whoever comes after them does not wait for long.
const TOGETHER_MAX: usize = 256;

/// Requests of a batch that go by themselves, at a time.
const ALONE_AT_ONCE: usize = 64;

/// Batches worked on at once, at most. More wait for their turn.
const BATCHES_MAX: usize = 16;

/// A node's batches.
pub struct Batches {
    node: Arc<Node>,
    turns: Semaphore,
}

impl Batches {
    /// Of this node.
    pub fn new(node: &Arc<Node>) -> Arc<Self> {
        Arc::new(Self { node: Arc::clone(node), turns: Semaphore::new(BATCHES_MAX) })
    }

    /// Stores many values, as was asked at `started`. What became of each, in their order.
    pub async fn put(
        &self,
        puts: Vec<PutRequest>,
        timeout_ms: u32,
        started: Instant,
    ) -> Result<Vec<Result<WriteReply, Failure>>, Failure> {
        is_allowed(puts.len())?;
        let _turn = self.turn(deadline(started, timeout_ms)).await?;
        let puts = puts.into_iter().enumerate().map(|(at, put)| Asked {
            at,
            put: PutRequest { timeout_ms, explain: false, ..put },
            order: None,
        });
        Ok(puts::put_all(&self.node, puts.collect(), started).await)
    }

    /// Every live value of many keys, asked for at `started`.
    pub async fn get(
        &self,
        request: GetManyRequest,
        started: Instant,
    ) -> Result<GetManyReply, Failure> {
        is_allowed(request.keys.len())?;
        let _turn = self.turn(deadline(started, request.timeout_ms)).await?;
        gets::get_all(Purpose::Show, &self.node, request, started).await
    }

    async fn turn(&self, until: Instant) -> Result<SemaphorePermit<'_>, Failure> {
        let turn = tokio::time::timeout_at(until.into(), self.turns.acquire()).await;
        let turn = turn.ok().and_then(Result::ok);
        turn.ok_or_else(|| errors::overloaded("too many batches wait for their turn"))
    }
}

fn is_allowed(keys: usize) -> Result<(), Failure> {
    match keys {
        ..=KEYS_MAX => Ok(()),
        _ => Err(errors::argument(
            "the batch is too large",
            format!("it has {keys} keys, and {KEYS_MAX} are allowed: send it in parts"),
        )),
    }
}
