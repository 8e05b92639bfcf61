//! The topics of a node. The hub routes notifications to them and maintains their subscriptions in
//! batches, so that an idle watcher needs no timer of its own.

use super::publisher::{LEASE, Publisher};
use super::read::Source;
use super::topic::{Resources, Topic, identify_link};
use super::wire::{self, CALL_TARGETS_MAX};
use crate::scan::ScanExecutor;
use futures_util::future::join_all;
use kvd_cluster::node::{Cluster, Node};
use kvd_core::id::Uid;
use kvd_core::watch::Target;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_runtime::metrics::AtomicCounter;
use kvd_runtime::sync::{Mutex, MutexGuard};
use kvd_runtime::task::boxed;
use proto::v1::{NotifyAnswer, NotifyCall, SubscribeAnswer, SubscribeCall};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// The interval between checks for changes to links, layouts, access rights and the drain state.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The interval between reads of a target whose replicas cannot all be subscribed to.
pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The interval between renewals of all subscriptions.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(20);

/// The time for which a topic outlives its last watcher, so that it spans consecutive long polls.
const TOPIC_RETENTION: Duration = Duration::from_secs(5);

/// A replica tracks at most this multiple of the watcher limit in keys and groups.
const TARGETS_PER_WATCHER: usize = 4;

/// The maximum numbers of concurrent key reads and listings for watches.
const READS_MAX: usize = 128;
const LISTINGS_MAX: usize = 8;

/// The maximum memory for read results that watchers share. Beyond the limit, each watcher performs
/// its own reads.
const CACHE_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The maximum number of group watchers that keep a full summary of their client's state, which
/// uses up to about 40 KiB. The summaries of further watchers are compacted. Those watchers deliver
/// more duplicates and list their groups more often.
const FULL_VIEWS_MAX: usize = 256;

/// The watches that a node serves, and the subscriptions that it holds as a replica.
pub struct WatchHub {
    pub(super) resources: Resources,
    topics: Mutex<BTreeMap<Target, Vec<Slot>>>,
    watcher_permits: Arc<Semaphore>,
    watchers_max: usize,
    /// The number of snapshots that replaced the state of a running or resumed watch.
    pub resets: AtomicCounter,
}

/// A topic. One target has several if its watchers use different consistency options.
struct Slot {
    topic: Arc<Topic>,
    /// The last time at which the topic was known to have a watcher.
    watched_at: Instant,
}

impl Slot {
    fn has_watchers(&self) -> bool {
        Arc::strong_count(&self.topic) > 1
    }
}

impl WatchHub {
    /// Creates a hub that serves at most `watchers_max` watchers.
    pub fn new(node: &Arc<Node>, scans: &Arc<ScanExecutor>, watchers_max: usize) -> Arc<Self> {
        let resources = Resources {
            node: Arc::clone(node),
            scans: Arc::clone(scans),
            publisher: Publisher::new(node, TARGETS_PER_WATCHER * watchers_max),
            read_permits: Semaphore::new(READS_MAX),
            listing_permits: Semaphore::new(LISTINGS_MAX),
            cache_bytes: Arc::new(Semaphore::new(CACHE_BYTES_MAX)),
            full_views: Arc::new(Semaphore::new(FULL_VIEWS_MAX)),
        };
        let (topics, resets) = Default::default();
        let watcher_permits = Arc::new(Semaphore::new(watchers_max));
        Arc::new(Self { resources, topics, watcher_permits, watchers_max, resets })
    }

    /// Delivers notifications and maintains subscriptions until the node stops.
    #[boxed]
    pub async fn run(self: Arc<Self>) {
        tokio::join!(self.dispatch_changes(), self.maintain_topics(), self.renew_subscriptions());
    }

    /// Returns the number of open watch streams and long polls.
    pub fn watcher_count(&self) -> usize {
        self.watchers_max - self.watcher_permits.available_permits()
    }

    /// Returns the number of keys and groups whose changes this node tracks as a replica.
    pub fn subscribed_target_count(&self) -> usize {
        self.resources.publisher.target_count()
    }

    /// Creates, renews or ends a peer's subscriptions.
    pub fn handle_subscribe(&self, from: Uid, request: &SubscribeCall) -> SubscribeAnswer {
        self.resources.publisher.handle_subscribe(from, request)
    }

    /// Wakes the watchers of the targets that have changed on a peer.
    pub fn handle_notify(&self, from: Uid, request: &NotifyCall) -> NotifyAnswer {
        self.notify(from, request.changed.iter().filter_map(wire::target_from_wire));
        NotifyAnswer {}
    }

    /// Wakes all watchers, so that they check whether they may continue.
    pub fn wake_all(&self) {
        self.topics().values().flatten().for_each(|slot| slot.topic.wake_watchers());
    }

    pub(super) fn admit(&self) -> Result<OwnedSemaphorePermit, Failure> {
        Arc::clone(&self.watcher_permits).try_acquire_owned().map_err(|_| {
            let limit = self.watchers_max;
            errors::node_overloaded(&format!(
                "it has reached its limit of {limit} watchers (--watchers-max)"
            ))
        })
    }

