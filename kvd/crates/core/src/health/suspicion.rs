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

#[cfg(test)]
mod tests {
    use super::*;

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
