//! Tracks each node's replication lag, and whether the node is catching up.

use super::{Millis, Node, Severity};
use proto::health;
use proto::v1::{Membership, NodeState};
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
        let level = self.age(now).map(|age| health::LAG_MS.classify(age));
        level.map_or(Severity::Unknown, Severity::from_proto)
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
        // Older releases count only hints, which do not cover a transfer or a recovery.
        let is_incomplete = self.membership() == Membership::Joining
            && self.view.stats.as_ref().is_some_and(|stats| stats.resources.is_none());
        match Lag::from_proto(self.view.lag.as_ref()) {
            Lag::InSync | Lag::NoneReported if is_incomplete || self.has_lost_data() => {
                Lag::Unknown
            }
            // Hints for a suspect node are written only after the requests to it have timed out.
            Lag::InSync if self.state() == NodeState::Suspect => Lag::NoneReported,
            lag => lag,
        }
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
}
