//! Finds a node's partitions and co-replicas without computing the configs of the whole ring.

use super::History;
use crate::id::{KeyspaceId, Uid};
use crate::placement::layout::{Keyspace, Member};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of members among which a majority is counted. All nodes use the members with
/// the lowest UIDs, so any two majorities intersect.
const MAJORITY_SAMPLE_MAX: usize = 255;

/// The number of members on each side of a node, in UID order, that are always its neighbors.
const ADJACENT_MEMBERS: usize = 2;

/// The maximum distance in UID order between a node and its remote neighbor. It bounds the number
/// of links to a node whose region is much smaller than the rest of the cluster.
const REMOTE_DISTANCE_MAX: usize = 32;

/// Selects the nodes that a node connects to, and the voters.
#[derive(Clone, Copy, Debug)]
pub struct Topology<'a> {
    pub(super) history: &'a History,
}

impl<'a> Topology<'a> {
    /// Returns the other replicas of `me`'s partitions in all active layouts.
    pub fn co_replicas(self, me: Uid) -> BTreeSet<Uid> {
        self.find_co_replicas(me, |_, _| true)
    }

    /// Returns the nodes with which `me` keeps permanent links in a sparse cluster, in addition to
    /// [`Topology::remote_neighbors`]. The relation is symmetric.
    ///
    /// These are the co-replicas with which it forms quorums: those in its own region, and those in
    /// any region for a global keyspace. A few adjacent members of its region are added, so that even
    /// a node without such co-replicas has peers that check its clock and remember its starts.
    pub fn neighbors(self, me: Uid) -> BTreeSet<Uid> {
        let region = self.history.region_of(me);
        let mut found = self.find_co_replicas(me, |is_global, uid| {
            is_global || self.history.region_of(uid) == region
        });
        if let Some(slot) = self.history.head().slot(me) {
            let (before, after) = self.history.head().members().split_at(slot.into());
            let ring = after[1..].iter().chain(before).filter(|it| Some(&it.region) == region);
            let adjacent =
                ring.clone().take(ADJACENT_MEMBERS).chain(ring.rev().take(ADJACENT_MEMBERS));
            found.extend(
                adjacent.map(|member| member.uid).filter(|uid| !self.history.is_lost(*uid)),
            );
        }
        found
    }

    /// Returns the members of other regions that check `me` for a rollback, which its own region
    /// cannot do if `me` is its only node, or if the whole region has been restored. Each member is
    /// paired with the next member of another region in UID order. The relation is symmetric.
    pub fn remote_neighbors(self, me: Uid) -> BTreeSet<Uid> {
        let Some(slot) = self.history.head().slot(me) else { return BTreeSet::new() };
        let (before, after) = self.history.head().members().split_at(slot.into());
        let ring = after[1..].iter().chain(before);
        let is_remote = |it: &&Member| it.region != after[0].region;
        let next = ring.clone().take(REMOTE_DISTANCE_MAX).find(is_remote);
        let previous_region = ring.clone().next_back().filter(is_remote).map(|it| &it.region);
        let previous = ring.rev().take_while(|it| Some(&it.region) == previous_region);
        previous.take(REMOTE_DISTANCE_MAX).chain(next).map(|member| member.uid).collect()
    }

    fn find_co_replicas(self, me: Uid, is_selected: impl Fn(bool, Uid) -> bool) -> BTreeSet<Uid> {
        // Keyspaces with the same placement in every layout have the same replicas.
        let placement = |id: KeyspaceId| -> Vec<_> {
            let describe = |it: &Keyspace| (it.is_global, it.table());
            self.history
                .layouts
                .iter()
                .map(|layout| layout.keyspace_by_id(id).map(describe))
                .collect()
        };
        let distinct =
            BTreeMap::from_iter(self.history.keyspaces().into_iter().map(|it| (placement(it), it)));
        let mut found = BTreeSet::new();
        for (placement, keyspace) in distinct {
            let is_global = placement.iter().flatten().any(|(is_global, _)| *is_global);
            for partition in self.history.partitions_of(me, keyspace) {
                let configs = self.history.partition_configs(keyspace, partition).into_iter();
                let replicas = configs.flat_map(|config| config.members);
                found.extend(replicas.filter(|uid| is_selected(is_global, *uid)));
            }
        }
        found.retain(|uid| *uid != me && !self.history.is_lost(*uid));
        found
    }

    /// Returns the voters, which are the members among which a majority is counted. Polling every
    /// member of a large cluster would take too long, so these are the members with the lowest UIDs that
    /// are not out. UIDs are random, so the voters are a sample of the cluster.
    pub fn majority_sample(self) -> Vec<&'a Member> {
        let (head, members) = (self.history.head(), self.history.head().members().iter());
        let has_voters = members.clone().any(|it| !head.outage(it.uid).is_out);
        members
            .filter(|it| !has_voters || !head.outage(it.uid).is_out)
            .take(MAJORITY_SAMPLE_MAX)
            .collect()
    }

    /// Returns whether node `me` should accept that it has been removed from the cluster.
    /// `reported_by` contains the nodes that reported the removal.
    ///
    /// A majority of the others in [`Self::majority_sample`] must confirm the removal. One report is
    /// not enough, because the removal may have been reverted without the reporting node's
    /// knowledge. Nodes that are also leaving are not counted, because they may shut down before
    /// they can be queried.
    pub fn is_removal_confirmed(self, me: Uid, reported_by: &BTreeSet<Uid>) -> bool {
        let stay =
            self.majority_sample().into_iter().map(|member| member.uid).filter(|uid| *uid != me);
        let confirmations = stay.clone().filter(|uid| reported_by.contains(uid)).count();
        confirmations * 2 > stay.count()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::layout::Change;
    use crate::placement::layout::samples::sample_layout;

    #[test]
    fn partitions_and_neighbors_cover_both_layouts_of_a_transition() {
        let first = History::new(sample_layout(&[1; 90], 3));
        let removal = [Change::Remove { uid: first.members()[0].uid, lost: false }];
        let child = first.head().with_changes(&removal, Vec::new(), None).unwrap();
        let history = first.with_child(child).unwrap();
        let keyspace = history.head().keyspace("default").unwrap().id();
        for me in history.members().iter().take(5).map(|member| member.uid) {
            let all = 0..1 << history.partition_bits();
            let expected =
                Vec::from_iter(all.filter(|it| history.is_replica_of(me, keyspace, *it)));
            assert_eq!(history.partitions_of(me, keyspace), expected);
            let neighbors = history.topology().neighbors(me);
            assert!(history.layouts().iter().all(|it| it.neighbors(me).is_subset(&neighbors)));
            assert!(
                neighbors.iter().all(|other| history.topology().neighbors(*other).contains(&me))
            );
        }
    }
}
