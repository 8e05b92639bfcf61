//! Tombstone collection, which removes tombstones that every primary replica holds and that are no
//! longer needed. This module performs the I/O for the logic in `kvd_core::repair::reap`. Each
//! replica treats an expired value as a tombstone, according to its own clock.
//!
//! For each key, one primary replica coordinates the collection. It scans its tombstones and
//! queries their holders in batches. After every holder has confirmed twice that it stores
//! no other data for the key, the coordinator instructs all primaries to remove the tombstone.

mod grace_log;
mod retire;

pub use grace_log::GraceLogOptions;

use super::horizon::{CollectionHorizon, horizon_from_wire, horizon_to_wire};
use super::merkle_tree::MerkleTree;
use super::ttl_purge;
use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::stream::{self, StreamExt};
use grace_log::{GraceLog, ScanPosition};
use kvd_cluster::membership::unknown_layouts;
use kvd_cluster::node::events::EventCode;
use kvd_cluster::node::lane::Lane;
use kvd_cluster::node::wire::key_from_peer;
use kvd_cluster::node::{Cluster, Node, survey};
use kvd_cluster::observed::vary_limit;
use kvd_cluster::store_errors::store_error_to_failure;
use kvd_core::id::{KeyspaceId, Uid};
use kvd_core::key::Key;
use kvd_core::membership::clock_vote::is_in_future;
use kvd_core::membership::feature::Feature;
use kvd_core::placement::history::KeyspacePartition;
use kvd_core::placement::preference;
use kvd_core::repair::merkle::Digest;
use kvd_core::repair::reap::{self, CollectionBlocker, GracePeriodTracker, TombstoneStatus};
use kvd_core::repair::screening::Horizon;
use kvd_core::version::object::Outline;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_runtime::sync::{Mutex, MutexGuard};
use kvd_runtime::task::boxed;
use kvd_storage::{CopyPriority, EncodedCopy, RecordState, Store, StoreError};
use proto::v1::{
    GcCall, GcReply, GcRequest, GcView, Level, ReapAnswer, ReapCall, ReapSay, Tombstone, answer,
    call,
};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::Instant;

/// The default tombstone grace period: how long all replicas must have held a tombstone before it
/// is removed.
pub const DEFAULT_GRACE_PERIOD: Duration = Duration::from_secs(600);

/// Maximum number of tombstones in one query. A full query is 2 MiB if every key has the maximum
/// length.
pub const BATCH_MAX: usize = 512;
const _: () = assert!(ttl_purge::CALL_KEYS_MAX <= BATCH_MAX);

/// The number of batches that a pass processes concurrently once it has fallen behind. With only one,
/// it would wait behind client writes for each removal, and could not keep up with their deletes.
const CATCH_UP_BATCHES: usize = 8;

/// The number of keys that are read from the tombstone or expiry index at a time. Most of them need
/// no query, because another replica coordinates them or their grace period is still running.
const INDEX_PAGE_KEYS: usize = 8192;

/// Maximum interval between tombstone collection passes. `PASS_INTERVAL_MIN` is the minimum.
const PASS_INTERVAL_MAX: Duration = Duration::from_secs(300);
const PASS_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Timeout for a tombstone status query. The queried member must read from disk to respond.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum number of queries in flight.
const QUERIES_MAX: usize = 128;

/// Maximum number of blocking nodes that the status lists.
const BLOCKERS_LISTED_MAX: usize = 16;

/// The reason that is recorded for a holder that is down.
const UNREACHABLE: &str = "is unreachable";

/// The reason that is recorded for versions that were written by a node whose clock was ahead.
const FUTURE_VERSIONS: &str = "has versions of these keys that are dated in the future";

/// Pause between batches of tombstones, to give client requests priority.
const BATCH_PAUSE: Duration = Duration::from_millis(20);

/// The tombstone collector of a node.
pub struct TombstoneCollector {
    node: Arc<Node>,
    tree: Arc<MerkleTree>,
    horizon: Arc<CollectionHorizon>,
    /// The tombstone grace period, or `None` if automatic collection is disabled. In that case, a
    /// manually requested pass uses the default grace period.
    grace_period: Option<Duration>,
    lock_view: Mutex<GcView>,
    wakeup: Notify,
}

