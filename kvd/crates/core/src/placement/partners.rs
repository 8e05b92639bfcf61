//! Selects the replicas that a copy must synchronize with before it counts as complete, or before
//! an old copy is dropped.
//!
//! Any N-W+1 replicas together hold every write that was acknowledged with the keyspace's W.
//! However, a request may ask for fewer acknowledgements, and its write may then exist on any
//! single replica. A copy must therefore synchronize with all live replicas. A dead replica is
//! skipped if the others are sufficient, because a transition would otherwise wait forever for a
//! node that never returns.

use crate::id::Uid;

/// The downtime after which a node is treated as dead. A restart takes less time. If the node
/// returns later, anti-entropy propagates the writes that only it has.
pub const DEAD_AFTER_MS: u64 = 10_000;

/// The state of a replica, as seen by a node that needs to synchronize with it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Standing {
    /// The replica is reachable.
    There,
    /// The replica is reachable but has lost data. It is synchronized with, but does not count
    /// toward the required number.
    Lossy,
    /// The replica is temporarily unreachable, because its connection broke or it is starting.
    Away,
    /// The replica has been down for at least [`DEAD_AFTER_MS`].
    Dead,
}

impl Standing {
    /// Returns the state of a replica without a connection. `down_ms` is how long it has been down,
    /// or `None` if it is not known to be down.
    pub fn unlinked(down_ms: Option<u64>) -> Self {
        match down_ms {
            Some(ms) if ms >= DEAD_AFTER_MS => Self::Dead,
            _ => Self::Away,
        }
    }
}

/// Selects the candidates to synchronize with. At least `needed` of them must be intact, so that
/// they hold every acknowledged write. All reachable candidates are selected, so that no write
/// stored on a single replica is missed.
///
/// # Errors
///
/// Fails if synchronization must wait. The error contains the node to wait for, if there is one.
pub fn partners(candidates: &[(Uid, Standing)], needed: usize) -> Result<Vec<Uid>, Option<Uid>> {
    let all = |standing| candidates.iter().filter(move |it| it.1 == standing).map(|it| it.0);
    if let Some(away) = all(Standing::Away).next() {
        return Err(Some(away));
    }
    if all(Standing::There).count() < needed {
        return Err(all(Standing::Dead).chain(all(Standing::Lossy)).next());
    }
    Ok(all(Standing::There).chain(all(Standing::Lossy)).collect())
}

#[cfg(test)]
mod tests {
    use super::Standing::{Away, Dead, Lossy, There};
    use super::*;

    fn of(standings: &[Standing], needed: usize) -> Result<Vec<u128>, Option<u128>> {
        let candidates = (1..).map(Uid).zip(standings.iter().copied());
        let chosen = partners(&candidates.collect::<Vec<_>>(), needed);
        chosen.map(|all| all.iter().map(|it| it.0).collect()).map_err(|uid| uid.map(|uid| uid.0))
    }

    #[test]
    fn all_that_are_alive_are_compared_with_though_fewer_would_be_enough() {
        assert_eq!(of(&[There, There, There], 1), Ok(vec![1, 2, 3]));
        assert_eq!(of(&[There, There], 0), Ok(vec![1, 2]), "the node's own copy is sufficient");
        assert_eq!(of(&[], 0), Ok(vec![]), "no other node has a copy");
    }

    #[test]
    fn a_broken_link_is_waited_for_and_a_dead_node_only_if_it_is_needed() {
        assert_eq!(of(&[There, Away, There], 1), Err(Some(2)));
        assert_eq!(of(&[There, Dead, There], 2), Ok(vec![1, 3]));
        assert_eq!(of(&[There, Dead, There], 3), Err(Some(2)));
        assert_eq!(of(&[There], 2), Err(None), "there are no other candidates to wait for");
    }

    #[test]
    fn who_lost_data_gives_what_it_has_and_stands_for_nothing() {
        assert_eq!(of(&[There, Lossy, There], 2), Ok(vec![1, 3, 2]));
        assert_eq!(of(&[There, Lossy, There], 3), Err(Some(2)));
    }

    #[test]
    fn a_node_is_dead_once_it_has_been_down_for_longer_than_a_restart_takes() {
        assert_eq!(Standing::unlinked(None), Away);
        assert_eq!(Standing::unlinked(Some(DEAD_AFTER_MS - 1)), Away);
        assert_eq!(Standing::unlinked(Some(DEAD_AFTER_MS)), Dead);
    }
}
