//! Identifies the nodes that no member can reach, before the failure detector declares them down.
//!
//! The failure detector waits several seconds, so that a brief interruption does not reroute requests.
//! A status report must not show such a node as healthy in the meantime.

/// Link reports from the reachable members about their links to a node that the reporting node cannot reach.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LinkReports {
    /// The number of members that can send requests to the node.
    pub working: usize,
    /// The number of members whose link to the node has failed.
    pub failed: usize,
}

impl LinkReports {
    /// Returns whether the node is suspect. A sparse cluster supplies reports from only some members, so
    /// one of them must confirm the failure.
    pub fn is_suspect(self, is_sparse: bool) -> bool {
        self.working == 0 && (self.failed > 0 || !is_sparse)
    }
}

/// What a node knows about a member that its failure detector considers up.
#[derive(Clone, Copy, Debug)]
pub enum MemberEvidence {
    /// The member sends heartbeats to this node.
    Neighbor {
        /// Whether the last heartbeat is still valid.
        has_recent_heartbeat: bool,
    },
    /// The member's status comes from the member directory.
    Other {
        /// Whether the directory holds an unrefuted suspicion of the member. An open link does not
        /// outweigh it, because this node may not have noticed yet that the link has failed.
        is_suspected: bool,
        /// Whether this node is still waiting for its first link to the member.
        is_connecting: bool,
    },
}

impl MemberEvidence {
    /// Returns whether the evidence is too weak to report the member as healthy. The failure detector's
    /// timeouts start again when a node restarts, so the member may have been down for a long time.
    pub fn is_stale(self) -> bool {
        match self {
            Self::Neighbor { has_recent_heartbeat } => !has_recent_heartbeat,
            Self::Other { is_suspected, is_connecting } => is_suspected || is_connecting,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_member_that_is_not_a_neighbor_may_be_silent() {
        assert!(MemberEvidence::Neighbor { has_recent_heartbeat: false }.is_stale());
        assert!(!MemberEvidence::Neighbor { has_recent_heartbeat: true }.is_stale());

        let is_stale = |is_suspected, is_connecting| {
            MemberEvidence::Other { is_suspected, is_connecting }.is_stale()
        };
        assert!(!is_stale(false, false));
        assert!(is_stale(true, false));
        assert!(is_stale(false, true));
    }

    #[test]
    fn one_working_link_refutes_a_suspicion() {
        let is_suspect = |working, failed| {
            [false, true].map(|is_sparse| LinkReports { working, failed }.is_suspect(is_sparse))
        };
        assert_eq!(is_suspect(1, 7), [false, false]);
        assert_eq!(is_suspect(0, 1), [true, true]);
        assert_eq!(is_suspect(0, 0), [true, false]);
    }
}
