//! A topic is the shared state of the watchers of one key or group on this node: the subscriptions
//! at the replicas, and the results of the latest reads.
//!
//! A topic has no task. Every event that may change the target increments its *generation*. The
//! first watcher that needs a newer generation synchronizes the topic and reads while it holds the
//! lock, and the watchers queued behind it find the results in the cache.

use super::publisher::{LEASE, Publisher};
use super::read::{CONCURRENT_KEYS_MAX, Listing, REPLY_BYTES_MAX, Reader, Reading, Source};
use super::wire;
use crate::scan::ScanExecutor;
use bytes::Bytes;
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use kvd_cluster::node::{Cluster, Node};
use kvd_core::id::Uid;
use kvd_core::watch::cursor::Progress;
use kvd_core::watch::group::GroupWatch;
use kvd_core::watch::list::{Changes, ListMirror, Position};
use kvd_net::errors::Failure;
use kvd_net::listener::read_memory::ReplySpace;
use kvd_runtime::clock;
use kvd_runtime::sync::{Mutex, MutexGuard};
use proto::v1::SubscriptionState;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// The memory that a cached reading uses in addition to its encoded size.
const CACHE_OVERHEAD_BYTES: usize = 512;

/// The node-wide resources that topics use.
pub(super) struct Resources {
    pub(super) node: Arc<Node>,
    pub(super) scans: Arc<ScanExecutor>,
    pub(super) publisher: Arc<Publisher>,
    pub(super) read_permits: Semaphore,
    pub(super) listing_permits: Semaphore,
    /// One permit for each byte that topics may cache.
    pub(super) cache_bytes: Arc<Semaphore>,
    /// One permit for each group watcher whose progress is not compacted.
    pub(super) full_views: Arc<Semaphore>,
}

/// The generations at which a topic's events occurred.
#[derive(Clone, Default)]
pub(super) struct Signal {
    pub(super) generation: u64,
    /// The last event after which all replicas must be queried again.
    refreshed: u64,
    /// The last notification from each replica of a group.
    notified: Vec<(Uid, u64)>,
}

/// The replicas of a topic and its subscriptions.
#[derive(Default)]
struct Coverage {
    /// The digest of the layout history from which `replicas` was computed.
    history: Option<u64>,
    replicas: Vec<Uid>,
    /// The replicas that hold a subscription, each with the link over which it was created.
    subscribed: Vec<(Uid, u64)>,
    /// The replicas whose subscriptions were lost since the latest synchronization started.
    lost: BTreeSet<Uid>,
}

/// The watched state of one key or group.
pub(super) struct Topic {
    pub(super) source: Source,
    pub(super) signal: watch::Sender<Signal>,
    coverage: Mutex<Coverage>,
    pub(super) state: tokio::sync::Mutex<TopicState>,
}

/// The results of a topic's latest synchronization.
#[derive(Default)]
pub(super) struct TopicState {
    generation: u64,
    /// The failure of a read in this generation. Queued watchers must not each wait for a timeout.
    pub(super) failure: Option<Failure>,
    mirrors: Vec<(Uid, ListMirror)>,
    cache: Cache,
    /// Whether a watcher has used the topic since the last call to [`Topic::release_unused_memory`].
    is_used: bool,
}

/// Readings of individual keys, or one page of a listing. It never holds both, so that a watcher
/// cannot receive a cached state that is older than one it already has.
#[derive(Default)]
struct Cache {
    /// Each reading, with the replicas whose copies it is known to cover.
    keys: BTreeMap<Bytes, (Arc<Reading>, Vec<Uid>, OwnedSemaphorePermit)>,
    /// A page, with the key that it follows.
    page: Option<(Bytes, Arc<Listing>, OwnedSemaphorePermit)>,
}

impl Topic {
    pub(super) fn new(source: Source) -> Self {
        let (coverage, state) = Default::default();
        Self { source, signal: watch::Sender::default(), coverage, state }
    }

    /// Records a notification from `replica` and wakes the watchers.
    pub(super) fn notify(&self, replica: Uid) {
        self.signal.send_modify(|signal| {
            signal.generation += 1;
            if self.source.target.is_group {
                signal.notified.retain(|(uid, _)| *uid != replica);
                signal.notified.push((replica, signal.generation));
            }
        });
    }

    /// Makes the next step query the replicas again, and wakes the watchers if `wake_watchers` is set.
    pub(super) fn refresh(&self, wake_watchers: bool) {
        self.signal.send_if_modified(|signal| {
            signal.generation += 1;
            signal.refreshed = signal.generation;
            wake_watchers
        });
    }

