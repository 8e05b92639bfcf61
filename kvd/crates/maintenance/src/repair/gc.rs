//! Tombstone collection: removes tombstones that every primary replica holds and that are no longer
//! needed, by driving `kvd_core::repair::reap`. Each replica treats an expired value as a
//! tombstone, according to its own clock.
//!
//! One primary replica of each key drives the collection. It scans its tombstones and queries all
//! members about them in batches. Once every member has confirmed twice that nothing else remains
//! of a key, it tells all primaries to remove the tombstone.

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

/// The default tombstone grace period: how long all replicas must have held a tombstone before it
/// is removed.
pub const AFTER: Duration = Duration::from_secs(600);

/// Maximum number of tombstones in one query. With the longest keys, a query is 2 MiB.
pub const BATCH_MAX: usize = 512;
const _: () = assert!(ttl_purge::CALL_KEYS_MAX <= BATCH_MAX);

/// Approximate memory limit for tracking tombstones in their grace period. Further tombstones are
/// handled once these are removed.
const RIPENING_BYTES: usize = 32 * 1024 * 1024;

/// Upper bound on the interval between collection passes. `PASS_INTERVAL_MIN` is the lower bound.
const WALK_EVERY_MAX: Duration = Duration::from_secs(300);
const WALK_EVERY_MIN: Duration = Duration::from_secs(1);

/// Timeout for a query, which the member answers from disk.
const ASK_TIMEOUT: Duration = Duration::from_secs(10);

/// Pause between batches, to give client requests priority.
const BATCH_PAUSE: Duration = Duration::from_millis(20);

/// The tombstone collector of a node.
pub struct Gc {
    node: Arc<Node>,
    tree: Arc<Tree>,
    /// The grace period. `None` disables automatic collection; a pass requested by an operator then
    /// uses the default.
    after: Option<Duration>,
    view: Mutex<GcView>,
    wanted: Notify,
}

impl Gc {
    /// Creates the tombstone collector for a node.
    pub fn new(node: &Arc<Node>, tree: &Arc<Tree>, after: Option<Duration>) -> Arc<Self> {
        Arc::new(Self {
            node: Arc::clone(node),
            tree: Arc::clone(tree),
            after,
            view: Mutex::default(),
            wanted: Notify::new(),
        })
    }

    /// Runs collection passes until the node stops.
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
                self.node.events.add(Level::Ok, format!("collected {reaped} tombstones"));
            }
        }
    }

    fn view(&self) -> MutexGuard<'_, GcView> {
        self.view.lock().unwrap_or_else(PoisonError::into_inner)
    }

    // === Admin commands ===

    /// Starts a collection pass or reports its status, on every node or on the node named in the
    /// request.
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

    /// Starts a collection pass or reports its status on this node.
    pub fn here(&self, ask: GcCall) -> GcView {
        if ask.run {
            self.wanted.notify_one();
        }
        let mut view = self.view().clone();
        view.node = self.node.name();
        // A storage failure stops the node anyway.
        view.tombstones = self.node.store.tombstone_count().unwrap_or_default();
        view
    }

    // === Queries from the driving replica ===

    /// Reports this node's state for each tombstone in the query, after removing them if the query
    /// asks for that.
    pub async fn asked(&self, ask: ReapCall) -> Result<ReapAnswer, Failure> {
        let node = &self.node;
        let cluster = node.cluster()?;
        // During a layout transition, additional nodes may still hold the deleted values.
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
            let digest = digest.map_err(|_| errors::argument("invalid tombstone digest", "it must be 16 bytes long"))?;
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
            // Check every member, even those without a hint count, because log corruption may have
            // lost the count.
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

/// One pass over this node's tombstones.
struct Walk<'a> {
    gc: &'a Gc,
    node: &'a Arc<Node>,
    cluster: &'a Arc<Cluster>,
    members: BTreeSet<Uid>,
    after: Duration,
    ripening: &'a mut Ripening,
    /// The number of tombstones that must be kept, by blocking node and reason.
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

/// A tombstone and the primary replicas that must hold it.
struct Candidate {
    key: Key,
    digest: Digest,
    homes: BTreeSet<Uid>,
}

impl Walk<'_> {
    async fn run(&mut self, asked: bool) -> Result<(), String> {
        if asked {
            // Checkpoint first, because recent deletes are not in the tombstone index yet.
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

    /// Collects the tombstones among `keys` that this node drives and whose grace period has
    /// elapsed.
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

    /// Checks that the layout is settled and all members are reachable. Nothing can be collected
    /// otherwise.
    fn all_there(&self) -> Result<(), String> {
        if self.node.intake.is_stopping() {
            return Err("this node is stopping".into());
        }
        if !self.cluster.history.is_settled() {
            return Err("waiting for rebalancing to finish; see kvctl ops list".into());
        }
        match self.cluster.peers.values().find(|peer| !peer.is_usable()) {
            None => Ok(()),
            Some(absent) => {
                let name = self.cluster.name_of(absent.uid);
                Err(format!("waiting for {name}: {}", absent.why_not()))
            }
        }
    }

    /// Returns the replicas of a key if this node drives its collection.
    fn replicas_if_driver(&self, key: &Key) -> Option<BTreeSet<Uid>> {
        let layout = &self.cluster.layout;
        let keyspace = layout.keyspace_by_id(key.keyspace())?;
        let homes = preference::homes(layout, keyspace.n, key.token()).into_iter().collect();
        (reap::driver(&homes, key.token()) == Some(self.node.uid)).then_some(homes)
    }

    /// Reads the tombstones of the keys that this node drives. The other keys, typically two
    /// thirds, are not read.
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

    /// Queries every member about the candidates. Returns those that all members have confirmed for
    /// the whole grace period.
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
                        Stays::Unheard(uid) => (uid, "did not respond"),
                        Stays::Lacks(uid) => (uid, "does not hold the same tombstone"),
                        Stays::KeepsHint(uid) => (uid, "has pending hints for these keys"),
                    };
                    *self.stays.entry(why).or_default() += 1;
                }
            }
        }
        ripe
    }

    /// Tells every primary replica to remove these tombstones.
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
            // Anti-entropy restores the tombstones from that node, and a later pass collects them.
            Some(absent) => Err(format!("{} did not respond", self.cluster.name_of(*absent))),
        }
    }

    /// Queries every member about the candidates, removing them first if `remove` is set. Members
    /// that do not respond are left out of the result.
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
            format!("{keys} kept: {} {why}", self.cluster.name_of(*uid))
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
