//! Decides when, and with which peers, this node exchanges its layout history. See
//! [`kvd_core::membership::overlay`] for the choice of peers.

use super::exchange;
use crate::node::peer::Peer;
use crate::node::{Cluster, Node};
use kvd_core::id::Uid;
use kvd_core::membership::overlay;
use kvd_runtime::clock;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Delay before an update is forwarded in a small cluster, so that consecutive updates are sent
/// together.
const SMALL_CLUSTER_DELAY: Duration = Duration::from_millis(20);

/// Delay before an update is forwarded in a large cluster, where many nodes update at once.
const LARGE_CLUSTER_DELAY: Duration = Duration::from_millis(100);

/// Delay before this node exchanges layout histories with a random peer that is not one of its
/// overlay neighbors. The timer restarts after each random exchange and whenever the local history
/// changes.
const RANDOM_EXCHANGE_DELAY: Duration = Duration::from_secs(1);

/// Exchanges layout histories with peers whose history digest differs from this node's. Runs until
/// the node stops.
///
/// A failed exchange needs no retry timer, because the peer's next heartbeat response reports the
/// differing digest again and wakes this loop.
pub async fn run(node: Arc<Node>) {
    let (mut digest, mut quiet_since) = (0, clock::now());
    loop {
        node.layouts.exchange_needed.notified().await;
        let is_small = node.cluster().is_ok_and(|cluster| cluster.is_small());
        let delay = if is_small { SMALL_CLUSTER_DELAY } else { LARGE_CLUSTER_DELAY };
        tokio::time::sleep(node.scale_timeout(delay)).await;
        let Ok(cluster) = node.cluster() else { continue };
        if std::mem::replace(&mut digest, cluster.digest) != cluster.digest {
            quiet_since = clock::now();
        }
        let usable = cluster.peers.values().filter(|peer| peer.is_usable());
        let reachable: Vec<Uid> = usable.clone().map(|peer| peer.uid).collect();
        let neighbors = overlay::neighbors(node.uid, &reachable);
        let diverged = usable.filter(|peer| is_diverged(&cluster, peer));
        let (mut targets, others): (Vec<_>, Vec<_>) =
            diverged.partition(|peer| neighbors.contains(&peer.uid));
        if !others.is_empty() && quiet_since.elapsed() >= node.scale_timeout(RANDOM_EXCHANGE_DELAY)
        {
            quiet_since = clock::now();
            targets.push(others[clock::random_u64() as usize % others.len()]);
        }
        targets.into_iter().for_each(|peer| start_exchange(&node, peer));
    }
}

fn is_diverged(cluster: &Cluster, peer: &Peer) -> bool {
    peer.history_digest() != Some(cluster.digest)
}

/// Starts an exchange with `peer`, unless one is in flight.
fn start_exchange(node: &Arc<Node>, peer: &Arc<Peer>) {
    if peer.exchanging.swap(true, Ordering::Relaxed) {
        return;
    }
    let (this, peer) = (Arc::clone(node), Arc::clone(peer));
    node.spawn(async move {
        if !exchange::exchange_layouts(&this, &peer).await {
            tokio::time::sleep(LARGE_CLUSTER_DELAY).await;
        }
        peer.exchanging.store(false, Ordering::Relaxed);
        // The loop skips a peer during an exchange, so it may have missed an update.
        if this.cluster().is_ok_and(|cluster| is_diverged(&cluster, &peer)) {
            this.layouts.exchange_needed.notify_one();
        }
    });
}
