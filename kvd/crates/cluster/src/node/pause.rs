//! Detects that this process was recently paused, for example by SIGSTOP or a VM migration.
//!
//! A forwarded write can wait in a socket buffer during a pause, while its sender times out and
//! completes the write on another replica. Applying it afterward would create a second version that
//! later writes did not see, and could therefore bring back a deleted value.

use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// A gap between ticks of at least this length counts as a pause.
const PAUSE_MIN: Duration = Duration::from_millis(1500);

/// Time after a pause during which received calls may predate the pause.
const RECOVERY_PERIOD: Duration = Duration::from_millis(500);

/// The time of the last tick, and the time at which the last pause ended.
#[derive(Default)]
pub struct PauseDetector(Mutex<(Option<Instant>, Option<Instant>)>);

impl PauseDetector {
    /// Records that the process is running, and returns whether it has just resumed from a pause.
    /// This must be called several times per second.
    pub fn tick(&self, now: Instant) -> bool {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let (last_tick, resumed_at) = &mut *state;
        if last_tick.replace(now).is_some_and(|last| now.duration_since(last) >= PAUSE_MIN) {
            *resumed_at = Some(now);
        }
        resumed_at.is_some_and(|at| now.duration_since(at) < RECOVERY_PERIOD)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pause_is_reported_from_the_first_tick_until_the_recovery_period_ends() {
        let (detector, start) = (PauseDetector::default(), kvd_runtime::clock::now());
        let tick = |ms| detector.tick(start + Duration::from_millis(ms));
        assert_eq!([0, 200, 5000, 5400, 5600].map(tick), [false, false, true, true, false]);
    }
}
