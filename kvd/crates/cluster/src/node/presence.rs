//! Who is up, by this node's opinion, and how they are by their own last words.

use super::liveness::state_to_wire;
use super::peer::Peer;
use super::{Cluster, Node};
use kvd_core::health::availability::Present;
use kvd_core::id::Uid;
use kvd_core::membership::liveness::State;
use proto::v1::NodeState;
use std::collections::BTreeSet;

/// Whether a member is up, as this node sees it.
pub fn state_of(node: &Node, cluster: &Cluster, uid: Uid) -> NodeState {
    match cluster.peers.get(&uid) {
        _ if uid == node.uid => NodeState::Up,
        Some(_) => state_to_wire(node.opinions.of(uid).state.settled()),
        None => NodeState::Unknown,
    }
}

/// Nodes with a part in the cluster that are up, by this node's opinion.
pub fn up(node: &Node, cluster: &Cluster) -> BTreeSet<Uid> {
    let is_up = |uid: &Uid| {
        let state = node.opinions.of(*uid).state;
        *uid == node.uid || matches!(state, State::Up | State::Suspect)
    };
    cluster.history.members().iter().map(|member| member.uid).filter(is_up).collect()
}

/// How nodes that are `up` are, by their own last words.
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
