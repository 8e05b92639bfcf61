//! Screens the records and hints of a node that lost data, and quarantines the values that may have
//! been deleted. This module performs the I/O for [`kvd_core::repair::screening`].

use super::horizon::{CollectionHorizon, query_stats};
use super::merkle_tree::MerkleTree;
use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use kvd_cluster::node::events::EventCode;
use kvd_cluster::node::{Cluster, Node, data_loss};
use kvd_cluster::observed::vary_limit;
use kvd_cluster::replica::ReplicaTarget;
use kvd_cluster::replica::corrupt::read_with_repair;
use kvd_core::id::{LayoutId, Uid};
use kvd_core::key::Key;
use kvd_core::membership::data_loss::Event;
use kvd_core::membership::read_eligibility::Recovery;
use kvd_core::placement::partners::DEAD_AFTER_MS;
use kvd_core::repair::merkle::Digest;
use kvd_core::repair::screening::{
    Horizon, Reference, ReplicaState, SuspectTimes, choose_references,
};
use kvd_core::version::object::Object;
use kvd_core::version::vector::Actor;
use kvd_runtime::backoff;
use kvd_runtime::task::boxed;
use kvd_runtime::{blocking, clock};
use kvd_storage::{Completion, Store, StoreError, record};
use proto::token::Token;
use proto::v1::Level;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of records or hints that are compared concurrently.
const PAGE_RECORDS: usize = 256;

const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Interval between checks for the removal of the quarantine files, and for a corrected clock.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Durable storage for the values that screening removes. Its methods may block.
pub trait Quarantine: Send + Sync {
    /// Stores the values of the given copies, and returns the number of copies that had any.
    fn append(&self, cluster: &Cluster, copies: &[StaleCopy]) -> io::Result<u64>;
    /// Returns the size of the stored values, which an operator may delete at any time.
    fn size_bytes(&self) -> u64;
    /// Returns the directory in which the values are stored.
    fn path(&self) -> &Path;
}

/// A local record or hint that has stale versions.
#[derive(Clone)]
pub struct StaleCopy {
    /// The copy's key.
    pub key: Key,
    /// The whole copy.
    pub object: Object,
    /// The actors with stale versions, each with the times by which those were found.
    stale: Vec<(Actor, SuspectTimes)>,
}

/// The part of the store that holds a copy.
#[derive(Clone, Copy)]
enum Origin {
    Records,
    HintsFor(Uid),
}

/// The screening task of a node.
pub struct Screener {
    /// The local node.
    pub node: Arc<Node>,
    /// The pool for blocking reads.
    pub tree: Arc<MerkleTree>,
    /// The local collection horizon.
    pub horizon: Arc<CollectionHorizon>,
    /// The destination of stale values.
    pub quarantine: Arc<dyn Quarantine>,
}

impl Screener {
    /// Screens the store whenever the fence requires it, until the node stops.
    #[boxed]
    pub async fn run(self) {
        let node = &self.node;
        loop {
            let quarantine = Arc::clone(&self.quarantine);
            let bytes = blocking::spawn(move || quarantine.size_bytes()).await.unwrap_or(0);
            node.status.set_quarantine_bytes(bytes);
            node.latest_loss.correct_time(&node.store);
            let needs_check = bytes > 0 || !node.read_eligibility.is_eligible();
            let (id, since) = tokio::select! {
                screening = node.fence().wait_for_screening() => screening,
                () = clock::sleep_until_tick(CHECK_INTERVAL), if needs_check => continue,
            };
            // Screening depends on the recorded time of the loss.
            if let Some(report) = node.data_loss.unrecorded_report() {
                data_loss::report(node, report).await;
                tokio::time::sleep(backoff::DATA_LOSS_FLAG).await;
                continue;
            }
            if node.cluster().is_err() {
                tokio::time::sleep(backoff::PEER_CALL).await; // until a peer has sent the layout
                continue;
            }
            let mut pass = Pass {
                screener: &self,
                since,
                recovery: node.read_eligibility.recovery().unwrap_or_default(),
                replicas: BTreeMap::new(),
                clocks_ahead_ms: BTreeMap::new(),
                quarantined: 0,
            };
            let outcome = pass.run().await;
            if pass.quarantined > 0 {
                let message = format!(
                    "quarantined {} records and hints that may have been deleted; review the files \
                     in {}, load any values that you need, and then delete the files",
                    pass.quarantined,
                    self.quarantine.path().display()
                );
                node.events.add(EventCode::DataLoss, Level::Degraded, message);
            }
            match outcome {
                Ok(()) => data_loss::observe(node, &Event::Screened(id)),
                Err(reason) => {
                    tracing::error!(why = reason, "failed to screen the records; retrying")
                }
            }
        }
    }

