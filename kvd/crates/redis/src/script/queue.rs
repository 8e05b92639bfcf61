//! The queue of a node's scripts that declare the same keys.

use super::Invocation;
use crate::error::Error;
use crate::reply::Reply;
use kvd_runtime::sync::Mutex;
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::sync::oneshot;

/// The properties that scripts must share, so that one connection can run them for the others.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct QueueId {
    pub(crate) keyspace: String,
    pub(crate) keys_hash: u64,
    pub(crate) may_write: bool,
    pub(crate) is_overlapping: bool,
}

/// The scripts that wait for the next batch.
#[derive(Default)]
pub(crate) struct Queue {
    /// Held by the connection that runs a batch.
    pub(crate) turn: tokio::sync::Mutex<()>,
    pub(crate) waiting: Mutex<VecDeque<Waiter>>,
}

/// A queued script.
pub(crate) struct Waiter {
    pub(crate) script: Arc<Invocation>,
    /// Receives `None` if the batch had no effect, and the script must run on its own.
    pub(crate) outcome: oneshot::Sender<Option<Result<Reply, Error>>>,
}
