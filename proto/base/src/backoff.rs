//! Exponential backoff, which the daemon, the client library and the tools share.

use std::time::Duration;

/// A delay that doubles after each failure, up to a maximum.
#[derive(Clone, Copy, Debug)]
pub struct Backoff {
    pub first: Duration,
    pub max: Duration,
}

impl Backoff {
    /// Creates a backoff from its first and its maximum delay.
    pub const fn from_millis(first: u64, max: u64) -> Self {
        Self { first: Duration::from_millis(first), max: Duration::from_millis(max) }
    }

    /// Returns the delay before a retry, given the number of earlier retries.
    pub fn delay(self, retries: u32) -> Duration {
        self.first.saturating_mul(1 << retries.min(20)).min(self.max)
    }
}

/// Returns between 50% and 100% of `delay`, so that clients do not retry simultaneously.
pub fn jitter(delay: Duration, random: u32) -> Duration {
    delay.mul_f64(0.5 + f64::from(random) / f64::from(u32::MAX) / 2.0)
}