    async fn read<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Store) -> Result<T, StoreError> + Send + 'static,
    ) -> Result<T, String> {
        self.tree.run_blocking_read(work).await.map_err(|failure| failure.what)
    }

    /// Removes the stale versions from a copy, and keeps any others.
    async fn remove_stale(&self, origin: Origin, copy: StaleCopy) -> Result<(), String> {
        let (store, key) = (&self.node.store, &copy.key);
        let mut current = Some(copy.object);
        // A replicated write can change the copy, which makes its removal fail.
        while let Some(object) = current {
            // That write has been acknowledged, so its actor is no longer stale.
            let is_stale = |(actor, suspect): &&(Actor, SuspectTimes)| {
                object.find_suspect_actors(|time| suspect.contains(time)).contains(actor)
            };
            let stale =
                BTreeSet::from_iter(copy.stale.iter().filter(is_stale).map(|(actor, _)| *actor));
            if stale.is_empty() {
                break;
            }
            let digest = Digest::from_object(&record::build_stored_key(key), &object);
            let rest = object.without_actors(&stale);
            let (dropped, stored) = match origin {
                Origin::Records => (
                    store.drop_copies(vec![(key.clone(), digest)]),
                    rest.map(|rest| store.merge(key.clone(), rest)),
                ),
                Origin::HintsFor(target) => (
                    store.drop_hint(target, key.clone(), Some(digest)),
                    rest.map(|rest| store.store_hint(target, key.clone(), rest, clock::now_ms())),
                ),
            };
            for completion in std::iter::once(dropped).chain(stored) {
                complete(completion).await?;
            }
            let key = key.clone();
            current = self
                .read(move |store| match origin {
                    Origin::Records => store.read(&key),
                    Origin::HintsFor(target) => store.read_hint(target, &key),
                })
                .await?;
        }
        Ok(())
    }
}

/// One pass over the store.
struct Pass<'a> {
    screener: &'a Screener,
    since: Instant,
    /// The progress of the recovery when the pass began.
    recovery: Arc<Recovery>,
    /// The states of the replicas that have been queried since the last failure.
    replicas: BTreeMap<Uid, ReplicaState>,
    /// The time by which the clock of each queried replica is ahead of this node's.
    clocks_ahead_ms: BTreeMap<Uid, u64>,
    quarantined: u64,
}

