//! Reports which nodes are safe to stop, and how other quorum settings would affect availability.

use crate::change::regions::apply_replica_counts;
use kvd_cluster::membership::monitor::list_link_faults;
use kvd_cluster::node::wire::{
    layout_to_ref, mode_from_wire, mode_to_wire, replica_count_from_wire,
};
use kvd_cluster::node::{Cluster, Node, presence};
use kvd_core::health::availability::NodeStates;
use kvd_core::health::safety::{
    compute_joint_stop_impact, compute_quorum_availability, compute_stop_impact_by_node,
    exclude_faulty_links,
};
use kvd_core::id::Uid;
use kvd_core::placement::history::History;
use kvd_core::placement::layout::{Change, Keyspace, Layout};
use kvd_net::errors::{self, Failure};
use proto::v1::{GetSafetyRequest, NodeSafety, QuorumMeaning, SafetyReply, SetKeyspace};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of nodes with faulty links that are evaluated separately, which examines the whole
/// ring each time. The result for the others errs on the side of caution.
const LINK_ENDS_MAX: usize = 8;

/// Reports which nodes are safe to stop. If the request names a keyspace, also compares its current
/// and proposed quorum settings.
pub fn build_safety_report(
    node: &Node,
    request: &GetSafetyRequest,
) -> Result<SafetyReply, Failure> {
    let cluster = node.cluster()?;
    let history = &cluster.history;
    let present =
        presence::classify_members(node, &cluster, presence::list_up_members(node, &cluster));
    let fitness = Fitness::observe(node, &cluster, &present);
    let together = (!request.stop.is_empty())
        .then(|| evaluate_joint_stop(history, &fitness, &request.stop))
        .transpose()?;
    let nodes = if together.is_some() { Vec::new() } else { evaluate_each_node(history, &fitness) };
    let (mut now, mut then) = (None, None);
    if !request.keyspace.is_empty() {
        let keyspace = cluster.keyspace(&request.keyspace)?;
        let other = apply_proposed_settings(keyspace, request, &cluster.layout)?;
        now = Some(evaluate_quorum_settings(history, keyspace, &present)?);
        then = Some(evaluate_quorum_settings(history, &other, &present)?);
    }
    Ok(SafetyReply {
        viewpoint: node.name(),
        layout: Some(layout_to_ref(&cluster.layout)),
        nodes,
        together,
        now,
        then,
        partitions: 1 << history.partition_bits(),
    })
}

/// The nodes that can be relied on to form quorums while another node is stopped.
struct Fitness {
    /// The states of the nodes, in which sick nodes count as drained.
    states: NodeStates,
    faulty_links: BTreeSet<[Uid; 2]>,
}

impl Fitness {
    fn observe(node: &Node, cluster: &Cluster, present: &NodeStates) -> Self {
        let (mut states, mut faulty_links) = (present.clone(), BTreeSet::new());
        for &uid in &present.up {
            states.drained.extend(presence::get_sickness(node, cluster, uid).map(|_| uid));
            let faults = match cluster.peers.get(&uid) {
                Some(peer) => peer.stats().map(|(stats, _)| stats.link_faults).unwrap_or_default(),
                None => list_link_faults(node, cluster),
            };
            let others = faults.iter().filter_map(|fault| Uid::from_slice(&fault.uid));
            faulty_links.extend(others.map(|other| [uid.min(other), uid.max(other)]));
        }
        Self { states, faulty_links }
    }

    fn while_stopping(&self, stopped: &BTreeSet<Uid>) -> NodeStates {
        exclude_faulty_links(&self.states, &self.faulty_links, stopped)
    }
}

