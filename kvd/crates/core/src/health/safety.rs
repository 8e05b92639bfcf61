//! Determines which nodes are safe to stop, how many failures a quorum setting tolerates, and which
//! data would be lost by removing dead nodes. During rebalancing, every active replica set is taken
//! into account.

use crate::health::availability::{
    NodeStates, NodeStatesView, Partition, PartitionView, iter_view_regions,
};
use crate::health::lag::{DataGap, Evidence};
use crate::health::sweep::{map_keyspaces, map_partitions, to_mask};
use crate::id::{KeyspaceId, Uid};
use crate::placement::history::{History, ReplicaConfig};
use crate::placement::layout::{Keyspace, Mode, RegionId};
use proto_base::token::Token;
use std::collections::{BTreeMap, BTreeSet};

/// The effect on availability of stopping one node.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct StopImpact {
    /// The number of partitions that would be below their read or write quorum in at least one
    /// keyspace if the node were stopped. Includes partitions that are already below quorum.
    pub partitions: u32,
    /// The names of the affected keyspaces.
    pub keyspaces: BTreeSet<String>,
    /// Whether nodes on the other side of a network partition may depend on the node.
    pub may_affect_other_side: bool,
}

impl StopImpact {
    /// Returns whether every partition is known to keep its read and write quorums if the node is
    /// stopped.
    pub fn is_safe(&self) -> bool {
        self.partitions == 0 && !self.may_affect_other_side
    }
}

/// The partitions that are below their read or write quorum, and the names of the affected
/// keyspaces.
type PartitionsBelowQuorum = (BTreeSet<u32>, BTreeSet<String>);

fn record_below_quorum(below: &mut PartitionsBelowQuorum, partition: u32, keyspace: &Keyspace) {
    below.0.insert(partition);
    if !below.1.contains(&keyspace.name) {
        below.1.insert(keyspace.name.clone());
    }
}

/// Returns the states after the drained nodes have stopped, which they may do at any moment.
fn stop_drained_nodes(node_states: &NodeStates) -> NodeStates {
    NodeStates { up: &node_states.up - &node_states.drained, ..node_states.clone() }
}

/// Computes the availability impact of stopping each live node, one node at a time. Fallback nodes
/// are not counted, because hinted writes do not make it safe to stop a replica. Drained nodes count
/// as stopped.
pub fn compute_stop_impact_by_node(
    history: &History,
    node_states: &NodeStates,
) -> BTreeMap<Uid, StopImpact> {
    let left = stop_drained_nodes(node_states);
    let nodes = NodeStatesView::new(&left);
    // Partitions that are already below quorum, by region. `None` stands for global keyspaces.
    let mut already_below = BTreeMap::<Option<&RegionId>, PartitionsBelowQuorum>::new();
    let mut by_node = BTreeMap::<Uid, PartitionsBelowQuorum>::new();
    for keyspace in history.serving().keyspaces().values() {
        let risks = map_partitions(history, keyspace, &left, |partition, nodes| {
            let views = partition.views();
            let below = to_mask(views.iter().map(|view| view.is_below_quorum(nodes)));
            (below, views.iter().any(|view| !find_critical_replicas(view, nodes).is_empty()))
        });
        let risks = (0_u32..).zip(risks).filter(|(_, risk)| *risk != (0, false));
        for (at, (below, has_critical_replica)) in risks {
            for (view, region) in iter_view_regions(keyspace).enumerate() {
                if (below >> view) & 1 == 1 {
                    record_below_quorum(already_below.entry(region).or_default(), at, keyspace);
                }
            }
            if has_critical_replica {
                let partition = Partition::new(history, keyspace, at);
                let views = partition.views().iter();
                for uid in views.flat_map(|view| find_critical_replicas(view, &nodes)) {
                    record_below_quorum(by_node.entry(uid).or_default(), at, keyspace);
                }
            }
        }
    }
    let global = already_below.remove(&None).unwrap_or_default();
    for regional in already_below.values_mut() {
        regional.0.extend(&global.0);
        regional.1.extend(global.1.iter().cloned());
    }
    let safety = |uid: &Uid| {
        let (own, mut keyspaces) = by_node.remove(uid).unwrap_or_default();
        let shared = already_below.get(&history.region_of(*uid)).unwrap_or(&global);
        let partitions = shared.0.len() + own.difference(&shared.0).count();
        keyspaces.extend(shared.1.iter().cloned());
        (*uid, StopImpact { partitions: partitions as u32, keyspaces, ..StopImpact::default() })
    };
    node_states.up.iter().map(safety).collect()
}

