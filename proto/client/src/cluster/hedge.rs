//! Decides when a slow get is also sent to a second replica.

use parking_lot::Mutex;
use std::time::Duration;

/// One hedge is earned for this many gets, so that hedging cannot overload a cluster that is slow.
const GETS_PER_HEDGE: u32 = 20;

/// The maximum number of hedges that can be saved up.
const BURST_MAX: u32 = 10;

/// The delay before a hedge is this multiple of the average latency, and at least [`DELAY_MIN`].
const LATENCY_FACTOR: u32 = 4;
const DELAY_MIN: Duration = Duration::from_millis(20);

/// The hedging delay and budget that all calls to a cluster share.
#[derive(Default)]
pub(super) struct Hedges(Mutex<State>);

#[derive(Default)]
struct State {
    average: Duration,
    credit: u32,
}

impl State {
    fn delay(&self) -> Duration {
        (self.average * LATENCY_FACTOR).max(DELAY_MIN)
    }
}

impl Hedges {
    pub(super) fn delay(&self) -> Duration {
        self.0.lock().delay()
    }

    /// Records a successful get.
    pub(super) fn record(&self, latency: Duration) {
        let mut state = self.0.lock();
        // Outliers must not postpone the hedges that are meant to hide them.
        state.average = (state.average * 15 + latency.min(state.delay())) / 16;
        state.credit = (state.credit + 1).min(GETS_PER_HEDGE * BURST_MAX);
    }

    /// Takes one hedge from the budget, if there is one.
    pub(super) fn try_spend(&self) -> bool {
        let mut state = self.0.lock();
        let left = state.credit.checked_sub(GETS_PER_HEDGE);
        left.map(|left| state.credit = left).is_some()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn budget_is_bounded_and_delay_follows_the_latency() {
        let hedges = Hedges::default();
        assert_eq!((hedges.try_spend(), hedges.delay()), (false, DELAY_MIN));
        (0..1000).for_each(|_| hedges.record(Duration::from_millis(100)));
        assert!((390..=400).contains(&hedges.delay().as_millis()));
        assert_eq!((0..100).filter(|_| hedges.try_spend()).count(), BURST_MAX as usize);
    }
}
