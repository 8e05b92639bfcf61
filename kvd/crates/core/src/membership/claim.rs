//! Decides whether a newly started process may act as the member whose identity it claims.
//!
//! A node that has moved and a copy of a node's disk present the same identity from a new address.
//! The process at the member's recorded address always wins. Any other process is accepted only if
//! nothing suggests that the original still exists.

/// The result of probing a member's recorded address.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Occupant {
    /// The process that makes the claim.
    Claimant,
    /// Another process with the member's identity.
    OtherProcess,
    /// A process that accepts connections but does not respond, as a paused node does.
    Unresponsive,
    /// The address is unreachable, or belongs to another node or service.
    Absent,
}

/// What a node knows about a process that claims a member's identity.
#[derive(Clone, Copy, Default, Debug)]
pub struct ClaimEvidence {
    /// The claimant's data directory was once found to be a copy of a running node.
    pub is_known_copy: bool,
    /// The claimant's data directory lacks starts or writes that the member has reported.
    pub is_outdated: bool,
    /// The failure detector considers the member up, which it does if any other node reaches it.
    pub is_member_up: bool,
    /// This node is not the member's neighbor, so it does not check the member's WAL position.
    pub is_untracked: bool,
    /// The claimant has a newer layout, so this node's record of the address may be out of date.
    pub has_newer_layout: bool,
    /// This node has moved too, as all nodes have when a cluster is restored on new machines.
    pub have_both_moved: bool,
}

/// The decision about a claim.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClaimDecision {
    /// The claimant is the member.
    Accept,
    /// The claimant is a copy and must stop.
    Duplicate,
    /// The claimant may be a copy, for the given reason. It is rejected and reported, and retries.
    Uncertain(&'static str),
    /// The member's neighbors decide. The claimant is rejected until its address is recorded.
    Defer,
}

/// Decides a claim.
pub fn decide_claim(occupant: Occupant, evidence: ClaimEvidence) -> ClaimDecision {
    use ClaimDecision::{Accept, Defer, Duplicate, Uncertain};
    match occupant {
        Occupant::Claimant => Accept,
        Occupant::OtherProcess if evidence.has_newer_layout => {
            Uncertain("another process responds there")
        }
        Occupant::OtherProcess => Duplicate,
        _ if evidence.is_known_copy => Duplicate,
        Occupant::Unresponsive => {
            Uncertain("a process there accepts connections but is not responding")
        }
        Occupant::Absent if evidence.have_both_moved => Accept,
        Occupant::Absent if evidence.is_untracked => Defer,
        Occupant::Absent if evidence.is_member_up => Uncertain("other nodes still reach it"),
        Occupant::Absent if evidence.is_outdated => {
            Uncertain("the new process runs on an older copy of its data directory")
        }
        Occupant::Absent => Accept,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn move_is_accepted_only_without_evidence_of_the_original() {
        let none = ClaimEvidence::default();
        assert_eq!(decide_claim(Occupant::Absent, none), ClaimDecision::Accept);
        assert_eq!(decide_claim(Occupant::OtherProcess, none), ClaimDecision::Duplicate);
        assert!(matches!(decide_claim(Occupant::Unresponsive, none), ClaimDecision::Uncertain(_)));
        for evidence in [
            ClaimEvidence { is_known_copy: true, have_both_moved: true, ..none },
            ClaimEvidence { is_outdated: true, ..none },
            ClaimEvidence { is_member_up: true, ..none },
            ClaimEvidence { is_untracked: true, ..none },
        ] {
            assert_ne!(decide_claim(Occupant::Absent, evidence), ClaimDecision::Accept);
            assert_eq!(decide_claim(Occupant::Claimant, evidence), ClaimDecision::Accept);
        }
    }

    #[test]
    fn node_with_an_old_layout_cannot_stop_a_member() {
        let evidence = ClaimEvidence { has_newer_layout: true, ..Default::default() };
        let decision = decide_claim(Occupant::OtherProcess, evidence);
        assert!(matches!(decision, ClaimDecision::Uncertain(_)));
    }

    #[test]
    fn cluster_can_be_restored_at_new_addresses() {
        let evidence =
            ClaimEvidence { is_outdated: true, have_both_moved: true, ..Default::default() };
        assert_eq!(decide_claim(Occupant::Absent, evidence), ClaimDecision::Accept);
    }
}
