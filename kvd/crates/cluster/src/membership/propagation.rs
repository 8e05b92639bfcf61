//! Decides when, and with which peers, this node exchanges its layout history. See
//! [`kvd_core::membership::overlay`] for the choice of peers.

use super::exchange;
use crate::node::delta_bases::ExchangeRole;
use crate::node::peer::Peer;
use crate::node::{Cluster, Node};
use kvd_core::membership::overlay;
use kvd_core::placement::history::History;
use kvd_runtime::clock;
use kvd_runtime::task::boxed;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// Delay before an update is forwarded in a small cluster, so that consecutive updates are sent
/// together.
const SMALL_CLUSTER_DELAY: Duration = Duration::from_millis(20);

/// Delay before an update is forwarded in a large cluster, where many nodes update at once.
const LARGE_CLUSTER_DELAY: Duration = Duration::from_millis(100);

/// Delay before this node exchanges layout histories with a random peer that is not one of its
/// overlay neighbors. The timer restarts after each random exchange and whenever the local history
/// changes.
const RANDOM_EXCHANGE_DELAY: Duration = Duration::from_secs(1);

/// The minimum interval at which a sparse cluster forwards rebalancing progress. New layouts are not
/// delayed.
const SPARSE_PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Exchanges layout histories with peers whose history digest differs from this node's. Runs until
/// the node stops.
///
/// A failed exchange needs no retry timer, because the peer's next heartbeat response reports the
/// differing digest again and wakes this loop.
#[boxed]
pub async fn run(node: Arc<Node>) {
    let (mut digest, mut quiet_since) = (0, clock::now());
    let mut last_round: Option<(Instant, Arc<History>)> = None;
    loop {
        node.layouts.exchange_needed.notified().await;
        let is_small = node.cluster().is_ok_and(|cluster| cluster.is_small());
        let delay = if is_small { SMALL_CLUSTER_DELAY } else { LARGE_CLUSTER_DELAY };
        tokio::time::sleep(node.process.scale_timeout(delay)).await;
        let Ok(cluster) = node.cluster() else { continue };
        if std::mem::replace(&mut digest, cluster.digest) != cluster.digest {
            quiet_since = clock::now();
        }
        let is_recent = |(at, history): &(Instant, Arc<History>)| {
            at.elapsed() < node.process.scale_timeout(SPARSE_PROGRESS_INTERVAL)
                && history.has_same_layouts(&cluster.history)
        };
        if cluster.is_sparse && last_round.as_ref().is_some_and(is_recent) {
            node.layouts.exchange_needed.notify_one();
            continue;
        }
        last_round = Some((clock::now(), Arc::clone(&cluster.history)));
        // The nodes of a sparse cluster have different links, but agree on the member directory.
        let is_reachable =
            |peer: &Peer| if cluster.is_sparse { !peer.is_suspected() } else { peer.is_usable() };
        let reachable = cluster.peers.iter().filter(|(_, peer)| is_reachable(peer));
        let neighbors = overlay::neighbors(node.uid, &Vec::from_iter(reachable.map(|it| *it.0)));
        let mut targets = Vec::from_iter(neighbors.iter().map(|uid| &cluster.peers[uid]));
        targets.retain(|peer| peer.is_usable() && is_diverged(&cluster, peer));
        // An exchange updates both nodes, so skip the peers that have just started one themselves.
        if targets.extract_if(.., |peer| has_recent_exchange(&node, &cluster, peer)).count() > 0 {
            node.layouts.exchange_needed.notify_one();
        }
        let mut others = cluster.linked_peers();
        others.retain(|it| {
            it.is_connected() && is_diverged(&cluster, it) && !neighbors.contains(&it.uid)
        });
        // The digests of the other peers are only as recent as their last heartbeat responses.
        let staleness = if cluster.is_sparse { node.heartbeat_interval() } else { Duration::ZERO };
        if !others.is_empty()
            && quiet_since.elapsed()
                >= node.process.scale_timeout(RANDOM_EXCHANGE_DELAY) + staleness
        {
            quiet_since = clock::now();
            targets.push(&others[clock::random_u64() as usize % others.len()]);
        }
        targets.into_iter().for_each(|peer| start_exchange(&node, peer));
    }
}

fn has_recent_exchange(node: &Node, cluster: &Cluster, peer: &Peer) -> bool {
    node.layouts.progress_bases.list(peer.uid).first().is_some_and(|base| {
        base.role == ExchangeRole::Responder
            && base.exchanged_at.elapsed() < node.process.scale_timeout(SPARSE_PROGRESS_INTERVAL)
            && base.history.has_same_layouts(&cluster.history)
    })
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
