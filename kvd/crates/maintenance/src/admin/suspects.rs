//! Finds the nodes that are unreachable or have not reported, although the failure detector still considers them up.

use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::{Cluster, Node, presence};
use kvd_core::health::suspicion::{LinkReports, MemberEvidence};
use kvd_core::id::Uid;
use proto::v1::NodeState;
use std::collections::{BTreeMap, BTreeSet};

/// Returns the members that this node considers up although its link to them has failed.
pub(super) fn list_unlinked_members(node: &Node, cluster: &Cluster) -> BTreeSet<Uid> {
    let is_unlinked = |peer: &Peer| {
        peer.has_failed()
            && !peer.is_new()
            && presence::get_member_state(node, cluster, peer.uid) == NodeState::Up
    };
    cluster.linked_peers().iter().filter(|peer| is_unlinked(peer)).map(|peer| peer.uid).collect()
}

/// Returns the suspect members, according to the latest statistics of the reachable peers.
pub(super) fn list_suspects(node: &Node, cluster: &Cluster) -> BTreeSet<Uid> {
    let unlinked = list_unlinked_members(node, cluster);
    if unlinked.is_empty() {
        return unlinked;
    }

    let mut reports =
        BTreeMap::from_iter(unlinked.iter().map(|uid| (*uid, LinkReports::default())));
    let observers = cluster.peers.values().filter(|peer| peer.is_reachable());
    let stats = observers.filter_map(|peer| peer.detailed_stats());
    for opinion in stats.flat_map(|(stats, _)| stats.opinions) {
        let target = Uid::from_slice(&opinion.uid).and_then(|uid| reports.get_mut(&uid));
        let Some(links) = target else { continue };
        links.working += usize::from(opinion.linked);
        links.failed += usize::from(!opinion.linked);
    }

    reports.retain(|_, links| links.is_suspect(cluster.is_sparse));
    reports.into_keys().collect()
}

/// Returns whether the status of a peer that is up is unknown, as after this node has been restarted or
/// paused. The peer may have failed, lost data or run out of disk space in the meantime.
pub(super) fn is_stale(cluster: &Cluster, peer: &Peer) -> bool {
    collect_evidence(cluster, peer).is_stale()
}

fn collect_evidence(cluster: &Cluster, peer: &Peer) -> MemberEvidence {
    if cluster.neighbors.contains(&peer.uid) {
        return MemberEvidence::Neighbor { has_recent_heartbeat: peer.has_recent_heartbeat() };
    }
    let is_connecting = peer.is_new() && !peer.is_connected();
    MemberEvidence::Other { is_suspected: peer.is_suspected(), is_connecting }
}
