//! Keeps the layout history consistent across nodes.
//!
//! There is no leader. The node that creates a layout persists it and pushes it to every peer that
//! is up. Every message also carries a digest of its sender's layout history, and nodes with
//! different digests exchange and merge their histories. [`super::propagation`] schedules those
//! exchanges.

use super::{documents, layout_rpc, snapshot};
use crate::node::events::EventCode;
use crate::node::peer::Peer;
use crate::node::{Cluster, Node};
use crate::store_errors::store_error_to_failure;
use futures_util::stream::{self, StreamExt};
use kvd_core::id::{ClusterId, LayoutId, Uid};
use kvd_core::placement::history::History;
use kvd_core::placement::layout::Layout;
use kvd_net::errors::{self, Failure};
use kvd_runtime::task::boxed;
use kvd_runtime::{blocking, clock};
use kvd_storage::StoreError;
use prost::Message;
use proto::v1::Note;
use proto::v1::{LayoutAnswer, LayoutCall, Level};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::MutexGuard;
use tokio::time::Instant;

/// Time limit for a layout exchange with one peer.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(3);

/// Maximum number of concurrent pushes of a new layout in a sparse cluster.
const SPARSE_PUSHES_MAX: usize = 64;

const FACT_CLUSTER: &str = "cluster";
/// Name of the node metadata entry in which older kvd versions stored their only active layout.
const FACT_LAYOUT: &str = "layout";
const FACT_HISTORY: &str = "history";

/// Returns the name of the node metadata entry that stores layout `id`. Each layout has its own
/// entry, so that it is not rewritten whenever the progress of a layout transition changes.
fn layout_entry_name(id: LayoutId) -> String {
    format!("layout {id}")
}

/// Restores the node's persisted cluster state at startup. Does nothing if the node has never
/// joined a cluster.
pub fn restore_cluster_state(node: &Arc<Node>) -> Result<(), String> {
    let read = |name: &str| node.store.node_metadata(name).map_err(|it: StoreError| it.to_string());
    if let Some((id, secret, history)) = decode_cluster_state(read)? {
        snapshot::install(node, id, secret, history);
    }
    Ok(())
}

/// Decodes the cluster's ID, secret and history from the node metadata entries that `fact` returns.
pub fn decode_cluster_state(
    fact: impl Fn(&str) -> Result<Option<Vec<u8>>, String>,
) -> Result<Option<(ClusterId, [u8; 16], History)>, String> {
    let Some(cluster) = fact(FACT_CLUSTER)? else { return Ok(None) };
    let corrupt = |error: String| format!("the stored layout history is corrupt: {error}");
    let history = match (fact(FACT_HISTORY)?, fact(FACT_LAYOUT)?) {
        (Some(history), _) => {
            let stored = |id| {
                let bytes = fact(&layout_entry_name(id)).ok().flatten()?;
                Layout::decode(&bytes).ok().map(Arc::new)
            };
            documents::decode(&history, stored).map_err(corrupt)?
        }
        (None, Some(layout)) => {
            History::new(Layout::decode(&layout).map_err(|error| corrupt(error.to_string()))?)
        }
        (None, None) => return Ok(None),
    };
    let (id, secret) =
        cluster.split_at_checked(16).ok_or("the stored cluster identity is corrupt")?;
    let id = ClusterId::from_slice(id).ok_or("the stored cluster identity is corrupt")?;
    let secret = secret.try_into().map_err(|_| "the stored cluster identity is corrupt")?;
    Ok(Some((id, secret, history)))
}

