//! The state that all Redis connections of a node share.

use crate::script::Scripts;
use kvd_runtime::clock;
use kvd_runtime::metrics::AtomicCounter;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::time::Instant;

/// The script cache and statistics of a node's Redis port.
pub struct Server {
    /// The number of commands that have received a reply.
    pub commands: AtomicCounter,
    /// The number of commands whose reply was an error.
    pub errors: AtomicCounter,
    pub(crate) scripts: Scripts,
    pub(crate) started_at: Instant,
    last_connection_id: AtomicU64,
    connections: AtomicU64,
}

impl Default for Server {
    fn default() -> Self {
        Self {
            commands: AtomicCounter::new(),
            errors: AtomicCounter::new(),
            scripts: Scripts::default(),
            started_at: clock::now(),
            last_connection_id: AtomicU64::new(0),
            connections: AtomicU64::new(0),
        }
    }
}

impl Server {
    /// Returns the number of open connections.
    pub fn connections(&self) -> u64 {
        self.connections.load(Ordering::Relaxed)
    }

    /// Counts a new connection and returns its ID.
    pub(crate) fn open_connection(&self) -> u64 {
        self.connections.fetch_add(1, Ordering::Relaxed);
        self.last_connection_id.fetch_add(1, Ordering::Relaxed) + 1
    }

    pub(crate) fn close_connection(&self) {
        self.connections.fetch_sub(1, Ordering::Relaxed);
    }
}
