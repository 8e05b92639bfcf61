//! Tracks a peer's response latency, which is used to rank replicas and to make background work
//! yield to requests.

use kvd_runtime::clock;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// A peer is considered busy if its latency exceeds its best latency by this factor.
const BUSY_FACTOR: u64 = 4;

/// Lower bound on the baseline latency for the busy check, because a merge has to wait for the
/// disk.
const QUICK_US: u64 = 10_000;

/// Age after which the latest sample no longer indicates whether the peer is busy.
const GOOD_FOR: Duration = Duration::from_secs(1);

/// Age after which a peer's latency is treated as unknown. A slow peer is avoided, so it would
/// otherwise never get a request that shows it has recovered.
const SLOW_FOR: Duration = Duration::from_secs(5);

/// Round-trip statistics for requests to one peer.
#[derive(Debug, Default)]
pub(super) struct Latency {
    seen: Mutex<Seen>,
}

#[derive(Debug, Default)]
struct Seen {
    /// The moving average of the round-trip time, or 0 before the first sample.
    recent_us: u64,
    /// The lowest value that the moving average has reached.
    quickest_us: u64,
    last: Option<Instant>,
}

impl Latency {
    /// Records a round-trip time. Each sample has a weight of 1/8, so the average quickly follows a
    /// node that slows down.
    pub(super) fn note(&self, latest: Duration) {
        lock(&self.seen).note(latest.as_micros() as u64, clock::now());
    }

    /// Returns the average round-trip time in microseconds, or 0 before the first sample.
    pub(super) fn recent_us(&self) -> u64 {
        lock(&self.seen).recent_us
    }

    /// Returns the average round-trip time in microseconds, or 0 if there is no recent sample.
    pub(super) fn known_us(&self) -> u64 {
        lock(&self.seen).known_us(clock::now())
    }

    /// Returns whether recent requests took much longer than the peer's best latency.
    pub(super) fn is_busy(&self) -> bool {
        lock(&self.seen).is_busy(clock::now())
    }
}

impl Seen {
    fn note(&mut self, latest_us: u64, now: Instant) {
        // Replace a stale average, because one sample with a weight of 1/8 would barely change it.
        let is_old = self.known_us(now) == 0;
        let mean_us = match self.recent_us {
            _ if is_old => latest_us,
            mean_us => mean_us - mean_us / 8 + latest_us / 8,
        };
        self.recent_us = mean_us.max(1);
        self.quickest_us = match self.quickest_us {
            0 => self.recent_us,
            quickest_us => quickest_us.min(self.recent_us),
        };
        self.last = Some(now);
    }

    fn known_us(&self, now: Instant) -> u64 {
        let lately = self.last.is_some_and(|last| now.duration_since(last) < SLOW_FOR);
        if lately { self.recent_us } else { 0 }
    }

    fn is_busy(&self, now: Instant) -> bool {
        let lately = self.last.is_some_and(|last| now.duration_since(last) < GOOD_FOR);
        lately && self.recent_us > BUSY_FACTOR * self.quickest_us.max(QUICK_US)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_busy_while_requests_take_much_longer_than_they_can() {
        let now = clock::now();
        let seen = |recent_us, quickest_us| Seen { recent_us, quickest_us, last: Some(now) };
        assert!(!Seen::default().is_busy(now), "a peer without samples is not busy");
        assert!(!seen(120_000, 30_000).is_busy(now) && seen(120_001, 30_000).is_busy(now));
        let quick = BUSY_FACTOR * QUICK_US;
        assert!(!seen(quick, 200).is_busy(now) && seen(quick + 1, 200).is_busy(now));
        assert!(!seen(quick + 1, 200).is_busy(now + GOOD_FOR), "a stale sample does not count");
    }

    #[test]
    fn a_peer_that_nobody_asks_is_not_slow_for_ever() {
        let (mut seen, now) = (Seen::default(), clock::now());
        assert_eq!(seen.known_us(now), 0);
        seen.note(16_000, now);
        assert_eq!(seen.known_us(now + SLOW_FOR / 2), 16_000);
        assert_eq!(seen.known_us(now + SLOW_FOR), 0);
    }

    #[test]
    fn the_mean_follows_and_the_quickest_stays() {
        let (mut seen, now) = (Seen::default(), clock::now());
        seen.note(8_000, now);
        assert_eq!((seen.recent_us, seen.quickest_us), (8_000, 8_000));
        seen.note(800_000, now);
        assert_eq!((seen.recent_us, seen.quickest_us), (107_000, 8_000));
        assert!(seen.is_busy(now));
    }
}