    /// Makes every watcher take a step, without invalidating the latest synchronization.
    pub(super) fn wake_watchers(&self) {
        self.signal.send_modify(|_| {});
    }

    /// Records that the subscription at `replica` may have ended.
    pub(super) fn lose_subscription(&self, replica: Uid) {
        let mut coverage = self.coverage();
        coverage.subscribed.retain(|(uid, _)| *uid != replica);
        coverage.lost.insert(replica);
        drop(coverage);
        self.refresh(true);
    }

    pub(super) fn subscribed_replicas(&self) -> Vec<Uid> {
        self.coverage().subscribed.iter().map(|(uid, _)| *uid).collect()
    }

    /// Refreshes the topic if its replicas or the links to them have changed, or if a reachable
    /// replica holds no subscription.
    pub(super) fn review(&self, cluster: &Cluster) {
        let mut coverage = self.coverage();
        if coverage.history.is_none() {
            return; // the first synchronization has not started
        }
        let is_moved = self.update_replicas(&mut coverage, cluster).unwrap_or(true);
        let Coverage { replicas, subscribed, .. } = &mut *coverage;
        let count = subscribed.len();
        subscribed.retain(|(uid, link)| identify_link(cluster, *uid) == Some(*link));
        let reachable = replicas.iter().filter(|uid| cluster.is_usable(**uid)).count();
        if is_moved || subscribed.len() < count || subscribed.len() < reachable {
            self.refresh(true);
        }
    }

    /// Recomputes the replicas after a layout change. Returns whether they have changed.
    fn update_replicas(&self, coverage: &mut Coverage, cluster: &Cluster) -> Result<bool, Failure> {
        if coverage.history == Some(cluster.digest) {
            return Ok(false);
        }
        let sets = self.source.replica_sets(cluster)?;
        let mut replicas = sets.primaries;
        if self.source.target.is_group {
            // The list of a replica that is still receiving the group would replay the transfer.
            let is_synced = |uid: &Uid| sets.read.contains(uid) && !sets.unsynced.contains(uid);
            replicas.retain(is_synced);
        }
        replicas.sort_unstable();
        coverage.history = Some(cluster.digest);
        coverage.subscribed.retain(|(uid, _)| replicas.contains(uid));
        Ok(std::mem::replace(&mut coverage.replicas, replicas) != coverage.replicas)
    }

    /// Drops the cached results unless the topic was used since the previous call.
    pub(super) fn release_unused_memory(&self) {
        if let Ok(mut state) = self.state.try_lock()
            && !std::mem::take(&mut state.is_used)
        {
            state.cache = Cache::default();
            state.mirrors.iter_mut().for_each(|(_, mirror)| mirror.clear());
        }
    }

    /// Prepares the topic for a watcher that resumes from `progress` and can wait for notifications.
    /// Returns `false` if the replicas must be queried first, because a subscription is missing or
    /// the client may have seen a newer state than the topic.
    pub(super) async fn try_resume(&self, progress: &Progress) -> bool {
        let mut state = self.state.lock().await;
        let coverage = self.coverage();
        let is_covered =
            !coverage.replicas.is_empty() && coverage.subscribed.len() == coverage.replicas.len();
        if !is_covered || state.failure.is_some() {
            return false;
        }
        match progress {
            Progress::Key(delivered) => {
                let cached = state.cache.keys.get(self.source.target.key.bytes());
                cached.is_some_and(|(reading, ..)| Some(reading.state.hash) == *delivered)
            }
            Progress::Group(watch) => {
                let is_mirrored = coverage.replicas.iter().all(|uid| {
                    let end = state.mirror(*uid).map(ListMirror::end);
                    watch
                        .position(*uid)
                        .zip(end)
                        .is_some_and(|(at, end)| at.list == end.list && at.sequence <= end.sequence)
                });
                if is_mirrored {
                    // A client can hold newer states than its positions imply.
                    state.cache = Cache::default();
                }
                is_mirrored
            }
        }
    }