impl TombstoneCollector {
    /// Creates the tombstone collector for a node.
    pub fn new(
        node: &Arc<Node>,
        tree: &Arc<MerkleTree>,
        horizon: &Arc<CollectionHorizon>,
        after: Option<Duration>,
    ) -> Arc<Self> {
        Arc::new(Self {
            node: Arc::clone(node),
            tree: Arc::clone(tree),
            horizon: Arc::clone(horizon),
            grace_period: after,
            lock_view: Mutex::default(),
            wakeup: Notify::new(),
        })
    }

    /// Runs tombstone collection passes until the node stops.
    #[boxed]
    pub async fn run(self: Arc<Self>, options: GraceLogOptions) {
        let period = self.grace_period.unwrap_or(PASS_INTERVAL_MAX) / 4;
        let period = period.clamp(PASS_INTERVAL_MIN, PASS_INTERVAL_MAX);
        let (mut grace_log, mut retiring) = (GraceLog::new(options), GracePeriodTracker::default());
        loop {
            let is_requested = tokio::select! {
                () = self.wakeup.notified() => true,
                () = tokio::time::sleep(period), if self.grace_period.is_some() => false,
            };
            let Ok(cluster) = self.node.cluster() else { continue };
            {
                let mut view = self.lock_view();
                (view.running, view.started_at_ms) = (true, clock::now_ms());
            }
            let mut walk = CollectionPass {
                gc: &self,
                node: &self.node,
                cluster: &cluster,
                holders: BTreeMap::new(),
                in_transition: 0,
                grace_period: self.grace_period.unwrap_or(DEFAULT_GRACE_PERIOD),
                grace_tracker: GracePeriodTracker::default(),
                paced_until: clock::now() + period,
                blocked: BTreeMap::new(),
                collected: 0,
                subject: CollectionTarget::Tombstones,
            };
            let outcome = walk.run(&mut grace_log, is_requested).await;
            walk.publish_backlog().await;
            let (reaped, waiting, stays) =
                (walk.collected, grace_log.count(), walk.describe_blocked());

            let mut walk = CollectionPass {
                grace_tracker: retiring,
                subject: CollectionTarget::Actors,
                ..walk
            };
            let outcome = outcome.and(walk.retire_actors().await);
            retiring = walk.grace_tracker;
            {
                let mut view = self.lock_view();
                (view.running, view.ended_at_ms) = (false, clock::now_ms());
                view.reaped += reaped;
                view.waiting = waiting as u64;
                view.stays = stays;
                view.error = outcome.err().unwrap_or_default();
            }
            self.node.events.count(EventCode::TombstonesCollected, Level::Ok, "", reaped);
        }
    }

