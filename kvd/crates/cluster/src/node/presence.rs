//! Queries for this node's view of which members are up, and for the status that each member last
//! reported.

use super::liveness::state_to_wire;
use super::peer::Peer;
use super::{Cluster, Node};
use kvd_core::health::availability::NodeStates;
use kvd_core::id::Uid;
use kvd_core::membership::liveness::State;
use kvd_core::membership::sickness::Sickness;
use proto::v1::NodeState;
use std::collections::BTreeSet;

/// Returns the liveness state of a member, as this node sees it.
pub fn get_member_state(node: &Node, cluster: &Cluster, uid: Uid) -> NodeState {
    match cluster.peers.get(&uid) {
        _ if uid == node.uid => NodeState::Up,
        Some(_) => state_to_wire(node.liveness.get(uid).state.suspect_as_up()),
        None => NodeState::Unknown,
    }
}

/// Returns the members of the active layouts that this node considers up or suspect.
pub fn list_up_members(node: &Node, cluster: &Cluster) -> BTreeSet<Uid> {
    let is_up = |uid: &Uid| {
        let state = node.liveness.get(*uid).state;
        *uid == node.uid || matches!(state, State::Up | State::Suspect)
    };
    cluster.history.iter_members().map(|member| member.uid).filter(is_up).collect()
}

/// Returns the members that the failure detector has marked as down.
pub fn list_down_members(node: &Node, cluster: &Cluster) -> BTreeSet<Uid> {
    let unusable = cluster.peers.values().filter(|peer| !peer.is_usable()).map(|peer| peer.uid);
    unusable.filter(|uid| node.liveness.get(*uid).state == State::Down).collect()
}

/// Returns the members that this node cannot reach, except those that it is about to connect to.
pub fn list_unreachable_members(node: &Node, cluster: &Cluster) -> BTreeSet<Uid> {
    let unusable = cluster.peers.values().filter(|peer| !peer.is_usable());
    let is_down = |uid| node.liveness.get(uid).state == State::Down;
    unusable.filter(|peer| !peer.is_new() || is_down(peer.uid)).map(|peer| peer.uid).collect()
}

/// Returns the reason why a member is sick, according to its last report.
pub fn get_sickness(node: &Node, cluster: &Cluster, uid: Uid) -> Option<Sickness> {
    match cluster.peers.get(&uid) {
        Some(peer) if peer.vitals.is_sick() => peer.vitals.snapshot().reported.sickness,
        Some(_) => None,
        None => node.vitals.health().sickness.filter(|_| uid == node.uid),
    }
}

/// Groups the nodes in `up` by their last reported status: whether they count toward read quorums,
/// have a full disk, or are drained.
pub fn classify_members(node: &Node, cluster: &Cluster, up: BTreeSet<Uid>) -> NodeStates {
    let select = |own: bool, reported: fn(&Peer) -> bool| {
        let matches_status = |uid: &Uid| cluster.peers.get(uid).map_or(own, |peer| reported(peer));
        up.iter().copied().filter(matches_status).collect()
    };
    let recovery_of = |uid: &Uid| match cluster.peers.get(uid) {
        Some(peer) => peer.recovery(),
        None => node.read_eligibility.recovery().as_deref().cloned(),
    };
    NodeStates {
        recoveries: up.iter().filter_map(|uid| Some((*uid, recovery_of(uid)?))).collect(),
        read_eligible: select(node.read_eligibility.is_eligible(), |peer| !peer.has_lost_data()),
        full: select(node.admission.is_disk_full(), Peer::is_disk_full),
        drained: select(node.admission.is_closed(), Peer::is_draining),
        up,
    }
}
