//! The shutdown of a node that has been removed from its cluster.

use kvd_cluster::membership::exchange;
use kvd_cluster::node::events::EventCode;
use kvd_cluster::node::{Cluster, Node};
use kvd_runtime::clock;
use proto::v1::Level;
use std::sync::Arc;
use std::time::Duration;

/// How long a leaving node keeps trying to notify the remaining members of its departure. The delay
/// between attempts is `LEAVE_PAUSE`.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(30);
const LEAVE_PAUSE: Duration = Duration::from_millis(50);

/// Returns whether this node's removal is complete, after notifying the remaining members.
pub(super) async fn should_shut_down(node: &Arc<Node>, cluster: &Cluster) -> bool {
    if !is_removed(node, cluster) {
        return false;
    }
    let is_leaving = cluster.layout.member(node.uid).is_none();
    let until = clock::now() + LEAVE_TIMEOUT;
    while is_leaving && clock::now() < until {
        exchange::push_to_peers(node).await;
        let Ok(cluster) = node.cluster() else { break };
        if !is_removed(node, &cluster) {
            return false;
        }
        if is_departure_known(node, &cluster) {
            break;
        }
        tokio::time::sleep(LEAVE_PAUSE).await;
    }
    let text = format!("{} was removed from the cluster and is shutting down", node.name());
    node.events.add(EventCode::Membership, Level::Degraded, text);
    tracing::warn!(
        "this node was removed from cluster {} and is shutting down; it needs a new, empty data \
         directory to rejoin",
        cluster.layout.cluster_name()
    );
    true
}

fn is_removed(node: &Node, cluster: &Cluster) -> bool {
    (cluster.history.is_settled() && cluster.layout.member(node.uid).is_none())
        || cluster.history.topology().is_removal_confirmed(node.uid, &node.layouts.removed_by())
}

/// Returns whether every connected member, and at least one member, knows that the removal is complete.
/// Until then, a member could wait for this node indefinitely, or accept a request to cancel the
/// removal.
fn is_departure_known(node: &Node, cluster: &Cluster) -> bool {
    let rejecting = node.layouts.removed_by();
    let mut others = cluster.linked_peers();
    others.retain(|peer| {
        peer.is_connected()
            && !rejecting.contains(&peer.uid)
            && cluster.layout.member(peer.uid).is_some()
    });
    let is_complete = cluster.history.is_settled() && cluster.layout.member(node.uid).is_none();
    others.iter().all(|peer| is_complete && peer.history_digest() == Some(cluster.digest))
        && !(others.is_empty() && rejecting.is_empty())
}
