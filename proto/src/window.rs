//! Write windows, which prevent a delayed attempt from replacing a later write.
//!
//! A client sends the end of an attempt's window with the request. The node does not choose the
//! write's precedence after that time. The time refers to the node's clock, so the client's wall
//! clock is irrelevant.

use crate::v1::{ErrorCause, ErrorDetail};
use parking_lot::Mutex;
use std::time::Duration;
use tokio::time::Instant;
use tonic::metadata::MetadataMap;

/// The request header with the end of the window, in Unix milliseconds on the node's clock.
pub const NOT_AFTER_HEADER: &str = "kvd-not-after";

/// The response header with the node's clock, in Unix milliseconds.
pub const TIME_HEADER: &str = "kvd-time";

/// The response header of an admin call with the cluster's active protocol level.
pub const LEVEL_HEADER: &str = "kvd-protocol-level";

/// Covers the node's rounding to milliseconds, so that the next write gets a higher timestamp.
const ROUNDING_MS: u64 = 2;

/// Returns whether a write failed because it missed its window.
pub fn is_expired(detail: &ErrorDetail) -> bool {
    detail.cause() == ErrorCause::WriteWindowExpired
}

/// A reading of a node's wall clock.
#[derive(Clone, Copy, Debug)]
pub struct ClockSample {
    node_ms: u64,
    received_at: Instant,
    /// The duration of the fastest call that has reported the clock.
    pub round_trip: Duration,
}

impl ClockSample {
    /// Estimates the node's current time.
    pub fn estimate_now_ms(&self) -> u64 {
        self.node_ms.saturating_add(self.received_at.elapsed().as_millis() as u64)
    }

    /// Returns a time that the node's clock will have passed at `instant`, even if it is 0.1% slow.
    pub fn lower_bound_ms(&self, instant: Instant) -> u64 {
        let elapsed_ms = instant.saturating_duration_since(self.received_at).as_millis() as u64;
        self.node_ms.saturating_add(elapsed_ms - elapsed_ms / 1000).saturating_sub(ROUNDING_MS)
    }
}

/// The latest sample from a node. The highest one would be wrong after the clock is stepped back.
#[derive(Debug, Default)]
pub(crate) struct NodeClock(Mutex<Option<ClockSample>>);

impl NodeClock {
    pub(crate) fn sample(&self) -> Option<ClockSample> {
        *self.0.lock()
    }

    pub(crate) fn record(&self, response: &MetadataMap, sent_at: Instant) {
        let text = response.get(TIME_HEADER).and_then(|value| value.to_str().ok());
        let Some(node_ms) = text.and_then(|text| text.parse::<u64>().ok()) else { return };
        let received_at = Instant::now();
        let mut sample = self.0.lock();
        let fastest = sample.as_ref().map_or(Duration::MAX, |it| it.round_trip);
        let round_trip = fastest.min(received_at - sent_at);
        *sample = Some(ClockSample { node_ms, received_at, round_trip });
    }
}
