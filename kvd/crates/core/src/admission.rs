//! The adaptive limit on the number of in-flight requests.
//!
//! By Little's law, the number of in-flight requests equals throughput times latency. A limit
//! derived from throughput therefore bounds the latency, whatever the bottleneck is. Requests above
//! the limit are rejected immediately, while clients still have time to try another node. Netflix's
//! concurrency-limits and the CoDel queue discipline use the same idea.

pub mod fair_queue;
pub mod quota;
pub mod write_gate;

/// The target latency of an admitted request under overload, in milliseconds.
const TARGET_LATENCY_MS: u64 = 250;

/// The minimum concurrency limit, so that a burst on an idle node is not treated as overload.
pub const MIN_LIMIT: usize = 256;

/// The size above which a request or a message is scheduled separately from small ones.
pub const SMALL_BYTES_MAX: usize = 16 * 1024;

/// The numbers of in-flight requests that decide whether a node admits another one.
#[derive(Clone, Copy, Debug)]
pub struct InFlight {
    pub total: usize,
    /// The requests to the same keyspace.
    pub keyspace: usize,
    /// The requests to the same keyspace from the same client.
    pub client: usize,
}

impl InFlight {
    /// Returns the number of requests that all clients together cannot exceed.
    pub const fn capacity(limit: usize) -> usize {
        limit + limit / 4
    }

    /// Returns whether the client is below its fair share, which is four times the unused capacity. A lone
    /// client therefore gets exactly `limit`, and busy clients leave capacity for the others. This is the
    /// dynamic threshold that Choudhury and Hahne describe for the buffers of network switches.
    pub fn admits_another(self, limit: usize) -> bool {
        (self.keyspace + self.client) / 2 < 4 * Self::capacity(limit).saturating_sub(self.total)
    }
}

/// Returns whether a queue with `free_kib` of its `capacity_kib` left accepts an item. The last 1/32 of
/// the capacity is reserved for small items, unless the queue is empty.
pub fn has_queue_space(item_kib: usize, free_kib: usize, capacity_kib: usize) -> bool {
    let reserved = if item_kib > SMALL_BYTES_MAX / 1024 { capacity_kib / 32 } else { 0 };
    free_kib >= (item_kib + reserved).min(capacity_kib)
}

/// Tracks a node's recent throughput and derives its concurrency limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Admission {
    min_limit: usize,
    max_limit: usize,
    per_second: u64,
    network_ms: u64,
}

impl Admission {
    /// Creates a limiter with no throughput history, and with the given bounds on its limit.
    pub fn new(min_limit: usize, max_limit: usize) -> Self {
        Self { min_limit, max_limit, per_second: 0, network_ms: 0 }
    }

    /// Records that the node completed `requests` requests in the last `ms` milliseconds.
    pub fn record_completed(&mut self, requests: u64, ms: u64) {
        let now = requests.saturating_mul(1000) / ms.max(1);
        // The estimate rises quickly and decays slowly, so that one disk stall does not collapse
        // the limit.
        self.per_second = match now >= self.per_second {
            true => self.per_second / 2 + now / 2 + 1,
            false => self.per_second - (self.per_second - now) / 8,
        };
    }

    /// Sets the round-trip time to the most distant peer. A request may spend two round trips on
    /// the network, which is not a sign of overload.
    pub fn set_round_trip(&mut self, ms: u64) {
        self.network_ms = 2 * ms;
    }

    /// Returns the maximum number of in-flight requests.
    pub fn limit(&self) -> usize {
        let by_rate = self.per_second.saturating_mul(TARGET_LATENCY_MS + self.network_ms) / 1000;
        usize::try_from(by_rate).unwrap_or(usize::MAX).max(self.min_limit).min(self.max_limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn busy_clients_leave_capacity_for_other_clients_and_keyspaces() {
        let fill = |keyspaces: usize, clients: usize| {
            let state =
                |total| InFlight { total, keyspace: total / keyspaces, client: total / clients };
            (0..).map(state).find(|it| !it.admits_another(256)).unwrap()
        };
        assert_eq!(fill(1, 1).total, 256);
        assert!(InFlight { client: 10, ..fill(1, 1) }.admits_another(256));
        for busy in [fill(1, 1), fill(1, 1000), fill(10, 10)] {
            assert!(InFlight { keyspace: 10, client: 10, ..busy }.admits_another(256), "{busy:?}");
        }
        assert_eq!(fill(1000, 1000).total, InFlight::capacity(256));
    }

    #[test]
    fn large_items_cannot_fill_a_queue() {
        assert!(!has_queue_space(256, 300, 32_000) && has_queue_space(2, 2, 32_000));
        assert!(has_queue_space(32_000, 32_000, 32_000));
    }

    #[test]
    fn limit_equals_throughput_times_target_latency() {
        let mut admission = Admission::new(MIN_LIMIT, 4096);
        assert_eq!(admission.limit(), MIN_LIMIT, "an idle node should admit a burst");
        for _ in 0..40 {
            admission.record_completed(2000, 250);
        }
        assert!((1950..=2010).contains(&admission.limit()), "{admission:?}");
        admission.record_completed(0, 250);
        assert!(admission.limit() > 1500, "one stall should barely lower the limit");
        for _ in 0..80 {
            admission.record_completed(0, 250);
        }
        assert_eq!(admission.limit(), MIN_LIMIT);
        admission.record_completed(u64::MAX, 0);
        assert_eq!(admission.limit(), 4096, "the limit should be capped at the maximum");
    }
}
