//! Collects the inputs that the health conditions need but a cluster view lacks.

use super::members::list_member_views;
use super::suspects;
use super::view_detail::Detail;
use kvd_cluster::node::{Cluster, Node, SplitPeer};
use kvd_conditions::{Facts, Kind, KindSet, Split, classify_nodes};
use kvd_core::health::availability::NodeStates;
use kvd_core::health::sweep::{compute_keyspace_margins, map_keyspaces};
use kvd_core::id::Uid;
use kvd_core::placement::layout::{Layout, TableKey};
use kvd_runtime::clock;
use proto::v1::{NodeState, NodeView};
use std::collections::{BTreeMap, BTreeSet};

/// Collects the facts for a view of `nodes`. `serving` has the states from which the view's quorum
/// margins were computed.
pub(super) fn collect(
    node: &Node,
    cluster: &Cluster,
    nodes: &[NodeView],
    serving: &NodeStates,
) -> Facts {
    let layout = &cluster.layout;
    Facts {
        members: list_member_kinds(cluster, nodes),
        unrecorded_losses: list_unrecorded_losses(cluster),
        is_availability_unknown: is_availability_unknown(cluster, nodes, serving),
        lacks_majority: !cluster.is_majority_reachable(),
        needs_full_nodes: !serving.full.is_empty()
            && !can_keep_replica_counts(layout, &serving.full),
        is_rereplication_off: cluster.history.is_ordered() && layout.out_after_ms().is_none(),
        full_keyspaces: list_full_keyspaces(node, cluster),
        removed_by: list_removers(node, cluster),
        split: describe_split(node, cluster),
    }
}

/// Returns the kinds of conditions that apply to each member, without evaluating any partitions.
pub(super) fn classify_members(node: &Node, cluster: &Cluster) -> BTreeMap<Uid, KindSet> {
    let nodes = list_member_views(node, cluster, Detail::Status);
    let members = list_member_kinds(cluster, &nodes);
    let (unrecorded_losses, split) =
        (list_unrecorded_losses(cluster), describe_split(node, cluster));
    let facts = Facts { members, unrecorded_losses, split, ..Facts::default() };
    let kinds = classify_nodes(&nodes, &facts, clock::now_ms());
    let members = nodes.iter().zip(kinds);
    members.filter_map(|(view, kinds)| Some((Uid::from_slice(&view.uid)?, kinds))).collect()
}

fn list_member_kinds(cluster: &Cluster, nodes: &[NodeView]) -> BTreeMap<Vec<u8>, KindSet> {
    let list_kinds = |view: &NodeView| {
        let peer = cluster.peers.get(&Uid::from_slice(&view.uid)?)?;
        let status = peer.status();
        let mut kinds = KindSet::from_flags([
            (Kind::CrashLoop, status.is_crash_looping),
            (Kind::DiskFull, status.is_disk_full),
            (Kind::NodeRecovering, status.has_lost_data),
            (Kind::DataFileDeleted, status.uses_deleted_file),
            (Kind::KeysLost, status.has_lost_keys),
            (Kind::KeysMayBeMissing, status.has_unrecovered_damage),
            (Kind::ClockSkew, status.is_clock_skewed),
            (Kind::NodeStateUnknown, suspects::is_stale(cluster, peer)),
        ]);
        if view.stats.is_none() {
            kinds = kinds.union(KindSet::from_gossip(status.conditions));
            if status.has_link_faults && status.sickness.is_none() {
                kinds.insert(Kind::LinkFault);
            }
        }
        (!kinds.is_empty()).then(|| (view.uid.to_vec(), kinds))
    };
    nodes.iter().filter_map(list_kinds).collect()
}

fn list_unrecorded_losses(cluster: &Cluster) -> BTreeSet<Vec<u8>> {
    let rejected = cluster.peers.values().filter(|peer| peer.has_unrecorded_loss());
    rejected.map(|peer| peer.uid.to_bytes().to_vec()).collect()
}

/// Returns whether some nodes are in an unknown state, and no request would fail if they were healthy.
fn is_availability_unknown(cluster: &Cluster, nodes: &[NodeView], serving: &NodeStates) -> bool {
    let unknown = nodes.iter().filter(|view| view.state() == NodeState::Unknown);
    let unknown = Vec::from_iter(unknown.filter_map(|view| Uid::from_slice(&view.uid)));
    if unknown.is_empty() {
        return false;
    }
    let has_failures = |states: &NodeStates| {
        let history = &cluster.history;
        let margins = map_keyspaces(history, |it| compute_keyspace_margins(history, it, states));
        margins.iter().any(|(_, margins)| margins.gets_fail + margins.puts_fail > 0)
    };
    let mut best_case = serving.clone();
    best_case.up.extend(&unknown);
    best_case.read_eligible.extend(&unknown);
    has_failures(serving) && !has_failures(&best_case)
}

/// Returns whether each keyspace would have at least N nodes left if `removed` were removed.
fn can_keep_replica_counts(layout: &Layout, removed: &BTreeSet<Uid>) -> bool {
    layout.tables().keys().flat_map(TableKey::columns).all(|(region, replicas)| {
        let kept = layout.members().iter().filter(|it| !removed.contains(&it.uid));
        kept.filter(|it| it.region == *region).count() >= replicas.len()
    })
}

pub(super) fn list_full_keyspaces(node: &Node, cluster: &Cluster) -> Vec<String> {
    let keyspaces = cluster.layout.keyspaces().values();
    let full = keyspaces.filter(|keyspace| node.quotas.status(keyspace).is_full);
    full.map(|keyspace| keyspace.name.clone()).collect()
}

/// Returns the members that have removed this node, if they are too few for the node to shut down.
pub(super) fn list_removers(node: &Node, cluster: &Cluster) -> Vec<String> {
    let mut reporters = node.layouts.removed_by();
    reporters.retain(|uid| cluster.peers.contains_key(uid) && !node.is_leaving());
    cluster.names_of(&reporters)
}

/// Returns the members on another branch of the chain.
pub(super) fn find_split_peers(node: &Node, cluster: &Cluster) -> BTreeMap<Uid, SplitPeer> {
    let mut split = node.layouts.split_peers.lock().clone();
    split.retain(|uid, _| cluster.peers.contains_key(uid));
    split
}

fn describe_split(node: &Node, cluster: &Cluster) -> Option<Split> {
    let split = find_split_peers(node, cluster);
    let first = split.keys().next()?;
    let preferred = split.values().find(|peer| peer.is_preferred);
    let is_abandoned = preferred.is_some() || cluster.layout.recovered_at() == 0;
    Some(Split {
        others: cluster.names_of(split.keys()),
        obstacle: preferred.map(|peer| peer.obstacle.to_string()),
        is_abandoned,
        endpoint: if is_abandoned { &node.address } else { &cluster.peers[first].address }.clone(),
    })
}
