//! The cluster as it is now: every node is asked, where other views tell what was last heard. A node
//! that died counts as up for seconds, and whoever restarts one after the other must not act on that.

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

/// A node answers at once: all it reads of its disk is how much room there is. One that takes longer is not there for requests either.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);

/// The cluster, with what every node that answers says of itself now, and who does not.
pub async fn view(node: &Node, events_since: u64) -> ClusterView {
    let Ok(cluster) = node.cluster() else { return view::cluster_view(node, events_since) };
    let silent = ask_all(&cluster).await;
    let mut view = view::cluster_view(node, events_since);
    view.asked = true;
    for node in &mut view.nodes {
        if let Some(why) = Uid::from_slice(&node.uid).and_then(|uid| silent.get(&uid)) {
            node.silent.clone_from(why);
        }
    }
    view
}

/// Has every other node say how it is, and keeps that as what it last said. Returns who does not
/// answer, and why.
async fn ask_all(cluster: &Cluster) -> BTreeMap<Uid, String> {
    let asked = cluster.peers.values().map(|peer| async { Some((peer.uid, ask(peer).await?)) });
    join_all(asked).await.into_iter().flatten().collect()
}

async fn ask(peer: &Peer) -> Option<String> {
    let until = clock::now() + ANSWER_WITHIN;
    match peer.call(call::Body::Stats(StatsCall {}), 0, until).await {
        Ok(answer::Body::Stats(beat)) => {
            peer.answered(*beat);
            None
        }
        // An older kvd does not know the question. That it says so is what was asked; the rest it
        // told within the last second.
        Ok(_) | Err(CallError::Refused(_)) => None,
        Err(error) => Some(error.text()),
    }
}