    /// Brings the topic to at least `generation`: subscribes where necessary, and fetches the changed
    /// keys of a group. Any change that a later read misses then causes a notification.
    pub(super) async fn synchronize(
        &self,
        resources: &Resources,
        state: &mut TopicState,
        generation: u64,
    ) -> Result<(), Failure> {
        state.is_used = true;
        if state.generation >= generation {
            return state.failure.clone().map_or(Ok(()), Err);
        }
        (state.cache, state.failure) = (Cache::default(), None);
        let (signal, cluster) = (self.signal.borrow().clone(), resources.node.cluster()?);
        let mut requests = Vec::new();
        {
            let mut coverage = self.coverage();
            let is_moved = self.update_replicas(&mut coverage, &cluster)?;
            if is_moved && state.generation > 0 {
                self.refresh(true); // the other watchers must also learn of the new replicas
            }
            state.mirrors.retain(|(uid, _)| coverage.replicas.contains(uid));
            let is_refreshed = signal.refreshed > state.generation;
            coverage.lost.clear();
            let Coverage { replicas, subscribed, .. } = &mut *coverage;
            for &replica in replicas.iter() {
                let is_notified =
                    |(uid, at): &(Uid, u64)| *uid == replica && *at > state.generation;
                let is_subscribed = subscribed.iter().any(|(uid, _)| *uid == replica);
                let is_due = match is_subscribed {
                    true if !self.source.target.is_group => false,
                    true => is_refreshed || signal.notified.iter().any(is_notified),
                    false => is_refreshed,
                };
                if let Some(link) = identify_link(&cluster, replica).filter(|_| is_due) {
                    let since = state.mirror(replica).map(ListMirror::end);
                    requests.push(async move {
                        (replica, link, self.subscribe(resources, replica, since).await)
                    });
                } else if is_due && is_subscribed {
                    // The changes cannot be fetched now. Without the subscription, `review` refreshes
                    // the topic when the replica is reachable again, even over the same link.
                    subscribed.retain(|(uid, _)| *uid != replica);
                    self.wake_watchers();
                }
            }
        }
        let permit = resources.read_permits.acquire().await;
        let responses = join_all(requests).await;
        drop(permit);
        for (replica, link, response) in responses {
            let mut coverage = self.coverage();
            if coverage.lost.contains(&replica) {
                continue; // the response may predate the loss, which has already caused a refresh
            }
            let was_covered = coverage.subscribed.contains(&(replica, link));
            coverage.subscribed.retain(|(uid, _)| *uid != replica);
            let Some(response) = response else { continue };
            coverage.subscribed.push((replica, link));
            let is_uninterrupted = was_covered && response.was_subscribed;
            if state.generation > 0 && !is_uninterrupted {
                // The waiting watchers were not notified of the changes before this subscription.
                // A new generation would loop while the replica cannot deliver a notification.
                self.wake_watchers();
            }
            let Some(changes) = wire::changes_from_wire(response) else { continue };
            if changes.has_more {
                self.notify(replica);
            }
            match state.mirrors.iter_mut().find(|(uid, _)| *uid == replica) {
                Some((_, mirror)) => mirror.extend(changes),
                None => state.mirrors.push((replica, ListMirror::new(changes.position))),
            }
        }
        state.generation = signal.generation;
        Ok(())
    }

    async fn subscribe(
        &self,
        resources: &Resources,
        replica: Uid,
        since: Option<Position>,
    ) -> Option<SubscriptionState> {
        let subscriptions = vec![wire::subscription_to_wire(&self.source.target, since)];
        let mut states = resources.publisher.subscribe_at(replica, subscriptions, LEASE).await?;
        states.pop().filter(|state| !state.is_rejected)
    }

    /// Returns the replicas of the group, and the changes that each subscribed one has for `watch`.
    pub(super) async fn collect_reports(
        &self,
        resources: &Resources,
        state: &mut TopicState,
        watch: &GroupWatch,
    ) -> (Vec<Uid>, Vec<(Uid, Changes)>) {
        let (replicas, mut reports) = (self.coverage().replicas.clone(), Vec::new());
        for replica in self.subscribed_replicas().into_iter().filter(|_| !watch.is_listing()) {
            let Some(mirror) = state.mirror(replica) else { continue };
            let (since, end) = (watch.position(replica), mirror.end());
            if let Some(changes) = mirror.changes_since(since) {
                reports.push((replica, changes));
                continue;
            }
            match self.subscribe(resources, replica, since).await.and_then(wire::changes_from_wire)
            {
                Some(changes) => {
                    if changes.position.list != end.list || changes.position.sequence > end.sequence
                    {
                        state.cache = Cache::default(); // it may predate these changes
                    }
                    reports.push((replica, changes));
                }
                None => self.lose_subscription(replica),
            }
        }
        (replicas, reports)
    }

