//! Tracks each node's replication lag, and whether the node is catching up.

use super::{Millis, Node, Severity};
use proto::health;
use proto::lag::Lag;
use std::collections::VecDeque;

/// The time window for computing the rate at which a node's backlog of missing writes drains. The
/// window is short so that the rate reacts quickly when the backlog starts to grow or shrink. The
/// last two samples are kept even if they fall outside the window, up to an age of
/// [`DRAIN_GAP_MAX`].
const DRAIN_SPAN: Millis = 4_000;

/// The minimum time that the samples must cover before a backlog drain rate is computed. Nodes
/// report only once per second, so a shorter span would give an unreliable rate.
const DRAIN_SPAN_MIN: Millis = 2_000;

/// The maximum age, in milliseconds, of a sample that is used to compute the backlog drain rate.
const DRAIN_GAP_MAX: Millis = 180_000;

/// Maximum number of samples kept for computing the backlog drain rate. The oldest sample is
/// dropped first.
const SAMPLES_MAX: usize = 64;

/// The recent size of one node's backlog.
#[derive(Clone, Debug, Default)]
pub struct LagHistory {
    /// Recent samples for computing the backlog drain rate. Each sample is a timestamp and the
    /// number of keys that the node is missing. All samples are discarded when the set of
    /// responding nodes changes.
    samples: VecDeque<(Millis, u64)>,
    unresponsive: Vec<String>,
}

impl LagHistory {
    /// Records a lag observation. `now` is the time of the observation on the connected node's
    /// clock.
    pub(super) fn record(&mut self, seen: Option<&proto::v1::Lag>, now: Millis) {
        let (keys, unresponsive) = seen.map(|lag| (lag.keys, &lag.unheard)).unzip();
        let same = unresponsive == Some(&self.unresponsive);
        let onward = self.samples.back().is_none_or(|(at, _)| *at < now);
        if !same || !onward {
            self.samples.clear();
            self.unresponsive = unresponsive.cloned().unwrap_or_default();
        }
        self.samples.extend(keys.map(|keys| (now, keys)));
        while let Some((at, _)) = self.samples.front() {
            let age = now.saturating_sub(*at);
            let spare = self.samples.len() > 2 && age > DRAIN_SPAN;
            if self.samples.len() <= SAMPLES_MAX && age <= DRAIN_GAP_MAX && !spare {
                break;
            }
            self.samples.pop_front();
        }
    }

    /// Returns the rate of change of the number of missing keys, per second. The rate is negative
    /// while the node is catching up. Returns `None` if the samples cover too short a time.
    pub fn drain_rate(&self) -> Option<f64> {
        let ((from, before), (to, after)) = (self.samples.front()?, self.samples.back()?);
        let passed = to.saturating_sub(*from);
        (passed >= DRAIN_SPAN_MIN)
            .then(|| (*after as f64 - *before as f64) / (passed as f64 / 1000.0))
    }
}

impl Node {
    /// Returns the node's replica lag.
    pub fn lag(&self) -> Lag {
        Lag::from_node(&self.view)
    }

    /// Returns the time at which anti-entropy last verified that the node was in sync, if known.
    /// Anti-entropy compares the node with each peer separately, and the result is the time for the
    /// least recently compared peer.
    pub fn last_verified_at(&self) -> Option<Millis> {
        self.view.lag.as_ref().map(|lag| lag.checked_at_ms).filter(|at| *at > 0)
    }

    /// Returns a severity based on how long ago the node was last verified in sync.
    pub fn verification_age_severity(&self, now: Millis) -> Severity {
        let age = self.last_verified_at().map(|at| now.saturating_sub(at));
        let level = age.map(|age| health::VERIFICATION_AGE_MS.classify(age));
        level.map_or(Severity::Unknown, Severity::from_proto)
    }

    /// Returns the number of replicas that the node has yet to receive in the running operations.
    pub fn pending_replicas(&self) -> u64 {
        self.view.lag.as_ref().map_or(0, |lag| lag.pending_replicas)
    }

    /// Returns whether the node is known to be missing data.
    pub fn is_behind(&self) -> bool {
        matches!(self.lag(), Lag::Since { .. })
            || self.pending_replicas() > 0
            || self.has_lost_data()
    }

    /// Returns whether the node has lost data. Such a node does not count toward read quorums until
    /// it is in sync again.
    pub fn has_lost_data(&self) -> bool {
        self.view.stats.as_ref().is_some_and(|stats| stats.lost_data)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_lag_report(keys: u64, since_ms: Millis, unresponsive: &[&str]) -> proto::v1::Lag {
        let unresponsive = unresponsive.iter().map(|name| (*name).to_owned()).collect();
        proto::v1::Lag { since_ms, keys, unheard: unresponsive, ..Default::default() }
    }

    #[test]
    fn drain_rate_resets_when_responding_nodes_change() {
        let mut track = LagHistory::default();
        track.record(Some(&make_lag_report(100, 1, &[])), 10_000);
        assert_eq!(track.drain_rate(), None);
        track.record(Some(&make_lag_report(60, 1, &[])), 12_000);
        assert_eq!(track.drain_rate(), Some(-20.0));
        track.record(Some(&make_lag_report(10, 1, &["n2"])), 13_000);
        assert_eq!(
            track.drain_rate(),
            None,
            "n2 did not respond, so its hints are no longer counted"
        );
        track.record(Some(&make_lag_report(40, 1, &["n2"])), 16_000);
        assert_eq!(track.drain_rate(), Some(10.0));
        (0..1_000).for_each(|i| track.record(Some(&make_lag_report(i, 1, &[])), 20_000 + i));
        assert!(track.samples.len() <= SAMPLES_MAX);
    }

    #[test]
    fn drain_rate_reacts_quickly_and_tolerates_sparse_samples() {
        let mut track = LagHistory::default();
        (0..20).for_each(|second| {
            track.record(Some(&make_lag_report(second * 300, 1, &[])), second * 1_000)
        });
        assert_eq!(track.drain_rate(), Some(300.0));
        for second in 20..24 {
            track.record(
                Some(&make_lag_report(5_700 - (second - 19) * 100, 1, &[])),
                second * 1_000,
            );
        }
        assert_eq!(track.drain_rate(), Some(-100.0));
        track.record(Some(&make_lag_report(2_300, 1, &[])), 83_000);
        assert_eq!(track.drain_rate(), Some(-50.0), "samples are one minute apart");
        track.record(Some(&make_lag_report(0, 1, &[])), 900_000);
        assert_eq!(track.drain_rate(), None, "the previous sample is too old");
    }
}
