//! Finds the nodes that are unreachable or have not reported, although the failure detector still considers them up.

use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::{Cluster, Node, presence};
use kvd_core::health::suspicion::LinkReports;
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

/// Returns the names of the neighbors in `up` that have sent no recent heartbeat, as after this node
/// has been restarted or paused. They may have lost data or run out of disk space in the meantime.
pub(super) fn list_stale_neighbors(cluster: &Cluster, up: &BTreeSet<Uid>) -> Vec<String> {
    let is_established = |uid| cluster.history.layouts().iter().all(|it| it.member(uid).is_some());
    let stale = cluster.neighbor_peers().filter(|peer| !peer.has_recent_heartbeat());
    let stale = stale.filter(|peer| up.contains(&peer.uid) && is_established(peer.uid));
    stale.map(|peer| cluster.name_of(peer.uid)).collect()
}