impl Pass<'_> {
    async fn run(&mut self) -> Result<(), String> {
        let node = &self.screener.node;
        // Let the links reopen. Requests that are in flight can still copy a record into a hint.
        tokio::time::sleep(backoff::PEER_CALL).await;
        while node.admission.in_flight() > 0 {
            tokio::time::sleep(backoff::PEER_CALL).await;
        }
        complete(node.store.merge_all(Vec::new())).await?;

        // Hints are screened twice, because they can be merged into local records, and vice versa.
        self.screen_hints().await?;
        self.screen_records().await?;
        self.screen_hints().await
    }

    async fn screen_records(&mut self) -> Result<(), String> {
        let cluster = self.screener.node.cluster().map_err(|failure| failure.what)?;
        for keyspace in cluster.history.keyspaces() {
            let mut next = Some((Token(0), Bytes::new()));
            while let Some(from) = next {
                let scan = move |store: &Store| {
                    store.scan(
                        keyspace,
                        &from,
                        Token(u128::MAX),
                        &[],
                        vary_limit("screening page", PAGE_RECORDS, 2),
                    )
                };
                let page = self.screener.read(scan).await?;
                let to_copy = |(key, object)| Some((Key::new(keyspace, key).ok()?, object));
                let mut copies = Vec::from_iter(page.entries.into_iter().filter_map(to_copy));
                copies.retain(|(key, _)| !self.is_synchronized(&cluster, key));
                self.screen_page(Origin::Records, &copies).await?;
                next = page.through;
            }
        }
        Ok(())
    }

    /// Returns whether this node has synchronized a key with all of its replicas, and so may have
    /// served it in quorums. In a regional keyspace, it may have skipped the other regions.
    fn is_synchronized(&self, cluster: &Cluster, key: &Key) -> bool {
        let keyspace = cluster.layout.keyspace_by_id(key.keyspace());
        self.recovery.contains(key.keyspace(), key.token())
            && keyspace.is_some_and(|keyspace| !keyspace.is_regional())
    }

    async fn screen_hints(&mut self) -> Result<(), String> {
        for target in self.screener.read(Store::hint_targets).await? {
            let mut after = None;
            loop {
                let list = move |store: &Store| {
                    store.list_hints(
                        target,
                        after.as_ref(),
                        vary_limit("screening page", PAGE_RECORDS, 2),
                    )
                };
                let copies = self.screener.read(list).await?;
                let Some((last, _)) = copies.last() else { break };
                after = Some(last.clone());
                self.screen_page(Origin::HintsFor(target), &copies).await?;
            }
        }
        Ok(())
    }

    async fn screen_page(
        &mut self,
        origin: Origin,
        copies: &[(Key, Object)],
    ) -> Result<(), String> {
        let (screener, mut report_at) = (self.screener, Some(clock::now() + 2 * CALL_TIMEOUT));
        let stale = loop {
            let reason = match self.quarantine_stale(copies).await {
                Ok(stale) => break stale,
                Err(reason) => reason,
            };
            if report_at.take_if(|at| *at < clock::now()).is_some() {
                let message = format!(
                    "cannot check this node's records for deleted values: {reason}; the node \
                     rejects client requests until the check completes"
                );
                screener.node.events.add(EventCode::DataLoss, Level::Critical, message);
            }
            self.replicas.clear();
            screener.node.latest_loss.correct_time(&screener.node.store);
            tokio::time::sleep(backoff::PEER_CALL).await;
        };
        if matches!(origin, Origin::Records) && !stale.is_empty() {
            data_loss::submit(&screener.node, Event::StaleRecordsFound, "").await?;
        }
        let removals =
            Vec::from_iter(stale.into_iter().map(|it| screener.remove_stale(origin, it)));
        stream::iter(removals).buffer_unordered(PAGE_RECORDS).try_collect().await
    }

    /// Finds the copies that have stale versions, and adds them to the quarantine.
    async fn quarantine_stale(
        &mut self,
        copies: &[(Key, Object)],
    ) -> Result<Vec<StaleCopy>, String> {
        let Screener { node, quarantine, .. } = self.screener;
        let cluster = node.cluster().map_err(|failure| failure.what)?;
        let mut comparisons = Vec::new();
        for (key, object) in copies {
            let Some((references, under)) = self.find_references(&cluster, key).await else {
                continue;
            };
            let mut reads = Vec::new();
            for reference in references {
                let (uid, horizon) = match reference {
                    Reference::Replica { uid, horizon } => (uid, horizon),
                    Reference::WaitFor(uid) => (uid, Horizon::UNKNOWN),
                };
                let suspect = self.find_suspect_times(key, uid, horizon);
                if object.find_suspect_actors(|time| suspect.contains(time)).is_empty() {
                    continue;
                }
                if let Reference::WaitFor(_) = reference {
                    let name = cluster.name_of(uid);
                    return Err(format!("{name} is unreachable; start it, or remove it as dead"));
                }
                let theirs = read_reference(node, &cluster, uid, key, under);
                reads.push(async move {
                    let actors =
                        object.find_stale_actors(&theirs.await?, |time| suspect.contains(time));
                    Ok::<_, String>(Vec::from_iter(
                        actors.into_iter().map(|actor| (actor, suspect.clone())),
                    ))
                });
            }
            comparisons.push(async move {
                let stale = try_join_all(reads).await?.concat();
                Ok::<_, String>(StaleCopy { key: key.clone(), object: object.clone(), stale })
            });
        }
        let mut stale: Vec<StaleCopy> =
            stream::iter(comparisons).buffer_unordered(PAGE_RECORDS).try_collect().await?;
        stale.retain(|copy| !copy.stale.is_empty());
        if !stale.is_empty() {
            let (files, copies) = (Arc::clone(quarantine), stale.clone());
            let appended = blocking::spawn(move || files.append(&cluster, &copies)).await;
            let appended = appended.map_err(|error| error.to_string())?;
            self.quarantined += appended.map_err(|error| {
                format!("failed to write to {}: {error}", quarantine.path().display())
            })?;
        }
        Ok(stale)
    }

    /// Returns the references for a key and the layout to read it under, or `None` if the key's
    /// keyspace has been dropped.
    async fn find_references(
        &mut self,
        cluster: &Cluster,
        key: &Key,
    ) -> Option<(Vec<Reference>, LayoutId)> {
        cluster.layout.keyspace_by_id(key.keyspace())?;
        let configs = cluster.history.configs(key.keyspace(), key.token());
        let config = configs.iter().rfind(|config| config.is_readable)?;
        let mut replicas = Vec::new();
        for &uid in &config.members {
            if uid != self.screener.node.uid
                && config.has_complete_copy(uid)
                && !config.lost.contains(&uid)
            {
                if !self.replicas.contains_key(&uid) {
                    let is_down = self.since.elapsed() > Duration::from_millis(DEAD_AFTER_MS);
                    let silent =
                        if is_down { ReplicaState::Down } else { ReplicaState::Connecting };
                    let state = self.query_state(cluster, uid).await.unwrap_or(silent);
                    self.replicas.insert(uid, state);
                }
                replicas.push((uid, self.replicas[&uid]));
            }
        }
        Some((choose_references(&replicas, clock::now_ms()), config.origin))
    }

    /// Returns the suspect times if `uid` is the reference. A node that has just started may have a slow
    /// clock, which would exempt deleted values, so the later clock counts.
    fn find_suspect_times(&self, key: &Key, uid: Uid, horizon: Horizon) -> SuspectTimes {
        let now_ms = clock::now_ms() + self.clocks_ahead_ms.get(&uid).copied().unwrap_or(0);
        let loss_ms = self.screener.node.latest_loss.time_ms(now_ms);
        horizon.find_suspect_times(key.keyspace(), loss_ms, now_ms)
    }

    async fn query_state(&mut self, cluster: &Cluster, uid: Uid) -> Option<ReplicaState> {
        let peer = cluster.peers.get(&uid)?;
        let beat = query_stats(peer).await.ok()?;
        self.clocks_ahead_ms.insert(uid, beat.now_ms.saturating_sub(clock::now_ms()));
        let stats = beat.stats?;
        let horizon = self.screener.horizon.read_reported(&stats);
        let intact = ReplicaState::Intact { horizon, is_local: peer.remote_region.is_none() };
        Some(if stats.lost_data { ReplicaState::LostData } else { intact })
    }
}

/// Reads a key from its reference. A corrupt copy may be a tombstone, so it is treated as empty,
/// which leaves the local values in the quarantine for an operator to review.
async fn read_reference(
    node: &Arc<Node>,
    cluster: &Cluster,
    uid: Uid,
    key: &Key,
    under: LayoutId,
) -> Result<Object, String> {
    let deadline = clock::now() + CALL_TIMEOUT;
    match read_with_repair(node, cluster, ReplicaTarget::bulk(uid), key, Some(under), deadline)
        .await
    {
        Ok(copy) if copy.counts_for_quorum || copy.object.is_partial() => Ok(copy.object),
        Ok(_) => Err(format!("{} has lost data", cluster.name_of(uid))),
        Err(error) if error.is_corrupt_copy() => Ok(Object::default()),
        Err(error) => Err(format!("{}: {}", cluster.name_of(uid), error.describe())),
    }
}

async fn complete(write: Completion<()>) -> Result<(), String> {
    write.await.map_err(|_| "storage stopped")?.map_err(|error| error.to_string())
}