    /// Returns the topic for `source`, and creates it if necessary.
    pub(super) fn join(&self, source: Source) -> Arc<Topic> {
        let mut topics = self.topics();
        if topics.len() >= 2 * self.watchers_max {
            // The subscriptions of these topics end with their leases.
            topics.retain(|_, slots| slots.iter().any(Slot::has_watchers));
        }
        let slots = topics.entry(source.target.clone()).or_insert_with(|| Vec::with_capacity(1));
        if let Some(slot) = slots.iter_mut().find(|slot| slot.topic.source == source) {
            slot.watched_at = clock::now();
            return Arc::clone(&slot.topic);
        }
        let topic = Arc::new(Topic::new(source));
        slots.push(Slot { topic: Arc::clone(&topic), watched_at: clock::now() });
        topic
    }

    fn notify(&self, from: Uid, targets: impl IntoIterator<Item = Target>) {
        targets.into_iter().for_each(|target| self.for_each_topic(&target, |it| it.notify(from)));
    }

    fn for_each_topic(&self, target: &Target, action: impl Fn(&Topic)) {
        self.topics().get(target).into_iter().flatten().for_each(|slot| action(&slot.topic));
    }

    async fn dispatch_changes(&self) {
        let Resources { node, publisher, .. } = &self.resources;
        let mut layouts = node.layouts.subscribe();
        loop {
            tokio::select! {
                () = node.store.changes().wait() => {}
                _ = layouts.changed() => {
                    node.cluster().iter().for_each(|it| publisher.invalidate_foreign_lists(it));
                }
            }
            self.notify(node.uid, publisher.dispatch());
        }
    }

    async fn maintain_topics(self: &Arc<Self>) {
        let node = &self.resources.node;
        let (mut access, mut reviewed) = (node.security.access.load_full(), None);
        let mut poll_at = clock::now();
        loop {
            clock::sleep_until_tick(CHECK_INTERVAL).await;
            let previous = std::mem::replace(&mut access, node.security.access.load_full());
            if node.admission.is_closed() || !Arc::ptr_eq(&previous, &access) {
                self.wake_all();
            }
            let is_poll_due = clock::now() >= poll_at;
            if is_poll_due {
                poll_at = clock::now() + POLL_INTERVAL;
                self.resources.publisher.expire_leases();
                self.remove_unwatched_topics();
            }
            let Some(cluster) = node.layouts.cluster().filter(|_| !self.topics().is_empty()) else {
                continue;
            };
            let current = Some((cluster.digest, Self::identify_links(&cluster)));
            let has_changed = std::mem::replace(&mut reviewed, current) != reviewed;
            if has_changed || is_poll_due {
                self.topics().values().flatten().for_each(|it| it.topic.review(&cluster));
            }
        }
    }

    fn identify_links(cluster: &Cluster) -> BTreeMap<Uid, u64> {
        let nodes = cluster.linked_peers().into_iter().map(|peer| peer.uid);
        nodes.filter_map(|uid| Some((uid, identify_link(cluster, uid)?))).collect()
    }

    fn remove_unwatched_topics(self: &Arc<Self>) {
        let (now, mut ended) = (clock::now(), BTreeMap::<Uid, Vec<Target>>::new());
        self.topics().retain(|target, slots| {
            let mut replicas = Vec::new();
            slots.retain_mut(|slot| {
                slot.topic.release_unused_memory();
                if slot.has_watchers() {
                    slot.watched_at = now;
                } else if now >= slot.watched_at + TOPIC_RETENTION {
                    replicas.extend(slot.topic.subscribed_replicas());
                    return false;
                }
                true
            });
            for replica in replicas.into_iter().filter(|_| slots.is_empty()) {
                ended.entry(replica).or_default().push(target.clone());
            }
            !slots.is_empty()
        });
        for (replica, targets) in ended {
            let hub = Arc::clone(self);
            self.resources
                .node
                .spawn(async move { hub.set_leases(replica, targets, Duration::ZERO).await });
        }
    }

    async fn renew_subscriptions(&self) {
        loop {
            clock::sleep_until_tick(RENEWAL_INTERVAL).await;
            let mut held = BTreeMap::<Uid, Vec<Target>>::new();
            for (target, slots) in self.topics().iter() {
                for replica in slots.iter().flat_map(|slot| slot.topic.subscribed_replicas()) {
                    held.entry(replica).or_default().push(target.clone());
                }
            }
            join_all(held.into_iter().map(|(replica, it)| self.set_leases(replica, it, LEASE)))
                .await;
        }
    }

    /// Renews or ends subscriptions on `replica`. Any topic whose subscription did not continue
    /// subscribes again, including one that was created while its target was being unsubscribed.
    async fn set_leases(&self, replica: Uid, targets: Vec<Target>, lease: Duration) {
        let mut is_responsive = true;
        for targets in targets.chunks(CALL_TARGETS_MAX) {
            let mut states = None;
            if is_responsive {
                let batch = targets.iter().map(|it| wire::subscription_to_wire(it, None)).collect();
                states = self.resources.publisher.subscribe_at(replica, batch, lease).await;
                is_responsive = states.is_some();
            }
            let mut states = states.into_iter().flatten();
            for target in targets {
                if !states.next().is_some_and(|state| state.was_subscribed) {
                    self.for_each_topic(target, |topic| topic.lose_subscription(replica));
                }
            }
            tokio::task::yield_now().await; // local calls never wait
        }
    }

    fn topics(&self) -> MutexGuard<'_, BTreeMap<Target, Vec<Slot>>> {
        self.topics.lock()
    }
}
