//! The Redis port. `kvd_redis` implements the commands, `backend` passes their reads and writes to
//! the request path that gRPC and HTTP use, and `connection` moves the bytes.

mod backend;
mod connection;
mod failures;
mod retry;
mod scripts;
mod truncate;

pub(super) use scripts::handle_script_call;

use super::daemon::Daemon;
use kvd_net::listener::memory::ClientMemory;
use kvd_net::listener::redis::RedisConnection;
use kvd_redis::ReplyBudget;
use kvd_runtime::task;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// The server for a node's Redis port.
#[derive(Clone)]
pub struct RedisService {
    /// The node that handles the requests.
    pub daemon: Arc<Daemon>,
    /// The memory budget, which is shared with the main port.
    pub memory: Arc<ClientMemory>,
    /// The age at which a connection is closed between two commands, if the operator has set one.
    pub connection_age: Option<Duration>,
}

impl RedisService {
    /// Serves connections until the node stops, and then waits for them to close.
    pub async fn run(self, mut accepted: mpsc::Receiver<RedisConnection>) {
        let (open, mut all_closed) = mpsc::channel::<Infallible>(1);
        let stop = &self.daemon.node.stop;
        let replies = Arc::new(ReplyBudget::new(self.memory.bytes_max()));
        while let Some(Some(accepted)) = stop.run_until_cancelled(accepted.recv()).await {
            let (daemon, memory) = (Arc::clone(&self.daemon), Arc::clone(&self.memory));
            let (age, open) = (self.connection_age, open.clone());
            let replies = Arc::clone(&replies);
            task::spawn(async move {
                connection::serve(daemon, &memory, replies, age, accepted).await;
                drop(open);
            });
            // Serve established connections first, so that a connection storm cannot delay them.
            tokio::task::yield_now().await;
        }
        drop((open, accepted));
        all_closed.recv().await;
    }
}
