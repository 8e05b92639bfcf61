//! Builds an up-to-date cluster view by polling every node, instead of relying on the last
//! heartbeats. A dead node is still considered up for a few seconds, and a rolling restart must not
//! act on that stale state.

use super::view;
use futures_util::stream::{self, StreamExt};
use kvd_cluster::node::Node;
use kvd_cluster::node::lane::CallError;
use kvd_cluster::node::peer::Peer;
use kvd_core::id::Uid;
use kvd_runtime::clock;
use proto::v1::{ClusterView, StatsCall, answer, call};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

/// Timeout for a node's response to a status poll. The only disk access that a poll needs is a
/// free-space query, so a node that exceeds this timeout is assumed to be unable to serve client
/// requests.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum number of status polls in flight for one request.
const POLLS_MAX: usize = 256;

/// Age up to which polled statistics are reused for an ordinary status request.
const STATS_AGE_MAX: Duration = Duration::from_millis(500);

/// Polls every node and returns a cluster view with fresh statistics. Nodes that do not respond are
/// marked as unresponsive in the view.
pub async fn poll_cluster_view(node: &Node, events_since: u64) -> ClusterView {
    let Ok(cluster) = node.cluster() else { return view::build_cluster_view(node, events_since) };
    let silent = poll_peers(cluster.peers.values().cloned().collect()).await;
    let mut view = view::build_cluster_view(node, events_since);
    view.asked = true;
    for node in &mut view.nodes {
        if let Some(reason) = Uid::from_slice(&node.uid).and_then(|uid| silent.get(&uid)) {
            node.silent.clone_from(reason);
        }
    }
    view
}

/// Returns a cluster view with full statistics, polling only the peers that send brief heartbeats.
pub async fn detailed_cluster_view(node: &Node, events_since: u64) -> ClusterView {
    if let Ok(cluster) = node.cluster() {
        let _polling = node.stats_poll.lock().await;
        let usable = cluster.peers.values().filter(|peer| peer.is_usable());
        let stale = usable.filter(|peer| peer.needs_stats_poll(STATS_AGE_MAX));
        poll_peers(stale.cloned().collect()).await;
    }
    view::build_cluster_view(node, events_since)
}

/// Requests statistics from `peers`, and records each response as that peer's latest heartbeat.
/// Returns the error message for each peer that did not respond.
async fn poll_peers(peers: Vec<Arc<Peer>>) -> BTreeMap<Uid, String> {
    let poll = |peer: Arc<Peer>| async move { Some((peer.uid, poll_peer(&peer).await?)) };
    let polls: Vec<_> = peers.into_iter().map(poll).collect();
    let errors: Vec<_> = stream::iter(polls).buffer_unordered(POLLS_MAX).collect().await;
    errors.into_iter().flatten().collect()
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
