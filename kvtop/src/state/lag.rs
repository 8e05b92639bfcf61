//! Tracks each node's replication lag, including its recent history and whether the node is
//! catching up.

use super::{Millis, Node, Severity, Thresholds};
use std::collections::VecDeque;

/// The warning and critical thresholds for replica lag.
pub const LAG_THRESHOLDS: Thresholds<Millis> = Thresholds { warn: 10_000, critical: 60_000 };

/// The warning threshold, in milliseconds, for the time since anti-entropy last verified that a
/// node is in sync with a peer.
pub const CHECKED_WARN_AGE: Millis = 20 * 60_000;

/// The time span of the lag history.
pub const LAG_SPAN: Millis = 15 * 60_000;

/// The resolution of the lag history.
const STEP: Millis = 10_000;

/// Maximum number of entries in the lag history. The oldest entry is dropped first.
const STEPS_MAX: usize = (LAG_SPAN / STEP) as usize + 1;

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

/// A node's replica lag, measured by the oldest write that the node is known to be missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lag {
    /// The lag is unknown, for example because a node ran out of hint storage.
    Unknown,
    /// The nodes that responded know of no missing writes, but a node that may hold hints did not
    /// respond.
    NoneReported,
    /// The node is not missing any writes, and every node that could hold hints for it responded.
    InSync,
    /// The node is missing writes. `at_ms` is the timestamp of the oldest write known to be
    /// missing, on the connected node's clock. If `more` is `true`, the information is incomplete
    /// and older writes may also be missing.
    Since { at_ms: Millis, more: bool },
}

impl Lag {
    pub(super) fn from_proto(lag: Option<&proto::v1::Lag>) -> Self {
        let Some(lag) = lag else { return Self::Unknown };
        let more = lag.more || !lag.unheard.is_empty();
        match lag.since_ms {
            0 if lag.more => Self::Unknown,
            0 if more => Self::NoneReported,
            0 => Self::InSync,
            at_ms => Self::Since { at_ms, more },
        }
    }

    /// Returns the lag of one replica of a partition.
    pub fn from_replica(replica: &proto::v1::ReplicaView) -> Self {
        match (replica.since_ms, replica.known) {
            (0, false) if replica.lacks_only_reports => Self::NoneReported,
            (0, false) => Self::Unknown,
            (0, true) => Self::InSync,
            (at_ms, known) => Self::Since { at_ms, more: !known },
        }
    }

    /// Returns the age of the oldest missing write, where `now` is the time on the connected node's
    /// clock. Returns 0 if no writes are known to be missing, and `None` if the lag is unknown.
    pub fn age(self, now: Millis) -> Option<Millis> {
        match self {
            Self::Unknown => None,
            Self::InSync | Self::NoneReported => Some(0),
            Self::Since { at_ms, .. } => Some(now.saturating_sub(at_ms)),
        }
    }

    pub fn severity(self, now: Millis) -> Severity {
        match self.age(now) {
            None => Severity::Unknown,
            Some(age) if age >= LAG_THRESHOLDS.critical => Severity::Critical,
            Some(age) if age >= LAG_THRESHOLDS.warn => Severity::Warn,
            Some(_) => Severity::Ok,
        }
    }

    /// Returns a key for sorting by lag severity. Lagging nodes rank highest, ordered by the length
    /// of their lag. Nodes with unknown lag rank next, and nodes that are in sync rank lowest.
    pub fn rank(self, now: Millis) -> (u8, Millis) {
        match self {
            Self::Since { .. } => (2, self.age(now).unwrap_or(0)),
            Self::Unknown | Self::NoneReported => (1, 0),
            Self::InSync => (0, 0),
        }
    }
}

