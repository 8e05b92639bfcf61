//! The state that all Redis connections of a node share.

use crate::script::Scripts;
use kvd_runtime::clock;
use kvd_runtime::metrics::AtomicCounter;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::sync::Mutex;
use tokio::time::Instant;

/// The number of locks that keys are hashed to.
const KEY_LOCKS: usize = 4096;

/// The script cache, key locks and statistics of a node's Redis port.
pub struct Server {
    /// The number of commands that have received a reply.
    pub commands: AtomicCounter,
    /// The number of commands whose reply was an error.
    pub errors: AtomicCounter,
    pub(crate) scripts: Scripts,
    pub(crate) started_at: Instant,
    last_connection_id: AtomicU64,
    connections: AtomicU64,
    key_locks: Vec<Mutex<()>>,
    hash_seed: u64,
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
            key_locks: (0..KEY_LOCKS).map(|_| Mutex::new(())).collect(),
            hash_seed: clock::random_u64(),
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

    /// Returns the lock that keeps this node's compare-and-set writes to a key from invalidating
    /// each other. It only reduces retries, and correctness does not depend on it.
    pub(crate) fn key_lock(&self, keyspace: &str, key: &[u8]) -> &Mutex<()> {
        let mut hasher = DefaultHasher::new();
        (self.hash_seed, keyspace, key).hash(&mut hasher);
        &self.key_locks[hasher.finish() as usize % KEY_LOCKS]
    }
}
