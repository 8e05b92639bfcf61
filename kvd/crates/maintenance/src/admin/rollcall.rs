//! Builds an up-to-date cluster view by polling every node, instead of relying on the last
//! heartbeats. A dead node is still considered up for a few seconds, and a rolling restart must not
//! act on that stale state.

use super::view;
use futures_util::future::join_all;
use kvd_cluster::node::lane::CallError;
use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::{Cluster, Node};
use kvd_core::id::Uid;
use kvd_runtime::clock;
use proto::v1::{ClusterView, StatsCall, answer, call};
use std::collections::BTreeMap;
use std::time::Duration;

/// Timeout for a node's response to a status poll. The only disk access that a poll needs is a
/// free-space query, so a node that exceeds this timeout is assumed to be unable to serve client
/// requests.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// Polls every node and returns a cluster view with fresh statistics. Nodes that do not respond are
/// marked as unresponsive in the view.
pub async fn poll_cluster_view(node: &Node, events_since: u64) -> ClusterView {
    let Ok(cluster) = node.cluster() else { return view::build_cluster_view(node, events_since) };
    let silent = poll_all_peers(&cluster).await;
    let mut view = view::build_cluster_view(node, events_since);
    view.asked = true;
    for node in &mut view.nodes {
        if let Some(reason) = Uid::from_slice(&node.uid).and_then(|uid| silent.get(&uid)) {
            node.silent.clone_from(reason);
        }
    }
    view
}

/// Requests statistics from every peer, and records each response as that peer's latest heartbeat.
/// Returns the error message for each peer that did not respond.
async fn poll_all_peers(cluster: &Cluster) -> BTreeMap<Uid, String> {
    let polls =
        cluster.peers.values().map(|peer| async { Some((peer.uid, poll_peer(peer).await?)) });
    join_all(polls).await.into_iter().flatten().collect()
}

async fn poll_peer(peer: &Peer) -> Option<String> {
    let until = clock::now() + POLL_TIMEOUT;
    match peer.call(call::Body::Stats(StatsCall {}), 0, until).await {
        Ok(answer::Body::Stats(beat)) => {
            peer.record_polled_heartbeat(*beat);
            None
        }
        // An older release rejects this call. The rejection proves that the node is alive, and its
        // last heartbeat is at most a second old.
        Ok(_) | Err(CallError::Refused(_)) => None,
        Err(error) => Some(error.describe()),
    }
}