    fn lock_view(&self) -> MutexGuard<'_, GcView> {
        self.lock_view.lock()
    }

    // === Admin commands ===

    /// Handles an admin request to start tombstone collection or report its status. The request
    /// applies to all nodes unless it names one.
    #[boxed]
    pub async fn handle_request(&self, request: GcRequest) -> Result<GcReply, Failure> {
        let params = GcCall { run: request.run };
        let extract = |answer| match answer {
            answer::Body::Gc(view) => Some(view),
            _ => None,
        };
        let (body, here) = (call::Body::Gc(params), || self.handle_local_call(params));
        let answers = survey::call_members(&self.node, &request.node, body, here, extract).await?;
        let view = |(node, outcome): (String, Result<GcView, String>)| {
            outcome.unwrap_or_else(|error| GcView { node, error, ..Default::default() })
        };
        Ok(GcReply { nodes: answers.into_iter().map(view).collect() })
    }

    /// Reports the status of tombstone collection on this node, after starting a pass if requested.
    pub fn handle_local_call(&self, params: GcCall) -> GcView {
        if params.run {
            self.wakeup.notify_one();
        }
        let mut view = self.lock_view().clone();
        view.node = self.node.name();
        // A storage failure stops the node anyway.
        view.tombstones = self.node.store.tombstone_count().unwrap_or_default();
        view
    }

    // === Queries from the driving replica ===

    /// Handles a query from the replica that coordinates tombstone collection, and returns this
    /// node's status for each tombstone. If the query's `remove` flag is set, removes the
    /// tombstones first.
    #[boxed]
    pub async fn handle_query(&self, params: ReapCall) -> Result<ReapAnswer, Failure> {
        let node = &self.node;
        let cluster = node.cluster()?;
        // During a layout transition, additional nodes may still hold the deleted values.
        let is_stable =
            |it: &Tombstone| cluster.history.stable_origin(KeyspaceId(it.keyspace)).is_some();
        let is_bounded = |it: &Tombstone| {
            cluster.history.holders().has_bounded_holders_for(KeyspaceId(it.keyspace))
        };
        let is_settled = cluster.history.is_settled()
            || match params.horizons {
                true => params.tombstones.iter().all(is_stable),
                // The collector has the same layout, and skips the partitions in transition.
                false => params.tombstones.iter().all(is_bounded),
            };
        if params.layout_id[..] != cluster.layout.id().to_bytes() || !is_settled {
            return Err(errors::layout_stale());
        }
        if params.tombstones.len() > BATCH_MAX {
            return Err(errors::invalid_argument(
                "too many tombstones in one tombstone collection query",
                format!("the limit is {BATCH_MAX}"),
            ));
        }
        if params.horizons {
            return ttl_purge::report_horizons(node, &self.tree, &cluster, params.tombstones).await;
        }
        let parse = |it: Tombstone| {
            let digest = it.digest[..].try_into().map(u128::from_be_bytes);
            let digest = digest.map_err(|_| {
                errors::invalid_argument("invalid tombstone digest", "expected 16 bytes")
            })?;
            Ok((key_from_peer(it.keyspace, it.key)?, Digest(digest)))
        };
        let tombstones: Vec<(Key, Digest)> =
            params.tombstones.into_iter().map(parse).collect::<Result<_, Failure>>()?;
        if params.remove {
            let collected = params.collected.map(horizon_from_wire);
            self.horizon.advance(collected.unwrap_or(self.horizon.estimate_current())).await?;
        } else if params.retire && !node.has_feature(Feature::ExactHorizons) {
            self.horizon.advance(Horizon::EMPTY).await?;
        }
        if params.remove && !params.retire {
            let removed = node.store.collect_tombstones(tombstones.clone()).await;
            let removed = removed.map_err(|_| errors::storage_writer_exited())?;
            removed.map_err(|error| store_error_to_failure(&error))?;
        }
        let is_read_eligible = node.read_eligibility.is_eligible();
        let now_ms = clock::now_ms();
        let statuses = self.tree.run_blocking_read(move |store| {
            // The hint totals cannot be used here, because log corruption may have lost them.
            let hinted = store.hint_targets()?;
            store.prefetch(tombstones.iter().map(|(key, _)| key));
            let status = |(key, digest): &(Key, Digest)| {
                for target in &hinted {
                    if store.read_hint(*target, key)?.is_some() {
                        return Ok(ReapSay::KeepsHint);
                    }
                }
                if params.retire {
                    return retire::read_retirement_status(store, key, *digest, is_read_eligible);
                }
                Ok(match store.record_state(key, now_ms)? {
                    RecordState::Absent if is_read_eligible => ReapSay::Clear,
                    RecordState::Tombstone(stored) if is_read_eligible && stored == *digest => {
                        ReapSay::Holds
                    }
                    _ => ReapSay::Lacks,
                })
            };
            tombstones.iter().map(status).collect::<Result<Vec<_>, _>>()
        });
        let statuses = statuses.await?.into_iter().map(i32::from).collect();
        // Check after reading, because a new replica may have copied a deleted value just before.
        unknown_layouts::resolve(node).await?;
        if node.cluster()?.layout.id() != cluster.layout.id() {
            return Err(errors::layout_stale());
        }
        Ok(ReapAnswer { says: statuses, ..ReapAnswer::default() })
    }
}