/// Computes the impact of stopping several nodes at the same time. Partitions that none of them replicates are
/// ignored, even if they are already below quorum. Drained nodes count as stopped.
pub fn compute_joint_stop_impact(
    history: &History,
    node_states: &NodeStates,
    stopped: &BTreeSet<Uid>,
) -> StopImpact {
    let mut left = stop_drained_nodes(node_states);
    left.up.retain(|uid| !stopped.contains(uid));
    let nodes = NodeStatesView::new(&left);
    let is_affected = |view: &PartitionView<'_>| {
        view.is_below_quorum(&nodes)
            && view
                .primaries()
                .iter()
                .any(|uid| stopped.contains(uid) && node_states.up.contains(uid))
    };
    let mut below = PartitionsBelowQuorum::default();
    for keyspace in history.serving().keyspaces().values() {
        let candidates = map_partitions(history, keyspace, &left, |partition, nodes| {
            partition.views().iter().any(|view| view.is_below_quorum(nodes))
        });
        for (at, is_candidate) in (0..).zip(candidates) {
            if is_candidate && Partition::new(history, keyspace, at).views().iter().any(is_affected)
            {
                record_below_quorum(&mut below, at, keyspace);
            }
        }
    }
    StopImpact { partitions: below.0.len() as u32, keyspaces: below.1, ..StopImpact::default() }
}

/// Returns the largest number of partitions of `keyspace` that would lose their quorum if one more node
/// failed.
pub fn count_partitions_at_worst_failure(
    history: &History,
    keyspace: &Keyspace,
    node_states: &NodeStates,
) -> u32 {
    let list_critical = |partition: &Partition<'_>, nodes: &NodeStatesView<'_>| {
        let views = partition.views().iter();
        BTreeSet::from_iter(views.flat_map(|view| find_critical_replicas(view, nodes)))
    };
    let at_risk = map_partitions(history, keyspace, node_states, |partition, nodes| {
        !list_critical(partition, nodes).is_empty()
    });

    let nodes = NodeStatesView::new(node_states);
    let mut by_node = BTreeMap::<Uid, u32>::new();
    for (index, _) in (0..).zip(at_risk).filter(|(_, is_at_risk)| *is_at_risk) {
        for uid in list_critical(&Partition::new(history, keyspace, index), &nodes) {
            *by_node.entry(uid).or_default() += 1;
        }
    }
    by_node.into_values().max().unwrap_or(0)
}

/// Returns the replicas without which a partition would lose the quorum that it has now.
fn find_critical_replicas(view: &PartitionView<'_>, nodes: &NodeStatesView<'_>) -> Vec<Uid> {
    if view.is_below_quorum(nodes) {
        return Vec::new();
    }
    let replicas = view.primaries().iter().copied();
    replicas.filter(|uid| view.is_below_quorum(&nodes.without(*uid))).collect()
}

/// Returns the keyspaces that would be below quorum for the remaining nodes if `region` were lost.
pub fn find_keyspaces_needing_region(
    history: &History,
    node_states: &NodeStates,
    region: &RegionId,
) -> Vec<String> {
    let mut left = node_states.clone();
    left.up.retain(|uid| history.region_of(*uid) != Some(region));
    let is_below_quorum = |keyspace: &Keyspace| {
        // A keyspace that is moving out of the region still needs it.
        let mut versions =
            history.layouts().iter().filter_map(|it| it.keyspace_by_id(keyspace.id()));
        versions.any(|it| it.is_in_region(region))
            && map_partitions(history, keyspace, &left, |it, nodes| it.is_below_quorum(nodes))
                .contains(&true)
    };
    let keyspaces = map_keyspaces(history, is_below_quorum).into_iter().filter(|it| it.1);
    BTreeSet::from_iter(keyspaces.map(|(keyspace, _)| keyspace.name.clone())).into_iter().collect()
}

/// The availability of a keyspace with given R and W values, under the current node states.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct QuorumAvailability {
    /// The number of partitions in which gets fail.
    pub gets_fail: u32,
    /// The number of partitions in which puts fail.
    pub puts_fail: u32,
    /// The number of additional node failures that can be tolerated before any get fails.
    pub get_fault_tolerance: u8,
    /// The number of additional node failures that can be tolerated before any put fails.
    pub put_fault_tolerance: u8,
}

