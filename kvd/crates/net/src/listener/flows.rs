//! Counts the in-flight requests of each keyspace and client in fixed memory.

use kvd_core::admission::InFlight;
use kvd_core::admission::fair_queue::FlowId;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicU32, Ordering};

/// The number of counters. Flows whose hashes collide are treated as one flow.
const BUCKETS: usize = 1024;

/// The requests of one client to one keyspace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Flow {
    pub keyspace: FlowId,
    pub client: FlowId,
}

impl Flow {
    /// Identifies a flow by the keyspace name in a request and by any identity of its sender.
    pub fn new(keyspace: &str, client: impl Hash) -> Self {
        let mut hasher = DefaultHasher::new();
        (if keyspace.is_empty() { "default" } else { keyspace }).hash(&mut hasher);
        let keyspace = FlowId(hasher.finish());
        client.hash(&mut hasher);
        Self { keyspace, client: FlowId(hasher.finish()) }
    }

    /// Returns the flow of the writes that other nodes forward.
    pub fn forwarded(keyspace: &str) -> Self {
        Self::new(keyspace, ())
    }
}

pub(super) struct FlowCounts {
    keyspaces: [AtomicU32; BUCKETS],
    clients: [AtomicU32; BUCKETS],
}

impl FlowCounts {
    pub(super) fn new() -> Self {
        Self {
            keyspaces: [const { AtomicU32::new(0) }; BUCKETS],
            clients: [const { AtomicU32::new(0) }; BUCKETS],
        }
    }

    pub(super) fn add(&self, flow: Flow) {
        for counter in self.counters(flow) {
            counter.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn remove(&self, flow: Flow) {
        for counter in self.counters(flow) {
            counter.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Returns the flow's part of `total` requests. An unknown flow is assumed to have none.
    pub(super) fn in_flight(&self, flow: Option<Flow>, total: usize) -> InFlight {
        let load = |flow| self.counters(flow).map(|it| it.load(Ordering::Relaxed) as usize);
        let [keyspace, client] = flow.map(load).unwrap_or_default();
        InFlight { total, keyspace, client }
    }

    fn counters(&self, flow: Flow) -> [&AtomicU32; 2] {
        [
            &self.keyspaces[flow.keyspace.0 as usize % BUCKETS],
            &self.clients[flow.client.0 as usize % BUCKETS],
        ]
    }
}
