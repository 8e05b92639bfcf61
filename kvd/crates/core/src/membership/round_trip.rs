//! Estimates the network round-trip time to a peer from heartbeat responses.

use std::time::Duration;

/// The number of recent samples that the estimate is based on.
const SAMPLES: usize = 8;

/// The largest sample that is used. A slower response was delayed by an outage, not by distance.
const SAMPLE_MAX: Duration = Duration::from_secs(2);

/// The round-trip time that adds one unit to [`pipeline_depth`].
const ROUND_TRIP_PER_UNIT: Duration = Duration::from_millis(20);

/// The upper limit on [`pipeline_depth`].
const PIPELINE_DEPTH_MAX: usize = 16;

/// Tracks the minimum of the recent round-trip times. Unlike an average, the minimum ignores
/// queueing and pauses, so an overloaded peer does not earn itself longer timeouts.
#[derive(Clone, Copy, Debug, Default)]
pub struct RoundTripFilter {
    samples: [Option<Duration>; SAMPLES],
}

impl RoundTripFilter {
    /// Records a sample, and returns the new estimate.
    pub fn observe(&mut self, sample: Duration) -> Duration {
        if sample <= SAMPLE_MAX {
            self.samples.rotate_right(1);
            self.samples[0] = Some(sample);
        }
        self.samples.into_iter().flatten().min().unwrap_or_default()
    }
}

/// Returns the factor by which background work multiplies its concurrency, so that a long link
/// stays as busy as a short one.
pub fn pipeline_depth(round_trip: Duration) -> usize {
    PIPELINE_DEPTH_MAX.min(1 + (round_trip.as_micros() / ROUND_TRIP_PER_UNIT.as_micros()) as usize)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn estimate_ignores_spikes_and_follows_a_longer_route() {
        let mut filter = RoundTripFilter::default();
        let mut observe = |ms| filter.observe(Duration::from_millis(ms)).as_millis();
        assert_eq!([9_000, 150, 900, 140].map(&mut observe), [0, 150, 150, 140]);
        assert_eq!([300; SAMPLES].map(&mut observe)[SAMPLES - 2..], [140, 300]);
    }

    #[test]
    fn pipeline_depth_grows_with_the_round_trip_up_to_a_limit() {
        assert_eq!(
            [0, 19, 60, 900].map(|ms| pipeline_depth(Duration::from_millis(ms))),
            [1, 1, 4, 16]
        );
    }
}