/// Writes the cluster identity and layouts to disk, then makes them the node's in-memory cluster
/// state.
pub(super) async fn persist_and_install(
    node: &Arc<Node>,
    id: ClusterId,
    secret: [u8; 16],
    history: History,
) -> Result<(), Failure> {
    debug_assert!(node.layouts.changing.try_lock().is_err(), "a concurrent change could be lost");
    let mut cluster = id.to_bytes().to_vec();
    cluster.extend(secret);
    let before = node.cluster().ok();
    // Persist the layouts before the history that refers to them. The cluster identity also
    // precedes the history, which is ignored without it. Only a fork changes the identity.
    // The layouts of a history in transition are known to be stored, and are too large to read back.
    let installed =
        before.iter().filter(|it| !it.history.is_settled()).flat_map(|it| it.history.layouts());
    let installed: BTreeSet<LayoutId> = installed.map(|layout| layout.id()).collect();
    for layout in history.layouts() {
        if installed.contains(&layout.id()) {
            continue;
        }
        let name = layout_entry_name(layout.id());
        let existing =
            node.store.node_metadata(&name).map_err(|error| store_error_to_failure(&error))?;
        if existing.is_none() {
            put_metadata(node, &name, node.offload(|| layout.encode())).await?;
        }
    }
    if before.as_ref().is_none_or(|before| before.id != id) {
        put_metadata(node, FACT_CLUSTER, cluster).await?;
    }
    persist_history(node, &history).await?;
    let stays: BTreeSet<LayoutId> = history.layouts().iter().map(|it| it.id()).collect();
    node.offload(|| snapshot::install(node, id, secret, history));
    // Delete obsolete layouts after installing, without awaiting, so that this happens even if the
    // caller is cancelled. Otherwise the next change could assume that a layout about to be deleted
    // is still stored.
    let before = before.iter().flat_map(|cluster| cluster.decided.layouts());
    for gone in before.filter(|layout| !stays.contains(&layout.id())) {
        drop(node.store.put_node_metadata(&layout_entry_name(gone.id()), Vec::new()));
    }
    Ok(())
}

async fn persist_history(node: &Node, history: &History) -> Result<(), Failure> {
    let encoded = node.offload(|| documents::encode(history));
    put_metadata(node, FACT_HISTORY, encoded).await?;
    node.layouts.has_unsaved_progress.store(false, Ordering::Relaxed);
    Ok(())
}

/// Blocks changes to the history, and persists any progress that exists only in memory. A node must
/// do this before it drops a partition, or it could consider itself a replica again after a crash.
pub async fn lock_and_persist(node: &Node) -> Result<MutexGuard<'_, ()>, Failure> {
    let changing = node.layouts.changing.lock().await;
    if node.layouts.has_unsaved_progress.load(Ordering::Relaxed) {
        persist_history(node, &node.cluster()?.decided).await?;
    }
    Ok(changing)
}

pub(super) async fn put_metadata(node: &Node, name: &str, value: Vec<u8>) -> Result<(), Failure> {
    let stored = node.store.put_node_metadata(name, value).await;
    stored
        .map_err(|_| errors::storage_writer_exited())?
        .map_err(|error| store_error_to_failure(&error))
}

/// Exchanges layout histories with a peer, so that both end up with the merged history. Returns
/// whether the exchange succeeded.
#[boxed]
pub async fn exchange_layouts(node: &Arc<Node>, peer: &Peer) -> bool {
    let Ok(cluster) = node.cluster() else { return false };
    let outcome = push_layouts(
        node,
        &cluster,
        peer,
        clock::now() + node.process.scale_timeout(EXCHANGE_TIMEOUT),
    )
    .await;
    if let Err(error) = &outcome {
        tracing::warn!(peer = cluster.name_of(peer.uid), why = error, "failed to exchange layouts");
    }
    outcome.is_ok()
}

/// Runs [`exchange_layouts`] on the node's main runtime. Running it on a low-priority client thread
/// would delay other cluster changes that are waiting for the exchange to finish.
async fn exchange_on_node_runtime(node: &Arc<Node>, peer: &Arc<Peer>) {
    let (this, peer) = (Arc::clone(node), Arc::clone(peer));
    let exchange = node.run(async move { exchange_layouts(&this, &peer).await });
    let _ = exchange.await; // the node may be stopping
}

async fn push_layouts(
    node: &Arc<Node>,
    cluster: &Arc<Cluster>,
    peer: &Peer,
    until: Instant,
) -> Result<(), String> {
    let mut known = guess_known_layouts(cluster, peer);
    // Two attempts suffice: the second includes any layouts that the peer was wrongly assumed to
    // have.
    for _ in 0..2 {
        let response = layout_rpc::send_history(node, cluster, peer, &known, until).await?;
        if let Some(theirs) = response.history {
            merge_history(node, theirs).await.map_err(|failure| failure.what)?;
        }
        if response.is_merged {
            return Ok(());
        }
        known = peer.layouts();
    }
    Err("is still missing layouts after they were sent to it".into())
}

