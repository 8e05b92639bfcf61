//! Hinted handoff: what this node keeps for others is given to them once they answer again, at the
//! rate they can take (SOSP'07, section 4.6).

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

/// How often it is looked whether somebody for whom something is kept answers again.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Hints read from disk at once, and sent at once to a node that keeps up.
const WINDOW_MAX: usize = 64;

/// Hints sent at once to begin with.
const WINDOW_START: usize = 8;

/// A round of hints that takes longer than this makes the next one half as large: clients' writes
/// wait for the same disk. So does one during which requests wait for the node.
const ROUND_SLOW: Duration = Duration::from_millis(50);

/// Many large ones take their time.
const GIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// What delivers a node's hints.
pub struct Hints {
    node: Arc<Node>,
    paused: AtomicBool,
    /// Nodes that are being given theirs.
    under_way: Mutex<BTreeSet<Uid>>,
    wanted: Notify,
    /// Why this node, which leaves, did not get rid of what it keeps for others.
    left: Mutex<Option<String>>,
}

impl Hints {
    /// Those of a node.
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

    /// Delivers hints as long as the node runs.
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
                    drop(node.store.forget_overflow(target)); // else at the next look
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
                            this.rehome(&cluster, target).await; // it was removed, and never returns
                        }
                        lock(&this.under_way).remove(&target);
                    });
                }
            }
        }
    }

    /// Gives `target` what is kept for it, until nothing is left or it does not take more.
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
                    tokio::time::sleep(took.max(ROUND_SLOW)).await; // half the time is the clients'
                } else {
                    window = (window + WINDOW_START).min(WINDOW_MAX);
                }
            }
        }
        told(node, cluster, target, delivered);
    }

    /// Gives what is kept for a node that is gone to those who hold its keys now.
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
                    continue; // the next look tries again
                }
                let digest = Digest::of(&record::stored_key(key), object);
                let dropped = node.store.drop_hint(target, key.clone(), Some(digest)).await;
                handed += u64::from(matches!(dropped, Ok(Ok(()))));
            }
            if self.is_paused() {
                break;
            }
        }
        let _ = node.store.forget_overflow(target).await; // else at the next look
        if handed > 0 {
            let name = cluster.name_of(target);
            let text =
                format!("{handed} hints for {name}, which is gone, were handed to its heirs");
            node.events.add(Level::Ok, text);
        }
    }

    /// Gives away all that this node, which leaves, keeps for others: to whom it is for, if that one is
    /// up, and else to the other replicas, and to one more who keeps it from now on.
    pub async fn pass_on(&self, cluster: &Arc<Cluster>) {
        let node = &self.node;
        *lock(&self.left) = None;
        for target in node.store.hint_totals().into_keys() {
            let peer = cluster.peers.get(&target);
            if peer.is_some_and(|peer| peer.is_usable()) {
                continue; // it is being delivered
            }
            let mut after = None::<Key>;
            while let Some(page) = page(node, target, after.take()).await
                && let Some((last, _)) = page.last()
            {
                after = Some(last.clone());
                for (key, object) in &page {
                    if let Err(why) = pass_on_one(node, cluster, target, (key, object)).await {
                        let name = cluster.name_of(target);
                        *lock(&self.left) = Some(format!("what it keeps for {name}: {why}"));
                        return; // the next look tries again
                    }
                }
            }
            let _ = node.store.forget_overflow(target).await; // else at the next look
        }
    }

    /// Why this node does not get rid of what it keeps for others, if something keeps it from that.
    pub fn held_back(&self) -> Option<String> {
        if !self.node.store.hint_totals().values().any(|totals| totals.keys > 0) {
            return None;
        }
        match self.is_paused() {
            true => Some("what it keeps for others is paused: kvctl hints resume".into()),
            false => lock(&self.left).clone(),
        }
    }

    // === what operators see and do ===

    /// Says what every node, or one, keeps for others, or changes it.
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

    /// The same on this node alone.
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

/// Whether `target` has compared all it shares with every other replica since `at`, by its own last
/// word: then it has what was not kept for it.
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
        node.events.add(Level::Ok, format!("{delivered} hints were handed to {name}"));
    }
}

/// Whether `target` has it now. A hint that grew meanwhile is kept.
async fn give(node: &Arc<Node>, cluster: &Cluster, target: Uid, hint: &(Key, Object)) -> bool {
    let (key, object) = hint;
    let (to, until) = ((Lane::Bulk, target), clock::now() + GIVE_TIMEOUT);
    match merge_on(cluster, to, key, object.encode().into(), None, until).await {
        Ok(()) => {}
        // It is no replica of the key any more: those that are have to have it.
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

/// A page of what is kept for `target`. What is damaged can be given to nobody: it is dropped, and
/// what the target misses by that is found by comparing.
async fn page(node: &Arc<Node>, target: Uid, mut after: Option<Key>) -> Option<Vec<(Key, Object)>> {
    loop {
        let store = node.store.clone();
        // Off the threads that serve requests: it reads a disk.
        let page = move || store.hints(target, after.as_ref(), WINDOW_MAX);
        let page = blocking::spawn(page).await.ok()?.ok()?; // a store that fails stops the node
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

/// Gives up what is kept for `target`. That it is missing there is remembered until `target` has
/// compared its copies: nobody is to take it for level, or a node that has what it lacks for one that
/// can go.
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
        let keeper = keepers.find(up).ok_or("no other node is up to keep it")?;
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
