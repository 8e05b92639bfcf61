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
    /// Whether the request is the first one on its connection.
    pub is_first_request: bool,
}

impl Flow {
    /// Identifies a flow by the keyspace name in a request and by any identity of its sender.
    pub fn new(keyspace: &str, client: impl Hash) -> Self {
        let mut hasher = DefaultHasher::new();
        (if keyspace.is_empty() { "default" } else { keyspace }).hash(&mut hasher);
        let keyspace = FlowId(hasher.finish());
        client.hash(&mut hasher);
        Self { keyspace, client: FlowId(hasher.finish()), is_first_request: false }
    }

    /// Returns the flow of the writes that other nodes forward.
    pub fn forwarded(keyspace: &str) -> Self {
        Self::new(keyspace, ())
    }
}

pub(super) struct FlowCounts {
    keyspaces: [AtomicU32; BUCKETS],
    clients: [AtomicU32; BUCKETS],
    first_requests: AtomicU32,
}

impl FlowCounts {
    pub(super) fn new() -> Self {
        Self {
            keyspaces: [const { AtomicU32::new(0) }; BUCKETS],
            clients: [const { AtomicU32::new(0) }; BUCKETS],
            first_requests: AtomicU32::new(0),
        }
    }

    pub(super) fn add(&self, flow: Flow) {
        for counter in self.counters_to_update(flow) {
            counter.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn remove(&self, flow: Flow) {
        for counter in self.counters_to_update(flow) {
            counter.fetch_sub(1, Ordering::Relaxed);
        }
    }

    /// Returns the flow's part of `total` requests. An unknown flow is assumed to have none.
    ///
    /// A connection storm consists of many small flows, which together use all capacity. For an
    /// established connection, the first requests of new ones therefore count only half.
    pub(super) fn in_flight(&self, flow: Option<Flow>, total: usize) -> InFlight {
        let load = |flow| self.counters(flow).map(|it| it.load(Ordering::Relaxed) as usize);
        let [keyspace, client] = flow.map(load).unwrap_or_default();
        let is_new = flow.is_some_and(|it| it.is_first_request);
        let discount = if is_new { 0 } else { self.first_requests.load(Ordering::Relaxed) / 2 };
        InFlight { total: total.saturating_sub(discount as usize), keyspace, client }
    }

    fn counters_to_update(&self, flow: Flow) -> impl Iterator<Item = &AtomicU32> {
        self.counters(flow).into_iter().chain(flow.is_first_request.then_some(&self.first_requests))
    }

    fn counters(&self, flow: Flow) -> [&AtomicU32; 2] {
        [
            &self.keyspaces[flow.keyspace.0 as usize % BUCKETS],
            &self.clients[flow.client.0 as usize % BUCKETS],
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvd_core::admission::MIN_LIMIT;

    #[test]
    fn connection_storm_leaves_capacity_for_established_connections() {
        let (counts, mut total) = (FlowCounts::new(), 0);
        let mut admit = |flow: &Flow| {
            let is_admitted = counts.in_flight(Some(*flow), total).admits_another(MIN_LIMIT);
            if is_admitted {
                counts.add(*flow);
                total += 1;
            }
            is_admitted
        };
        let storm = (0..1000).map(|it| Flow { is_first_request: true, ..Flow::new("", it % 100) });
        assert!((MIN_LIMIT..300).contains(&storm.filter(&mut admit).count()));
        assert!([Flow::new("", "established"); 100].iter().all(admit));
    }
}
