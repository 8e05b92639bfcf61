//! Builds an up-to-date cluster view by polling nodes, instead of relying on the last
//! heartbeats. A dead node is still considered up for a few seconds, and a rolling restart must not
//! act on that stale state.

use super::page::{Selection, select_nodes};
use super::{suspects, view};
use futures_util::stream::{self, StreamExt};
use kvd_cluster::link;
use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::{Cluster, Node};
use kvd_core::id::Uid;
use kvd_runtime::clock;
use kvd_runtime::task::boxed;
use proto::v1::{ClusterView, LinkFault, NodePage};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Timeout for a node's response to a status poll. The only disk access that a poll needs is a
/// free-space query, so a node that exceeds this timeout is assumed to be unable to serve client
/// requests.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for a poll in a sparse cluster, which may first have to connect to another region. It
/// also limits the total polling time of an ordinary status request.
const SPARSE_POLL_TIMEOUT: Duration = Duration::from_millis(1500);

/// Limit on the total polling time for a fresh page of a sparse cluster. The first responses must
/// still be valid when the last one arrives.
const PAGE_POLLING_MAX: Duration = Duration::from_secs(4);

/// Limit on the total polling time of any request.
const POLLING_MAX: Duration = Duration::from_secs(60);

/// Maximum number of status polls in flight for one request.
const POLLS_MAX: usize = 256;

/// Age up to which polled statistics are reused for an ordinary status request.
const STATS_AGE_MAX: Duration = Duration::from_millis(500);

/// Returns a cluster view with fresh statistics, in which the nodes that do not respond are marked
/// as unresponsive. `page` must have passed [`super::page::check_page`].
#[boxed]
pub async fn poll_cluster_view(
    node: &Node,
    events_since: u64,
    page: Option<&NodePage>,
) -> ClusterView {
    let Ok(cluster) = node.cluster() else { return view::build_cluster_view(node, events_since) };
    let (mut selection, peers) = plan_polls(node, &cluster, page);
    let limit = if cluster.is_sparse && page.is_some() { PAGE_POLLING_MAX } else { POLLING_MAX };
    selection.silent = poll_peers(&cluster, peers, limit).await;
    ClusterView { asked: true, ..view::build_selected_view(node, events_since, &selection) }
}

/// Returns a cluster view with full statistics, polling only the peers that have not sent them
/// recently. `page` must have passed [`super::page::check_page`].
#[boxed]
pub async fn detailed_cluster_view(
    node: &Node,
    events_since: u64,
    page: Option<&NodePage>,
) -> ClusterView {
    let Ok(cluster) = node.cluster() else { return view::build_cluster_view(node, events_since) };
    let (selection, mut peers) = plan_polls(node, &cluster, page);
    if cluster.is_sparse && page.is_none() {
        peers.truncate(POLLS_MAX);
    }
    // Requests in a full mesh poll the same peers, so they wait for each other and share the results.
    let (polling, limit) = match cluster.is_sparse {
        true => (None, SPARSE_POLL_TIMEOUT),
        false => (Some(node.status.lock_peer_poll().await), POLLING_MAX),
    };
    let is_outdated = may_have_outdated_links(node, &cluster);
    peers.retain(|peer| peer.is_usable() && (is_outdated || peer.needs_stats_poll(STATS_AGE_MAX)));
    poll_peers(&cluster, peers, limit).await;
    drop(polling);
    view::build_selected_view(node, events_since, &selection)
}

/// Returns whether the peers' statistics may still report working links to a node that has just died.
fn may_have_outdated_links(node: &Node, cluster: &Cluster) -> bool {
    !cluster.is_sparse && !suspects::list_unlinked_members(node, cluster).is_empty()
}

/// Returns the suspect members. If a link has failed in a full mesh, polls the other peers first.
pub(super) async fn poll_suspects(node: &Node, cluster: &Cluster) -> BTreeSet<Uid> {
    if may_have_outdated_links(node, cluster) {
        let observers = cluster.peers.values().filter(|peer| peer.is_usable());
        poll_peers(cluster, observers.cloned().collect(), POLL_TIMEOUT).await;
    }
    suspects::list_suspects(node, cluster)
}

