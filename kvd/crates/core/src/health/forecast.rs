//! Predicts how a layout change affects the replication of each keyspace.

use super::availability::NodeStates;
use super::safety::{QuorumAvailability, compute_quorum_availability, count_live_copies};
use crate::id::{KeyspaceId, Uid};
use crate::placement::history::History;
use crate::placement::layout::{DEFAULT_N, Keyspace, Layout, NOrigin, RegionId};
use std::collections::{BTreeMap, BTreeSet};

/// The effect of a change on the live replicas of one keyspace.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct LiveCopies {
    /// The lowest number of live replicas of any partition before the change.
    pub min_now: u8,
    /// The lowest number of live replicas of any partition at any step of the change.
    pub min: u8,
    /// The number of partitions that have fewer live replicas at some step than they have now.
    pub partitions_reduced: u32,
}

/// Predicts the live replicas of each keyspace that exists both now and in `child`. Joining nodes
/// are assumed to be up, and the nodes in `dead` are assumed to stop when the change starts.
pub fn forecast_live_copies(
    history: &History,
    child: &Layout,
    up: &BTreeSet<Uid>,
    dead: &[Uid],
) -> BTreeMap<KeyspaceId, LiveCopies> {
    let head = history.head();
    let survivors = up - &BTreeSet::from_iter(dead.iter().copied());
    let is_live_by_slot = Vec::from_iter(
        (child.members().iter())
            .map(|member| survivors.contains(&member.uid) || head.member(member.uid).is_none()),
    );
    let bits = history.partition_bits().max(child.partition_bits());

    let forecast = |before: &Keyspace, after: &Keyspace| {
        let now = count_live_copies(history, before, up);
        let during = (survivors != *up).then(|| count_live_copies(history, before, &survivors));
        let during = during.as_ref().unwrap_or(&now);
        let table = &child.tables()[&after.table()];

        let mut copies = LiveCopies { min_now: u8::MAX, min: u8::MAX, partitions_reduced: 0 };
        for partition in 0..1_u32 << bits {
            let index = (partition >> (bits - history.partition_bits())) as usize;
            let row = table.row(partition >> (bits - child.partition_bits()));
            let live_after = row.iter().filter(|slot| is_live_by_slot[usize::from(**slot)]).count();
            let lowest = during[index].min(live_after as u8);
            copies.min_now = copies.min_now.min(now[index]);
            copies.min = copies.min.min(lowest);
            copies.partitions_reduced += u32::from(lowest < now[index]);
        }
        copies
    };
    let kept = head.keyspaces().iter();
    kept.filter_map(|(id, before)| Some((*id, forecast(before, child.keyspace_by_id(*id)?))))
        .collect()
}

/// Returns the availability of each of `keyspaces` once `layout` has settled and all of its members
/// are up. The keyspaces must belong to `layout`.
pub fn compute_nominal_availability<'a>(
    layout: &Layout,
    keyspaces: impl Iterator<Item = &'a Keyspace>,
) -> Vec<QuorumAvailability> {
    let history = History::new(layout.clone());
    let up = BTreeSet::from_iter(layout.members().iter().map(|member| member.uid));
    let states = NodeStates { read_eligible: up.clone(), up, ..NodeStates::default() };

    // A sloppy keyspace needs the fallbacks of every partition, so equal settings share a result.
    let mut known = Vec::new();
    let evaluate = |keyspace: &Keyspace| {
        let settings = (keyspace.replication(), keyspace.mode, keyspace.conflicts);
        if let Some((_, availability)) = known.iter().find(|(other, _)| *other == settings) {
            return *availability;
        }
        let availability = compute_quorum_availability(&history, keyspace, &states);
        known.push((settings, availability));
        availability
    };
    keyspaces.map(evaluate).collect()
}

/// Returns the keyspaces whose low replication factor the operator must confirm or raise, because
/// `child` gives one of their regions enough nodes for the default.
pub fn find_unconfirmed_keyspaces<'a>(layout: &Layout, child: &'a Layout) -> Vec<&'a Keyspace> {
    let (before, after) = (layout.region_capacities(), child.region_capacities());
    let is_large = |sizes: &BTreeMap<RegionId, u8>, region: &RegionId| {
        sizes.get(region).is_some_and(|size| *size >= DEFAULT_N)
    };
    let is_unconfirmed = |keyspace: &&Keyspace| {
        keyspace.n_origin != NOrigin::Explicit
            && keyspace.region_counts().any(|(region, n)| {
                n < DEFAULT_N && !is_large(&before, region) && is_large(&after, region)
            })
    };
    child.keyspaces().values().filter(is_unconfirmed).collect()
}