/// The state of one tombstone collection pass on this node.
struct CollectionPass<'a> {
    gc: &'a TombstoneCollector,
    node: &'a Arc<Node>,
    cluster: &'a Arc<Cluster>,
    /// The holders of each partition visited so far. The partitions that any member may hold
    /// share the entry for `None`.
    holders: BTreeMap<Option<KeyspacePartition>, Option<Holders>>,
    /// The number of tombstones that were skipped because their partitions are being rebalanced.
    in_transition: u64,
    grace_period: Duration,
    /// The keys of the current index page, or all candidates for actor retirement.
    grace_tracker: GracePeriodTracker,
    /// The time until which the pass yields to client requests. A pass that takes longer is falling
    /// behind the deletes, so it continues at full speed.
    paced_until: Instant,
    /// The number of tombstones that cannot be collected yet, keyed by the blocking node and the
    /// reason.
    blocked: BTreeMap<(Uid, &'static str), u64>,
    collected: u64,
    subject: CollectionTarget,
}

/// The kind of data that a garbage collection pass removes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum CollectionTarget {
    Tombstones,
    Actors,
}

/// The nodes that may store a copy of a key or a hint for it.
type Holders = Arc<BTreeSet<Uid>>;

/// The nodes that must confirm the collection of a tombstone.
#[derive(Clone)]
struct Participants {
    /// The replicas, which must store the tombstone.
    primaries: BTreeSet<Uid>,
    holders: Holders,
}

/// The purpose of a query to the holders.
#[derive(Clone, Copy)]
enum Query {
    Confirm,
    /// The holders advance their horizons, and then remove any tombstones. The horizon is unset before
    /// protocol level 13.
    Forget(Option<Horizon>),
}

/// A tombstone that may be collectable.
struct TombstoneCandidate {
    key: Key,
    digest: Digest,
    nodes: Participants,
}

