//! Builds the part of each member's view that describes its state, as opposed to its share of the data.

use super::suspects;
use super::view_detail::Detail;
use kvd_cluster::membership::levels;
use kvd_cluster::node::liveness::state_to_wire;
use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::wire::{kvd_version, layout_to_ref, sickness_to_wire};
use kvd_cluster::node::{Cluster, Node, presence};
use kvd_core::id::Uid;
use kvd_core::membership::liveness::State;
use kvd_core::membership::sickness::Sickness;
use kvd_core::placement::layout::{Layout, Member};
use kvd_runtime::clock;
use proto::v1::{Membership, NodeState, NodeView};

/// Returns the views of the newest layout's members in slot order, followed by the leaving nodes.
pub(super) fn list_member_views(node: &Node, cluster: &Cluster, detail: Detail) -> Vec<NodeView> {
    let is_named = cluster.history.layouts().iter().any(|layout| layout.uses_regions());
    // A metrics scrape does not poll the peers for the link reports that identify a suspect.
    let suspects = match detail {
        Detail::Status => suspects::list_suspects(node, cluster),
        Detail::Metrics => Default::default(),
    };
    let build_view = |member: Member| {
        let region = if is_named { cluster.layout.region_name(&member.region) } else { "" };
        let base_view = NodeView {
            name: member.name.clone(),
            uid: member.uid.to_bytes().to_vec().into(),
            address: cluster.history.address_of(&member).into(),
            region: region.into(),
            zone: member.zone.clone(),
            weight: member.weight,
            membership: classify_membership(cluster, member.uid).into(),
            sickness: sickness_to_wire(find_sickness(node, cluster, member.uid)).into(),
            ..Default::default()
        };
        let view = match cluster.peers.get(&member.uid) {
            None => build_local_node_view(node, cluster, base_view),
            Some(peer) => build_peer_view(node, cluster, peer, base_view),
        };
        NodeView {
            draining: view.stats.as_ref().map_or(view.draining, |stats| stats.draining),
            suspect: view.state() == NodeState::Up && suspects.contains(&member.uid),
            ..view
        }
    };
    list_members_and_leaving_nodes(cluster).into_iter().map(build_view).collect()
}

/// An unreachable node's last report is outdated, unless it explains a brief outage.
fn find_sickness(node: &Node, cluster: &Cluster, uid: Uid) -> Option<Sickness> {
    presence::get_sickness(node, cluster, uid).filter(|sickness| {
        cluster.peers.get(&uid).is_none_or(|peer| {
            let is_brief = !peer.vitals.snapshot().link.is_down();
            peer.is_reachable() || (is_brief && *sickness <= Sickness::Process)
        })
    })
}

/// Returns the members of the newest layout, followed by the nodes that are still leaving the
/// cluster.
fn list_members_and_leaving_nodes(cluster: &Cluster) -> Vec<Member> {
    let layout = &cluster.layout;
    let leaving = cluster.history.members().into_iter();
    let leaving = leaving.filter(|member| layout.member(member.uid).is_none());
    layout.members().iter().cloned().chain(leaving).collect()
}

fn classify_membership(cluster: &Cluster, uid: Uid) -> Membership {
    let is_in = |layout: &Layout| layout.member(uid).is_some();
    match () {
        () if !is_in(&cluster.layout) => Membership::Leaving,
        () if cluster.history.layouts().iter().all(|layout| is_in(layout)) => Membership::Member,
        () => Membership::Joining,
    }
}

fn build_local_node_view(node: &Node, cluster: &Cluster, base_view: NodeView) -> NodeView {
    NodeView {
        state: NodeState::Up.into(),
        since_ms: node.process.started_at_ms,
        layout: Some(layout_to_ref(&cluster.layout)),
        stats: Some(node.status.collect()),
        stats_at_ms: clock::now_ms(),
        version: kvd_version(),
        protocol_level: node.features.supported.0,
        commit: proto::build::commit().into(),
        ..base_view
    }
}

fn build_peer_view(node: &Node, cluster: &Cluster, peer: &Peer, base_view: NodeView) -> NodeView {
    let health = peer.health();
    let opinion = node.liveness.get(peer.uid);
    let state = match opinion.state.suspect_as_up() {
        // Peers reject the links of a node that has not recorded its data loss.
        State::Down if node.data_loss.unrecorded_report().is_some() => State::Unknown,
        state => state,
    };
    // Nothing refreshes the result of an old poll, so its warnings would otherwise never clear.
    let is_outdated = cluster.is_sparse && state == State::Up && peer.stats().is_none();
    let (beat, stats_at_ms) = health.detailed_beat().filter(|_| !is_outdated).cloned().unzip();
    let why = match (state, opinion.linked) {
        (State::Up, true) => String::new(),
        (State::Up, false) => {
            format!("{} has no connection to it: {}", node.name(), health.unavailable_reason)
        }
        _ if peer.vitals.is_hung() => peer.unavailable_reason(),
        _ => health.unavailable_reason,
    };
    let beat = beat.unwrap_or_default();
    // Except during an upgrade, only the announcements of neighbors are kept up to date.
    let is_current = cluster.neighbors.contains(&peer.uid) || levels::is_negotiating(node);
    let (protocol_level, version, commit) = match node.features.announcement(cluster, peer.uid) {
        _ if !is_current => (beat.protocol_level, beat.version, beat.commit),
        Some(announced) => (announced.level.0, announced.version, announced.commit),
        None => (0, beat.version, beat.commit),
    };
    NodeView {
        state: state_to_wire(state).into(),
        since_ms: opinion.since_ms,
        why,
        layout: health.layout.filter(|_| !is_outdated),
        draining: peer.is_draining(),
        stats: beat.stats,
        stats_at_ms: stats_at_ms.unwrap_or(0),
        latency_us: match peer.latency_us() {
            0 => peer.round_trip().as_micros() as u64,
            of_requests => of_requests,
        },
        version,
        protocol_level,
        commit,
        ..base_view
    }
}
