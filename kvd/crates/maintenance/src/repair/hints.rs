//! Hinted handoff: delivers stored hints to their target nodes once they are reachable again, at a
//! rate that they can sustain (Dynamo, SOSP'07, section 4.6).

use kvd_cluster::node::lane::Lane;
use kvd_cluster::node::{Cluster, Node, survey};
use kvd_cluster::replica::{hand_over, hint_on, is_of_layout, merge_on};
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::repair::merkle::Digest;
use kvd_core::version::object::Object;
use kvd_net::errors::{self, Failure};
use kvd_runtime::{blocking, clock};
use kvd_storage::{HintTotals, record};
use proto::v1::{
    HintAction, HintView, HintsCall, HintsReply, HintsRequest, Level, NodeHints, answer, call,
};
use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Interval between checks for whether a node with pending hints is reachable again.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Maximum number of hints that are read from disk in one page or sent concurrently.
const WINDOW_MAX: usize = 64;

/// Initial number of hints sent concurrently.
const WINDOW_START: usize = 8;

/// A batch of hints that takes longer than this halves the window, because client writes compete
/// for the same disk. The window is also halved if the target is busy with requests.
const ROUND_SLOW: Duration = Duration::from_millis(50);

/// Timeout for delivering a hint. It allows for a full window of large values.
const GIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// The hinted handoff service of a node.
pub struct Hints {
    node: Arc<Node>,
    paused: AtomicBool,
    /// The nodes that hints are currently being delivered to.
    under_way: Mutex<BTreeSet<Uid>>,
    wanted: Notify,
    /// The last error from handing off hints while this node is leaving the cluster.
    left: Mutex<Option<String>>,
}

impl Hints {
    /// Creates the hinted handoff service for a node.
    pub fn new(node: &Arc<Node>) -> Arc<Self> {
        Arc::new(Self {
            node: Arc::clone(node),
            paused: AtomicBool::new(false),
            under_way: Mutex::default(),
            wanted: Notify::new(),
            left: Mutex::default(),
        })
    }

    fn is_paused(&self) -> bool {
        self.paused.load(Ordering::Relaxed)
    }

    /// Delivers hints until the node stops.
    pub async fn run(self: Arc<Self>) {
        let node = &self.node;
        loop {
            tokio::select! {
                () = self.wanted.notified() => {}
                () = tokio::time::sleep(LOOK_EVERY) => {}
            }
            let Ok(cluster) = node.cluster() else { continue };
            for (target, totals) in node.store.hint_totals() {
                if totals.overflowed
                    && is_level_since(&cluster, target, node.store.overflowed_at(target))
                {
                    drop(node.store.forget_overflow(target)); // retried on the next check if it fails
                }
                let member = cluster.peers.contains_key(&target);
                let usable = cluster.peers.get(&target).is_some_and(|peer| peer.is_usable());
                let ready = !member || (usable && !self.is_paused());
                if ready && lock(&self.under_way).insert(target) {
                    let (this, cluster) = (Arc::clone(&self), Arc::clone(&cluster));
                    node.spawn(async move {
                        if member {
                            this.deliver(&cluster, target).await;
                        } else {
                            this.rehome(&cluster, target).await; // the target was removed and will never return
                        }
                        lock(&this.under_way).remove(&target);
                    });
                }
            }
        }
    }

    /// Delivers the hints for `target` until none remain, a delivery fails or handoff is paused.
    async fn deliver(&self, cluster: &Arc<Cluster>, target: Uid) {
        let node = &self.node;
        let (mut after, mut window, mut delivered) = (None::<Key>, WINDOW_START, 0_u64);
        loop {
            let Some(page) = page(node, target, after.take()).await else { break };
            let Some((last, _)) = page.last() else { break };
            after = Some(last.clone());
            let mut rest = &page[..];
            while !rest.is_empty() {
                let (round, more) = rest.split_at(window.min(rest.len()));
                rest = more;
                let started = clock::now();
                let sent = round.iter().map(|hint| give(node, cluster, target, hint));
                let taken = futures_util::future::join_all(sent).await;
                let took = started.elapsed();
                delivered += taken.iter().filter(|taken| **taken).count() as u64;
                if taken.contains(&false) || self.is_paused() {
                    return told(node, cluster, target, delivered);
                }
                let busy = cluster.peers.get(&target).is_some_and(|peer| peer.is_busy());
                if busy || took > ROUND_SLOW {
                    window = (window / 2).max(1);
                    tokio::time::sleep(took.max(ROUND_SLOW)).await; // leave at least half of the time to clients
                } else {
                    window = (window + WINDOW_START).min(WINDOW_MAX);
                }
            }
        }
        told(node, cluster, target, delivered);
    }

