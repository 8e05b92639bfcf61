//! Agreeing on the layouts.
//!
//! Nobody leads. A new layout is stored by the node that makes it, pushed to every peer that is
//! up, and pulled by the others: every message tells apart what its sender knows of the layouts, and
//! whoever knows something else exchanges documents with that peer and joins them.

use super::documents::{self, Heard};
use super::witness;
use crate::node::lane::CallError;
use crate::node::peer::Peer;
use crate::node::{Cluster, Node};
use crate::store_errors::store_failure;
use kvd_core::id::{ClusterId, LayoutId, Uid};
use kvd_core::placement::history::{History, HistoryError, OPEN_MAX};
use kvd_core::placement::layout::Layout;
use kvd_core::version::context::Sealer;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_storage::StoreError;
use proto::v1::{LayoutAnswer, LayoutCall, Level, answer, call};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A peer takes and tells layouts within so long.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(3);

const FACT_CLUSTER: &str = "cluster";
/// What a node knew before several layouts could count at once.
const FACT_LAYOUT: &str = "layout";
const FACT_HISTORY: &str = "history";

/// Each layout is stored once, however often what is done for it changes.
fn layout_fact(id: LayoutId) -> String {
    format!("layout {id}")
}

/// So long a change waits for room among the layouts that count, and looks so often.
const ROOM_TIMEOUT: Duration = Duration::from_secs(5);
const ROOM_PAUSE: Duration = Duration::from_millis(50);

/// News for the others is gathered for so long.
const TELL_AFTER: Duration = Duration::from_millis(20);

/// Takes up the cluster this node was in when it stopped, if any.
pub fn resume(node: &Arc<Node>) -> Result<(), String> {
    let fact = |name| node.store.fact(name).map_err(|error: StoreError| error.to_string());
    let Some(cluster) = fact(FACT_CLUSTER)? else { return Ok(()) };
    let damaged = |error: String| format!("the stored layouts are damaged: {error}");
    let history = match (fact(FACT_HISTORY)?, fact(FACT_LAYOUT)?) {
        (Some(history), _) => {
            let stored = |id| {
                let bytes = node.store.fact(&layout_fact(id)).ok().flatten()?;
                Layout::decode(&bytes).ok().map(Arc::new)
            };
            documents::decode(&history, stored).map_err(damaged)?
        }
        (None, Some(layout)) => {
            History::new(Layout::decode(&layout).map_err(|error| damaged(error.to_string()))?)
        }
        (None, None) => return Ok(()),
    };
    let (id, secret) = cluster.split_at_checked(16).ok_or("the stored cluster is damaged")?;
    let id = ClusterId::from_slice(id).ok_or("the stored cluster is damaged")?;
    let secret = secret.try_into().map_err(|_| "the stored cluster is damaged")?;
    let digest = documents::encode(&history).1;
    install(node, id, secret, (history, digest));
    Ok(())
}

/// Replaces the node's cluster. Members that stay where they are keep their links.
fn install(node: &Node, id: ClusterId, secret: [u8; 16], (history, digest): (History, u64)) {
    let before = node.cluster().ok();
    let mut peers = BTreeMap::new();
    for member in history.members().into_iter().filter(|member| member.uid != node.uid) {
        let kept = before.as_ref().and_then(|cluster| cluster.peers.get(&member.uid));
        let kept = kept.filter(|peer| peer.address == member.address).cloned();
        let peer = kept.unwrap_or_else(|| {
            Peer::new(member.uid, member.address, witness::remembered(node, member.uid))
        });
        peers.insert(member.uid, peer);
    }
    let sealer = Sealer::new(id, secret);
    let layout = Arc::clone(history.head());
    let history = Arc::new(history);
    let cluster = Arc::new(Cluster { id, sealer, secret, layout, history, digest, peers });
    node.opinions.take_members(&cluster.peers);
    node.layouts.install(Arc::clone(&cluster));
    node.intake.changed.notify_one();
    let before = before.iter().flat_map(|cluster| cluster.peers.values());
    let stays =
        |peer: &Arc<Peer>| cluster.peers.get(&peer.uid).is_some_and(|now| Arc::ptr_eq(now, peer));
    before.filter(|peer| !stays(peer)).for_each(|peer| peer.retire());
}

