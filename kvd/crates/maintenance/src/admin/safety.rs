//! Reports which nodes are safe to stop, and how other quorum settings would affect availability.

use super::facts;
use super::rollcall::{self, PolledFaults};
use crate::change::regions::apply_replica_counts;
use crate::change::replication::quorum_to_wire;
use kvd_cluster::link;
use kvd_cluster::membership::monitor::list_link_faults;
use kvd_cluster::node::wire::{layout_to_ref, mode_from_wire, replica_count_from_wire};
use kvd_cluster::node::{Cluster, Node, presence};
use kvd_conditions::{Kind, KindSet};
use kvd_core::health::availability::NodeStates;
use kvd_core::health::fitness::{Fitness, Reliability};
use kvd_core::health::safety::{StopImpact, compute_quorum_availability};
use kvd_core::id::Uid;
use kvd_core::membership::reservation::find_grantors;
use kvd_core::placement::history::History;
use kvd_core::placement::layout::{Change, Keyspace, Layout};
use kvd_net::errors::{self, Failure};
use kvd_runtime::task::boxed;
use proto::v1::{
    GetSafetyRequest, NodeSafety, QuorumMeaning, SafetyReply, SetKeyspace, StopEffect,
};
use std::collections::{BTreeMap, BTreeSet};

/// The maximum number of nodes with link faults that are polled for a report on all nodes. The
/// others count as stopped.
const FLAGGED_POLLS_MAX: usize = 32;

/// The time that a starting node needs to learn through gossip which members are down. Until then, the
/// members that have not responded to it count as stopped.
const GOSSIP_DELAY_MS: u64 = 10_000;

/// Reports which nodes are safe to stop. If the request names a keyspace, also compares its current
/// and proposed quorum settings.
#[boxed]
pub async fn build_safety_report(
    node: &Node,
    request: &GetSafetyRequest,
) -> Result<SafetyReply, Failure> {
    let cluster = node.cluster()?;
    let (mut stopped, mut absent) = (BTreeSet::new(), Vec::new());
    let to_poll = if request.stop.is_empty() {
        let flagged =
            cluster.peers.values().filter(|peer| peer.is_usable() && peer.has_link_faults());
        node.offload(|| flagged.take(FLAGGED_POLLS_MAX).map(|peer| peer.uid).collect())
    } else {
        stopped = resolve_names(&cluster.history, &request.stop)?;
        let affected = node.offload(|| find_grantors(&cluster.history, &stopped));
        let up = presence::list_up_members(node, &cluster);
        absent.extend(stopped.difference(&up));
        if !absent.is_empty() {
            // The other unreachable members may depend on the named nodes, unless they have stopped.
            let others =
                cluster.peers.keys().filter(|uid| !up.contains(uid) && !stopped.contains(uid));
            absent.extend(others);
        }
        &affected & &up
    };
    let mut polled = rollcall::poll_link_faults(&cluster, &to_poll).await;
    // The last report of a suspect node does not reflect the current state of its links.
    polled.extend(rollcall::poll_suspects(node, &cluster).await.into_iter().map(|uid| (uid, None)));
    let refusing = rollcall::find_refusing_peers(node, &cluster, &absent).await;
    node.offload(|| evaluate(node, &cluster, request, &stopped, &refusing, polled))
}

