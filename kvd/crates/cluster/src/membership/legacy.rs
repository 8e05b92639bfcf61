//! Cluster changes below protocol level 10, where a node creates a layout without consensus after
//! polling a majority. From level 10, every function in this module does nothing.

use super::exchange;
use crate::node::peer::Peer;
use crate::node::wire::parse_layout_id;
use crate::node::{Cluster, Node, compute_deadline};
use futures_util::future::join_all;
use kvd_core::id::LayoutId;
use kvd_core::membership::feature::Feature;
use kvd_core::placement::history::{ACTIVE_LAYOUTS_MAX, History, HistoryError};
use kvd_core::placement::layout::Layout;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use proto::v1::call;
use std::sync::Arc;

/// Appends a layout, or returns `None` if the cluster decides its layouts by consensus.
pub(super) async fn try_commit(
    node: &Arc<Node>,
    build_child: &(dyn Fn(&History) -> Result<Layout, Failure> + Sync),
) -> Result<Option<LayoutId>, Failure> {
    // The lock keeps this node from acknowledging the first ordered layout after the check.
    let changing = node.layouts.changing.lock().await;
    let cluster = node.cluster()?;
    if node.has_feature(Feature::OrderedLayouts) || cluster.layout.is_ordered() {
        return Ok(None);
    }
    let child = build_child(&cluster.decided)?;
    let id = child.id();
    exchange::append_layout(node, &changing, child).await.map(|()| Some(id))
}

/// Applies the lower limit of the releases that can track fewer layouts.
pub(super) fn check_layout_limit(
    node: &Node,
    history: &History,
    child: &Layout,
) -> Result<(), HistoryError> {
    let (found, allowed) = (history.layouts().len() + 1, ACTIVE_LAYOUTS_MAX);
    match found > allowed
        && !node.has_feature(Feature::LongHistory)
        && child.differs_only_by_keyspace_list(history.head())
    {
        true => Err(HistoryError::TooMany { found, allowed }),
        false => Ok(()),
    }
}

/// Checks that a majority of nodes are up and have the current layout. Without this check, both
/// sides of a network partition could make conflicting changes. Such changes are merged later, but
/// the result is rarely what the operator intended.
pub async fn require_majority_on_current_layout(
    node: &Node,
    cluster: &Cluster,
) -> Result<(), Failure> {
    if node.has_feature(Feature::OrderedLayouts) {
        return Ok(());
    }
    let ours = cluster.layout.id().to_bytes();
    let mut agreeing = poll_sample(cluster).await;
    agreeing.retain(|peer| peer.layout().is_some_and(|layout| layout.id[..] == ours));
    let Some(minority) = describe_minority(node, cluster, agreeing.len()) else { return Ok(()) };
    let reason = format!("{minority} are up and on layout {}", cluster.layout.depth());
    let advice =
        "connect to a node on the majority side; if no other nodes remain, add --force=minority";
    Err(errors::plan_rejected(reason, advice))
}

/// Checks that a majority of nodes are up, regardless of their layout version. This is sufficient
/// for changes that do not affect existing data and therefore need no plan.
pub async fn require_majority_up(node: &Node) -> Result<(), Failure> {
    if node.has_feature(Feature::OrderedLayouts) {
        return Ok(());
    }
    let cluster = node.cluster()?;
    require_majority(node, &cluster, poll_sample(&cluster).await.len())
}

/// Fetches the layouts of a majority of nodes. A truncation that is based on an outdated layout would
/// repeat the previous truncation, and so keep the data that was written after it.
pub async fn exchange_layouts_with_majority(node: &Arc<Node>) -> Result<(), Failure> {
    if node.has_feature(Feature::OrderedLayouts) {
        return Ok(());
    }
    let cluster = node.cluster()?;
    let mut peers = poll_sample(&cluster).await;
    // The poll of a sparse cluster has just returned the newest layout of each peer.
    let is_known = |peer: &mut &Arc<Peer>| {
        let layout = peer.layout().and_then(|layout| parse_layout_id(&layout.id));
        cluster.is_sparse && layout.is_some_and(|id| cluster.history.contains_layout(id))
    };
    let known = peers.extract_if(.., is_known).count();
    let exchanged =
        join_all(peers.into_iter().map(|peer| exchange::exchange_layouts(node, peer))).await;
    require_majority(
        node,
        &cluster,
        known + exchanged.into_iter().filter(|is_done| *is_done).count(),
    )
}

/// Returns the responsive peers in the majority sample. A sparse cluster has no links to most of
/// them, so they are pinged.
async fn poll_sample(cluster: &Cluster) -> Vec<&Arc<Peer>> {
    let mut polls = Vec::new();
    for peer in cluster.sampled_peers().filter(|peer| peer.is_usable()) {
        let ping = peer.call(
            call::Body::Reports(Default::default()),
            0,
            compute_deadline(clock::now(), 0),
        );
        polls.push(async move { (!cluster.is_sparse || ping.await.is_ok()).then_some(peer) });
    }
    join_all(polls).await.into_iter().flatten().collect()
}

/// Describes how many nodes this node and `peers` sampled peers amount to, unless they are a majority.
fn describe_minority(node: &Node, cluster: &Cluster, peers: usize) -> Option<String> {
    let sample = cluster.history.topology().majority_sample();
    let is_complete = sample.len() == cluster.layout.members().len();
    let count = peers + usize::from(is_complete || sample.iter().any(|it| it.uid == node.uid));
    let noun = if is_complete { "nodes" } else { "sampled nodes" };
    (2 * count <= sample.len()).then(|| format!("only {count} of {} {noun}", sample.len()))
}

fn require_majority(node: &Node, cluster: &Cluster, peers: usize) -> Result<(), Failure> {
    let Some(minority) = describe_minority(node, cluster, peers) else { return Ok(()) };
    let reason = format!("{minority} are reachable from this node");
    Err(errors::plan_rejected(
        reason,
        "connect to a node on the majority side, or retry when more nodes are up",
    ))
}