/// Stores the cluster and its layouts, then installs them.
pub(super) async fn settle(
    node: &Arc<Node>,
    id: ClusterId,
    secret: [u8; 16],
    history: History,
) -> Result<(), Failure> {
    let mut cluster = id.to_bytes().to_vec();
    cluster.extend(secret);
    let (encoded, digest) = documents::encode(&history);
    let before = node.cluster().ok();
    // The layouts first, then what names them; the cluster before that, and once: what is known of
    // layouts is not taken up without one, and it never changes.
    for layout in history.layouts() {
        let name = layout_fact(layout.id());
        let there = node.store.fact(&name).map_err(|error| store_failure(&error))?;
        if there.is_none() {
            put_fact(node, &name, layout.encode()).await?;
        }
    }
    if before.is_none() {
        put_fact(node, FACT_CLUSTER, cluster).await?;
    }
    put_fact(node, FACT_HISTORY, encoded).await?;
    let stays: BTreeSet<LayoutId> = history.layouts().iter().map(|it| it.id()).collect();
    install(node, id, secret, (history, digest));
    // After it is installed, whoever waits here being cut off or not: else the next to come would
    // take for stored what is about to go. Nobody needs to wait for it.
    let before = before.iter().flat_map(|cluster| cluster.history.layouts());
    for gone in before.filter(|layout| !stays.contains(&layout.id())) {
        drop(node.store.put_fact(&layout_fact(gone.id()), Vec::new()));
    }
    Ok(())
}

async fn put_fact(node: &Node, name: &str, value: Vec<u8>) -> Result<(), Failure> {
    let stored = node.store.put_fact(name, value).await;
    stored.map_err(|_| errors::storage_dropped())?.map_err(|error| store_failure(&error))
}

/// Joins what this node knows with what a peer does: both end with the same.
pub async fn exchange_layouts(node: &Arc<Node>, peer: &Peer) {
    let Ok(cluster) = node.cluster() else { return };
    if let Err(error) = push_layouts(node, &cluster, peer, clock::now() + EXCHANGE_TIMEOUT).await {
        tracing::warn!(peer = cluster.name_of(peer.uid), why = error, "could not exchange layouts");
    }
}

/// The same on the threads of nodes: others wait in line behind it, and not for those of clients.
async fn exchange_for_a_request(node: &Arc<Node>, peer: &Arc<Peer>) {
    let (this, peer) = (Arc::clone(node), Arc::clone(peer));
    let exchange = node.run(async move { exchange_layouts(&this, &peer).await });
    let _ = exchange.await; // the node may be stopping
}

async fn push_layouts(
    node: &Arc<Node>,
    cluster: &Cluster,
    peer: &Peer,
    until: Instant,
) -> Result<(), String> {
    // Twice at most: what it was thought to have and has not is told the second time.
    for _ in 0..2 {
        let history = documents::told(&cluster.history, &peer.layouts());
        let told = history.layouts.iter().chain(history.deltas.iter().map(|it| &it.delta));
        let bytes = told.map(|bytes| bytes.len()).sum();
        let body = call::Body::Layout(LayoutCall { history: Some(history) });
        let answer = peer.call(body, bytes, until).await;
        let (theirs, missing) = match answer.map_err(|error: CallError| error.text())? {
            answer::Body::Layout(LayoutAnswer { history: Some(theirs), missing }) => {
                (theirs, missing)
            }
            _ => return Err("answered something else".into()),
        };
        peer.has_layouts(documents::names(&theirs));
        if let Heard::All(theirs) = documents::heard(&theirs, |id| have(cluster, id))? {
            learn(node, &theirs).await.map_err(|failure| failure.what)?;
        }
        if missing.is_empty() {
            return Ok(());
        }
    }
    Err("lacks layouts that it was told".into())
}

fn have(cluster: &Cluster, id: LayoutId) -> Option<Arc<Layout>> {
    cluster.history.layouts().iter().find(|layout| layout.id() == id).cloned()
}

/// A peer shows what it knows and asks for the same.
pub async fn layout_shown(node: &Arc<Node>, shown: LayoutCall) -> Result<LayoutAnswer, Failure> {
    let (mut theirs, mut missing) = (BTreeSet::new(), Vec::new());
    if let Some(shown) = shown.history {
        let cluster = node.cluster()?;
        theirs = documents::names(&shown);
        let malformed = |why| errors::argument("the layouts are malformed", why);
        match documents::heard(&shown, |id| have(&cluster, id)).map_err(malformed)? {
            Heard::All(shown) => learn(node, &shown).await?,
            Heard::Missing(ids) => missing = ids,
        }
    }
    let ours = documents::told(&node.cluster()?.history, &theirs);
    let missing = missing.into_iter().map(|id| id.to_bytes().to_vec().into());
    Ok(LayoutAnswer { history: Some(ours), missing: missing.collect() })
}

async fn learn(node: &Arc<Node>, theirs: &History) -> Result<(), Failure> {
    // Most that is told is known: nobody need wait in line for that.
    let cluster = node.cluster()?;
    if cluster.history.join(theirs).is_ok_and(|joined| joined == *cluster.history) {
        return Ok(());
    }
    let _changing = node.layouts.changing.lock().await;
    let cluster = node.cluster()?;
    learn_locked(node, &cluster, theirs).await
}

