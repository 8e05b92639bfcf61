//! Adaptive rate limiting for partition transfers, which gives client requests priority.

use std::time::{Duration, Instant};

/// Minimum interval between rate adjustments, so that request latency can reflect the previous one.
const STEP: Duration = Duration::from_millis(250);

/// Maximum number of times that the rate is halved, so that transfers finish even under sustained
/// load.
const HALVINGS_MAX: u32 = 6;

/// The lowest rate that backing off can reach, in bytes per second.
const FLOOR: u64 = 1024 * 1024;

/// The base rate for backing off when no limit is configured, in bytes per second.
const BOUNDLESS: u64 = 1024 * 1024 * 1024;

/// An adaptive rate limiter. It halves the rate while requests are much slower than normal, and
/// otherwise doubles it up to the configured limit.
#[derive(Debug, Default)]
pub(super) struct Pace {
    halvings: u32,
    stepped: Option<Instant>,
    /// The time at which the bytes fetched so far are within the rate limit.
    paid: Option<Instant>,
}

impl Pace {
    /// Accounts for `bytes` that were just fetched, and returns when the next fetch may start.
    /// `limit` is in bytes per second, and 0 means unlimited.
    pub(super) fn pay(&mut self, now: Instant, ordered: u64, is_busy: bool, bytes: u64) -> Instant {
        self.step(now, is_busy);
        let rate = self.rate(ordered);
        let from = self.paid.unwrap_or(now).max(now);
        let until = match rate {
            0 => now,
            rate => from + Duration::from_secs_f64(bytes as f64 / rate as f64),
        };
        self.paid = Some(until);
        until
    }

    fn step(&mut self, now: Instant, is_busy: bool) {
        if self.stepped.is_some_and(|at| now.duration_since(at) < STEP) {
            return;
        }
        self.stepped = Some(now);
        self.halvings = match is_busy {
            true => (self.halvings + 1).min(HALVINGS_MAX),
            false => self.halvings.saturating_sub(1),
        };
    }

    fn rate(&self, ordered: u64) -> u64 {
        match (self.halvings, ordered) {
            (0, ordered) => ordered,
            (halvings, 0) => BOUNDLESS >> halvings,
            (halvings, ordered) => (ordered >> halvings).max(FLOOR.min(ordered)),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1024 * 1024;

    #[test]
    fn a_rate_is_paid_off_by_all_pages_together() {
        let (mut pace, now) = (Pace::default(), Instant::now());
        assert_eq!(pace.pay(now, MIB, false, MIB), now + Duration::from_secs(1));
        assert_eq!(pace.pay(now, MIB, false, MIB), now + Duration::from_secs(2));
        let later = now + Duration::from_secs(9);
        assert_eq!(pace.pay(later, MIB, false, MIB), later + Duration::from_secs(1));
        assert_eq!(pace.pay(later, 0, false, MIB), later, "unlimited rate");
    }

    #[test]
    fn slow_requests_halve_it_step_by_step_and_quick_ones_give_it_back() {
        let (mut pace, mut now) = (Pace::default(), Instant::now());
        let mut rate_after = |is_busy: bool| {
            now += STEP;
            pace.step(now, is_busy);
            pace.step(now, is_busy); // a second call within the interval has no effect
            [64 * MIB, MIB / 2, 0].map(|ordered| pace.rate(ordered))
        };
        assert_eq!(rate_after(true), [32 * MIB, MIB / 2, 512 * MIB]);
        assert_eq!(rate_after(true), [16 * MIB, MIB / 2, 256 * MIB]);
        let lowest = (0..10).map(|_| rate_after(true)).last();
        assert_eq!(lowest, Some([MIB, MIB / 2, 16 * MIB]), "the rate never drops to zero");
        let highest = (0..10).map(|_| rate_after(false)).last();
        assert_eq!(highest, Some([64 * MIB, MIB / 2, 0]));
    }
}
