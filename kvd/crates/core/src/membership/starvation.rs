//! Detects that this node is starved of CPU time, so that it can extend its timeouts.
//!
//! A starved node reads responses late and would blame its peers for the delay. Closing and
//! reopening their links costs more CPU time, which can keep a large cluster from ever recovering.
//! The approach follows the local health multiplier of Lifeguard (Dadgar et al., 2018).

use std::time::Duration;

/// The timer delay that adds 1 to the timeout multiplier.
const DELAY_STEP_MS: u64 = 25;

/// The maximum timeout multiplier.
const MULTIPLIER_MAX: u64 = 16;

/// The time in which the multiplier falls by 1 after timers have become punctual.
const RECOVERY_STEP_MS: u64 = 1_000;

/// Tracks how late this node's timers fire.
#[derive(Clone, Copy, Default, Debug)]
pub struct StarvationMonitor {
    /// The time at which the multiplier returns to 1, in monotonic milliseconds.
    recovered_at_ms: u64,
}

impl StarvationMonitor {
    /// Records that a timer fired `late_ms` after it was due, and returns the factor by which to
    /// multiply timeouts.
    pub fn observe(&mut self, late_ms: u64, now_ms: u64) -> u32 {
        let steps = (late_ms / DELAY_STEP_MS).min(MULTIPLIER_MAX - 1);
        self.recovered_at_ms = self.recovered_at_ms.max(now_ms + steps * RECOVERY_STEP_MS);
        1 + (self.recovered_at_ms - now_ms).div_ceil(RECOVERY_STEP_MS) as u32
    }
}

/// The minimum timer delay at which a timeout is attributed to this node instead of its peer.
const STALL_MIN: Duration = Duration::from_millis(250);

/// Describes why a call timed out, as a phrase that follows the peer's name. The peer had `allowed`
/// to respond, and this node noticed the timeout `late` after the deadline.
pub fn describe_timeout(allowed: Duration, late: Duration) -> String {
    if allowed < Duration::from_millis(1) {
        "had no time to respond, because the request reached its deadline on this node".to_owned()
    } else if late >= STALL_MIN {
        format!("may have responded, but this node stalled for at least {} ms", late.as_millis())
    } else {
        format!("did not respond within {} ms", allowed.as_millis())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_is_blamed_only_if_this_node_was_waiting_for_it() {
        let describe = |allowed_ms, late_ms| {
            describe_timeout(Duration::from_millis(allowed_ms), Duration::from_millis(late_ms))
        };
        assert_eq!(describe(600, 3), "did not respond within 600 ms");
        assert!(describe(0, 3).starts_with("had no time to respond"));
        assert!(describe(600, 900).ends_with("this node stalled for at least 900 ms"));
    }

    #[test]
    fn multiplier_rises_immediately_and_falls_gradually() {
        let mut monitor = StarvationMonitor::default();
        let observations =
            [(24, 0), (100, 1000), (0, 2000), (0, 5000), (60_000, 6000), (0, 21_000)];
        let multipliers = observations.map(|(late_ms, now_ms)| monitor.observe(late_ms, now_ms));
        assert_eq!(multipliers, [1, 5, 4, 1, 16, 1]);
    }
}
