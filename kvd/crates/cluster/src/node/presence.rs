//! Summarizes which members are up, according to this node, and the status that they last reported.

use super::liveness::state_to_wire;
use super::peer::Peer;
use super::{Cluster, Node};
use kvd_core::health::availability::Present;
use kvd_core::id::Uid;
use kvd_core::membership::liveness::State;
use proto::v1::NodeState;
use std::collections::BTreeSet;

/// Returns the liveness state of a member, as this node sees it.
pub fn state_of(node: &Node, cluster: &Cluster, uid: Uid) -> NodeState {
    match cluster.peers.get(&uid) {
        _ if uid == node.uid => NodeState::Up,
        Some(_) => state_to_wire(node.opinions.of(uid).state.settled()),
        None => NodeState::Unknown,
    }
}

/// Returns the members of the active layouts that this node considers up or suspect.
pub fn up(node: &Node, cluster: &Cluster) -> BTreeSet<Uid> {
    let is_up = |uid: &Uid| {
        let state = node.opinions.of(*uid).state;
        *uid == node.uid || matches!(state, State::Up | State::Suspect)
    };
    cluster.history.members().iter().map(|member| member.uid).filter(is_up).collect()
}

/// Classifies the nodes in `up` by their last reported status: read eligibility, full disk and
/// draining.
pub fn present(node: &Node, cluster: &Cluster, up: BTreeSet<Uid>) -> Present {
    let those = |own: bool, said: fn(&Peer) -> bool| {
        let is_so = |uid: &Uid| cluster.peers.get(uid).map_or(own, |peer| said(peer));
        up.iter().copied().filter(is_so).collect()
    };
    Present {
        voting: those(node.vote.is_given(), |peer| !peer.has_lost_data()),
        full: those(node.intake.is_disk_full(), Peer::is_full),
        drained: those(node.intake.is_closed(), Peer::is_draining),
        up,
    }
}