/// The link faults of some peers, or `None` for a peer that did not report them.
pub(super) type PolledFaults = BTreeMap<Uid, Option<Vec<LinkFault>>>;

/// Returns the link faults of the peers in `uids`, polling those that have no recent statistics.
pub(super) async fn poll_link_faults(cluster: &Cluster, uids: &BTreeSet<Uid>) -> PolledFaults {
    let deadline = clock::now() + POLLING_MAX;
    let poll = |peer: Arc<Peer>| async move {
        if peer.stats().is_none() {
            poll_peer(&peer, deadline.min(clock::now() + SPARSE_POLL_TIMEOUT)).await;
        }
        (peer.uid, peer.stats().map(|(stats, _)| stats.link_faults))
    };
    let polls: Vec<_> =
        uids.iter().filter_map(|uid| cluster.peers.get(uid).cloned()).map(poll).collect();
    stream::iter(polls).buffer_unordered(POLLS_MAX).collect().await
}

/// Returns the peers in `uids` that refuse a new connection. Probes are sent in the order of `uids`
/// until the timeout expires.
pub(super) async fn find_refusing_peers(
    node: &Node,
    cluster: &Cluster,
    uids: &[Uid],
) -> BTreeSet<Uid> {
    let probe = |peer: Arc<Peer>| async move {
        link::is_connection_refused(node, &peer).await.then_some(peer.uid)
    };
    let probes: Vec<_> =
        uids.iter().filter_map(|uid| cluster.peers.get(uid).cloned()).map(probe).collect();
    let results = stream::iter(probes).buffer_unordered(POLLS_MAX);
    let results: Vec<_> =
        results.take_until(tokio::time::sleep(SPARSE_POLL_TIMEOUT)).collect().await;
    results.into_iter().flatten().collect()
}

/// Returns the nodes to list and the peers to poll, starting with the listed ones.
fn plan_polls(
    node: &Node,
    cluster: &Cluster,
    page: Option<&NodePage>,
) -> (Selection, Vec<Arc<Peer>>) {
    let selection = page.map(|page| node.offload(|| select_nodes(node, cluster, page)));
    let selection = selection.unwrap_or_default();
    let Some(listed) = selection.page.as_ref().filter(|_| cluster.is_sparse) else {
        return (selection, cluster.peers.values().cloned().collect());
    };
    let holders: BTreeSet<Uid> = selection.holders.values().flatten().copied().collect();
    let uids = listed.iter().chain(holders.difference(listed));
    let peers = uids.filter_map(|uid| cluster.peers.get(uid).cloned()).collect();
    (selection, peers)
}

/// Requests statistics from `peers`, and records each response as that peer's latest heartbeat.
/// Returns the error message for each peer that did not respond. `limit` bounds the total time.
async fn poll_peers(
    cluster: &Cluster,
    peers: Vec<Arc<Peer>>,
    limit: Duration,
) -> BTreeMap<Uid, String> {
    let timeout = if cluster.is_sparse { SPARSE_POLL_TIMEOUT } else { POLL_TIMEOUT };
    let deadline = clock::now() + limit;
    let poll = |peer: Arc<Peer>| async move {
        Some((peer.uid, poll_peer(&peer, deadline.min(clock::now() + timeout)).await?))
    };
    let polls: Vec<_> = peers.into_iter().map(poll).collect();
    let errors: Vec<_> = stream::iter(polls).buffer_unordered(POLLS_MAX).collect().await;
    errors.into_iter().flatten().collect()
}

async fn poll_peer(peer: &Peer, until: Instant) -> Option<String> {
    if until <= clock::now() {
        return Some("was not polled because the request ran out of time".into());
    }
    peer.poll_stats(until).await.err().map(|error| error.describe())
}
