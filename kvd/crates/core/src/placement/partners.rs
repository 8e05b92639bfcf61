//! With whom a copy has to be level before it counts, or before another is given up.
//!
//! N-W+1 replicas have between them every write that a keyspace's W acknowledged. A request may ask
//! for fewer acknowledgements, and what it wrote may be on any one of them alone. So a copy has to be
//! level with all that are alive. One that is dead is not waited for if the others are enough:
//! a change would wait for ever for a node that never comes back.

use crate::id::Uid;

/// A node that has been down for so long is taken to be dead: a restart takes less. If it is back
/// later, what it alone has reaches the others as it compares with them.
pub const DEAD_AFTER_MS: u64 = 10_000;

/// How a replica is, as whoever has to compare with it sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Standing {
    /// It answers.
    There,
    /// It answers, and lost data: what it has is taken, but it stands for none of what it lost.
    Lossy,
    /// It does not answer now: its link broke, or it is starting.
    Away,
    /// It has been down for long.
    Dead,
}

impl Standing {
    /// Of one without a link. `down_ms`: for how long it has been down; `None`: it is not known to
    /// be.
    pub fn unlinked(down_ms: Option<u64>) -> Self {
        match down_ms {
            Some(ms) if ms >= DEAD_AFTER_MS => Self::Dead,
            _ => Self::Away,
        }
    }
}

/// Whom of `candidates` to compare with, so that `needed` of them stand for all that was
/// acknowledged, and nothing that is on one of them alone is missed.
///
/// # Errors
/// Not yet: whom that waits for, if there is anybody.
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
        assert_eq!(of(&[There, There], 0), Ok(vec![1, 2]), "it is enough by itself");
        assert_eq!(of(&[], 0), Ok(vec![]), "nobody else has a copy");
    }

    #[test]
    fn a_broken_link_is_waited_for_and_a_dead_node_only_if_it_is_needed() {
        assert_eq!(of(&[There, Away, There], 1), Err(Some(2)));
        assert_eq!(of(&[There, Dead, There], 2), Ok(vec![1, 3]));
        assert_eq!(of(&[There, Dead, There], 3), Err(Some(2)));
        assert_eq!(of(&[There], 2), Err(None), "there are no others");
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