pub(super) async fn learn_locked(
    node: &Arc<Node>,
    cluster: &Cluster,
    theirs: &History,
) -> Result<(), Failure> {
    let joined = cluster.history.join(theirs);
    let joined = joined.map_err(|error| errors::stranger(error.to_string()))?;
    if joined == *cluster.history {
        return Ok(());
    }
    replace(node, cluster, joined).await
}

/// Puts what is now known in the place of what was.
async fn replace(node: &Arc<Node>, cluster: &Cluster, next: History) -> Result<(), Failure> {
    let (before, depth) = (cluster.layout.id(), next.head().depth());
    let (was_settled, is_settled) = (cluster.history.is_settled(), next.is_settled());
    let is_new = next.head().id() != before;
    settle(node, cluster.id, cluster.secret, next).await?;
    if is_new {
        node.events.add(Level::Ok, format!("ring {depth}"));
    }
    if !was_settled && is_settled {
        node.events.add(Level::Ok, format!("ring {depth} is settled: nothing is left to move"));
    }
    node.layouts.untold.notify_one();
    Ok(())
}

/// Changes what this node knows, on its disk too, and has the others told. `grow` is given what is
/// known; `None`: nothing is to change. Says whether anything did.
pub async fn grow(
    node: &Arc<Node>,
    grow: impl FnOnce(&History) -> Result<Option<History>, Failure>,
) -> Result<bool, Failure> {
    let _changing = node.layouts.changing.lock().await;
    let cluster = node.cluster()?;
    match grow(&cluster.history)? {
        Some(next) if next != *cluster.history => {
            replace(node, &cluster, next).await?;
            Ok(true)
        }
        _ => Ok(false),
    }
}

/// Tells every peer that is up what this node knows, and returns once they know it.
pub async fn tell_all(node: &Arc<Node>) {
    let Ok(cluster) = node.cluster() else { return };
    let until = clock::now() + EXCHANGE_TIMEOUT;
    let behind = cluster.peers.values().filter(|peer| peer.is_usable());
    let behind = behind.filter(|peer| peer.history() != Some(cluster.digest));
    let pushes = behind.map(|peer| async {
        if let Err(why) = push_layouts(node, &cluster, peer, until).await {
            tracing::warn!(
                peer = cluster.name_of(peer.uid),
                why,
                "could not be shown the new layout"
            );
        }
    });
    futures_util::future::join_all(pushes).await;
}

/// Tells the others whatever changes here, as long as the node runs.
pub async fn keep_telling(node: Arc<Node>) {
    loop {
        node.layouts.untold.notified().await;
        tokio::time::sleep(TELL_AFTER).await;
        tell_all(&node).await;
    }
}

/// Has this node know what a peer does of the layouts, which said that it knows more. Once in a
/// while it is this node that knows more: then the peer does after this.
pub async fn catch_up(node: &Arc<Node>, cluster: &Cluster, with: Option<Uid>) {
    match with.and_then(|uid| cluster.peers.get(&uid)) {
        Some(peer) => exchange_for_a_request(node, peer).await,
        None => tokio::task::yield_now().await,
    }
}

/// Has this node know a layout that a peer named, if the peer tells it. Says whether it does.
pub async fn learn_of(node: &Arc<Node>, peer: Uid, layout: LayoutId) -> bool {
    let knows = |node: &Node| node.cluster().is_ok_and(|cluster| cluster.history.knows(layout));
    if !knows(node)
        && let Ok(cluster) = node.cluster()
        && let Some(peer) = cluster.peers.get(&peer)
    {
        exchange_for_a_request(node, peer).await;
    }
    knows(node)
}

/// Makes a child of the newest layout, and returns once every peer that is up knows it. `make` is
/// given what is known, and gives the child.
pub async fn commit(
    node: &Arc<Node>,
    make: impl FnOnce(&History) -> Result<Layout, Failure>,
) -> Result<LayoutId, Failure> {
    let mut id = LayoutId(0);
    // Most are settled within a second: whoever makes many waits for that, not for an error.
    let until = clock::now() + ROOM_TIMEOUT;
    while node.cluster()?.history.layouts().len() >= OPEN_MAX && clock::now() < until {
        tokio::time::sleep(ROOM_PAUSE).await;
    }
    grow(node, |history| {
        let child = make(history)?;
        id = child.id();
        let next = history.with_child(child).map_err(|error| match &error {
            HistoryError::Layout(error) => errors::layout_refused(error),
            _ => errors::plan_refused(
                error.to_string(),
                "wait until one of them is done\nkvctl ops list",
            ),
        })?;
        Ok(Some(next))
    })
    .await?;
    tell_all(node).await;
    Ok(id)
}