impl CollectionPass<'_> {
    async fn run(&mut self, grace_log: &mut GraceLog, is_requested: bool) -> Result<(), String> {
        if is_requested {
            // Checkpoint first, because recent deletes are not in the tombstone index yet.
            self.gc.tree.refresh().await.map_err(|failure| failure.what)?;
        }
        grace_log.begin_pass();
        let mut after: Option<Key> = None;
        loop {
            self.yield_and_check_members().await?;
            let read = move |store: &Store| {
                store.list_tombstones(
                    after.as_ref(),
                    vary_limit("tombstone page", INDEX_PAGE_KEYS, 2),
                )
            };
            let page =
                self.gc.tree.run_blocking_read(read).await.map_err(|failure| failure.what)?;
            let Some(last) = page.last() else { break };
            after = Some(last.clone());
            let last = ScanPosition::new(None, last);
            self.collect_page(grace_log, page, last).await?;
        }
        let now_ms = clock::now_ms();
        let mut after: Option<(u64, Key)> = None;
        loop {
            self.yield_and_check_members().await?;
            let read = move |store: &Store| {
                store.expired_keys(
                    after.as_ref(),
                    now_ms,
                    vary_limit("tombstone page", INDEX_PAGE_KEYS, 2),
                )
            };
            let page =
                self.gc.tree.run_blocking_read(read).await.map_err(|failure| failure.what)?;
            let Some(last) = page.last() else { break };
            after = Some(last.clone());
            let (last, layout) = (ScanPosition::new(Some(last.0), &last.1), &self.cluster.layout);
            let needs_query = |(ends_ms, key): &(u64, Key)| {
                let keyspace = layout.keyspace_by_id(key.keyspace());
                keyspace.is_some_and(|it| {
                    reap::needs_cluster_confirmation(*ends_ms, it.ttl_max_ms, now_ms)
                })
            };
            let keys = page.into_iter().filter(needs_query).map(|(_, key)| key).collect();
            self.collect_page(grace_log, keys, last).await?;
        }
        grace_log.end_pass();
        Ok(())
    }

    async fn yield_and_check_members(&self) -> Result<(), String> {
        if self.is_paced() {
            self.node.admission.yield_to_requests().await;
        }
        self.check_all_members_available()
    }

    /// Processes the index page that ends at `last`. Skips any key for which another node coordinates
    /// tombstone collection.
    async fn collect_page(
        &mut self,
        grace_log: &mut GraceLog,
        keys: Vec<Key>,
        last: ScanPosition,
    ) -> Result<(), String> {
        let mut ours = Vec::new();
        for key in keys {
            tokio::task::consume_budget().await; // a full page takes several milliseconds
            ours.extend(self.find_primaries_if_coordinator(&key).map(|primaries| (key, primaries)));
        }

        self.grace_tracker = grace_log.take_page(ours.iter().map(|(key, _)| key), &last).await;
        let outcome = self.collect_keys(ours).await;
        let has_disk_space = self.node.store.has_space_for(CopyPriority::Background);
        grace_log.put_page(std::mem::take(&mut self.grace_tracker), last, has_disk_space).await;
        outcome
    }

    /// Starts the grace period of new tombstones, and removes those whose grace period has elapsed. Each
    /// key is given with its primary replicas.
    async fn collect_keys(&mut self, keys: Vec<(Key, BTreeSet<Uid>)>) -> Result<(), String> {
        let (now_ms, grace_period_ms) =
            (self.node.process.uptime_ms(), self.grace_period.as_millis() as u64);
        let mut due = Vec::new();
        for (key, primaries) in keys {
            tokio::task::consume_budget().await;
            if self.grace_tracker.needs_query(&key, now_ms, grace_period_ms)
                && let Some(holders) = self.find_available_holders(&key)
            {
                due.push((key, Participants { primaries, holders }));
            }
        }

        let batches = if self.is_paced() { 1 } else { CATCH_UP_BATCHES };
        for keys in due.chunks(batches * BATCH_MAX) {
            self.check_all_members_available()?;
            let loads = keys.chunks(BATCH_MAX).map(|batch| self.load_candidates(batch.to_vec()));
            let loaded =
                try_join_all(Vec::from_iter(loads)).await.map_err(|failure| failure.what)?;
            let candidates = Vec::from_iter(loaded.into_iter().flatten());
            if candidates.is_empty() {
                continue;
            }

            let confirmed = self.confirm_candidates(candidates).await;
            self.remove_tombstones(confirmed).await?;
            if self.is_paced() {
                tokio::time::sleep(BATCH_PAUSE).await;
            }
        }
        Ok(())
    }

    fn is_paced(&self) -> bool {
        clock::now() < self.paced_until
    }

    /// Checks that no layout transition is in progress and that all members are reachable. If any
    /// keyspace has a bounded set of holders, these conditions are checked for each partition
    /// instead.
    fn check_all_members_available(&self) -> Result<(), String> {
        if self.node.admission.is_stopping() {
            return Err("this node is stopping".into());
        }
        if self.checks_each_partition() {
            return Ok(());
        }
        if !self.cluster.history.is_settled() {
            return Err("waiting for rebalancing to finish; see kvctl ops list".into());
        }
        match self.cluster.peers.values().find(|peer| !peer.is_usable()) {
            None => Ok(()),
            Some(absent) => {
                let name = self.cluster.name_of(absent.uid);
                Err(format!("waiting for {name}: {}", absent.unavailable_reason()))
            }
        }
    }

    fn checks_each_partition(&self) -> bool {
        let holders = self.cluster.history.holders();
        self.cluster.layout.keyspaces().keys().any(|id| holders.has_bounded_holders_for(*id))
    }

    /// Returns the primary replicas of a key, or `None` if another node coordinates the key's
    /// tombstone collection.
    fn find_primaries_if_coordinator(&self, key: &Key) -> Option<BTreeSet<Uid>> {
        // The holders of a provisional keyspace can change without a transition.
        let layout = self.cluster.decided.head();
        let keyspace = layout.keyspace_by_id(key.keyspace())?;
        let primaries = preference::find_primaries(layout, &keyspace.table(), key.token())
            .into_iter()
            .collect();
        (reap::select_collection_driver(&primaries, key.token()) == Some(self.node.uid))
            .then_some(primaries)
    }

    /// Returns the holders of a key. If one of them is down or the key is being moved, records that
    /// reason and returns `None`.
    fn find_available_holders(&mut self, key: &Key) -> Option<Holders> {
        let (history, keyspace, token) = (&self.cluster.history, key.keyspace(), key.token());
        let partition = (keyspace, token.partition(history.partition_bits()));
        let is_bounded = history.holders().has_bounded_holders_for(keyspace);
        let entry = self.holders.entry(is_bounded.then_some(partition));
        let find = || history.holders().find_tombstone_holders(keyspace, token).map(Arc::new);
        let Some(holders) = entry.or_insert_with(find) else {
            self.in_transition += 1;
            return None;
        };
        if let Some(down) = holders.iter().find(|uid| !self.cluster.is_usable(**uid)) {
            *self.blocked.entry((*down, UNREACHABLE)).or_default() += 1;
            return None;
        }
        Some(Arc::clone(holders))
    }

    /// Loads the tombstones of the given keys.
    async fn load_candidates(
        &self,
        ours: Vec<(Key, Participants)>,
    ) -> Result<Vec<TombstoneCandidate>, Failure> {
        let now_ms = clock::now_ms();
        self.gc
            .tree
            .run_blocking_read(move |store| {
                store.prefetch(ours.iter().map(|(key, _)| key));
                let mut candidates = Vec::new();
                for (key, nodes) in ours {
                    if let RecordState::Tombstone(digest) = store.record_state(&key, now_ms)? {
                        candidates.push(TombstoneCandidate { key, digest, nodes });
                    }
                }
                Ok(candidates)
            })
            .await
    }

    /// Queries the holders about the candidate tombstones. Returns the candidates that have
    /// remained collectable for the whole grace period.
    async fn confirm_candidates(
        &mut self,
        candidates: Vec<TombstoneCandidate>,
    ) -> Vec<TombstoneCandidate> {
        let responses = self.query_holders(&candidates, Query::Confirm).await;
        let now_ms = self.node.process.uptime_ms();
        let grace_period_ms = self.grace_period.as_millis() as u64;
        let mut confirmed = Vec::new();
        for (it, responses) in candidates.into_iter().zip(responses) {
            match reap::check_collectable(&it.nodes.primaries, &it.nodes.holders, &responses) {
                Ok(())
                    if self.grace_tracker.record_confirmation(
                        &it.key,
                        reap::bind_to_holders(it.digest, &it.nodes.holders),
                        now_ms,
                        grace_period_ms,
                    ) =>
                {
                    confirmed.push(it)
                }
                Ok(()) => {}
                Err(stays) => {
                    self.grace_tracker.remove(&it.key);
                    let reason = match stays {
                        CollectionBlocker::NoResponse(uid) => (uid, "did not respond"),
                        CollectionBlocker::MissingTombstone(uid) => {
                            (uid, "does not hold the same tombstone")
                        }
                        CollectionBlocker::HasHint(uid) => {
                            (uid, "has pending hints for these keys")
                        }
                    };
                    *self.blocked.entry(reason).or_default() += 1;
                }
            }
        }
        confirmed
    }

    /// Returns the candidates whose versions are old enough to be forgotten, and the horizon that covers
    /// those versions. The others stay confirmed, and the next pass checks them again.
    async fn select_forgettable(
        &mut self,
        mut confirmed: Vec<TombstoneCandidate>,
    ) -> Result<(Vec<TombstoneCandidate>, Option<Horizon>), String> {
        if confirmed.is_empty() || !self.node.has_feature(Feature::ExactHorizons) {
            return Ok((confirmed, None));
        }
        let records = Vec::from_iter(confirmed.iter().map(|it| (it.key.clone(), it.digest)));
        let read_time = match self.subject {
            CollectionTarget::Tombstones => read_superseded_time,
            CollectionTarget::Actors => retire::read_marked_time,
        };
        let times = self.gc.tree.run_blocking_read(move |store| {
            store.prefetch(records.iter().map(|(key, _)| key));
            let read = |(key, digest): &(Key, Digest)| match read_time(store, key, *digest) {
                Err(StoreError::BadRecord) => Ok(None),
                time => time,
            };
            records.iter().map(read).collect::<Result<Vec<_>, _>>()
        });
        let mut times = times.await.map_err(|failure| failure.what)?.into_iter();

        let (now_ms, mut horizon) = (clock::now_ms(), Horizon::EMPTY);
        let grace_period_ms = self.grace_period.as_millis() as u64;
        confirmed.retain(|candidate| {
            let Some(version_ms) = times.next().flatten() else { return false };
            let keyspace = candidate.key.keyspace();
            let needed = Horizon::for_collection(keyspace, version_ms, now_ms, grace_period_ms);
            if needed.is_none() && is_in_future(version_ms, now_ms) {
                *self.blocked.entry((self.node.uid, FUTURE_VERSIONS)).or_default() += 1;
            }
            horizon = horizon.merge(needed.unwrap_or(Horizon::EMPTY));
            needed.is_some()
        });
        Ok((confirmed, Some(horizon)))
    }

    /// Instructs every primary replica to remove the confirmed tombstones.
    async fn remove_tombstones(
        &mut self,
        confirmed: Vec<TombstoneCandidate>,
    ) -> Result<(), String> {
        let (confirmed, horizon) = self.select_forgettable(confirmed).await?;
        if confirmed.is_empty() {
            return Ok(());
        }
        let mut absent = None;
        let responses = self.query_holders(&confirmed, Query::Forget(horizon)).await;
        for (it, statuses) in confirmed.iter().zip(responses) {
            self.grace_tracker.remove(&it.key);
            let is_gone = |uid: &Uid| statuses.get(uid) == Some(&TombstoneStatus::NotReplica);
            self.collected += u64::from(it.nodes.primaries.iter().all(is_gone));
            absent = absent.or(it.nodes.holders.iter().find(|uid| !statuses.contains_key(uid)));
        }
        match absent {
            None => Ok(()),
            // Anti-entropy restores the tombstones from that node, and a later pass collects them.
            Some(absent) => Err(format!("{} did not respond", self.cluster.name_of(*absent))),
        }
    }

    /// Returns each holder's status for each candidate tombstone. Holders that do not respond are omitted
    /// from the result.
    async fn query_holders(
        &self,
        candidates: &[TombstoneCandidate],
        query: Query,
    ) -> Vec<BTreeMap<Uid, TombstoneStatus>> {
        let (mut tombstones, mut by_holder) = (Vec::new(), BTreeMap::<Uid, Vec<usize>>::new());
        for (at, it) in candidates.iter().enumerate() {
            it.nodes.holders.iter().for_each(|uid| by_holder.entry(*uid).or_default().push(at));
            tombstones.push(Tombstone {
                keyspace: it.key.keyspace().0,
                key: it.key.bytes().clone(),
                digest: Bytes::copy_from_slice(&it.digest.0.to_be_bytes()),
            });
        }
        let mut batches = Vec::new();
        for (uid, indexes) in by_holder {
            batches.extend(
                indexes
                    .chunks(vary_limit("tombstones per query", BATCH_MAX, 2))
                    .map(|batch| (uid, batch.to_vec())),
            );
        }

        let tombstones = &tombstones;
        let send = |(uid, indexes): (Uid, Vec<usize>)| async move {
            let selected = indexes.iter().map(|at| tombstones[*at].clone()).collect();
            (uid, indexes, self.query_holder(uid, selected, query).await)
        };
        let mut queries = stream::iter(batches).map(send).buffer_unordered(QUERIES_MAX);
        let mut responses = vec![BTreeMap::new(); candidates.len()];
        while let Some((uid, indexes, statuses)) = queries.next().await {
            for (at, status) in indexes.into_iter().zip(statuses.unwrap_or_default()) {
                responses[at].insert(uid, status);
            }
        }
        responses
    }

    async fn query_holder(
        &self,
        uid: Uid,
        tombstones: Vec<Tombstone>,
        query: Query,
    ) -> Option<Vec<TombstoneStatus>> {
        let (count, bytes) = (tombstones.len(), tombstones.iter().map(|it| it.key.len()).sum());
        let (remove, collected) = match query {
            Query::Confirm => (false, None),
            Query::Forget(horizon) => (true, horizon.map(horizon_to_wire)),
        };
        let params = ReapCall {
            tombstones,
            remove,
            collected,
            retire: self.subject == CollectionTarget::Actors,
            horizons: false,
            layout_id: self.cluster.layout.id().to_bytes().to_vec().into(),
        };
        let answer = match self.cluster.peers.get(&uid) {
            None => self.gc.handle_query(params).await.ok()?,
            Some(peer) => {
                let (body, until) = (call::Body::Reap(params), clock::now() + QUERY_TIMEOUT);
                match peer.call_on(Lane::Bulk, body, bytes, until).await.ok()? {
                    answer::Body::Reap(answer) => answer,
                    _ => return None,
                }
            }
        };
        let statuses: Vec<TombstoneStatus> = answer.says().map(status_from_wire).collect();
        (statuses.len() == count).then_some(statuses)
    }

    /// Reports the records that are waiting for collection, and the unreachable nodes that they
    /// wait for.
    async fn publish_backlog(&self) {
        let now_ms = clock::now_ms();
        let count = self.gc.tree.run_blocking_read(move |store| store.count_collectable(now_ms));
        let Ok(records) = count.await else { return }; // a storage failure stops the node
        let needs_all = !self.checks_each_partition();
        let is_awaited = |uid: &&Uid| {
            !self.cluster.is_usable(**uid)
                && (needs_all || self.blocked.contains_key(&(**uid, UNREACHABLE)))
        };
        let awaits = self.cluster.peers.keys().filter(is_awaited).take(BLOCKERS_LISTED_MAX);
        let awaits = awaits.map(|uid| uid.to_bytes().to_vec().into()).collect();
        self.node
            .status
            .update_backlog(|backlog| (backlog.records, backlog.awaits) = (records, awaits));
    }

    fn describe_blocked(&self) -> Vec<String> {
        let words = |((uid, reason), keys): (&(Uid, &str), &u64)| {
            format!("{keys} kept: {} {reason}", self.cluster.name_of(*uid))
        };
        let mut lines = Vec::from_iter(self.blocked.iter().take(BLOCKERS_LISTED_MAX).map(words));
        let others: u64 = self.blocked.values().skip(BLOCKERS_LISTED_MAX).sum();
        for (keys, reason) in
            [(others, "blocked by other nodes"), (self.in_transition, "waiting for rebalancing")]
        {
            lines.extend((keys > 0).then(|| format!("{keys} kept: {reason}")));
        }
        lines
    }
}

/// Returns the latest time of the versions that a tombstone supersedes, unless the record has changed.
fn read_superseded_time(
    store: &Store,
    key: &Key,
    digest: Digest,
) -> Result<Option<u64>, StoreError> {
    let outline = match store.read_outline_or_full(key)? {
        Some(EncodedCopy::Outline(encoded)) => Outline::decode(encoded).ok(),
        Some(EncodedCopy::Full(_)) => store.read(key)?.as_ref().map(Outline::from_object),
        None => None,
    };
    let is_unchanged = store.record_state(key, clock::now_ms())? == RecordState::Tombstone(digest);
    Ok(outline.filter(|_| is_unchanged).map(|outline| outline.superseded_until_ms()))
}

fn status_from_wire(status: ReapSay) -> TombstoneStatus {
    match status {
        ReapSay::Holds => TombstoneStatus::HasTombstone,
        ReapSay::Clear => TombstoneStatus::NotReplica,
        ReapSay::KeepsHint => TombstoneStatus::HasHint,
        ReapSay::Lacks | ReapSay::Unspecified => TombstoneStatus::MissingTombstone,
    }
}