/// Computes the availability of `keyspace` from its R and W values and the current replica
/// placement. N is taken from the newest layout.
pub fn compute_quorum_availability(
    history: &History,
    keyspace: &Keyspace,
    node_states: &NodeStates,
) -> QuorumAvailability {
    let start = QuorumAvailability {
        get_fault_tolerance: u8::MAX,
        put_fault_tolerance: u8::MAX,
        ..QuorumAvailability::default()
    };
    let partitions = map_partitions(history, keyspace, node_states, |partition, nodes| {
        (partition.availability(nodes), partition.fault_tolerance(nodes))
    });
    partitions.into_iter().fold(start, |all, (service, (gets, puts))| QuorumAvailability {
        gets_fail: all.gets_fail + u32::from(service.gets.fail),
        puts_fail: all.puts_fail + u32::from(service.puts.fail),
        get_fault_tolerance: all.get_fault_tolerance.min(gets),
        put_fault_tolerance: all.put_fault_tolerance.min(puts),
    })
}

/// Returns the number of live, complete replicas of each partition of a keyspace.
pub fn count_live_copies(history: &History, keyspace: &Keyspace, up: &BTreeSet<Uid>) -> Vec<u8> {
    let states = NodeStates { up: up.clone(), ..NodeStates::default() };
    map_partitions(history, keyspace, &states, |partition, _| partition.count_live_copies(up))
}

/// The severity of a partition's state.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum Severity {
    /// All replicas are live.
    Ok,
    /// All requests are served, but with reduced redundancy.
    Degraded,
    /// Some requests fail.
    Critical,
}

/// Returns the severity of each partition of a keyspace. A partition is critical if some requests
/// fail, and degraded if it has fewer than N live replicas.
pub fn classify_partitions(
    history: &History,
    keyspace: &Keyspace,
    states: &NodeStates,
) -> Vec<Severity> {
    map_partitions(history, keyspace, states, |partition, nodes| {
        if partition.availability(nodes).has_failures() {
            Severity::Critical
        } else if partition.count_live_copies(&states.up) < keyspace.n {
            Severity::Degraded
        } else {
            Severity::Ok
        }
    })
}

/// Returns the minimum number of live replicas across all partitions and keyspaces. A replica is
/// live if its node is in `up` and not in `dead`.
pub fn min_live_copies(history: &History, up: &BTreeSet<Uid>, dead: &[Uid]) -> u32 {
    let left = up.iter().copied().filter(|uid| !dead.contains(uid)).collect();
    let keyspaces = history.head().keyspaces().values();
    let least = keyspaces.flat_map(|keyspace| count_live_copies(history, keyspace, &left)).min();
    least.unwrap_or(0).into()
}

/// The data that is lost or at risk if dead nodes are removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DataLoss {
    /// The number of partitions that have no surviving replica.
    pub without_copy: u32,
    /// The number of partitions that may lose acknowledged writes, because the surviving replicas
    /// no longer overlap every write quorum.
    pub below_quorum: u32,
    /// The number of partitions in which every surviving replica is known to lack data that a dead
    /// node had. Partitions counted in `without_copy` or `below_quorum` are excluded.
    pub missing_writes: u32,
}

