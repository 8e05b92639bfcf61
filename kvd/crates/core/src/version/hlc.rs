//! A hybrid logical clock (Kulkarni et al., "Logical Physical Clocks", 2014). Its counters follow
//! the wall clock, but never repeat or decrease, even if the wall clock jumps.
//!
//! Causality relies only on uniqueness and monotonicity within an incarnation. The embedded
//! milliseconds show when a value was written or how far a replica lags. A tombstone also cannot be
//! [collected](crate::repair::screening) before their time, so a node whose clock
//! [is far ahead](is_far_ahead) begins a new incarnation with a new clock.

use std::fmt;

/// The maximum clock drift, in milliseconds. A remote timestamp that exceeds the local time by more
/// than this limit does not advance the local clock. Such an offset means that some node's wall
/// clock is or was wrong, and adopting the timestamp would spread the error to every node.
pub const DRIFT_MS_MAX: u64 = 10 * 60 * 1000;

const COUNT_BITS: u32 = 16;

/// A hybrid logical clock timestamp: 48 bits of Unix milliseconds, followed by a 16-bit sequence
/// number within that millisecond.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Default)]
pub struct Counter(pub u64);

impl Counter {
    /// Returns the lowest hybrid logical clock timestamp in the given Unix millisecond.
    pub fn at_ms(ms: u64) -> Self {
        Self(ms << COUNT_BITS)
    }

    /// Returns the wall-clock component of the timestamp, in Unix milliseconds.
    pub fn ms(self) -> u64 {
        self.0 >> COUNT_BITS
    }

    /// Returns whether this timestamp is more than [`DRIFT_MS_MAX`] ahead of `now_ms`.
    fn is_too_far_ahead(self, now_ms: u64) -> bool {
        self.ms() > now_ms.saturating_add(DRIFT_MS_MAX)
    }
}

impl fmt::Debug for Counter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.ms(), self.0 & 0xffff)
    }
}

/// A node's hybrid logical clock, which generates unique, increasing timestamps.
///
/// A persisted upper bound, the ceiling, keeps timestamps unique across restarts. A timestamp is
/// used only after a ceiling at least as high has been persisted, and a restarted node resumes
/// above the ceiling.
#[derive(Debug)]
pub struct HybridClock {
    last: Counter,
    ceiling: Counter,
}

/// How far ahead of the current timestamp the clock sets its persisted upper bound (the ceiling),
/// in milliseconds. Reserving timestamps in advance means that most writes do not have to persist a
/// new ceiling.
pub(crate) const CEILING_STEP_MS: u64 = 10_000;

/// Returns whether a clock with the persisted upper bound `ceiling` has followed a wrong time. It would
/// otherwise keep dating versions in the future until `now_ms` has caught up.
pub fn is_far_ahead(ceiling: Counter, now_ms: u64) -> bool {
    ceiling.is_too_far_ahead(now_ms.saturating_add(CEILING_STEP_MS))
}

impl HybridClock {
    /// Creates a clock that resumes above `ceiling`, the last persisted value.
    pub fn resume(ceiling: Counter) -> Self {
        Self { last: ceiling, ceiling }
    }

    /// Generates a timestamp greater than both `seen` and every previously generated timestamp. If
    /// the timestamp exceeds the clock's persisted upper bound (the ceiling), also returns a new
    /// ceiling, which the caller must persist with the write that uses the timestamp.
    ///
    /// `seen` is ignored if it is more than [`DRIFT_MS_MAX`] in the future. Ignoring it is safe,
    /// because causal contexts determine which writes are superseded, and a timestamp is compared
    /// only with others from the same node. Only the time displayed for the write is affected.
    pub fn next_counter(&mut self, now_ms: u64, seen: Counter) -> (Counter, Option<Counter>) {
        let followed = !seen.is_too_far_ahead(now_ms.max(self.last.ms()));
        let floor = if followed { self.last.max(seen) } else { self.last }.0 + 1;
        let counter = Counter(Counter::at_ms(now_ms).0.max(floor));
        self.last = counter;
        if counter <= self.ceiling {
            return (counter, None);
        }
        self.ceiling = Counter::at_ms(counter.ms() + CEILING_STEP_MS);
        (counter, Some(self.ceiling))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn counters_increase_regardless_of_the_wall_clock(
            readings in prop::collection::vec((0u64..1 << 47, 0u64..1 << 62), 1..200),
            restarts in prop::collection::vec(any::<bool>(), 200),
        ) {
            let mut persisted = Counter::default();
            let mut clock = HybridClock::resume(persisted);
            let mut last = Counter::default();
            for ((now, seen), restart) in readings.into_iter().zip(restarts) {
                if restart {
                    clock = HybridClock::resume(persisted);
                }
                let seen = Counter(seen % (last.0 + 1000));
                let (counter, ceiling) = clock.next_counter(now, seen);
                persisted = ceiling.unwrap_or(persisted);
                prop_assert!(counter > last);
                prop_assert!(counter > seen || seen.is_too_far_ahead(now.max(last.ms())));
                prop_assert!(counter <= persisted, "a counter above the persisted ceiling could repeat after a restart");
                last = counter;
            }
        }
    }

    #[test]
    fn remote_clock_far_ahead_is_ignored() {
        let mut clock = HybridClock::resume(Counter::default());
        let now = 1_700_000_000_000;
        let (first, _) = clock.next_counter(now, Counter::at_ms(now + DRIFT_MS_MAX));
        assert_eq!(
            first.ms(),
            now + DRIFT_MS_MAX,
            "a counter within the drift limit should be followed"
        );
        for far in [Counter::at_ms(now + 3 * DRIFT_MS_MAX), Counter(u64::MAX)] {
            let (second, _) = clock.next_counter(now, far);
            assert_eq!(second.ms(), first.ms());
        }
        // If the local wall clock is set back, drift is measured from the last generated counter
        // instead.
        let (third, _) = clock.next_counter(0, Counter::at_ms(first.ms() + DRIFT_MS_MAX));
        assert_eq!(third.ms(), first.ms() + DRIFT_MS_MAX);
    }

    #[test]
    fn counter_contains_its_wall_clock_time() {
        let (counter, _) =
            HybridClock::resume(Counter::default()).next_counter(1_700_000_000_000, Counter(0));
        assert_eq!(counter.ms(), 1_700_000_000_000);
        assert!(!counter.is_too_far_ahead(1_700_000_000_000 - DRIFT_MS_MAX));
        assert!(counter.is_too_far_ahead(1_699_999_999_999 - DRIFT_MS_MAX));
    }
}
