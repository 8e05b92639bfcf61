//! Adaptive rate limiting for partition transfers, which gives client requests priority.

use std::time::Duration;
use tokio::time::Instant;

/// Minimum interval between adjustments of the transfer rate. The interval allows each adjustment
/// to take effect on request latency before the next one is made.
const ADJUST_INTERVAL: Duration = Duration::from_millis(250);

/// Maximum number of times that the transfer rate is halved. The cap ensures that transfers finish
/// even under sustained client load.
const HALVINGS_MAX: u32 = 6;

/// The minimum transfer rate after backoff, in bytes per second.
const RATE_MIN: u64 = 1024 * 1024;

/// The transfer rate, in bytes per second, that adaptive backoff starts halving from when no rate
/// limit is configured.
const UNLIMITED_BASE_RATE: u64 = 1024 * 1024 * 1024;

/// An adaptive rate limiter for partition transfers. At each adjustment, it halves the rate if
/// client request latency is elevated, and otherwise doubles the rate, up to the configured limit.
#[derive(Debug, Default)]
pub(super) struct AdaptiveThrottle {
    halvings: u32,
    adjusted_at: Option<Instant>,
    /// The earliest time at which the next fetch can start without exceeding the rate limit.
    ready_at: Option<Instant>,
}

impl AdaptiveThrottle {
    /// Records that `bytes` bytes were fetched, and returns the earliest time at which the next
    /// fetch may start. `limit` is the rate limit in bytes per second, or 0 for no limit.
    pub(super) fn consume(
        &mut self,
        now: Instant,
        limit: u64,
        is_busy: bool,
        bytes: u64,
    ) -> Instant {
        self.adjust_rate(now, is_busy);
        let rate = self.effective_rate(limit);
        let from = self.ready_at.unwrap_or(now).max(now);
        let until = match rate {
            0 => now,
            rate => from + Duration::from_secs_f64(bytes as f64 / rate as f64),
        };
        self.ready_at = Some(until);
        until
    }

    fn adjust_rate(&mut self, now: Instant, is_busy: bool) {
        if self.adjusted_at.is_some_and(|at| now.duration_since(at) < ADJUST_INTERVAL) {
            return;
        }
        self.adjusted_at = Some(now);
        self.halvings = match is_busy {
            true => (self.halvings + 1).min(HALVINGS_MAX),
            false => self.halvings.saturating_sub(1),
        };
    }

    fn effective_rate(&self, limit: u64) -> u64 {
        match (self.halvings, limit) {
            (0, limit) => limit,
            (halvings, 0) => UNLIMITED_BASE_RATE >> halvings,
            (halvings, limit) => (limit >> halvings).max(RATE_MIN.min(limit)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1024 * 1024;

    #[test]
    fn all_pages_share_one_rate_limit() {
        let (mut throttle, now) = (AdaptiveThrottle::default(), Instant::now());
        assert_eq!(throttle.consume(now, MIB, false, MIB), now + Duration::from_secs(1));
        assert_eq!(throttle.consume(now, MIB, false, MIB), now + Duration::from_secs(2));
        let later = now + Duration::from_secs(9);
        assert_eq!(throttle.consume(later, MIB, false, MIB), later + Duration::from_secs(1));
        assert_eq!(throttle.consume(later, 0, false, MIB), later, "unlimited rate");
    }

    #[test]
    fn rate_halves_under_load_and_recovers_afterwards() {
        let (mut throttle, mut now) = (AdaptiveThrottle::default(), Instant::now());
        let mut rate_after = |is_busy: bool| {
            now += ADJUST_INTERVAL;
            throttle.adjust_rate(now, is_busy);
            throttle.adjust_rate(now, is_busy); // a second call within the interval has no effect
            [64 * MIB, MIB / 2, 0].map(|limit| throttle.effective_rate(limit))
        };
        assert_eq!(rate_after(true), [32 * MIB, MIB / 2, 512 * MIB]);
        assert_eq!(rate_after(true), [16 * MIB, MIB / 2, 256 * MIB]);
        let lowest = (0..10).map(|_| rate_after(true)).last();
        assert_eq!(lowest, Some([MIB, MIB / 2, 16 * MIB]), "the rate never drops to zero");
        let highest = (0..10).map(|_| rate_after(false)).last();
        assert_eq!(highest, Some([64 * MIB, MIB / 2, 0]));
    }
}
