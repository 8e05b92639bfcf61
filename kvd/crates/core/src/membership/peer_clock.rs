//! Estimates a peer's monotonic clock, so that the peer can determine the age of a message without
//! relying on synchronized wall clocks.
//!
//! Every response carries the peer's uptime. The sender adds the time since that response arrived,
//! and includes the result in its next message. The estimate never exceeds the peer's actual uptime,
//! so the peer can overestimate the age of a message by the network delay, but never underestimates
//! it.

/// The local clock is assumed to gain at most 1 ms on the peer's clock in this many milliseconds.
const DRIFT_PERIOD_MS: u64 = 1000;

/// A lower bound on a peer's uptime. All times are in milliseconds.
#[derive(Clone, Copy, Default, Debug)]
pub struct PeerClock {
    /// The peer's reported uptime and the local time at which the report arrived.
    sample: Option<(u64, u64)>,
}

impl PeerClock {
    /// Records that a response with the peer's `uptime_ms` arrived at local time `now_ms`. An uptime
    /// of 0 means that the peer does not report its uptime. A delayed response is ignored if an
    /// earlier response gives a tighter bound.
    pub fn observe(&mut self, uptime_ms: u64, now_ms: u64) {
        if uptime_ms > self.estimate(now_ms) {
            self.sample = Some((uptime_ms, now_ms));
        }
    }

    /// Returns a lower bound on the peer's uptime at local time `now_ms`, or 0 if it is unknown.
    pub fn estimate(&self, now_ms: u64) -> u64 {
        self.sample.map_or(0, |(uptime_ms, received_ms)| {
            let elapsed_ms = now_ms.saturating_sub(received_ms);
            uptime_ms.saturating_add(elapsed_ms - elapsed_ms / DRIFT_PERIOD_MS)
        })
    }
}

/// Returns the maximum age of a message whose sender estimated the local uptime as `estimate_ms`.
/// Returns 0 if the sender had no estimate.
pub fn message_age_ms(estimate_ms: u64, uptime_ms: u64) -> u64 {
    if estimate_ms == 0 { 0 } else { uptime_ms.saturating_sub(estimate_ms) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn age_includes_the_time_in_transit_and_ignores_delayed_responses() {
        // The peer's uptime is 7,000 ms ahead of the local clock.
        let mut clock = PeerClock::default();
        assert_eq!(message_age_ms(clock.estimate(0), 7000), 0);
        clock.observe(7100, 110);
        assert_eq!(message_age_ms(clock.estimate(200), 7200), 10);
        assert_eq!(message_age_ms(clock.estimate(200), 9200), 2010);
        clock.observe(7300, 900);
        assert_eq!(message_age_ms(clock.estimate(900), 7900), 10);
        clock.observe(8000, 1001);
        assert_eq!(message_age_ms(clock.estimate(1001), 8001), 1);
    }

    #[test]
    fn estimate_follows_a_slower_clock() {
        let mut clock = PeerClock::default();
        for now_ms in (1000..10_000_000).step_by(1000) {
            let uptime_ms = now_ms - now_ms / 5000;
            clock.observe(uptime_ms, now_ms);
            assert_eq!(clock.estimate(now_ms), uptime_ms);
        }
    }
}
