//! Tracks a peer's response latency. The latency is used to rank replicas and to throttle
//! background work when the peer is busy.

use kvd_runtime::clock;
use kvd_runtime::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// A peer is considered busy if its average latency exceeds its baseline (lowest) latency by this
/// factor.
const BUSY_FACTOR: u64 = 4;

/// Lower bound, in microseconds, on the baseline latency used to decide whether a peer is busy. The
/// bound allows for the normal latency of writes, which wait for an fsync.
const BASELINE_MIN_US: u64 = 10_000;

/// Maximum age of a peer's latest latency sample. A peer without a more recent sample is not
/// considered busy.
const BUSY_SAMPLE_TTL: Duration = Duration::from_secs(1);

/// Time without new samples after which a peer's average latency is discarded. Requests are routed
/// away from slow peers, so a slow peer produces no new samples. Without this expiry, the peer
/// would still appear slow after it had recovered.
const AVERAGE_TTL: Duration = Duration::from_secs(5);

/// Round-trip statistics for requests to one peer.
#[derive(Debug, Default)]
pub(super) struct LatencyTracker {
    stats: Mutex<LatencyStats>,
}

#[derive(Debug, Default)]
struct LatencyStats {
    /// The moving average of the round-trip time, or 0 before the first sample.
    recent_us: u64,
    /// The lowest value that the moving average has reached.
    baseline_us: u64,
    last: Option<Instant>,
}

impl LatencyTracker {
    /// Adds a round-trip time to the exponential moving average. The new sample has a weight of
    /// 1/8, so the average reacts quickly when a peer slows down.
    pub(super) fn record(&self, latest: Duration) {
        self.stats.lock().record(latest.as_micros() as u64, clock::now());
    }

    /// Returns the average round-trip time in microseconds, or 0 before the first sample.
    pub(super) fn average_us(&self) -> u64 {
        self.stats.lock().recent_us
    }

    /// Returns the average round-trip time in microseconds, or 0 if there is no recent sample.
    pub(super) fn unexpired_average_us(&self) -> u64 {
        self.stats.lock().unexpired_average_us(clock::now())
    }

    /// Returns whether the peer's recent average latency is well above its baseline.
    pub(super) fn is_busy(&self) -> bool {
        self.stats.lock().is_busy(clock::now())
    }
}

impl LatencyStats {
    fn record(&mut self, latest_us: u64, now: Instant) {
        // Replace a stale average, because one sample with a weight of 1/8 would barely change it.
        let is_old = self.unexpired_average_us(now) == 0;
        let mean_us = match self.recent_us {
            _ if is_old => latest_us,
            mean_us => mean_us - mean_us / 8 + latest_us / 8,
        };
        self.recent_us = mean_us.max(1);
        self.baseline_us = match self.baseline_us {
            0 => self.recent_us,
            quickest_us => quickest_us.min(self.recent_us),
        };
        self.last = Some(now);
    }

    fn unexpired_average_us(&self, now: Instant) -> u64 {
        let is_recent = self.last.is_some_and(|last| now.duration_since(last) < AVERAGE_TTL);
        if is_recent { self.recent_us } else { 0 }
    }

    fn is_busy(&self, now: Instant) -> bool {
        let is_recent = self.last.is_some_and(|last| now.duration_since(last) < BUSY_SAMPLE_TTL);
        is_recent && self.recent_us > BUSY_FACTOR * self.baseline_us.max(BASELINE_MIN_US)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_is_busy_while_latency_far_exceeds_its_baseline() {
        let now = clock::now();
        let stats = |recent_us, quickest_us| LatencyStats {
            recent_us,
            baseline_us: quickest_us,
            last: Some(now),
        };
        assert!(!LatencyStats::default().is_busy(now), "a peer without samples is not busy");
        assert!(!stats(120_000, 30_000).is_busy(now) && stats(120_001, 30_000).is_busy(now));
        let quick = BUSY_FACTOR * BASELINE_MIN_US;
        assert!(!stats(quick, 200).is_busy(now) && stats(quick + 1, 200).is_busy(now));
        assert!(
            !stats(quick + 1, 200).is_busy(now + BUSY_SAMPLE_TTL),
            "a stale sample does not count"
        );
    }

    #[test]
    fn latency_of_idle_peer_expires() {
        let (mut stats, now) = (LatencyStats::default(), clock::now());
        assert_eq!(stats.unexpired_average_us(now), 0);
        stats.record(16_000, now);
        assert_eq!(stats.unexpired_average_us(now + AVERAGE_TTL / 2), 16_000);
        assert_eq!(stats.unexpired_average_us(now + AVERAGE_TTL), 0);
    }

    #[test]
    fn average_follows_samples_and_baseline_keeps_the_minimum() {
        let (mut stats, now) = (LatencyStats::default(), clock::now());
        stats.record(8_000, now);
        assert_eq!((stats.recent_us, stats.baseline_us), (8_000, 8_000));
        stats.record(800_000, now);
        assert_eq!((stats.recent_us, stats.baseline_us), (107_000, 8_000));
        assert!(stats.is_busy(now));
    }
}
