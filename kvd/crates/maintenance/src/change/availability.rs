//! Warns about the effects of unavailable nodes on a plan.

use super::resolved::ResolvedChanges;
use kvd_cluster::node::{Cluster, Node, presence};
use kvd_core::health::availability::NodeStates;
use kvd_core::health::summary::format_names;
use kvd_core::health::sweep::compute_keyspace_margins;
use kvd_core::placement::history::History;
use kvd_core::placement::layout::{Keyspace, Layout};

/// Returns warnings if the change that produces `child` cannot be applied yet, cannot complete, or
/// would make requests fail while the nodes are in their current state.
pub(super) fn build_availability_warnings(
    node: &Node,
    cluster: &Cluster,
    intent: &ResolvedChanges,
    child: &Layout,
) -> Vec<String> {
    let mut states =
        presence::classify_members(node, cluster, presence::list_up_members(node, cluster));
    let mut warnings = Vec::new();
    if let Err(error) = cluster.history.check_layout_limit(child) {
        warnings.push(format!("this plan cannot be applied yet because {error}"));
    }
    // A node that has just joined is about to be connected, and a new address reconnects a node.
    let down = cluster.peers.values().filter(|peer| {
        let is_moved = child.member(peer.uid).is_some_and(|it| it.address != peer.address);
        !(states.up.contains(&peer.uid)
            || peer.is_new()
            || is_moved
            || intent.dead.contains(&peer.uid))
    });
    let down: Vec<String> = down.map(|peer| cluster.name_of(peer.uid)).collect();
    let mut truncated = child.truncated().peekable();
    let can_complete = truncated.peek().is_some()
        && truncated.all(|keyspace| cluster.history.is_fenced_by(keyspace, &states.up));
    let effect = match can_complete {
        true => "the disk space is not reclaimed",
        false => "this operation stays pending",
    };
    warnings.extend(format_names(
        &down,
        &format!(" is down, so {effect} until that node returns or is removed"),
        &format!(" are down, so {effect} until those nodes return or are removed"),
    ));
    for joining in child.members().iter().filter(|it| cluster.layout.member(it.uid).is_none()) {
        states.up.insert(joining.uid);
        states.read_eligible.insert(joining.uid);
    }
    warnings.extend(build_quorum_warnings(&cluster.history, child, &states));
    warnings
}

/// Returns a warning for each keyspace in which the new quorum settings make more requests fail.
fn build_quorum_warnings(history: &History, child: &Layout, states: &NodeStates) -> Vec<String> {
    let settled = History::new(child.clone());
    let margins = |history, keyspace| compute_keyspace_margins(history, keyspace, states);
    let quorum = |it: &Keyspace| (it.replication(), it.mode);
    let mut warnings = Vec::new();
    for keyspace in child.keyspaces().values() {
        let current = history.head().keyspace_by_id(keyspace.id());
        let Some(current) = current.filter(|it| quorum(it) != quorum(keyspace)) else { continue };
        let (before, after) = (margins(history, current), margins(&settled, keyspace));
        for (requests, failing_before, failing) in [
            ("reads", before.gets_fail, after.gets_fail),
            ("writes", before.puts_fail, after.puts_fail),
        ] {
            if failing > failing_before * (after.partitions / before.partitions) {
                warnings.push(format!(
                    "{requests} would fail in {failing} of {} partitions of keyspace {}, because \
                     too few replicas are available for the new quorum",
                    after.partitions, keyspace.name
                ));
            }
        }
    }
    warnings
}