    /// Delivers the hints for a removed node to the current replicas of their keys.
    async fn rehome(&self, cluster: &Arc<Cluster>, target: Uid) {
        let node = &self.node;
        let mut handed = 0_u64;
        let mut after = None::<Key>;
        while let Some(page) = page(node, target, after.take()).await
            && let Some((last, _)) = page.last()
        {
            after = Some(last.clone());
            for (key, object) in &page {
                let until = clock::now() + GIVE_TIMEOUT;
                if hand_over(node, cluster, key, object, until).await.is_err() {
                    continue; // retried on the next check
                }
                let digest = Digest::of(&record::stored_key(key), object);
                let dropped = node.store.drop_hint(target, key.clone(), Some(digest)).await;
                handed += u64::from(matches!(dropped, Ok(Ok(()))));
            }
            if self.is_paused() {
                break;
            }
        }
        let _ = node.store.forget_overflow(target).await; // retried on the next check if it fails
        if handed > 0 {
            let name = cluster.name_of(target);
            let text =
                format!("delivered {handed} hints for removed node {name} to the current replicas");
            node.events.add(Level::Ok, text);
        }
    }

    /// Hands off all hints before this node leaves the cluster. Hints for a target that is up are
    /// delivered normally. The others are written to the key's other replicas, and one other node
    /// takes over each hint.
    pub async fn pass_on(&self, cluster: &Arc<Cluster>) {
        let node = &self.node;
        *lock(&self.left) = None;
        for target in node.store.hint_totals().into_keys() {
            let peer = cluster.peers.get(&target);
            if peer.is_some_and(|peer| peer.is_usable()) {
                continue; // normal delivery handles this target
            }
            let mut after = None::<Key>;
            while let Some(page) = page(node, target, after.take()).await
                && let Some((last, _)) = page.last()
            {
                after = Some(last.clone());
                for (key, object) in &page {
                    if let Err(why) = pass_on_one(node, cluster, target, (key, object)).await {
                        let name = cluster.name_of(target);
                        *lock(&self.left) = Some(format!("failed to hand off hints for {name}: {why}"));
                        return; // retried on the next check
                    }
                }
            }
            let _ = node.store.forget_overflow(target).await; // retried on the next check if it fails
        }
    }

    /// Returns the reason why this node cannot hand off its hints, if there is one.
    pub fn held_back(&self) -> Option<String> {
        if !self.node.store.hint_totals().values().any(|totals| totals.keys > 0) {
            return None;
        }
        match self.is_paused() {
            true => Some("hint delivery is paused; run: kvctl hints resume".into()),
            false => lock(&self.left).clone(),
        }
    }

    // === Admin commands ===

    /// Lists, pauses, resumes or drops hints on every node, or on the node named in the request.
    pub async fn everywhere(&self, request: HintsRequest) -> Result<HintsReply, Failure> {
        let cluster = self.node.cluster()?;
        let target = match request.target.as_str() {
            "" => Vec::new(),
            name => {
                let member = cluster.layout.member_named(name);
                let member = member.ok_or_else(|| errors::node_unknown(name))?;
                member.uid.to_bytes().to_vec()
            }
        };
        let ask = HintsCall { action: request.action, target_uid: target.into() };
        let understand = |answer| match answer {
            answer::Body::Hints(view) => Some(view),
            _ => None,
        };
        let body = call::Body::Hints(ask.clone());
        let here = || self.here(&ask);
        let answers = survey::ask(&self.node, &request.node, body, here, understand).await?;
        let view = |(node, outcome): (String, Result<NodeHints, String>)| {
            outcome.unwrap_or_else(|error| NodeHints { node, error, ..Default::default() })
        };
        Ok(HintsReply { nodes: answers.into_iter().map(view).collect() })
    }

    /// Lists, pauses, resumes or drops hints on this node.
    pub fn here(&self, ask: &HintsCall) -> NodeHints {
        let node = &self.node;
        let target = Uid::from_slice(&ask.target_uid);
        match ask.action() {
            HintAction::Unspecified | HintAction::List => {}
            HintAction::Pause => self.paused.store(true, Ordering::Relaxed),
            HintAction::Resume | HintAction::Replay => {
                self.paused.store(false, Ordering::Relaxed);
                self.wanted.notify_one();
            }
            HintAction::Drop => {
                for target in target.into_iter() {
                    let this = Arc::clone(node);
                    node.spawn(async move { drop_all(&this, target).await });
                }
            }
        }
        let totals = node.store.hint_totals();
        let name = |uid| node.cluster().map_or_else(|_| format!("{uid}"), |it| it.name_of(uid));
        let under_way = lock(&self.under_way).clone();
        let kept = totals.into_iter().filter(|(uid, _)| target.is_none_or(|target| target == *uid));
        let view = |(uid, totals): (Uid, HintTotals)| HintView {
            target: name(uid),
            keys: totals.keys,
            bytes: totals.bytes,
            since_ms: totals.since_ms,
            overflowed: totals.overflowed,
            delivering: under_way.contains(&uid),
        };
        NodeHints {
            node: node.name(),
            paused: self.is_paused(),
            hints: kept.map(view).collect(),
            error: String::new(),
        }
    }
}

