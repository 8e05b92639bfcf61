//! The adaptive limit on the number of in-flight requests.
//!
//! By Little's law, the number of in-flight requests equals throughput times latency. A limit
//! derived from throughput therefore bounds the latency, whatever the bottleneck is. Requests above
//! the limit are rejected immediately, while clients still have time to try another node. Netflix's
//! concurrency-limits and the CoDel queue discipline use the same idea.

/// The target latency of an admitted request under overload, in milliseconds.
const TARGET_LATENCY_MS: u64 = 250;

/// The minimum concurrency limit, so that a burst on an idle node is not treated as overload.
pub const MIN_LIMIT: usize = 256;

/// Tracks a node's recent throughput and derives its concurrency limit.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Admission {
    max_limit: usize,
    per_second: u64,
    network_ms: u64,
}

impl Admission {
    /// Creates a limiter with no throughput history. The limit never exceeds `max_limit`.
    pub fn new(max_limit: usize) -> Self {
        Self { max_limit, per_second: 0, network_ms: 0 }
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
        usize::try_from(by_rate).unwrap_or(usize::MAX).max(MIN_LIMIT).min(self.max_limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limit_equals_throughput_times_target_latency() {
        let mut admission = Admission::new(4096);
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
