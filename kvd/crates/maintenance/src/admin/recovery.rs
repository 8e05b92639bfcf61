//! Adds recovery advice for permanent failures to the health summary. A node cannot know whether an
//! outage is permanent, so the advice names the alternative and only previews a plan.

use crate::change::ops::STEP_DECIDE;
use kvd_cluster::node::{Cluster, Node, SplitPeer};
use kvd_core::health::availability::NodeStates;
use kvd_core::health::summary::format_names;
use kvd_core::id::Uid;
use kvd_core::placement::layout::{Layout, TableKey};
use proto::shell::quoted;
use proto::v1::{Level, NodeState, NodeView, OpSummary, Verdict};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of nodes that a suggested command lists.
const NODES_LISTED_MAX: usize = 16;

/// Suggests removing the nodes that are down or full if requests, an operation or a recovery wait for
/// them.
pub(super) fn add_removal_advice(
    mut verdict: Verdict,
    cluster: &Cluster,
    nodes: &[NodeView],
    states: &NodeStates,
    ops: &[OpSummary],
) -> Verdict {
    // A sparse cluster may not know the state of a distant node that is up.
    let is_down = |view: &&NodeView| {
        view.state() == NodeState::Down
            || (view.state() == NodeState::Unknown && !cluster.is_sparse)
    };
    let down = Vec::from_iter(nodes.iter().filter(is_down));
    let mut names = Vec::from_iter(down.iter().map(|view| view.name.clone()));
    proto::natural::sort(&mut names);
    let mut stalls = ops.iter().flat_map(|op| &op.stuck);
    let mut is_blocked = verdict.level() == Level::Critical
        || !cluster.is_majority_reachable()
        || stalls.any(|stall| {
            stall.step == STEP_DECIDE || names.contains(&stall.node) || names.contains(&stall.from)
        });
    for (index, (uid, recovery)) in states.recoveries.iter().enumerate() {
        let awaited = recovery.awaited.iter().filter(|uid| !states.up.contains(uid));
        if let Some(awaited) = format_names(&cluster.names_of(awaited), "", "") {
            if index < 2 {
                let name = cluster.name_of(*uid);
                verdict.headline += &format!(
                    "; {name} needs {awaited} to recover its copies of their shared partitions"
                );
            }
            is_blocked = true;
        }
    }
    let Some(subject) = format_names(&names, "", "").filter(|_| is_blocked) else {
        let is_stalled = ops.iter().any(|op| op.stuck.is_some());
        // A node that is already leaving cannot be removed again.
        let full = states.full.iter().filter(|uid| cluster.layout.member(**uid).is_some());
        let mut recovering = full.clone().filter(|uid| states.recoveries.contains_key(uid));
        let full = cluster.names_of(full.take(NODES_LISTED_MAX));
        if let Some(subject) = format_names(&full, "", "")
            && (is_stalled || verdict.level() == Level::Critical || recovering.next().is_some())
        {
            let removal = match can_keep_replica_counts(&cluster.layout, &states.full) {
                true => "move the data to other nodes",
                false => "add nodes; as a last resort, reduce the replication factor",
            };
            verdict.next = format!(
                "free disk space on {subject}, or {removal}: kvctl nodes remove {} --dry-run",
                full.join(" ")
            );
        } else if is_stalled && let Some(name) = find_node_that_cannot_leave(cluster, states) {
            verdict.next = format!(
                "free disk space on {name}, or stop {name}, then run: kvctl nodes remove {name} --dead --dry-run"
            );
        }
        return verdict;
    };
    let region = &down[0].region;
    let is_region = nodes.iter().all(|view| (view.region == *region) == is_down(&view));
    let command = match names.len() {
        ..=NODES_LISTED_MAX => format!("kvctl nodes remove {}", names.join(" ")),
        _ if is_region => format!("kvctl regions remove {region}"),
        _ => return verdict,
    };
    verdict.next =
        format!("start or reconnect {subject}, or if permanently lost: {command} --dead --dry-run");
    verdict
}

/// Returns the name of a leaving node that has lost data, and has no disk space to recover it. Such a
/// node may be unable to hand off its partitions.
fn find_node_that_cannot_leave(cluster: &Cluster, states: &NodeStates) -> Option<String> {
    let mut leaving = states.full.iter().filter(|uid| cluster.layout.member(**uid).is_none());
    leaving.find(|uid| !states.read_eligible.contains(uid)).map(|uid| cluster.name_of(*uid))
}

/// Returns whether each keyspace would have at least N nodes left if `removed` were removed.
fn can_keep_replica_counts(layout: &Layout, removed: &BTreeSet<Uid>) -> bool {
    layout.tables().keys().flat_map(TableKey::columns).all(|(region, replicas)| {
        let kept = layout.members().iter().filter(|it| !removed.contains(&it.uid));
        kept.filter(|it| it.region == *region).count() >= replicas.len()
    })
}

/// Warns if members have removed this node, but too few of them for the node to shut down.
pub(super) fn add_removal_warning(mut verdict: Verdict, node: &Node, cluster: &Cluster) -> Verdict {
    let mut reporters = node.layouts.removed_by();
    reporters.retain(|uid| cluster.peers.contains_key(uid) && !node.is_leaving());
    if let Some(subject) = format_names(&cluster.names_of(&reporters), " has", " have") {
        verdict.headline += &format!(
            "; {subject} removed this node from the cluster, and will not receive its writes"
        );
        verdict.set_level(Level::Critical);
        verdict.next = "stop this node, and connect to a current member".into();
    }
    verdict
}

/// Returns the members on another branch of the chain.
pub(super) fn find_split_peers(node: &Node, cluster: &Cluster) -> BTreeMap<Uid, SplitPeer> {
    let mut split = node.layouts.split_peers.lock().clone();
    split.retain(|uid, _| cluster.peers.contains_key(uid));
    split
}

/// Reports the members on another branch of the chain, and suggests a backup of the side that should
/// be abandoned.
pub(super) fn add_split_warning(mut verdict: Verdict, node: &Node, cluster: &Cluster) -> Verdict {
    let split = find_split_peers(node, cluster);
    let others: Vec<Uid> = split.keys().copied().collect();
    let Some(subject) = format_names(&cluster.names_of(&others), " is", " are") else {
        return verdict;
    };
    verdict.headline += &format!("; the cluster has split, and {subject} on the other side");
    verdict.set_level(Level::Critical);
    let preferred = split.values().find(|peer| peer.is_preferred);
    if let Some(peer) = preferred {
        verdict.headline += &format!("; {} cannot rejoin because {}", node.name(), peer.obstacle);
    }
    let is_abandoned = preferred.is_some() || cluster.layout.recovered_at() == 0;
    let (side, endpoint) = if is_abandoned {
        ("this", &node.address)
    } else {
        ("the other", &cluster.peers[&others[0]].address)
    };
    verdict.next = format!(
        "back up {side} side, remove its nodes with --dead, and restore the backup: kvctl --endpoint {} backup create split-backup",
        quoted(endpoint)
    );
    verdict
}