/// Returns whether `target` has reported completing anti-entropy with every other replica since
/// `at`. If so, it has the writes for which no hints were stored.
fn is_level_since(cluster: &Cluster, target: Uid, at: Instant) -> bool {
    let told = cluster.peers.get(&target).and_then(|peer| peer.stats());
    let Some((stats, told_at_ms)) = told else { return false };
    let told_ago_ms = clock::now_ms().saturating_sub(told_at_ms);
    let since_ms = at.elapsed().as_millis() as u64;
    stats.checks.iter().all(|check| check.ever && check.ago_ms + told_ago_ms < since_ms)
}

fn told(node: &Node, cluster: &Cluster, target: Uid, delivered: u64) {
    if delivered > 0 {
        let name = cluster.name_of(target);
        node.events.add(Level::Ok, format!("delivered {delivered} hints to {name}"));
    }
}

/// Delivers one hint and returns whether it succeeded. A hint that was updated in the meantime is
/// kept.
async fn give(node: &Arc<Node>, cluster: &Cluster, target: Uid, hint: &(Key, Object)) -> bool {
    let (key, object) = hint;
    let (to, until) = ((Lane::Bulk, target), clock::now() + GIVE_TIMEOUT);
    match merge_on(cluster, to, key, object.encode().into(), None, until).await {
        Ok(()) => {}
        // The target no longer replicates this key, so send the write to the current replicas.
        Err(error) if is_of_layout(&error) => {
            let Ok(now) = node.cluster() else { return false };
            if hand_over(node, &now, key, object, until).await.is_err() {
                return false;
            }
        }
        Err(_) => return false,
    }
    let digest = Digest::of(&record::stored_key(key), object);
    let dropped = node.store.drop_hint(target, key.clone(), Some(digest)).await;
    matches!(dropped, Ok(Ok(())))
}

/// Reads a page of hints for `target`. Corrupt hints cannot be delivered and are dropped;
/// anti-entropy repairs the writes that the target misses as a result.
async fn page(node: &Arc<Node>, target: Uid, mut after: Option<Key>) -> Option<Vec<(Key, Object)>> {
    loop {
        let store = node.store.clone();
        // This reads from disk, so keep it off the request threads.
        let page = move || store.hints(target, after.as_ref(), WINDOW_MAX);
        let page = blocking::spawn(page).await.ok()?.ok()?; // a storage failure stops the node anyway
        let last = page.last().map(|(key, _)| key.clone());
        let (damaged, whole): (Vec<_>, Vec<_>) =
            page.into_iter().partition(|(_, object)| object.is_partial());
        for (key, object) in &damaged {
            let digest = Digest::of(&record::stored_key(key), object);
            node.store.drop_hint(target, key.clone(), Some(digest)).await.ok()?.ok()?;
        }
        if !whole.is_empty() || damaged.is_empty() {
            return Some(whole);
        }
        after = last;
    }
}

/// Drops all hints for `target`. The gap is recorded until `target` completes anti-entropy, so that
/// it is not considered in sync and no node that holds its missing writes is considered safe to
/// remove.
async fn drop_all(node: &Arc<Node>, target: Uid) {
    let totals = node.store.hint_totals();
    let keeps_some = totals.get(&target).is_some_and(|totals| totals.keys > 0);
    if keeps_some && !matches!(node.store.note_overflow(target).await, Ok(Ok(()))) {
        return;
    }
    while let Some(page) = page(node, target, None).await
        && !page.is_empty()
    {
        for (key, _) in page {
            if !matches!(node.store.drop_hint(target, key, None).await, Ok(Ok(()))) {
                return;
            }
        }
    }
}

async fn pass_on_one(
    node: &Arc<Node>,
    cluster: &Arc<Cluster>,
    target: Uid,
    (key, object): (&Key, &Object),
) -> Result<(), String> {
    let until = clock::now() + GIVE_TIMEOUT;
    hand_over(node, cluster, key, object, until).await?;
    if cluster.layout.member(target).is_some() {
        let members = cluster.layout.members().iter().map(|member| member.uid);
        let mut keepers = members.filter(|uid| *uid != target && *uid != node.uid);
        let up = |uid: &Uid| cluster.peers.get(uid).is_some_and(|peer| peer.is_usable());
        let keeper = keepers.find(up).ok_or("no other node is up to take over the hint")?;
        let encoded = object.encode().into();
        let kept = hint_on(cluster, keeper, target, key, encoded, until).await;
        kept.map_err(|error| format!("{}: {}", cluster.name_of(keeper), error.text()))?;
    }
    let digest = Digest::of(&record::stored_key(key), object);
    let dropped = node.store.drop_hint(target, key.clone(), Some(digest)).await;
    dropped.map_err(|_| "storage stopped")?.map_err(|error| error.to_string())
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
