//! Hinted handoff (Dynamo, SOSP'07, section 4.6). Stored hints are delivered when their target node
//! becomes reachable again. The delivery rate adapts to the target's load.

mod discard;

use bytes::Bytes;
use discard::{Discards, Selection};
use kvd_cluster::node::events::EventCode;
use kvd_cluster::node::{Cluster, Node, survey};
use kvd_cluster::observed::vary_limit;
use kvd_cluster::replica::{
    ReplicaTarget, is_layout_error, merge_remote, store_hint_remote, write_to_replicas,
    write_to_replicas_at,
};
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::membership::feature::Feature;
use kvd_core::membership::round_trip::pipeline_depth;
use kvd_core::placement::region::Consistency;
use kvd_core::repair::merkle::Digest;
use kvd_core::version::object::Object;
use kvd_net::errors::{self, Failure};
use kvd_runtime::sync::Mutex;
use kvd_runtime::task::boxed;
use kvd_runtime::{blocking, clock};
use kvd_storage::{HintTotals, record};
use proto::v1::{
    HintAction, HintView, HintsCall, HintsReply, HintsRequest, Level, NodeHints, answer, call,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Interval at which the node checks whether the targets of pending hints are reachable again.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum number of hints sent concurrently to a nearby node. A distant node gets a multiple of
/// this number. This value is also the page size for reading hints from disk.
const WINDOW_MAX: usize = 64;

/// The size of the pending hints, in bytes, above which no further page is read ahead.
const READ_AHEAD_BYTES: usize = 16 * 1024 * 1024;

/// Initial number of hints sent concurrently.
const WINDOW_START: usize = 8;

/// The batch latency above which hint delivery concurrency is halved. Delivery backs off because
/// hints compete with client writes for the target node's disk. Concurrency is also halved if the
/// target reports that it is busy.
const SLOW_BATCH_THRESHOLD: Duration = Duration::from_millis(50);

/// Timeout for delivering a hint. The timeout allows for large values being sent at maximum
/// concurrency.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// The average number of checks between two polls of a target that missed writes and is not a
/// neighbor.
const CHECKS_PER_STATS_POLL: u64 = 30;

/// The interval between scans of the hints for a node that is out but has kept some partitions.
const REDIRECT_INTERVAL: Duration = Duration::from_secs(60);

/// The hinted handoff service of a node.
pub struct HintedHandoff {
    node: Arc<Node>,
    paused: AtomicBool,
    /// The target nodes for which a hint delivery is in progress.
    delivering_to: Mutex<BTreeSet<Uid>>,
    /// The recovering targets that have received their hints, with the times at which they connected.
    awaiting_recovery: Mutex<BTreeMap<Uid, u64>>,
    /// The times of the recent scans of the hints for nodes that are out but have kept partitions.
    last_redirect_at: Mutex<BTreeMap<Uid, Instant>>,
    wakeup: Notify,
    discards: Discards,
    /// The last error from handing off hints while this node is leaving the cluster.
    handoff_error: Mutex<Option<String>>,
}

impl HintedHandoff {
    /// Creates the hinted handoff service for a node.
    pub fn new(node: &Arc<Node>) -> Arc<Self> {
        Arc::new(Self {
            node: Arc::clone(node),
            paused: AtomicBool::new(false),
            delivering_to: Mutex::default(),
            awaiting_recovery: Mutex::default(),
            last_redirect_at: Mutex::default(),
            wakeup: Notify::new(),
            discards: Discards::default(),
            handoff_error: Mutex::default(),
        })
    }

    fn is_paused(&self) -> bool {
        self.paused.load(Ordering::Relaxed)
    }

    /// Delivers hints until the node stops.
    #[boxed]
    pub async fn run(self: Arc<Self>) {
        let node = &self.node;
        loop {
            tokio::select! {
                () = self.wakeup.notified() => {}
                () = clock::sleep_until_tick(POLL_INTERVAL) => {}
            }
            let Ok(cluster) = node.cluster() else { continue };
            self.last_redirect_at.lock().retain(|_, at| at.elapsed() < REDIRECT_INTERVAL);
            self.awaiting_recovery.lock().retain(|target, connected_ms| {
                let peer = cluster.peers.get(target);
                peer.is_some_and(|peer| {
                    peer.has_lost_data() && peer.connected_ms() == *connected_ms
                })
            });
            for (target, totals) in node.store.hint_totals() {
                if totals.overflowed
                    && is_in_sync_since(&cluster, target, node.store.overflowed_at(target))
                {
                    drop(node.store.clear_overflow(target)); // retried on the next check if it fails
                }
                if totals.overflowed && !cluster.neighbors.contains(&target) {
                    poll_occasionally(node, &cluster, target);
                }
                let usable = cluster.peers.get(&target).is_some_and(|peer| peer.accepts_puts());
                let is_member = cluster.peers.contains_key(&target);
                let delivers_directly =
                    usable || (is_member && !is_out_in_all_layouts(&cluster, target));
                let is_delivered = self.awaiting_recovery.lock().contains_key(&target);
                let ready = if delivers_directly {
                    usable && !is_delivered && !self.is_paused()
                } else {
                    !is_member || !self.last_redirect_at.lock().contains_key(&target)
                };
                if ready && self.delivering_to.lock().insert(target) {
                    let (this, cluster) = (Arc::clone(&self), Arc::clone(&cluster));
                    node.spawn(async move {
                        if delivers_directly {
                            this.deliver_pending_hints(&cluster, target).await;
                        } else {
                            this.redirect_to_replicas(&cluster, target).await;
                        }
                        this.delivering_to.lock().remove(&target);
                    });
                }
            }
        }
    }

    /// Delivers the hints for `target` until none remain, a delivery fails or handoff is paused.
    async fn deliver_pending_hints(&self, cluster: &Arc<Cluster>, target: Uid) {
        let node = &self.node;
        let round_trip = cluster.longest_round_trip([&target]);
        let depth = pipeline_depth(round_trip);
        let (mut after, mut window, mut delivered) = (None::<Key>, WINDOW_START * depth, 0_u64);
        let (mut pending, mut is_last_page) = (Vec::<(Key, Object)>::new(), false);
        let mut has_backed_off = false;
        loop {
            let bytes =
                |hints: &[(Key, Object)]| hints.iter().map(|it| it.1.encoded_len()).sum::<usize>();
            while !is_last_page && pending.len() < window && bytes(&pending) < READ_AHEAD_BYTES {
                let page = read_hint_page(node, target, after.take()).await.unwrap_or_default();
                (after, is_last_page) = (page.last().map(|(key, _)| key.clone()), page.is_empty());
                pending.extend(page);
            }
            if pending.is_empty() {
                let recovering = cluster.peers.get(&target).filter(|peer| peer.has_lost_data());
                let connected = recovering.map(|peer| (target, peer.connected_ms()));
                self.awaiting_recovery.lock().extend(connected);
                break;
            }
            let round: Vec<_> = pending.drain(..window.min(pending.len())).collect();
            let started = clock::now();
            let sent =
                round.iter().map(|(key, object)| deliver_hint(node, cluster, target, key, object));
            let accepted = futures_util::future::join_all(sent).await;
            // The time on the network says nothing about the target's load.
            let took = started.elapsed().saturating_sub(round_trip);
            delivered += accepted.iter().filter(|accepted| **accepted).count() as u64;
            if accepted.contains(&false) || self.is_paused() {
                break;
            }
            let busy = cluster.peers.get(&target).is_some_and(|peer| peer.is_busy());
            if busy || took > SLOW_BATCH_THRESHOLD + round_trip {
                (window, has_backed_off) = ((window / 2).max(depth), true);
                // Leave at least half of the target's time to clients.
                tokio::time::sleep(took.max(SLOW_BATCH_THRESHOLD).saturating_sub(round_trip)).await;
            } else {
                // As in TCP slow start, the window doubles until the target first falls behind.
                let increase = if has_backed_off { WINDOW_START * depth } else { window };
                window = (window + increase).min(vary_limit("hint window", WINDOW_MAX, 2) * depth);
            }
        }
        record_delivery_event(node, cluster, target, delivered);
    }

    /// Redirects the hints that are addressed to a node that is removed or out. Each hint is written
    /// to the current replicas of its key. A node that is out remains a replica of the partitions that
    /// cannot move without it, so their hints are kept.
    async fn redirect_to_replicas(&self, cluster: &Arc<Cluster>, target: Uid) {
        let node = &self.node;
        let is_replica = |key: &Key| {
            cluster.layout.member(target).is_some()
                && !cluster.history.is_foreign_key(target, key.keyspace(), key.token())
        };
        let (mut handed, mut has_kept) = (0_u64, cluster.layout.outage(target).has_deferred_moves);
        let mut after = None::<Key>;
        while let Some(page) = read_hint_page(node, target, after.take()).await
            && let Some((last, _)) = page.last()
        {
            after = Some(last.clone());
            for (key, object) in &page {
                if is_replica(key) {
                    has_kept = true;
                    continue;
                }
                let until = clock::now() + DELIVERY_TIMEOUT;
                if write_to_replicas(node, cluster, key, object, until).await.is_err() {
                    continue; // retried on the next scan
                }
                let digest = Digest::from_object(&record::build_stored_key(key), object);
                let dropped = node.store.drop_hint(target, key.clone(), Some(digest)).await;
                handed += u64::from(matches!(dropped, Ok(Ok(()))));
            }
            if self.is_paused() {
                break;
            }
        }
        if has_kept {
            self.last_redirect_at.lock().insert(target, clock::now());
        } else {
            let _ = node.store.clear_overflow(target).await; // retried on the next check if it fails
        }
        node.events.count(EventCode::HintsRedirected, Level::Ok, &cluster.name_of(target), handed);
    }

    /// Hands off all hints before this node leaves the cluster. If a hint's target can store it, it
    /// is left to normal delivery. Otherwise the write is sent to the key's other replicas, and the
    /// hint is transferred to another node unless the cluster limits its fallbacks.
    pub async fn hand_off_all(&self, cluster: &Arc<Cluster>) {
        let node = &self.node;
        *self.handoff_error.lock() = None;
        for target in node.store.hint_totals().into_keys() {
            let peer = cluster.peers.get(&target);
            if peer.is_some_and(|peer| peer.accepts_puts() && !peer.has_lost_data()) {
                continue; // normal delivery handles this target
            }
            let mut after = None::<Key>;
            while let Some(page) = read_hint_page(node, target, after.take()).await
                && let Some((last, _)) = page.last()
            {
                after = Some(last.clone());
                for (key, object) in &page {
                    if let Err(reason) = hand_off_hint(node, cluster, target, key, object).await {
                        let name = cluster.name_of(target);
                        *self.handoff_error.lock() =
                            Some(format!("failed to hand off hints for {name}: {reason}"));
                        return; // retried on the next check
                    }
                }
            }
            let _ = node.store.clear_overflow(target).await; // retried on the next check if it fails
        }
    }

    /// Hands off the hints that the newest layout's fallback limit does not allow this node to keep.
    pub async fn hand_off_misplaced(&self, cluster: &Arc<Cluster>) -> Result<(), String> {
        let (node, store) = (&self.node, self.node.store.clone());
        let targets = blocking::spawn(move || store.hint_targets()).await;
        for target in targets.map_err(|_| "storage stopped")?.map_err(|error| error.to_string())? {
            let mut after = None::<Key>;
            loop {
                let mut page =
                    read_hint_page(node, target, after).await.ok_or("failed to read hints")?;
                let Some((last, _)) = page.last() else { break };
                after = Some(last.clone());
                page.retain(|(key, _)| {
                    !cluster.history.holders().may_keep_hint(node.uid, key.keyspace(), key.token())
                });
                let handoffs = page
                    .iter()
                    .map(|(key, object)| hand_off_hint(node, cluster, target, key, object));
                futures_util::future::try_join_all(handoffs).await.map_err(|reason| {
                    format!("failed to hand off hints for {}: {reason}", cluster.name_of(target))
                })?;
            }
        }
        Ok(())
    }

    /// Returns the reason why this node cannot hand off its hints, if there is one.
    pub fn handoff_blocker(&self) -> Option<String> {
        if !self.node.store.hint_totals().values().any(|totals| totals.keys > 0) {
            return None;
        }
        match self.is_paused() {
            true => Some("hint delivery is paused; run: kvctl hints resume".into()),
            false => self.handoff_error.lock().clone(),
        }
    }

    // === Admin commands ===

    /// Lists, pauses, resumes or drops hints on every node, or on the node named in the request.
    #[boxed]
    pub async fn handle_request(&self, request: HintsRequest) -> Result<HintsReply, Failure> {
        let cluster = self.node.cluster()?;
        let target = match request.target.as_str() {
            "" => Vec::new(),
            name => {
                let member = cluster.layout.member_named(name);
                let member = member.ok_or_else(|| errors::node_not_found(name))?;
                member.uid.to_bytes().to_vec()
            }
        };
        let HintsRequest { action, allow_data_loss, .. } = request;
        if request.action() == HintAction::Drop && !allow_data_loss {
            self.node.require_feature(Feature::SafeHintDrops)?;
        }
        let params = HintsCall { action, target_uid: target.into(), allow_data_loss };
        let extract = |answer| match answer {
            answer::Body::Hints(view) => Some(view),
            _ => None,
        };
        let body = call::Body::Hints(params.clone());
        let here = || self.handle_local_call(&params);
        let answers = survey::call_members(&self.node, &request.node, body, here, extract).await?;
        let view = |(node, outcome): (String, Result<NodeHints, String>)| {
            outcome.unwrap_or_else(|error| NodeHints { node, error, ..Default::default() })
        };
        Ok(HintsReply { nodes: answers.into_iter().map(view).collect() })
    }

    /// Lists, pauses, resumes or drops hints on this node.
    pub fn handle_local_call(&self, params: &HintsCall) -> NodeHints {
        let node = &self.node;
        let target = Uid::from_slice(&params.target_uid);
        match params.action() {
            HintAction::Unspecified | HintAction::List => {}
            HintAction::Pause => self.paused.store(true, Ordering::Relaxed),
            HintAction::Resume | HintAction::Replay => {
                self.paused.store(false, Ordering::Relaxed);
                self.wakeup.notify_one();
            }
            HintAction::Drop => {
                let selection =
                    if params.allow_data_loss { Selection::All } else { Selection::Replicated };
                if let Some(target) = target {
                    self.discards.start(node, target, selection);
                }
            }
        }
        // The state is read first, so that the totals include the effects of a finished request.
        let drop_state = target.map(|target| self.discards.state(target)).unwrap_or_default();
        let totals = node.store.hint_totals();
        let name = |uid| node.cluster().map_or_else(|_| format!("{uid}"), |it| it.name_of(uid));
        let delivering_to = self.delivering_to.lock().clone();
        let kept = totals.into_iter().filter(|(uid, _)| target.is_none_or(|target| target == *uid));
        let view = |(uid, totals): (Uid, HintTotals)| HintView {
            target: name(uid),
            keys: totals.keys,
            bytes: totals.bytes,
            since_ms: totals.since_ms,
            overflowed: totals.overflowed,
            delivering: delivering_to.contains(&uid),
        };
        NodeHints {
            node: node.name(),
            paused: self.is_paused(),
            hints: kept.map(view).collect(),
            error: String::new(),
            drop_state: drop_state.into(),
        }
    }
}

/// Returns whether `target` is out, and the transition that moves its partitions has completed.
fn is_out_in_all_layouts(cluster: &Cluster, target: Uid) -> bool {
    cluster.history.layouts().iter().all(|layout| layout.outage(target).is_out)
}

/// Returns whether `target` has reported completing anti-entropy with every other replica since
/// time `at`. If so, `target` has also received the writes for which no hint could be stored.
fn is_in_sync_since(cluster: &Cluster, target: Uid, at: Instant) -> bool {
    let report = cluster.peers.get(&target).and_then(|peer| peer.stats());
    let Some((stats, reported_at_ms)) = report else { return false };
    let report_age_ms = clock::now_ms().saturating_sub(reported_at_ms);
    let since_ms = at.elapsed().as_millis() as u64;
    stats.checks.iter().all(|check| check.ever && check.ago_ms + report_age_ms < since_ms)
}

/// Requests the statistics of a target that sends this node no heartbeats, for [`is_in_sync_since`].
fn poll_occasionally(node: &Node, cluster: &Cluster, target: Uid) {
    let is_due = clock::random_u64().is_multiple_of(CHECKS_PER_STATS_POLL);
    let Some(peer) = cluster.peers.get(&target).filter(|_| is_due).cloned() else { return };
    node.spawn(async move {
        let _ = peer.poll_stats(clock::now() + DELIVERY_TIMEOUT).await; // repeated on a later check
    });
}

fn record_delivery_event(node: &Node, cluster: &Cluster, target: Uid, delivered: u64) {
    node.events.count(EventCode::HintsDelivered, Level::Ok, &cluster.name_of(target), delivered);
}

/// Delivers one hint and returns whether the delivery succeeded. A delivered hint is deleted,
/// unless a newer write updated it during the delivery or the target is recovering lost data.
async fn deliver_hint(
    node: &Arc<Node>,
    cluster: &Cluster,
    target: Uid,
    key: &Key,
    object: &Object,
) -> bool {
    let until = clock::now() + DELIVERY_TIMEOUT;
    // A former replica would store the write before rejecting it, and its region may no longer be
    // allowed to hold the keyspace.
    let is_foreign = cluster.regions.len() > 1
        && cluster.history.is_foreign_key(target, key.keyspace(), key.token());
    // A truncated generation has no replicas, so redirecting its hint discards it.
    let has_moved = is_foreign
        || cluster.layout.has_newer_generation(key.keyspace())
        || match merge_remote(node, cluster, ReplicaTarget::bulk(target), key, object, until).await
        {
            // The target's screening cannot distinguish an old hint from a deleted value, and the
            // hint may be the only copy.
            Ok(()) if cluster.peers.get(&target).is_some_and(|peer| peer.has_lost_data()) => {
                return true;
            }
            Ok(()) => false,
            Err(error) if is_layout_error(&error) => true,
            Err(_) => return false,
        };
    if has_moved {
        let Ok(now) = node.cluster() else { return false };
        if write_to_replicas(node, &now, key, object, until).await.is_err() {
            return false;
        }
    }
    let digest = Digest::from_object(&record::build_stored_key(key), object);
    let dropped = node.store.drop_hint(target, key.clone(), Some(digest)).await;
    matches!(dropped, Ok(Ok(())))
}

/// Reads a page of hints for `target`. Corrupt hints are dropped, because they cannot be delivered.
/// Anti-entropy later repairs the writes that they contained.
async fn read_hint_page(
    node: &Arc<Node>,
    target: Uid,
    mut after: Option<Key>,
) -> Option<Vec<(Key, Object)>> {
    loop {
        let store = node.store.clone();
        // This reads from disk, so keep it off the request threads.
        let page = move || store.list_hints(target, after.as_ref(), WINDOW_MAX);
        let page = blocking::spawn(page).await.ok()?.ok()?; // a storage failure stops the node anyway
        let last = page.last().map(|(key, _)| key.clone());
        let (damaged, intact): (Vec<_>, Vec<_>) =
            page.into_iter().partition(|(_, object)| object.is_partial());
        for (key, object) in &damaged {
            let digest = Digest::from_object(&record::build_stored_key(key), object);
            node.store.drop_hint(target, key.clone(), Some(digest)).await.ok()?.ok()?;
        }
        if !intact.is_empty() || damaged.is_empty() {
            return Some(intact);
        }
        after = last;
    }
}

async fn hand_off_hint(
    node: &Arc<Node>,
    cluster: &Arc<Cluster>,
    target: Uid,
    key: &Key,
    object: &Object,
) -> Result<(), String> {
    let until = clock::now() + DELIVERY_TIMEOUT;
    // Another region that is cut off must not block the handoff. Its members receive the write through
    // the transferred hint or through anti-entropy.
    let consistency = match cluster.layout.member(target) {
        Some(_) => Consistency::Local(cluster.region.clone()),
        None => Consistency::Each,
    };
    write_to_replicas_at(node, cluster, key, object, &consistency, until).await?;
    if cluster.history.holders().limits_fallbacks() {
        // A hint that moved between holders could evade the queries of a tombstone collector. The
        // target receives the write through anti-entropy instead.
        flag_for_repair(node, cluster, target, key).await?;
    } else if cluster.layout.member(target).is_some() {
        // A hint must stay in the regions of its keyspace.
        let keyspace = cluster.layout.keyspace_by_id(key.keyspace());
        let members = cluster.layout.members().iter();
        let members =
            members.filter(|it| keyspace.is_none_or(|keyspace| keyspace.is_in_region(&it.region)));
        let mut keepers =
            members.map(|member| member.uid).filter(|uid| *uid != target && *uid != node.uid);
        let up = |uid: &Uid| cluster.peers.get(uid).is_some_and(|peer| peer.accepts_puts());
        let keeper = keepers.find(up).ok_or("no other node can take over the hint")?;
        let encoded = object.encode().into();
        let kept = store_hint_remote(cluster, keeper, target, key, encoded, until).await;
        kept.map_err(|error| format!("{}: {}", cluster.name_of(keeper), error.describe()))?;
    }
    let digest = Digest::from_object(&record::build_stored_key(key), object);
    let dropped = node.store.drop_hint(target, key.clone(), Some(digest)).await;
    dropped.map_err(|_| "storage stopped")?.map_err(|error| error.to_string())
}

/// Records that `target` has missed a write to `key`. A leaving node has another replica record it.
async fn flag_for_repair(
    node: &Node,
    cluster: &Cluster,
    target: Uid,
    key: &Key,
) -> Result<(), String> {
    if !node.is_leaving() {
        let flagged = node.store.record_overflow(target).await;
        return flagged.map_err(|_| "storage stopped")?.map_err(|error| error.to_string());
    }
    let newest = cluster.history.configs(key.keyspace(), key.token()).pop();
    let mut replicas = newest.into_iter().flat_map(|config| config.members);
    let is_other = |uid: &Uid| ![target, node.uid].contains(uid) && cluster.is_usable(*uid);
    let Some(replica) = replicas.find(is_other) else { return Ok(()) }; // the keyspace was dropped
    let until = clock::now() + DELIVERY_TIMEOUT;
    let flagged = store_hint_remote(cluster, replica, target, key, Bytes::new(), until).await;
    flagged.map_err(|error| format!("{}: {}", cluster.name_of(replica), error.describe()))
}