/// Returns the IDs of the layouts that `peer` probably has.
///
/// The layouts seen in the last exchange with the peer may be out of date, because in a large
/// cluster two given nodes rarely exchange histories. The result therefore also includes the peer's
/// most recently reported layout and every layout that precedes it in the local history.
fn guess_known_layouts(cluster: &Cluster, peer: &Peer) -> BTreeSet<LayoutId> {
    let (layouts, reported) = (cluster.decided.layouts(), peer.layout());
    let is_reported = |layout: &Arc<Layout>| {
        reported.as_ref().is_some_and(|it| it.id[..] == layout.id().to_bytes())
    };
    // Every member that was up has acknowledged the oldest layout, even if it never had a link.
    let count =
        layouts.iter().position(is_reported).map_or(cluster.is_sparse.into(), |index| index + 1);
    layouts[..count].iter().map(|layout| layout.id()).chain(peer.layouts()).collect()
}

/// Merges the history that the peer `from` sent, and returns this node's history in response.
#[boxed]
pub async fn handle_layout_call(
    node: &Arc<Node>,
    from: Uid,
    received: LayoutCall,
) -> Result<LayoutAnswer, Failure> {
    layout_rpc::serve_call(node, from, received, |theirs| merge_history(node, theirs)).await
}

async fn merge_history(node: &Arc<Node>, theirs: Arc<History>) -> Result<(), Failure> {
    // Most exchanges contain nothing new, so check before taking the lock.
    let ours = Arc::clone(&node.cluster()?.decided);
    let (base, other) = (Arc::clone(&ours), Arc::clone(&theirs));
    let merge = move || base.merge(&other).map(|merged| (merged != *base).then_some(merged));
    let merged = blocking::spawn(merge).await;
    let merged = merged.map_err(|_| errors::internal_error("failed to merge layout histories"))?;
    let Some(merged) = merged.transpose() else { return Ok(()) };
    let _changing = node.layouts.changing.lock().await;
    let cluster = node.cluster()?;
    match merged {
        Ok(merged) if Arc::ptr_eq(&cluster.decided, &ours) => {
            replace_history(node, &cluster, merged).await
        }
        _ => merge_history_locked(node, &cluster, &theirs).await,
    }
}

pub(super) async fn merge_history_locked(
    node: &Arc<Node>,
    cluster: &Cluster,
    theirs: &History,
) -> Result<(), Failure> {
    let merged = node.offload(|| cluster.decided.merge(theirs));
    let merged = merged.map_err(|error| errors::sender_not_a_member(error.to_string()))?;
    if merged == *cluster.decided {
        return Ok(());
    }
    replace_history(node, cluster, merged).await
}

/// Describes the newest layout. Every node records the change, because the node that made it may be
/// down when an operator looks for it.
fn describe_new_layout(history: &History) -> String {
    const LINES_MAX: usize = 3;
    let Note { lines, by, .. } = Note::decode(history.head().note()).unwrap_or_default();
    let mut text = format!("switched to layout {}", history.head().depth());
    if !lines.is_empty() {
        text += &format!(": {}", lines[..lines.len().min(LINES_MAX)].join(", "));
    }
    if lines.len() > LINES_MAX {
        text += &format!(" and {} more", lines.len() - LINES_MAX);
    }
    if !by.is_empty() {
        text += &format!(" (by {by})");
    }
    text
}

/// Replaces the layout history with `next`, and schedules a push of the new history to the peers.
async fn replace_history(
    node: &Arc<Node>,
    cluster: &Cluster,
    next: History,
) -> Result<(), Failure> {
    let (before, depth) = (cluster.layout.id(), next.head().depth());
    let (was_settled, is_settled) = (cluster.decided.is_settled(), next.is_settled());
    let is_new = next.head().id() != before;
    if cluster.is_sparse && next.adds_only_progress_of_others(&cluster.decided, node.uid) {
        // Otherwise, every node would rewrite its whole history whenever any node made progress.
        node.layouts.has_unsaved_progress.store(true, Ordering::Relaxed);
        node.offload(|| snapshot::install(node, cluster.id, cluster.secret, next));
    } else {
        persist_and_install(node, cluster.id, cluster.secret, next).await?;
    }
    if is_new {
        node.events.add(
            EventCode::LayoutChanged,
            Level::Ok,
            describe_new_layout(&node.cluster()?.decided),
        );
    }
    report_renamed_keyspaces(node, cluster, &*node.cluster()?);
    if !was_settled && is_settled {
        node.events.add(
            EventCode::LayoutSettled,
            Level::Ok,
            format!("layout {depth} is settled: rebalancing is complete"),
        );
    }
    node.layouts.exchange_needed.notify_one();
    Ok(())
}

