//! The state that all Redis connections of a node share.

use crate::backend::KeyCount;
use crate::fan_out::FanOut;
use crate::script::Scripts;
use crate::sentinel::Sentinel;
use bytes::Bytes;
use kvd_runtime::clock;
use kvd_runtime::metrics::AtomicCounter;
use kvd_runtime::weak_map::WeakMap;
use std::sync::atomic::{AtomicU64, Ordering};
use tokio::time::Instant;

/// The script cache and statistics of a node's Redis port.
pub struct Server {
    /// The number of commands that have received a reply.
    pub commands: AtomicCounter,
    /// The number of commands whose reply was an error.
    pub errors: AtomicCounter,
    pub(crate) scripts: Scripts,
    pub(crate) sentinel: Sentinel,
    /// The limit on concurrent requests for each keyspace.
    pub(crate) fan_outs: WeakMap<String, FanOut>,
    pub(crate) started_at: Instant,
    /// The last key counts for `INFO`, and the time at which they were collected.
    pub(crate) key_counts: tokio::sync::Mutex<Option<(Instant, Vec<KeyCount>)>>,
    last_connection_id: AtomicU64,
    connections: AtomicU64,
}

impl Default for Server {
    fn default() -> Self {
        Self {
            commands: AtomicCounter::new(),
            errors: AtomicCounter::new(),
            scripts: Scripts::default(),
            sentinel: Sentinel::default(),
            fan_outs: WeakMap::default(),
            started_at: clock::now(),
            key_counts: Default::default(),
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

    /// Returns the number of connections that have been opened since the start.
    pub(crate) fn total_connections(&self) -> u64 {
        self.last_connection_id.load(Ordering::Relaxed)
    }

    /// Caches a script that another node has loaded.
    pub fn store_script(&self, keyspace: &str, source: &[u8]) {
        let _ = self.scripts.insert(keyspace, source); // the sender has checked the size
    }

    /// Returns the source of a script in this node's cache.
    pub fn find_script(&self, digest: &str) -> Option<Bytes> {
        self.scripts.find(digest)
    }

    /// Empties this node's script cache, except for the keyspaces in `kept`.
    pub fn flush_scripts(&self, kept: &[String]) {
        self.scripts.flush(kept);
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
