//! Selects the replicas that a node must synchronize with before its new replica of a partition
//! counts as complete, or before it drops a partition that it no longer owns.
//!
//! Any N-W+1 replicas together hold every write that was acknowledged with the keyspace's W.
//! However, a request may use a smaller W, and its write may then exist on only one replica. A node
//! must therefore synchronize with all live replicas. A dead replica is skipped if the live
//! replicas are sufficient, because the transition would otherwise wait forever for a node that
//! never returns.

use crate::id::Uid;

/// How long a node must be down before it is treated as dead. The threshold is longer than a normal
/// restart. If the node returns later, anti-entropy propagates any writes that exist only on that
/// node.
pub const DEAD_AFTER_MS: u64 = 10_000;

/// The state of a sync partner: a replica that this node needs to synchronize with.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum PartnerState {
    /// The replica is reachable.
    Available,
    /// The replica is reachable but has lost data. It is still selected for synchronization, but
    /// does not count toward the required number of partners.
    LostData,
    /// The replica is temporarily unreachable, because its connection broke or it is starting.
    Unreachable,
    /// The replica has been down for at least [`DEAD_AFTER_MS`].
    Dead,
}

impl PartnerState {
    /// Classifies a disconnected replica as unreachable or dead. `down_ms` is how long the replica
    /// has been down, or `None` if it has not been marked down.
    pub fn from_downtime(down_ms: Option<u64>) -> Self {
        match down_ms {
            Some(ms) if ms >= DEAD_AFTER_MS => Self::Dead,
            _ => Self::Unreachable,
        }
    }
}

/// Selects the replicas to synchronize with. At least `needed` of the selected replicas must be
/// intact, so that together they hold every write acknowledged with the keyspace's W. All reachable
/// candidates are selected, because a write that used a smaller W may exist on only one replica.
///
/// # Errors
///
/// Fails if a candidate is temporarily unreachable or if too few candidates are intact. The error
/// contains the node to wait for, if there is one.
pub fn select_partners(
    candidates: &[(Uid, PartnerState)],
    needed: usize,
) -> Result<Vec<Uid>, Option<Uid>> {
    let all = |state| candidates.iter().filter(move |it| it.1 == state).map(|it| it.0);
    if let Some(away) = all(PartnerState::Unreachable).next() {
        return Err(Some(away));
    }
    if all(PartnerState::Available).count() < needed {
        return Err(all(PartnerState::Dead).chain(all(PartnerState::LostData)).next());
    }
    Ok(all(PartnerState::Available).chain(all(PartnerState::LostData)).collect())
}

#[cfg(test)]
mod tests {
    use super::PartnerState::{Available, Dead, LostData, Unreachable};
    use super::*;

    fn select_partner_ids(
        states: &[PartnerState],
        needed: usize,
    ) -> Result<Vec<u128>, Option<u128>> {
        let candidates = (1..).map(Uid).zip(states.iter().copied());
        let chosen = select_partners(&candidates.collect::<Vec<_>>(), needed);
        chosen.map(|all| all.iter().map(|it| it.0).collect()).map_err(|uid| uid.map(|uid| uid.0))
    }

    #[test]
    fn all_live_replicas_are_selected_even_if_fewer_suffice() {
        assert_eq!(select_partner_ids(&[Available, Available, Available], 1), Ok(vec![1, 2, 3]));
        assert_eq!(
            select_partner_ids(&[Available, Available], 0),
            Ok(vec![1, 2]),
            "the node's own copy is sufficient"
        );
        assert_eq!(select_partner_ids(&[], 0), Ok(vec![]), "no other node has a copy");
    }

    #[test]
    fn sync_waits_for_unreachable_nodes_and_for_required_dead_nodes() {
        assert_eq!(select_partner_ids(&[Available, Unreachable, Available], 1), Err(Some(2)));
        assert_eq!(select_partner_ids(&[Available, Dead, Available], 2), Ok(vec![1, 3]));
        assert_eq!(select_partner_ids(&[Available, Dead, Available], 3), Err(Some(2)));
        assert_eq!(
            select_partner_ids(&[Available], 2),
            Err(None),
            "there are no other candidates to wait for"
        );
    }

    #[test]
    fn replica_that_lost_data_is_selected_but_not_counted() {
        assert_eq!(select_partner_ids(&[Available, LostData, Available], 2), Ok(vec![1, 3, 2]));
        assert_eq!(select_partner_ids(&[Available, LostData, Available], 3), Err(Some(2)));
    }

    #[test]
    fn node_is_dead_after_the_downtime_threshold() {
        assert_eq!(PartnerState::from_downtime(None), Unreachable);
        assert_eq!(PartnerState::from_downtime(Some(DEAD_AFTER_MS - 1)), Unreachable);
        assert_eq!(PartnerState::from_downtime(Some(DEAD_AFTER_MS)), Dead);
    }
}