/// The lag history of one node.
#[derive(Clone, Debug, Default)]
pub struct LagHistory {
    /// One entry per [`STEP`] interval, holding the interval's start time and worst lag. The lag is
    /// `None` if it was unknown.
    steps: VecDeque<(Millis, Option<Millis>)>,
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
        let age = Lag::from_proto(seen).age(now);
        let step = now / STEP * STEP;
        match self.steps.back_mut() {
            Some((at, worst)) if *at == step => *worst = (*worst).max(age),
            Some((at, _)) if *at > step => self.steps.clear(), // The clock went backward.
            _ => self.steps.push_back((step, age)),
        }
        if self.steps.len() > STEPS_MAX {
            self.steps.pop_front();
        }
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

    /// Returns the worst lag in each of `columns` equal time slices, oldest first. The slices cover
    /// a period of length [`LAG_SPAN`] that ends at `end`. A slice without data yields `None`.
    pub fn worst_lag_per_slice(&self, end: Millis, columns: usize) -> Vec<Option<f64>> {
        let edge = |column: usize| {
            let back = LAG_SPAN * (columns - column) as u64 / columns.max(1) as u64;
            end.saturating_add(STEP).saturating_sub(back)
        };
        let worst = |column: usize| {
            let (from, to) = (edge(column), edge(column + 1));
            let within = self.steps.iter().filter(|(at, _)| (from..to).contains(at));
            within.filter_map(|(_, age)| *age).max().map(|age| age as f64)
        };
        (0..columns).map(worst).collect()
    }
}

impl Node {
    /// Returns the node's replica lag.
    pub fn lag(&self) -> Lag {
        Lag::from_proto(self.view.lag.as_ref())
    }

    /// Returns the time at which anti-entropy last verified that the node was in sync, if known.
    /// Anti-entropy compares the node with each peer separately, and the result is the time for the
    /// least recently compared peer.
    pub fn last_verified_at(&self) -> Option<Millis> {
        self.view.lag.as_ref().map(|lag| lag.checked_at_ms).filter(|at| *at > 0)
    }

    /// Returns a severity based on how long ago the node was last verified in sync.
    pub fn verification_age_severity(&self, now: Millis) -> Severity {
        match self.last_verified_at().map(|at| now.saturating_sub(at)) {
            None => Severity::Unknown,
            Some(age) if age >= CHECKED_WARN_AGE => Severity::Warn,
            Some(_) => Severity::Ok,
        }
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
    fn lag_is_zero_only_if_all_nodes_responded() {
        assert_eq!(Lag::from_proto(None), Lag::Unknown);
        assert_eq!(Lag::from_proto(Some(&make_lag_report(0, 0, &["n2"]))), Lag::NoneReported);
        assert_eq!(Lag::from_proto(Some(&make_lag_report(0, 0, &[]))), Lag::InSync);
        let since = Lag::from_proto(Some(&make_lag_report(4, 1_000, &["n2"])));
        assert_eq!(since, Lag::Since { at_ms: 1_000, more: true });
        assert_eq!((since.age(13_000), since.severity(13_000)), (Some(12_000), Severity::Warn));
        assert!(since.rank(2_000) > Lag::Unknown.rank(2_000));
        assert!(Lag::Unknown.rank(0) > Lag::InSync.rank(0));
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

    #[test]
    fn slices_report_worst_lag_and_leave_gaps() {
        let mut track = LagHistory::default();
        let end = 2_000_000;
        track.record(Some(&make_lag_report(1, end - 1_000, &[])), end);
        track.record(Some(&make_lag_report(1, end - 1_000, &[])), end + 4_000);
        let slices = track.worst_lag_per_slice(end + 4_000, 5);
        assert_eq!(slices, [None, None, None, None, Some(5_000.0)]);
        assert_eq!(track.worst_lag_per_slice(end, 0), []);
        (0..5_000).for_each(|i| track.record(None, end + i * STEP));
        assert_eq!(track.steps.len(), STEPS_MAX);
        track.record(None, 5);
        assert!(track.steps.len() < 2, "the history restarts when the clock goes backward");
    }
}