/// Warns about each provisional keyspace that has lost its name to another keyspace.
fn report_renamed_keyspaces(node: &Node, before: &Cluster, after: &Cluster) {
    for id in before.history.undecided().changes.iter().flat_map(|it| &it.created).map(|it| it.id())
    {
        if let [Some(old), Some(new)] = [before, after].map(|it| it.layout.keyspace_by_id(id))
            && old.name != new.name
        {
            let text = format!(
                "provisional keyspace {} was renamed to {}, because another keyspace has its name",
                old.name, new.name
            );
            node.events.add(EventCode::KeyspaceRenamed, Level::Degraded, text);
        }
    }
}

/// Updates and persists the layout history, and schedules a push to the peers. `update` receives
/// the current history and returns `None` to leave it unchanged. Returns whether the history
/// changed.
pub async fn update_history(
    node: &Arc<Node>,
    update: impl FnOnce(&History) -> Result<Option<History>, Failure>,
) -> Result<bool, Failure> {
    let _changing = node.layouts.changing.lock().await;
    let cluster = node.cluster()?;
    match node.offload(|| update(&cluster.decided))? {
        Some(next) if next != *cluster.decided => {
            replace_history(node, &cluster, next).await?;
            Ok(true)
        }
        _ => Ok(false),
    }
}

/// Pushes the layout history to every responsive peer whose history digest differs from this
/// node's, and waits for the pushes to finish. A sparse cluster pushes only to the majority sample,
/// which forms the top of the tree along which updates spread.
#[boxed]
pub async fn push_to_peers(node: &Arc<Node>) {
    let Ok(cluster) = node.cluster() else { return };
    let until = clock::now() + node.process.scale_timeout(EXCHANGE_TIMEOUT);
    let mut behind: Vec<&Arc<Peer>> = match cluster.is_sparse {
        true => cluster.sampled_peers().collect(),
        false => cluster.peers.values().collect(),
    };
    behind.retain(|peer| peer.is_usable() && peer.history_digest() != Some(cluster.digest));
    // Connect to all of them at once, because only the pushes need much memory.
    behind.iter().for_each(|peer| peer.keep_linked_for(EXCHANGE_TIMEOUT));
    let pushes = behind.into_iter().map(|peer| async {
        // Peers are expected to reject a node whose removal has settled.
        if let Err(reason) = push_layouts(node, &cluster, peer, until).await
            && cluster.decided.region_of(node.uid).is_some()
        {
            tracing::warn!(
                peer = cluster.name_of(peer.uid),
                why = reason,
                "failed to send the new layout to peer"
            );
        }
    });
    let limit = cluster.is_sparse.then_some(SPARSE_PUSHES_MAX);
    stream::iter(Vec::from_iter(pushes)).for_each_concurrent(limit, std::convert::identity).await;
}

/// Exchanges layout histories with a peer that reported a layout mismatch, so that the node with
/// the older layout catches up.
pub async fn catch_up_layouts(node: &Arc<Node>, cluster: &Cluster, peer_uid: Option<Uid>) {
    match peer_uid.and_then(|uid| cluster.peers.get(&uid)) {
        Some(peer) => exchange_on_node_runtime(node, peer).await,
        None => tokio::task::yield_now().await,
    }
}

/// Fetches `layout` from `peer` unless it is already known locally. Returns whether the layout is
/// known afterward.
pub async fn fetch_layout(node: &Arc<Node>, peer: Uid, layout: LayoutId) -> bool {
    let knows =
        |node: &Node| node.cluster().is_ok_and(|cluster| cluster.decided.contains_layout(layout));
    if !knows(node)
        && let Ok(cluster) = node.cluster()
        && let Some(peer) = cluster.peers.get(&peer)
    {
        // Many requests may arrive with the same new layout, and one exchange per peer is enough.
        let _fetching = peer.fetching_layout.lock().await;
        if !knows(node) {
            exchange_on_node_runtime(node, peer).await;
        }
    }
    knows(node)
}

/// Adds the decided layout `child` to the history, unless it is already known. `_changing` proves that
/// the caller has locked the history.
pub(super) async fn append_layout(
    node: &Arc<Node>,
    _changing: &MutexGuard<'_, ()>,
    child: Layout,
) -> Result<(), Failure> {
    let cluster = node.cluster()?;
    if cluster.decided.contains_layout(child.id()) {
        return Ok(());
    }
    node.layouts.set_authored(&child);
    let next = node.offload(|| cluster.decided.with_decided_child(child));
    let next = next.map_err(|error| errors::plan_rejected(error.to_string(), "kvctl ops list"))?;
    replace_history(node, &cluster, next).await
}