fn evaluate(
    node: &Node,
    cluster: &Cluster,
    request: &GetSafetyRequest,
    stopped: &BTreeSet<Uid>,
    refusing: &BTreeSet<Uid>,
    mut polled: PolledFaults,
) -> Result<SafetyReply, Failure> {
    let history = &cluster.history;
    let present =
        presence::classify_members(node, cluster, presence::list_up_members(node, cluster));
    // A node with a hung disk is marked down, but it still serves the reads that need it.
    let mut running = present.clone();
    for peer in cluster.peers.values().filter(|peer| peer.is_reachable() && peer.vitals.is_hung()) {
        running.up.insert(peer.uid);
        running.drained.insert(peer.uid);
    }
    let kinds = facts::classify_members(node, cluster);
    let mut fitness = Fitness::new(&running, |uid| {
        match find_stop_effect(&kinds, uid, StopEffect::CountsAsStopped) {
            Some(_) => Reliability::Unreliable,
            None => observe_links(node, cluster, &mut polled, uid),
        }
    });
    fitness.add_unreachable_members(history, |uid| match cluster.peers.get(&uid) {
        // Dashboards poll the report on all nodes, so it must not wait for connection attempts.
        Some(peer) if stopped.is_empty() => link::was_connection_refused(peer),
        _ => refusing.contains(&uid),
    });
    let together = (!stopped.is_empty())
        .then(|| stop_to_wire(&fitness.evaluate_joint_stop(history, stopped), &kinds, stopped));
    let nodes = if together.is_some() {
        Vec::new()
    } else {
        evaluate_each_node(node, cluster, &fitness, &kinds)
    };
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

/// The kinds of conditions that apply to each member.
type MemberKinds = BTreeMap<Uid, KindSet>;

fn find_stop_effect(kinds: &MemberKinds, uid: Uid, effect: StopEffect) -> Option<Kind> {
    kinds.get(&uid)?.find_stop_effect(effect)
}

/// Describes a stop. A condition that requires one of the `stopped` nodes to keep running makes it unsafe.
fn stop_to_wire(impact: &StopImpact, kinds: &MemberKinds, stopped: &BTreeSet<Uid>) -> NodeSafety {
    let blocker =
        stopped.iter().find_map(|uid| find_stop_effect(kinds, *uid, StopEffect::KeepRunning));
    NodeSafety {
        safe: impact.is_safe() && blocker.is_none(),
        partitions: impact.partitions,
        keyspaces: impact.keyspaces.iter().cloned().collect(),
        blocked_by: blocker.map_or("", Kind::code).into(),
        ..NodeSafety::default()
    }
}

/// Returns the faulty links of a node that is up. `polled` has the link faults of the peers that the
/// result must account for. For any other peer without statistics, the link-fault flag in the
/// member directory is used.
fn observe_links(
    node: &Node,
    cluster: &Cluster,
    polled: &mut PolledFaults,
    uid: Uid,
) -> Reliability {
    let faults = match cluster.peers.get(&uid) {
        Some(peer) => polled.remove(&uid).unwrap_or_else(|| {
            let reported = peer.stats().map(|(stats, _)| stats.link_faults);
            let is_known = peer.has_ever_responded() || node.process.uptime_ms() > GOSSIP_DELAY_MS;
            reported.or_else(|| (is_known && !peer.has_link_faults()).then(Vec::new))
        }),
        None => Some(list_link_faults(node, cluster)),
    };
    match faults {
        Some(faults) => Reliability::FaultyLinks(
            faults.iter().filter_map(|fault| Uid::from_slice(&fault.uid)).collect(),
        ),
        None => Reliability::Unreliable,
    }
}

fn evaluate_each_node(
    node: &Node,
    cluster: &Cluster,
    fitness: &Fitness,
    kinds: &MemberKinds,
) -> Vec<NodeSafety> {
    let mut without = fitness.evaluate_each_stop(&cluster.history);
    // Clients treat `down` as permission to stop a node, so it is false if that could break a quorum.
    let down = presence::list_down_members(node, cluster);
    without.retain(|uid, impact| !(down.contains(uid) && impact.is_safe()));
    let members = cluster.history.members();
    let nodes = members.iter().map(|member| match without.get(&member.uid) {
        Some(impact) => NodeSafety {
            node: member.name.clone(),
            ..stop_to_wire(impact, kinds, &[member.uid].into())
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

fn apply_proposed_settings(
    keyspace: &Keyspace,
    request: &GetSafetyRequest,
    layout: &Layout,
) -> Result<Keyspace, Failure> {
    let mode = mode_from_wire(request.mode, keyspace.mode);
    let [r, w] = [request.r, request.w]
        .map(|count| count.map(|count| replica_count_from_wire(Some(count), 0)));
    let mut other = Keyspace { mode, ..keyspace.clone() };
    apply_replica_counts(&mut other, &SetKeyspace { n: request.n, ..Default::default() }, layout)?;
    other.set_quorums(keyspace, r, w);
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
    Ok(quorum_to_wire(keyspace, meaning))
}
