//! Takes away tombstones that every home holds and nothing needs any more: drives `kvd_core::repair::reap`. A value
//! whose time is over is a tombstone from then on, by the clock of each of them.
//!
//! One home of each key sees to it. It walks the tombstones it has, asks all members about a batch
//! of them at a time, and those of which all have said twice that nothing else is left it has
//! removed by every home.

mod retire;

use super::merkle_tree::Tree;
use super::ttl_purge;
use bytes::Bytes;
use futures_util::future::join_all;
use kvd_cluster::node::lane::Lane;
use kvd_cluster::node::wire::key_from_peer;
use kvd_cluster::node::{Cluster, Node, survey};
use kvd_cluster::store_errors::store_failure;
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::placement::preference;
use kvd_core::repair::merkle::Digest;
use kvd_core::repair::reap::{self, Ripening, Say, Stays};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_storage::{Left, Store};
use proto::v1::{
    GcCall, GcReply, GcRequest, GcView, Level, ReapAnswer, ReapCall, ReapSay, Tombstone, answer,
    call,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::sync::Notify;

/// How long all replicas must have held a tombstone before it goes, unless that is configured.
pub const AFTER: Duration = Duration::from_secs(600);

/// Tombstones asked about at once, at most: with the longest keys two MiB.
pub const BATCH_MAX: usize = 512;
const _: () = assert!(ttl_purge::CALL_KEYS_MAX <= BATCH_MAX);

/// Memory for those that wait, about. More have their turn when these are gone.
const RIPENING_BYTES: usize = 32 * 1024 * 1024;

/// Between two walks, at most, and at least.
const WALK_EVERY_MAX: Duration = Duration::from_secs(300);
const WALK_EVERY_MIN: Duration = Duration::from_secs(1);

/// A member answers from its disk.
const ASK_TIMEOUT: Duration = Duration::from_secs(10);

/// Between two batches: requests go first.
const BATCH_PAUSE: Duration = Duration::from_millis(20);

/// A node's removing of tombstones.
pub struct Gc {
    node: Arc<Node>,
    tree: Arc<Tree>,
    /// How long all must have held a tombstone. `None`: off, unless an operator asks, and then as usual.
    after: Option<Duration>,
    view: Mutex<GcView>,
    wanted: Notify,
}

impl Gc {
    /// That of a node.
    pub fn new(node: &Arc<Node>, tree: &Arc<Tree>, after: Option<Duration>) -> Arc<Self> {
        Arc::new(Self {
            node: Arc::clone(node),
            tree: Arc::clone(tree),
            after,
            view: Mutex::default(),
            wanted: Notify::new(),
        })
    }

    /// Walks as long as the node runs.
    pub async fn run(self: Arc<Self>) {
        let every = self.after.unwrap_or(WALK_EVERY_MAX) / 4;
        let every = every.clamp(WALK_EVERY_MIN, WALK_EVERY_MAX);
        let mut ripening = Ripening::new(RIPENING_BYTES);
        let mut retiring = Ripening::new(RIPENING_BYTES);
        loop {
            let asked = tokio::select! {
                () = self.wanted.notified() => true,
                () = tokio::time::sleep(every), if self.after.is_some() => false,
            };
            let Ok(cluster) = self.node.cluster() else { continue };
            {
                let mut view = self.view();
                (view.running, view.started_at_ms) = (true, clock::now_ms());
            }
            let mut walk = Walk {
                gc: &self,
                node: &self.node,
                cluster: &cluster,
                members: cluster.layout.members().iter().map(|member| member.uid).collect(),
                after: self.after.unwrap_or(AFTER),
                ripening: &mut ripening,
                stays: BTreeMap::new(),
                reaped: 0,
                subject: Subject::Tombstones,
            };
            let outcome = walk.run(asked).await;
            let (reaped, waiting, stays) = (walk.reaped, walk.ripening.len(), walk.in_words());
            let mut walk = Walk { ripening: &mut retiring, subject: Subject::Actors, ..walk };
            let outcome = outcome.and(walk.retire_actors().await);
            {
                let mut view = self.view();
                (view.running, view.ended_at_ms) = (false, clock::now_ms());
                view.reaped += reaped;
                view.waiting = waiting as u64;
                view.stays = stays;
                view.error = outcome.err().unwrap_or_default();
            }
            if reaped > 0 {
                self.node.events.add(Level::Ok, format!("{reaped} tombstones reaped"));
            }
        }
    }

    fn view(&self) -> MutexGuard<'_, GcView> {
        self.view.lock().unwrap_or_else(PoisonError::into_inner)
    }

    // === as operators see it ===

    /// Has nodes walk now, or says how that is going, on every node or on one.
    pub async fn everywhere(&self, request: GcRequest) -> Result<GcReply, Failure> {
        let ask = GcCall { run: request.run };
        let understand = |answer| match answer {
            answer::Body::Gc(view) => Some(view),
            _ => None,
        };
        let (body, here) = (call::Body::Gc(ask), || self.here(ask));
        let answers = survey::ask(&self.node, &request.node, body, here, understand).await?;
        let view = |(node, outcome): (String, Result<GcView, String>)| {
            outcome.unwrap_or_else(|error| GcView { node, error, ..Default::default() })
        };
        Ok(GcReply { nodes: answers.into_iter().map(view).collect() })
    }

    /// The same on this node alone.
    pub fn here(&self, ask: GcCall) -> GcView {
        if ask.run {
            self.wanted.notify_one();
        }
        let mut view = self.view().clone();
        view.node = self.node.name();
        // A store that fails stops the node.
        view.tombstones = self.node.store.tombstone_count().unwrap_or_default();
        view
    }

    // === asked by the home that sees to it ===

    /// Says what this node has of each of these, after removing those it is to.
    pub async fn asked(&self, ask: ReapCall) -> Result<ReapAnswer, Failure> {
        let node = &self.node;
        let cluster = node.cluster()?;
        // While copies move there are more that may hold what was deleted.
        let is_settled = cluster.history.is_settled();
        if ask.layout_id[..] != cluster.layout.id().to_bytes() || !is_settled {
            return Err(errors::layout_stale());
        }
        if ask.tombstones.len() > BATCH_MAX {
            return Err(errors::argument("too many tombstones", format!("at most {BATCH_MAX}")));
        }
        if ask.horizons {
            return ttl_purge::report(node, &self.tree, &cluster, ask.tombstones).await;
        }
        let parse = |it: Tombstone| {
            let digest = it.digest[..].try_into().map(u128::from_be_bytes);
            let digest = digest.map_err(|_| errors::argument("no digest", "it has 16 bytes"))?;
            Ok((key_from_peer(it.keyspace, it.key)?, Digest(digest)))
        };
        let tombstones: Vec<(Key, Digest)> =
            ask.tombstones.into_iter().map(parse).collect::<Result<_, Failure>>()?;
        if ask.remove && !ask.retire {
            let removing =
                tombstones.iter().map(|(key, digest)| node.store.reap(key.clone(), *digest));
            for removed in removing.collect::<Vec<_>>() {
                let removed = removed.await.map_err(|_| errors::storage_dropped())?;
                removed.map_err(|error| store_failure(&error))?;
            }
        }
        let votes = node.vote.is_given();
        let members = cluster.layout.members().iter();
        let mut targets: BTreeSet<Uid> = members.map(|member| member.uid).collect();
        let now_ms = clock::now_ms();
        let says = self.tree.read(move |store| {
            // Also those of whom nothing is counted: damage to the log may have lost the count.
            targets.extend(store.hint_totals().into_keys());
            let say = |(key, digest): &(Key, Digest)| {
                for target in &targets {
                    if store.hint(*target, key)?.is_some() {
                        return Ok(ReapSay::KeepsHint);
                    }
                }
                if ask.retire {
                    return retire::say(store, key, *digest, votes);
                }
                Ok(match store.left(key, now_ms)? {
                    Left::Nothing if votes => ReapSay::Clear,
                    Left::Tombstone(there) if votes && there == *digest => ReapSay::Holds,
                    _ => ReapSay::Lacks,
                })
            };
            tombstones.iter().map(say).collect::<Result<Vec<_>, _>>()
        });
        let says = says.await?.into_iter().map(i32::from).collect();
        Ok(ReapAnswer { says, ..ReapAnswer::default() })
    }
}

