//! Classifies the replication lag of a node or replica, for kvctl and kvtop.

use crate::health::{self, displayed_state};
use crate::v1::{Level, Membership, NodeState, NodeView, ReplicaView};

/// A replication lag, measured by the oldest write that is known to be missing.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lag {
    /// The lag is unknown, for example because a node ran out of hint storage.
    Unknown,
    /// The nodes that responded know of no missing writes, but a node that may hold hints did not
    /// respond.
    NoneReported,
    /// No writes are missing, and every node that could hold hints responded.
    InSync,
    /// Writes are missing.
    Since {
        /// The time of the oldest write that is known to be missing, on the connected node's clock.
        at_ms: u64,
        /// Whether older writes may also be missing.
        more: bool,
    },
}

impl Lag {
    /// Returns the lag of a node.
    pub fn from_node(node: &NodeView) -> Self {
        let Some(lag) = &node.lag else { return Self::Unknown };
        // Older releases count only hints, which do not cover a transfer or a recovery.
        let is_joining = node.membership() == Membership::Joining;
        let lacks_hints = lag.more
            || node.stats.iter().any(|it| it.lost_data || (is_joining && it.resources.is_none()));
        // Hints for a suspect node are written only after the requests to it have timed out.
        let lacks_reports = !lag.unheard.is_empty() || displayed_state(node) == NodeState::Suspect;
        match lag.since_ms {
            0 if lacks_hints => Self::Unknown,
            0 if lacks_reports => Self::NoneReported,
            0 => Self::InSync,
            at_ms => Self::Since { at_ms, more: lag.more || !lag.unheard.is_empty() },
        }
    }

    /// Returns the lag of one replica of a partition.
    pub fn from_replica(replica: &ReplicaView) -> Self {
        match Self::from_oldest_hint(replica.since_ms, replica.known) {
            Self::Unknown if replica.lacks_only_reports => Self::NoneReported,
            lag => lag,
        }
    }

    /// Returns the lag for the time of the oldest hint, which is 0 if there is none. `is_complete` is
    /// whether the hints cover every missing write.
    pub fn from_oldest_hint(since_ms: u64, is_complete: bool) -> Self {
        match (since_ms, is_complete) {
            (0, false) => Self::Unknown,
            (0, true) => Self::InSync,
            (at_ms, _) => Self::Since { at_ms, more: !is_complete },
        }
    }

    /// Returns whether the lag is exact, rather than unknown or a lower bound.
    pub fn is_exact(self) -> bool {
        matches!(self, Self::InSync | Self::Since { more: false, .. })
    }

    /// Returns a lower bound on the lag in milliseconds, or `None` if the lag is unknown. `now_ms` is the
    /// time on the connected node's clock.
    pub fn age(self, now_ms: u64) -> Option<u64> {
        match self {
            Self::Unknown => None,
            Self::InSync | Self::NoneReported => Some(0),
            Self::Since { at_ms, .. } => Some(now_ms.saturating_sub(at_ms)),
        }
    }

    /// Returns the severity of the lag, which is unspecified if the lag is unknown.
    pub fn level(self, now_ms: u64) -> Level {
        self.age(now_ms).map_or(Level::Unspecified, |age| health::LAG_MS.classify(age))
    }

    /// Returns a sort key. Missing writes rank highest, ordered by their age. A lag that is not known
    /// to be 0 ranks next.
    pub fn rank(self, now_ms: u64) -> (u8, u64) {
        match self {
            Self::Since { .. } => (2, self.age(now_ms).unwrap_or(0)),
            Self::Unknown | Self::NoneReported => (1, 0),
            Self::InSync => (0, 0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::{self, NodeStats};

    fn make_node(since_ms: u64, unheard: &[&str]) -> NodeView {
        let unheard = unheard.iter().map(|name| (*name).to_owned()).collect();
        NodeView {
            lag: Some(v1::Lag { since_ms, unheard, ..Default::default() }),
            ..Default::default()
        }
    }

    #[test]
    fn lag_is_zero_only_if_all_nodes_responded() {
        assert_eq!(Lag::from_node(&NodeView::default()), Lag::Unknown);
        assert_eq!(Lag::from_node(&make_node(0, &["n2"])), Lag::NoneReported);
        assert_eq!(Lag::from_node(&make_node(0, &[])), Lag::InSync);
        let since = Lag::from_node(&make_node(1_000, &["n2"]));
        assert_eq!(since, Lag::Since { at_ms: 1_000, more: true });
        assert_eq!((since.age(13_000), since.level(13_000)), (Some(12_000), Level::Degraded));
        assert!(since.rank(2_000) > Lag::Unknown.rank(2_000));
        assert!(Lag::Unknown.rank(0) > Lag::InSync.rank(0));
    }

    #[test]
    fn suspect_or_recovering_node_is_not_in_sync() {
        let suspect = NodeView { suspect: true, ..make_node(0, &[]) };
        assert_eq!(Lag::from_node(&suspect), Lag::NoneReported);
        let stats = Some(NodeStats { lost_data: true, ..Default::default() });
        assert_eq!(Lag::from_node(&NodeView { stats, ..make_node(0, &[]) }), Lag::Unknown);
    }
}