fn evaluate_each_node(history: &History, fitness: &Fitness) -> Vec<NodeSafety> {
    let mut without =
        compute_stop_impact_by_node(history, &fitness.while_stopping(&BTreeSet::new()));
    // Stopping one end of a faulty link makes the other end reliable.
    let ends = BTreeSet::from_iter(fitness.faulty_links.iter().flatten().copied());
    for uid in ends.into_iter().take(LINK_ENDS_MAX) {
        let states = fitness.while_stopping(&[uid].into());
        without.extend(compute_stop_impact_by_node(history, &states).remove_entry(&uid));
    }
    let members = history.members();
    let nodes = members.iter().map(|member| match without.get(&member.uid) {
        Some(safety) => NodeSafety {
            node: member.name.clone(),
            safe: safety.is_safe(),
            down: false,
            partitions: safety.partitions,
            keyspaces: safety.keyspaces.iter().cloned().collect(),
        },
        None => NodeSafety { node: member.name.clone(), down: true, ..NodeSafety::default() },
    });
    let mut nodes: Vec<NodeSafety> = nodes.collect();
    nodes.sort_by(|a, b| a.node.cmp(&b.node));
    nodes
}

/// Returns the UIDs of the named members of the active layouts.
pub(super) fn resolve_names(history: &History, names: &[String]) -> Result<BTreeSet<Uid>, Failure> {
    let uids = BTreeMap::from_iter(history.iter_members().map(|it| (&it.name, it.uid)));
    let resolve =
        |name: &String| uids.get(name).copied().ok_or_else(|| errors::node_not_found(name));
    names.iter().map(resolve).collect()
}

fn evaluate_joint_stop(
    history: &History,
    fitness: &Fitness,
    names: &[String],
) -> Result<NodeSafety, Failure> {
    let stopped = resolve_names(history, names)?;
    let impact = compute_joint_stop_impact(history, &fitness.while_stopping(&stopped), &stopped);
    Ok(NodeSafety {
        safe: impact.is_safe(),
        partitions: impact.partitions,
        keyspaces: impact.keyspaces.into_iter().collect(),
        ..NodeSafety::default()
    })
}

fn apply_proposed_settings(
    keyspace: &Keyspace,
    request: &GetSafetyRequest,
    layout: &Layout,
) -> Result<Keyspace, Failure> {
    let mode = mode_from_wire(request.mode, keyspace.mode);
    let [r, w] = [(request.r, keyspace.r), (request.w, keyspace.w)]
        .map(|(requested, now)| replica_count_from_wire(requested, now));
    let mut other = Keyspace { r, w, mode, ..keyspace.clone() };
    apply_replica_counts(&mut other, &SetKeyspace { n: request.n, ..Default::default() }, layout)?;
    other
        .validate()
        .map_err(|error| errors::invalid_argument("invalid quorum settings", error.to_string()))?;
    Ok(other)
}

fn evaluate_quorum_settings(
    history: &History,
    keyspace: &Keyspace,
    present: &NodeStates,
) -> Result<QuorumMeaning, Failure> {
    let head = history.head();
    let is_same_n =
        head.keyspace_by_id(keyspace.id()).is_some_and(|it| it.table() == keyspace.table());
    let meaning = match is_same_n {
        true => compute_quorum_availability(history, keyspace, present),
        // A different N needs a new placement, so plan the layout that it would produce.
        false => {
            let planned =
                head.with_changes(&[Change::SetKeyspace(keyspace.clone())], Vec::new(), None);
            let planned = planned.map_err(|error| {
                errors::invalid_argument("invalid quorum settings", error.to_string())
            })?;
            compute_quorum_availability(&History::new(planned), keyspace, present)
        }
    };
    Ok(QuorumMeaning {
        n: keyspace.quorum_n().into(),
        r: keyspace.r.into(),
        w: keyspace.w.into(),
        mode: mode_to_wire(keyspace.mode).into(),
        gets_fail: meaning.gets_fail,
        puts_fail: meaning.puts_fail,
        gets_survive: meaning.get_fault_tolerance.into(),
        puts_survive: meaning.put_fault_tolerance.into(),
        overlaps: keyspace.has_overlapping_quorums(),
    })
}