    /// Reads as many of the first `keys` as fit into one reply, and at least one. Each reading covers
    /// the copies on the replicas that are listed with its key.
    pub(super) async fn read_keys(
        &self,
        resources: &Resources,
        state: &mut TopicState,
        keys: &BTreeMap<Bytes, Vec<Uid>>,
    ) -> Result<Vec<Arc<Reading>>, Failure> {
        let (reader, cache) = (&self.reader(resources), &mut state.cache);
        let space = &ReplySpace::new(REPLY_BYTES_MAX);
        let mut reads = Vec::with_capacity(keys.len());
        for (index, (key, reporters)) in keys.iter().enumerate() {
            let cached = cache.keys.get(key).filter(|(reading, covered, _)| {
                is_current(reading) && reporters.iter().all(|uid| covered.contains(uid))
            });
            let cached = cached.map(|(reading, ..)| Arc::clone(reading));
            reads.push(async move {
                if let Some(reading) = cached {
                    return Ok::<_, Failure>(Some((reading, None)));
                }
                let read = || async {
                    let _permit = resources.read_permits.acquire().await;
                    Box::pin(reader.read_key(key.clone(), reporters.clone())).await
                };
                let reading = reader.run_within(space, index, read).await?;
                Ok(reading.map(|reading| (Arc::new(reading), Some(reporters.clone()))))
            });
        }
        let mut reads = stream::iter(reads).buffered(CONCURRENT_KEYS_MAX);
        let (mut readings, mut bytes) = (Vec::new(), 0);
        while let Some((reading, covered)) = reads.next().await.transpose()?.flatten() {
            if let Some(covered) = covered {
                let key = reading.state.key.clone();
                cache.page = None;
                cache.keys.remove(&key);
                if let Some(permit) = resources.reserve_cache(std::slice::from_ref(&reading)) {
                    cache.keys.insert(key, (Arc::clone(&reading), covered, permit));
                }
            }
            bytes += reading.bytes;
            if bytes > REPLY_BYTES_MAX && !readings.is_empty() {
                break;
            }
            readings.push(reading);
        }
        Ok(readings)
    }

    /// Reads the page of the group that follows the key `after`.
    pub(super) async fn list(
        &self,
        resources: &Resources,
        state: &mut TopicState,
        after: Bytes,
    ) -> Result<Arc<Listing>, Failure> {
        if let Some((start, page, _)) = &state.cache.page
            && *start == after
            && page.readings.iter().all(|reading| is_current(reading))
        {
            return Ok(Arc::clone(page));
        }
        state.cache = Cache::default();
        let _permit = resources.listing_permits.acquire().await;
        let page = Arc::new(Box::pin(self.reader(resources).list(&resources.scans, &after)).await?);
        let permit = resources.reserve_cache(&page.readings);
        state.cache.page = permit.map(|permit| (after, Arc::clone(&page), permit));
        Ok(page)
    }

    fn reader<'a>(&'a self, resources: &'a Resources) -> Reader<'a, Signal> {
        Reader { node: &resources.node, source: &self.source, notifications: &self.signal }
    }

    fn coverage(&self) -> MutexGuard<'_, Coverage> {
        self.coverage.lock()
    }
}

impl TopicState {
    fn mirror(&self, replica: Uid) -> Option<&ListMirror> {
        self.mirrors.iter().find(|(uid, _)| *uid == replica).map(|(_, mirror)| mirror)
    }
}

impl Resources {
    /// Reserves cache memory for `readings`. If there is none, each watcher reads on its own.
    fn reserve_cache(&self, readings: &[Arc<Reading>]) -> Option<OwnedSemaphorePermit> {
        let bytes: usize = readings.iter().map(|it| it.bytes + CACHE_OVERHEAD_BYTES).sum();
        Arc::clone(&self.cache_bytes).try_acquire_many_owned(bytes.try_into().ok()?).ok()
    }
}

/// Returns whether no value of `reading` has expired since it was read.
fn is_current(reading: &Reading) -> bool {
    reading.state.expires_at_ms.is_none_or(|at_ms| clock::now_ms() < at_ms)
}

/// Returns a number that changes whenever the link to a node is established again, or `None` if the
/// node is unreachable. A node that restarted has lost its subscriptions.
pub(super) fn identify_link(cluster: &Cluster, uid: Uid) -> Option<u64> {
    match cluster.peers.get(&uid) {
        Some(peer) => peer.is_usable().then(|| peer.connected_ms()),
        None => Some(0),
    }
}
