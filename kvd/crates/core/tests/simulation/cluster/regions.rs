//! Consistency levels and changes to a keyspace's regions. A run with one region draws no random
//! numbers here, so the known seeds of the injected bugs do not depend on this module.

use super::*;
use kvd_core::placement::history::{QuorumGroup, ReplicaConfig};
use kvd_core::placement::layout::Change;

impl Sim {
    /// Returns the consistency level of a request that arrives at node `at`.
    pub(super) fn random_consistency(&mut self, at: usize) -> Consistency {
        match self.regions == 1 || self.rng.one_in(4) {
            true => Consistency::Each,
            false => Consistency::Local(region_of_node(at, self.regions)),
        }
    }

    /// Returns the writes that a get at `consistency` must see if they were acknowledged earlier.
    pub(super) fn writes_visible_at(&self, consistency: &Consistency) -> WriteMask {
        let overlaps = |write: &Consistency| {
            write == consistency || [write, consistency].contains(&&Consistency::Each)
        };
        let writes = self.consistencies.iter().enumerate().filter(|(_, it)| overlaps(it));
        writes.fold(0, |visible, (write, _)| visible | 1 << write)
    }

    /// Returns the groups of a settled config in which a write quorum must hold `write`.
    pub(super) fn groups_holding<'a>(
        &self,
        write: usize,
        config: &'a ReplicaConfig,
    ) -> impl Iterator<Item = QuorumGroup<'a>> {
        let home = match &self.consistencies[write] {
            Consistency::Each => None,
            Consistency::Local(home) => {
                Some(config.groups().position(|it| it.region == Some(home)).unwrap_or(0))
            }
        };
        config
            .groups()
            .enumerate()
            .filter(move |(at, _)| home.is_none_or(|home| home == *at))
            .map(|it| it.1)
    }

    /// Moves the keyspace to a random set of regions, with two or three replicas in each.
    pub(super) fn set_regions(&mut self, at: usize) {
        let head = Arc::clone(self.nodes[at].history.head());
        let mut keyspace = head.keyspace_by_id(self.keyspace).unwrap().clone();
        let chosen = 1 + self.rng.below((1 << self.regions) - 1);
        let mut counts = Vec::new();
        for region in (0..self.regions).filter(|region| chosen >> region & 1 == 1) {
            counts.push((region_of_node(region, self.regions), 2 + u8::from(self.rng.one_in(3))));
        }
        self.rng.shuffle(&mut counts);
        keyspace.set_regions(counts, false);
        let majority = keyspace.quorum_n() / 2 + 1;
        (keyspace.r, keyspace.w) = (majority, majority);
        self.stats.region_changes +=
            u64::from(self.commit(at, &[Change::SetKeyspace(keyspace)], None));
    }
}