/// Returns the keyspaces whose replication factor has not kept up with a cluster that has grown from
/// `members_before` nodes, each with a region that has too few replicas. A factor that the operator
/// chose is included only if the former size of the cluster was its limit.
pub fn find_outgrown_keyspaces(
    layout: &Layout,
    members_before: usize,
) -> Vec<(&Keyspace, &RegionId)> {
    let sizes = layout.region_capacities();
    let is_outgrown = |keyspace: &Keyspace, region: &RegionId, n: u8| {
        n < DEFAULT_N
            && sizes.get(region).is_some_and(|size| n < *size)
            && (keyspace.n_origin != NOrigin::Explicit || usize::from(n) == members_before)
    };
    let mut outgrown = Vec::from_iter(layout.keyspaces().values().filter_map(|keyspace| {
        let found = keyspace.region_counts().find(|(region, n)| is_outgrown(keyspace, region, *n));
        found.map(|(region, _)| (keyspace, region))
    }));
    outgrown.sort_by_key(|&(keyspace, _)| &keyspace.name);
    outgrown
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::layout::Change;
    use crate::placement::layout::samples::{sample_keyspace, sample_members};

    fn make_keyspace(name: &str, n: u8) -> Keyspace {
        Keyspace { n, r: 1, w: 1, ..sample_keyspace(name, 3) }
    }

    fn apply(layout: &Layout, change: Change) -> Layout {
        layout.with_changes(&[change], Vec::new(), None).unwrap()
    }

    fn make_layout(nodes: usize, n: u8) -> Layout {
        let members = sample_members(&vec![1; nodes], 1, 0);
        Layout::genesis("test", members, make_keyspace("default", n)).unwrap()
    }

    #[test]
    fn keyspace_with_fewer_replicas_neither_hides_nor_causes_a_reduction() {
        let first = make_layout(4, 3);
        let up = BTreeSet::from_iter(first.members().iter().map(|member| member.uid));
        let id = first.keyspace("default").unwrap().id();
        let forecast = |before: &Layout, after: &Layout| {
            forecast_live_copies(&History::new(before.clone()), after, &up, &[])
        };

        let second = apply(&first, Change::CreateKeyspace(make_keyspace("cache", 1)));
        let unchanged = LiveCopies { min_now: 3, min: 3, partitions_reduced: 0 };
        assert_eq!(forecast(&first, &second), [(id, unchanged)].into());

        let third = apply(&second, Change::SetKeyspace(make_keyspace("default", 1)));
        let reduced = LiveCopies { min_now: 3, min: 1, partitions_reduced: third.partitions() };
        assert_eq!(forecast(&second, &third)[&id], reduced);
    }

    #[test]
    fn low_n_is_reported_unless_the_operator_chose_it_freely() {
        let make = |n_origin, n, members| {
            let keyspace = Keyspace { n_origin, ..make_keyspace("default", n) };
            apply(&make_layout(members, n), Change::SetKeyspace(keyspace))
        };
        // Whether the growth is reported, and whether it needs a confirmation.
        let assess = |origin, n, members_before, members| {
            let (before, after) = (make(origin, n, members_before), make(origin, n, members));
            (
                !find_outgrown_keyspaces(&after, members_before).is_empty(),
                !find_unconfirmed_keyspaces(&before, &after).is_empty(),
            )
        };
        assert_eq!(assess(NOrigin::Automatic, 1, 1, 2), (true, false));
        assert_eq!(assess(NOrigin::Unconfirmed, 1, 2, 3), (true, true));
        assert_eq!(assess(NOrigin::Unconfirmed, 2, 3, 4), (true, false));
        assert_eq!(assess(NOrigin::Unconfirmed, 3, 3, 4), (false, false));
        assert_eq!(assess(NOrigin::Explicit, 2, 2, 3), (true, false));
        assert_eq!(assess(NOrigin::Explicit, 1, 4, 5), (false, false));
    }
}
