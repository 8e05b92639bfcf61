//! Decides when a node may migrate the data of a cluster that is below [`Level::OLDEST`].
//!
//! A migrated node rejects every older peer, and cannot be rolled back. A rolling upgrade would
//! therefore split the cluster permanently. This check only prevents that accident. The safety of the
//! data does not depend on it.

use super::feature::Level;
use crate::id::Uid;
use crate::placement::history::History;
use std::collections::{BTreeMap, BTreeSet};

/// The result of checking the members before a migration.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum MigrationDecision {
    /// The node may migrate.
    Proceed,
    /// Too few members have responded. Contains the voters that have not.
    Wait(Vec<Uid>),
    /// These members run an older release.
    Refuse(Vec<Uid>),
}

/// The members that one node checks.
#[derive(Clone, Debug)]
pub struct MigrationCheck {
    me: Uid,
    voters: BTreeSet<Uid>,
    peers: BTreeSet<Uid>,
}

impl MigrationCheck {
    /// Selects the voters and the neighbors of `me`, because a large cluster has too many members.
    pub fn new(history: &History, me: Uid) -> Self {
        let topology = history.topology();
        let voters =
            BTreeSet::from_iter(topology.majority_sample().iter().map(|member| member.uid));
        let mut peers = &voters | &topology.neighbors(me);
        peers.remove(&me);
        Self { me, voters, peers }
    }

    /// Returns the members whose protocol level must be requested.
    pub fn peers(&self) -> &BTreeSet<Uid> {
        &self.peers
    }

    /// Decides from the highest level that each responding peer supports.
    pub fn decide(&self, supported: &BTreeMap<Uid, Level>) -> MigrationDecision {
        let outdated = supported.iter().filter(|(_, level)| **level < Level::OLDEST);
        let outdated = Vec::from_iter(outdated.map(|(uid, _)| *uid));
        let is_absent = |uid: &Uid| *uid != self.me && !supported.contains_key(uid);
        let absent = Vec::from_iter(self.voters.iter().copied().filter(is_absent));
        if !outdated.is_empty() {
            MigrationDecision::Refuse(outdated)
        } else if 2 * absent.len() < self.voters.len() {
            MigrationDecision::Proceed
        } else {
            MigrationDecision::Wait(absent)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::MigrationDecision::{Proceed, Refuse, Wait};
    use super::*;

    #[test]
    fn migration_needs_a_majority_and_no_outdated_member() {
        let voters = BTreeSet::from([1, 2, 3, 4].map(Uid));
        let check = MigrationCheck { me: Uid(1), peers: BTreeSet::new(), voters };
        let decide = |levels: &[(u128, u32)]| {
            check.decide(&levels.iter().map(|(uid, level)| (Uid(*uid), Level(*level))).collect())
        };
        assert_eq!(decide(&[(2, 13)]), Wait(vec![Uid(3), Uid(4)]));
        assert_eq!(decide(&[(2, 13), (5, 13)]), Wait(vec![Uid(3), Uid(4)]), "5 is not a voter");
        assert_eq!(decide(&[(2, 13), (3, 12)]), Proceed);
        assert_eq!(decide(&[(2, 13), (3, 13), (5, 11)]), Refuse(vec![Uid(5)]));
        assert_eq!(decide(&[(4, 0)]), Refuse(vec![Uid(4)]));
    }
}