/// One walk over the tombstones of this node.
struct Walk<'a> {
    gc: &'a Gc,
    node: &'a Arc<Node>,
    cluster: &'a Arc<Cluster>,
    members: BTreeSet<Uid>,
    after: Duration,
    ripening: &'a mut Ripening,
    /// How many have to stay, and why.
    stays: BTreeMap<(Uid, &'static str), u64>,
    reaped: u64,
    subject: Subject,
}

/// What the members are asked to agree on.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Subject {
    Tombstones,
    Actors,
}

/// A tombstone, and who has to hold it.
struct Candidate {
    key: Key,
    digest: Digest,
    homes: BTreeSet<Uid>,
}

impl Walk<'_> {
    async fn run(&mut self, asked: bool) -> Result<(), String> {
        if asked {
            // What was just deleted is not in the list yet.
            self.gc.tree.freshen().await.map_err(|failure| failure.what)?;
        }
        self.ripening.begin_walk();
        let mut after: Option<Key> = None;
        loop {
            self.wait_for_turn().await?;
            let read = move |store: &Store| store.tombstones(after.as_ref(), BATCH_MAX);
            let page = self.gc.tree.read(read).await.map_err(|failure| failure.what)?;
            let Some(last) = page.last() else { break };
            after = Some(last.clone());
            self.see_to(page).await?;
        }
        let now_ms = clock::now_ms();
        let mut after: Option<(u64, Key)> = None;
        loop {
            self.wait_for_turn().await?;
            let read = move |store: &Store| store.ended(after.as_ref(), now_ms, BATCH_MAX);
            let page = self.gc.tree.read(read).await.map_err(|failure| failure.what)?;
            let Some(last) = page.last() else { break };
            after = Some(last.clone());
            let layout = &self.cluster.layout;
            let is_asked_about = |(ends_ms, key): &(u64, Key)| {
                let keyspace = layout.keyspace_by_id(key.keyspace());
                keyspace.is_some_and(|it| reap::needs_agreement(*ends_ms, it.ttl_max_ms, now_ms))
            };
            let keys = page.into_iter().filter(is_asked_about).map(|(_, key)| key).collect();
            self.see_to(keys).await?;
        }
        self.ripening.end_walk();
        Ok(())
    }

    async fn wait_for_turn(&self) -> Result<(), String> {
        self.node.intake.yield_to_requests().await;
        self.all_there()
    }

    /// Has those of these removed that this node sees to, if their time has come.
    async fn see_to(&mut self, keys: Vec<Key>) -> Result<(), String> {
        let candidates = self.candidates(keys).await.map_err(|failure| failure.what)?;
        if candidates.is_empty() {
            return Ok(());
        }
        let ripe = self.ripe(candidates).await;
        self.reap(ripe).await?;
        tokio::time::sleep(BATCH_PAUSE).await;
        Ok(())
    }

    /// Without all members nothing can be reaped, and nobody need be asked.
    fn all_there(&self) -> Result<(), String> {
        if self.node.intake.is_stopping() {
            return Err("this node is stopping".into());
        }
        if !self.cluster.history.is_settled() {
            return Err("waits until copies have moved: see kvctl ops list".into());
        }
        match self.cluster.peers.values().find(|peer| !peer.is_usable()) {
            None => Ok(()),
            Some(absent) => {
                let name = self.cluster.name_of(absent.uid);
                Err(format!("waits for {name}: {}", absent.why_not()))
            }
        }
    }

    /// The replicas of a key, if this node is the one that collects its garbage.
    fn replicas_if_driver(&self, key: &Key) -> Option<BTreeSet<Uid>> {
        let layout = &self.cluster.layout;
        let keyspace = layout.keyspace_by_id(key.keyspace())?;
        let homes = preference::homes(layout, keyspace.n, key.token()).into_iter().collect();
        (reap::driver(&homes, key.token()) == Some(self.node.uid)).then_some(homes)
    }

    /// Those of these keys that this node sees to. Others' are not read: two of three are.
    async fn candidates(&self, keys: Vec<Key>) -> Result<Vec<Candidate>, Failure> {
        let ours = keys.into_iter().filter_map(|key| {
            let homes = self.replicas_if_driver(&key).filter(|_| self.ripening.wants(&key))?;
            Some((key, homes))
        });
        let ours: Vec<(Key, BTreeSet<Uid>)> = ours.collect();
        if ours.is_empty() {
            return Ok(Vec::new());
        }
        let now_ms = clock::now_ms();
        self.gc
            .tree
            .read(move |store| {
                let mut candidates = Vec::new();
                for (key, homes) in ours {
                    if let Left::Tombstone(digest) = store.left(&key, now_ms)? {
                        candidates.push(Candidate { key, digest, homes });
                    }
                }
                Ok(candidates)
            })
            .await
    }

    /// Asks every member about these; returns those of which all have said so for long enough.
    async fn ripe(&mut self, candidates: Vec<Candidate>) -> Vec<Candidate> {
        let said = self.ask_all(&candidates, false).await;
        let now_ms = self.node.started.elapsed().as_millis() as u64;
        let after_ms = self.after.as_millis() as u64;
        let mut ripe = Vec::new();
        for (at, it) in candidates.into_iter().enumerate() {
            let said = said.iter().filter_map(|(uid, says)| Some((*uid, *says.get(at)?)));
            match reap::judge(&it.homes, &self.members, &said.collect()) {
                Ok(()) if self.ripening.agreed(&it.key, it.digest, now_ms, after_ms) => {
                    ripe.push(it)
                }
                Ok(()) => {}
                Err(stays) => {
                    self.ripening.forget(&it.key);
                    let why = match stays {
                        Stays::Unheard(uid) => (uid, "did not answer"),
                        Stays::Lacks(uid) => (uid, "does not hold the same"),
                        Stays::KeepsHint(uid) => (uid, "keeps hints for it"),
                    };
                    *self.stays.entry(why).or_default() += 1;
                }
            }
        }
        ripe
    }

    /// Has every home remove these.
    async fn reap(&mut self, ripe: Vec<Candidate>) -> Result<(), String> {
        if ripe.is_empty() {
            return Ok(());
        }
        let gone = self.ask_all(&ripe, true).await;
        for (at, it) in ripe.iter().enumerate() {
            self.ripening.forget(&it.key);
            let is_gone = |home: &Uid| {
                gone.get(home).and_then(|says| says.get(at)).is_some_and(|say| *say == Say::Clear)
            };
            self.reaped += u64::from(it.homes.iter().all(is_gone));
        }
        match self.members.iter().find(|uid| !gone.contains_key(uid)) {
            None => Ok(()),
            // What it still holds comes back to the others by comparing, and goes the next time.
            Some(absent) => Err(format!("{} did not answer", self.cluster.name_of(*absent))),
        }
    }

    /// What each member says of each of these, after removing them if it is to; nothing of one that
    /// does not answer.
    async fn ask_all(&self, about: &[Candidate], remove: bool) -> BTreeMap<Uid, Vec<Say>> {
        let tombstone = |it: &Candidate| Tombstone {
            keyspace: it.key.keyspace().0,
            key: it.key.bytes().clone(),
            digest: Bytes::copy_from_slice(&it.digest.0.to_be_bytes()),
        };
        let ask = ReapCall {
            tombstones: about.iter().map(tombstone).collect(),
            remove,
            retire: self.subject == Subject::Actors,
            horizons: false,
            layout_id: self.cluster.layout.id().to_bytes().to_vec().into(),
        };
        let bytes = about.iter().map(|it| it.key.bytes().len()).sum();
        let asking = self.members.iter().map(|uid| {
            let ask = ask.clone();
            async move {
                let answer = match self.cluster.peers.get(uid) {
                    None => self.gc.asked(ask).await.ok()?,
                    Some(peer) => {
                        let until = clock::now() + ASK_TIMEOUT;
                        let body = call::Body::Reap(ask);
                        match peer.call_on(Lane::Bulk, body, bytes, until).await.ok()? {
                            answer::Body::Reap(answer) => answer,
                            _ => return None,
                        }
                    }
                };
                let says: Vec<Say> = answer.says().map(said).collect();
                (says.len() == about.len()).then_some((*uid, says))
            }
        });
        join_all(asking).await.into_iter().flatten().collect()
    }

    fn in_words(&self) -> Vec<String> {
        let words = |((uid, why), keys): (&(Uid, &str), &u64)| {
            format!("{keys} stay: {} {why}", self.cluster.name_of(*uid))
        };
        self.stays.iter().map(words).collect()
    }
}

fn said(say: ReapSay) -> Say {
    match say {
        ReapSay::Holds => Say::Holds,
        ReapSay::Clear => Say::Clear,
        ReapSay::KeepsHint => Say::KeepsHint,
        ReapSay::Lacks | ReapSay::Unspecified => Say::Lacks,
    }
}