/// Estimates the data loss caused by removing the nodes in `dead`. `gaps` maps each (surviving
/// node, dead node) pair to evidence that the survivor lacks some of the dead node's data.
///
/// During a layout transition, a partition has several replica sets. The estimate covers every
/// readable set rather than only the oldest, because the nodes in the oldest set may already have
/// dropped their data.
pub fn estimate_data_loss(
    history: &History,
    keyspace: KeyspaceId,
    node_states: &NodeStates,
    dead: &BTreeSet<Uid>,
    gaps: &BTreeMap<(Uid, Uid), DataGap>,
) -> DataLoss {
    let mut loss = DataLoss::default();
    let is_sloppy =
        history.head().keyspace_by_id(keyspace).is_some_and(|it| it.mode == Mode::Sloppy);
    let former_holders =
        Vec::from_iter(history.holders().former_holders().filter(|(uid, _)| dead.contains(uid)));
    for partition in 0..1_u32 << history.partition_bits() {
        // A live node that lost data does not count as a copy until it has recovered the partition.
        let token = Token::range(partition, history.partition_bits()).0;
        let is_lossy = |uid: &Uid| {
            node_states.up.contains(uid) && !node_states.is_read_eligible(*uid, keyspace, token)
        };
        let configs = history.partition_configs(keyspace, partition);
        let mut others: BTreeSet<Uid> = BTreeSet::new();
        // A node that has yet to receive the partition does not count as a copy.
        let is_copy = |uid: &&Uid| {
            configs
                .iter()
                .any(|it: &ReplicaConfig| it.members.contains(uid) && it.has_complete_copy(**uid))
        };
        let (mut is_hit, mut is_thin, mut is_gone) = (false, false, true);
        for config in configs.iter().filter(|config| config.is_readable && !config.is_retired) {
            let is_left =
                |uid: &&Uid| !dead.contains(uid) && !config.lost.contains(uid) && !is_lossy(uid);
            let left = config.members.iter().filter(is_left);
            let copies = left.clone().filter(is_copy);
            // Only the newest readable config counts, because earlier configs are about to close.
            is_gone = !copies.clone().any(|uid| node_states.up.contains(uid));
            others.extend(copies);
            for group in
                config.groups().filter(|it| it.members.iter().any(|uid| dead.contains(uid)))
            {
                is_hit = true;
                is_thin |= group.members.iter().filter(is_left).count() < group.full_sync_quorum();
            }
        }
        let former = former_holders
            .iter()
            .filter(|(_, it)| it.contains(history.partition_bits(), partition));
        let former = Vec::from_iter(former.map(|(uid, _)| **uid));
        // The partition was moved by a majority, which need not have seen a write with a smaller quorum.
        let is_stranded = !former.is_empty()
            && configs.iter().flat_map(ReplicaConfig::groups).any(|group| {
                let write_quorum = usize::from(group.w());
                former.len() >= write_quorum && 2 * write_quorum <= group.members.len()
            });
        // A fallback may hold writes that no replica has.
        let is_ahead = |dead: &Uid| {
            let is_replica = configs.iter().any(|config| config.members.contains(dead));
            let counts =
                |gap: &DataGap| is_replica || (is_sloppy && gap.evidence == Evidence::Hints);
            others.iter().all(|uid| gaps.get(&(*uid, *dead)).is_some_and(counts))
// The replica that replaced a former holder was never compared with it.
|| (former.contains(dead) && others.iter().filter(|uid| !gaps.contains_key(&(**uid, *dead))).count() < 2.min(others.len()))
        };
        match () {
            () if is_hit && is_gone => loss.without_copy += 1,
            () if (is_hit && is_thin) || is_stranded => loss.below_quorum += 1,
            () if !others.is_empty() && dead.iter().any(is_ahead) => loss.missing_writes += 1,
            () => {}
        }
    }
    loss
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::layout::samples::{sample_keyspace, sample_layout, sample_members};
    use crate::placement::layout::{Change, Layout, Member, Mode};
    use crate::placement::region::TableKey;

    fn get_default_keyspace(history: &History) -> Keyspace {
        history.head().keyspace("default").unwrap().clone()
    }

    fn make_all_nodes_up(history: &History) -> NodeStates {
        let up: BTreeSet<Uid> = history.members().iter().map(|member| member.uid).collect();
        NodeStates { read_eligible: up.clone(), up, ..NodeStates::default() }
    }

    fn with_node_down(node_states: &NodeStates, gone: Uid) -> NodeStates {
        let mut left = node_states.clone();
        left.up.remove(&gone);
        left.read_eligible.remove(&gone);
        left
    }

    fn make_history_with_quorum(n: u8, r: u8, w: u8, nodes: usize) -> History {
        let default = Keyspace { n, r, w, mode: Mode::Strict, ..sample_keyspace("default", 3) };
        let members = sample_members(&vec![1; nodes], 1, 0);
        History::new(Layout::genesis("test", members, default).unwrap())
    }

    /// Builds a three-node test cluster with R=W=2, then adds a fourth node that has no data yet.
    fn make_cluster_with_joining_node() -> (History, Member) {
        let first = sample_layout(&[1, 1, 1], 1);
        let mut fourth = sample_members(&[1; 4], 1, 0);
        fourth.retain(|member| first.member(member.uid).is_none());
        let fourth = fourth.remove(0);
        let first = History::new(first);
        let child = first.head().with_changes(&[Change::Add(fourth.clone())], Vec::new(), None);
        (first.with_child(child.unwrap()).unwrap(), fourth)
    }

    #[test]
    fn three_node_cluster_tolerates_stopping_only_one_node() {
        let history = History::new(sample_layout(&[1, 1, 1], 1));
        let all = make_all_nodes_up(&history);
        assert!(compute_stop_impact_by_node(&history, &all).values().all(StopImpact::is_safe));
        let down = *all.up.first().unwrap();
        let two = with_node_down(&all, down);
        let each = compute_stop_impact_by_node(&history, &two);
        assert!(!each.contains_key(&down));
        for safety in each.values() {
            assert_eq!((safety.partitions, safety.keyspaces.len()), (256, 1));
        }
        let one = with_node_down(&two, *two.up.first().unwrap());
        let last = *one.up.first().unwrap();
        assert_eq!(
            compute_stop_impact_by_node(&history, &one)[&last].partitions,
            256,
            "the partitions are already below quorum"
        );
    }

    #[test]
    fn stop_is_unsafe_if_either_quorum_is_lost() {
        // With one of three nodes down, a quorum of 3 already fails, and a quorum of 2 would fail
        // if another node stopped.
        for (r, w) in [(2, 3), (3, 2)] {
            let history = make_history_with_quorum(3, r, w, 3);
            let all = make_all_nodes_up(&history);
            let two = with_node_down(&all, *all.up.first().unwrap());
            for (uid, safety) in compute_stop_impact_by_node(&history, &two) {
                assert_eq!(safety.partitions, 256, "{uid}: R={r} W={w}");
            }
        }
    }

    #[test]
    fn full_or_drained_node_cannot_replace_stopped_node() {
        let history = make_history_with_quorum(3, 2, 2, 3);
        let all = make_all_nodes_up(&history);
        let full = *all.up.first().unwrap();
        let node_states = NodeStates { full: [full].into(), ..all.clone() };
        for (uid, safety) in compute_stop_impact_by_node(&history, &node_states) {
            assert_eq!(safety.is_safe(), uid == full, "{uid}: {safety:?}");
        }
        assert_eq!(
            compute_quorum_availability(&history, &get_default_keyspace(&history), &node_states)
                .put_fault_tolerance,
            0
        );
        // A drained node may stop at any moment, so of two drained nodes, neither is safe to stop.
        for count in [1, 2] {
            let drained: BTreeSet<Uid> = all.up.iter().take(count).copied().collect();
            let node_states = NodeStates { drained: drained.clone(), ..all.clone() };
            let impacts = compute_stop_impact_by_node(&history, &node_states);
            assert_eq!(impacts.len(), 3);
            for (uid, safety) in impacts {
                let alone = BTreeSet::from([uid]);
                assert_eq!(safety.is_safe(), drained == alone, "{uid}: {safety:?}");
                assert_eq!(compute_joint_stop_impact(&history, &node_states, &alone), safety);
            }
        }
    }

    #[test]
    fn fallbacks_serve_requests_but_do_not_make_a_stop_safe() {
        let history = History::new(sample_layout(&[1; 8], 1));
        let (all, sloppy) = (make_all_nodes_up(&history), get_default_keyspace(&history));
        let row: Vec<Uid> =
            history.head().replicas(&TableKey::with_n(3), 0).map(|member| member.uid).collect();
        let one_left = with_node_down(&with_node_down(&all, row[0]), row[1]);
        let now = compute_quorum_availability(&history, &sloppy, &one_left);
        assert_eq!((now.gets_fail, now.puts_fail), (0, 0));
        assert!(
            compute_stop_impact_by_node(&history, &one_left)
                .values()
                .all(|safety| !safety.is_safe())
        );
        let strict = Keyspace { mode: Mode::Strict, ..sloppy };
        assert!(compute_quorum_availability(&history, &strict, &one_left).puts_fail > 0);
    }

    #[test]
    fn node_that_lost_data_does_not_count_toward_read_quorum() {
        let history = History::new(sample_layout(&[1, 1, 1], 1));
        let mut node_states = make_all_nodes_up(&history);
        let ineligible = node_states.read_eligible.pop_first().unwrap();
        let strict = Keyspace { mode: Mode::Strict, ..get_default_keyspace(&history) };
        let asked = compute_quorum_availability(&history, &strict, &node_states);
        assert_eq!((asked.get_fault_tolerance, asked.put_fault_tolerance), (0, 1));
        let sloppy = Keyspace { mode: Mode::Sloppy, ..strict.clone() };
        assert_eq!(
            compute_quorum_availability(&history, &sloppy, &node_states).get_fault_tolerance,
            1
        );
        let history = make_history_with_quorum(3, 2, 2, 3);
        for (uid, safety) in compute_stop_impact_by_node(&history, &node_states) {
            assert_eq!(safety.is_safe(), uid == ineligible, "{uid}");
        }
    }

    #[test]
    fn old_replica_set_is_required_until_closed() {
        let (history, fourth) = make_cluster_with_joining_node();
        let all = make_all_nodes_up(&history);
        let open = history.transitions().partitions_in_transition().len() as u32;
        let old = history.head().members().iter().find(|it| it.uid != fourth.uid).unwrap().uid;
        // With one node of the old set {1,2,3} down, writes need both of the others. The fourth
        // node does not help.
        let three = with_node_down(&all, old);
        let each = compute_stop_impact_by_node(&history, &three);
        for (uid, safety) in &each {
            match *uid == fourth.uid {
                true => assert!(
                    safety.partitions < open,
                    "only partitions whose new set has two of three nodes up should be affected"
                ),
                false => assert!(
                    safety.partitions >= open,
                    "{uid}: {safety:?}, partitions in transition: {open}"
                ),
            }
        }
        assert_eq!(min_live_copies(&history, &three.up, &[]), 2);
        assert_eq!(
            compute_quorum_availability(&history, &get_default_keyspace(&history), &three)
                .put_fault_tolerance,
            0
        );
        let two = min_live_copies(&history, &all.up, &[old]);
        assert_eq!((two, min_live_copies(&history, &all.up, &[fourth.uid])), (2, 3));
    }

    #[test]
    fn partition_is_critical_only_if_requests_fail() {
        let history = make_history_with_quorum(3, 2, 2, 3);
        let strict = Keyspace { mode: Mode::Strict, ..get_default_keyspace(&history) };
        let classify = |states: &NodeStates| {
            BTreeSet::from_iter(classify_partitions(&history, &strict, states))
        };
        let mut states = make_all_nodes_up(&history);
        let all_full = NodeStates { full: states.up.clone(), ..states.clone() };
        assert_eq!(classify(&all_full), [Severity::Critical].into());
        for expected in [Severity::Ok, Severity::Degraded, Severity::Critical] {
            assert_eq!(classify(&states), [expected].into());
            states.up.pop_first();
        }
    }

    #[test]
    fn data_loss_considers_only_readable_replica_sets() {
        let (history, fourth) = make_cluster_with_joining_node();
        let id = get_default_keyspace(&history).id();
        // Complete the transition. With N=3 and W=2, any two replicas together hold every write.
        let mut moved = history.clone();
        for _ in 0..3 {
            for member in moved.members() {
                moved = moved.with_synced(member.uid, &moved.transitions().sync_tasks(member.uid));
                moved = moved.with_closed(member.uid).unwrap_or(moved);
            }
        }
        let all = make_all_nodes_up(&moved);
        let loss_of = |history: &History, dead: &[Uid]| {
            estimate_data_loss(history, id, &all, &dead.iter().copied().collect(), &BTreeMap::new())
        };
        let of_one = DataLoss::default();
        assert_eq!(loss_of(&moved, &[fourth.uid]), of_one);
        let other = moved.head().members().iter().find(|it| it.uid != fourth.uid).unwrap().uid;
        let both = loss_of(&moved, &[fourth.uid, other]);
        let rows = 0..256_u32;
        let has = |uid: Uid, p: u32| {
            moved.head().replicas(&TableKey::with_n(3), p).any(|it| it.uid == uid)
        };
        let shared = rows.filter(|p| has(fourth.uid, *p) && has(other, *p)).count() as u32;
        assert_eq!((both.without_copy, both.below_quorum), (0, shared));
        // Losing the new node before it has received data loses nothing.
        assert_eq!(loss_of(&history, &[fourth.uid]), DataLoss::default());
    }

    #[test]
    fn a_replica_that_has_closed_its_config_is_not_a_surviving_copy() {
        let (mut history, _) = make_cluster_with_joining_node();
        let id = get_default_keyspace(&history).id();
        for member in history.members() {
            history =
                history.with_synced(member.uid, &history.transitions().sync_tasks(member.uid));
        }
        let members = history.members();
        let survivor =
            members.iter().find(|member| history.layouts()[0].member(member.uid).is_some());
        let survivor = survivor.unwrap().uid;
        let history = history.with_closed(survivor).unwrap();
        let dead = members.iter().map(|member| member.uid).filter(|uid| *uid != survivor).collect();

        let all = make_all_nodes_up(&history);
        let loss = estimate_data_loss(&history, id, &all, &dead, &BTreeMap::new());

        let is_moved = |partition: &u32| {
            history.head().replicas(&TableKey::with_n(3), *partition).all(|it| it.uid != survivor)
        };
        let moved = (0..256).filter(is_moved).count() as u32;
        assert!(moved > 0);
        assert_eq!(loss.without_copy, moved);
    }

    #[test]
    fn writes_missing_from_all_survivors_count_as_lost() {
        // With N=2 and W=2, a write is on a single replica only if the request asked for W=1.
        let history = make_history_with_quorum(2, 1, 2, 3);
        let (id, all) = (get_default_keyspace(&history).id(), make_all_nodes_up(&history));
        let [dead, one, other] = [0, 1, 2].map(|at: usize| history.head().members()[at].uid);
        let gap = |by| DataGap { evidence: by, matched_at_ms: Some(7) };
        let ahead = |lacking: &[Uid], by| {
            let gaps = lacking.iter().map(|uid| ((*uid, dead), gap(by))).collect();
            let loss = estimate_data_loss(&history, id, &all, &[dead].into(), &gaps);
            assert_eq!((loss.without_copy, loss.below_quorum), (0, 0));
            loss.missing_writes
        };
        let shared = |with: Uid| {
            let row = |p: &u32| -> Vec<Uid> {
                history.head().replicas(&TableKey::with_n(2), *p).map(|member| member.uid).collect()
            };
            (0..256).filter(|p| row(p).contains(&dead) && row(p).contains(&with)).count() as u32
        };
        assert_eq!(ahead(&[], Evidence::Hints), 0, "the other nodes are not known to lack data");
        assert_eq!(ahead(&[one], Evidence::Divergence), shared(one));
        assert_eq!(ahead(&[one, other], Evidence::NoReport), shared(one) + shared(other));
        // With three copies, one complete surviving replica is enough.
        let three = make_history_with_quorum(3, 2, 2, 3);
        let gaps = [((one, dead), gap(Evidence::Hints))].into();
        assert_eq!(
            estimate_data_loss(&three, id, &all, &[dead].into(), &gaps),
            DataLoss::default()
        );
    }

    #[test]
    fn node_that_lost_data_is_not_a_surviving_copy() {
        let history = make_history_with_quorum(2, 1, 2, 2);
        let mut node_states = make_all_nodes_up(&history);
        let id = get_default_keyspace(&history).id();
        let [dead, lossy] = [0, 1].map(|at: usize| history.head().members()[at].uid);
        let lost = |node_states: &NodeStates| {
            estimate_data_loss(&history, id, node_states, &[dead].into(), &BTreeMap::new())
        };
        assert_eq!(lost(&node_states), DataLoss::default());
        node_states.read_eligible.remove(&lossy);
        assert_eq!(lost(&node_states).without_copy, 256, "the remaining replica may be empty");
    }

    #[test]
    fn worst_partition_determines_fault_tolerance() {
        let history = make_history_with_quorum(3, 2, 3, 6);
        let (strict, all) = (get_default_keyspace(&history), make_all_nodes_up(&history));
        let before = compute_quorum_availability(&history, &strict, &all);
        assert_eq!(
            (before.puts_fail, before.get_fault_tolerance, before.put_fault_tolerance),
            (0, 1, 0)
        );
        let now = compute_quorum_availability(
            &history,
            &strict,
            &with_node_down(&all, *all.up.first().unwrap()),
        );
        assert_eq!((now.gets_fail, now.get_fault_tolerance), (0, 0));
        assert!(
            (100..=160).contains(&now.puts_fail),
            "about half of the partitions should fail: {}",
            now.puts_fail
        );
        let what_if = Keyspace { r: 1, w: 1, ..strict };
        assert_eq!(compute_quorum_availability(&history, &what_if, &all).put_fault_tolerance, 2);
    }
}
