//! Rebalancing, which transfers partitions to the replicas of the newest layout. This module
//! performs the I/O for the state machine in [`kvd_core::placement::history`].
//!
//! A new replica fetches a partition page by page from one existing replica, and then runs
//! anti-entropy with every live replica. A former replica runs a final anti-entropy round before it
//! drops its copy, so that no write is lost. All traffic uses the background connection, is rate
//! limited, and yields to client requests.

mod checkpoint;
mod cleanup;
mod departure;
mod fetch;
mod progress;
mod rates;
mod synchronize;
mod throttle;
mod verify;

pub(crate) use progress::planned_sizes;
pub use synchronize::check_sync_allowed;

use crate::repair::hints::HintedHandoff;
use crate::repair::horizon::CollectionHorizon;
use crate::repair::merkle_tree::MerkleTree;
use crate::repair::scrub::Scrubber;
use bytes::Bytes;
use kvd_cluster::membership::exchange;
use kvd_cluster::node::{Cluster, Node, presence};
use kvd_core::id::{KeyspaceId, LayoutId, Uid};
use kvd_core::membership::overlay;
use kvd_core::placement::history::{Exemptions, History, SyncTask};
use kvd_net::errors::{self, Failure};
use kvd_runtime::sync::Mutex;
use kvd_runtime::task::boxed;
use kvd_runtime::{backoff, blocking, clock};
use progress::StallTracker;
use proto::token::Token;
use rates::RateMeter;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;
use throttle::AdaptiveThrottle;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;
use verify::Verifications;

/// Polling interval of the rebalancing loop while this node has work to do. At other times, the loop
/// uses `IDLE_POLL_INTERVAL`.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Minimum pause between two passes of the rebalancing loop in a large cluster.
const LARGE_CLUSTER_PAUSE: Duration = Duration::from_millis(100);

/// The same pause in a sparse cluster, which forwards progress only once per second.
const SPARSE_CLUSTER_PAUSE: Duration = Duration::from_secs(1);

/// Interval between checks for partitions that this node stores but no longer owns. It applies when
/// no partition is moving away from this node.
const SWEEP_EVERY: Duration = Duration::from_secs(300);

/// Interval at which the node checks whether a cleanup pass is needed.
const SWEEP_PAUSE: Duration = Duration::from_secs(1);

/// Maximum number of transfer pages that this node serves concurrently.
const OUTBOUND_PAGES_MAX: usize = 2;

/// Minimum interval between checkpoints of the transfer progress.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(2);

/// How long rebalancing can be stalled before it is flagged as needing operator attention.
pub const ATTENTION_AFTER: Duration = Duration::from_secs(60);

/// How long settlement waits for handoff reports while a member is down, which can block them.
const HANDOFF_TIMEOUT: Duration = Duration::from_secs(10);
/// The identifier of a partition transfer: the keyspace, the base-2 logarithm of the partition
/// count, the partition index, and the layout that requires the transfer.
type TransferId = (KeyspaceId, u32, u32, LayoutId);

/// The rebalancing state of a node.
pub struct Rebalancer {
    /// The shared state of the local node.
    pub node: Arc<Node>,
    tree: Arc<MerkleTree>,
    scrub: Arc<Scrubber>,
    hints: Arc<HintedHandoff>,
    horizon: Arc<CollectionHorizon>,
    wakeup: Notify,
    /// Whether a task is currently fetching partitions.
    fetching: AtomicBool,
    /// A notification that fires when this node has left the cluster, and triggers process
    /// shutdown.
    departed: Notify,
    /// The default transfer rate limit, in bytes per second. An operator can override it at
    /// runtime.
    default_rate: u64,
    outbound_permits: Arc<Semaphore>,
    transfers: Mutex<BTreeMap<TransferId, Transfer>>,
    stalls: Mutex<StallTracker>,
    received: Mutex<RateMeter>,
    throttle: Mutex<AdaptiveThrottle>,
    /// Dropped keyspaces whose data has been completely removed from this node.
    dropped: Mutex<BTreeSet<KeyspaceId>>,
    moved_at_ms: AtomicU64,
    /// The reason why this node cannot hand off its data yet, and the time at which the handoff
    /// became blocked.
    handoff_blocker: Mutex<Option<(String, u64)>>,
    /// The number of times that this node has asked new owners to verify their data. The count is
    /// used to select peers in round-robin order.
    verification_rounds: AtomicUsize,
    verifications: Mutex<Verifications>,
    /// The layout that lacks only handoff reports, and the time since which it has done so.
    ready_since: Mutex<Option<(LayoutId, Instant)>>,
}

/// The progress of one partition transfer.
#[derive(Clone, Debug, Default)]
struct Transfer {
    from: Option<Uid>,
    /// The position of the last fetched record. All records up to and including this position have
    /// been fetched.
    cursor: Option<(Token, Bytes)>,
    bytes: u64,
    is_fetched: bool,
    synced: bool,
    running: bool,
    /// The reason why the transfer is stalled, or an empty string if it is not. The `since_ms`
    /// field records when the stall began.
    why: String,
    since_ms: u64,
}

impl Rebalancer {
    /// Creates the rebalancer for a node. `bytes_per_second` is the default limit on its fetch
    /// rate.
    pub fn new(
        node: &Arc<Node>,
        tree: &Arc<MerkleTree>,
        scrub: &Arc<Scrubber>,
        hints: &Arc<HintedHandoff>,
        horizon: &Arc<CollectionHorizon>,
        bytes_per_second: u64,
    ) -> Arc<Self> {
        Arc::new(Self {
            node: Arc::clone(node),
            tree: Arc::clone(tree),
            scrub: Arc::clone(scrub),
            hints: Arc::clone(hints),
            horizon: Arc::clone(horizon),
            wakeup: Notify::new(),
            fetching: AtomicBool::new(false),
            departed: Notify::new(),
            default_rate: bytes_per_second,
            outbound_permits: Arc::new(Semaphore::new(OUTBOUND_PAGES_MAX)),
            transfers: Mutex::default(),
            stalls: Mutex::default(),
            received: Mutex::default(),
            throttle: Mutex::default(),
            dropped: Mutex::default(),
            moved_at_ms: AtomicU64::new(0),
            handoff_blocker: Mutex::default(),
            verification_rounds: AtomicUsize::new(0),
            verifications: Mutex::default(),
            ready_since: Mutex::default(),
        })
    }

    /// Wakes the rebalancing loop so that it re-evaluates the layout transition.
    fn wake(&self) {
        self.wakeup.notify_one();
    }

    /// Waits until this node has left its cluster.
    pub async fn wait_until_departed(&self) {
        self.departed.notified().await;
    }

    /// Records the reason why this node cannot hand off its data. `None` clears the reason.
    fn set_handoff_blocker(&self, reason: Option<String>) {
        let mut keeps = self.handoff_blocker.lock();
        let since_ms = keeps.as_ref().map_or_else(clock::now_ms, |(_, since_ms)| *since_ms);
        *keeps = reason.map(|reason| (reason, since_ms));
    }

    fn record_progress(&self) {
        self.moved_at_ms.store(clock::now_ms(), Ordering::Relaxed);
    }

    fn with_transfer<T>(&self, id: TransferId, work: impl FnOnce(&mut Transfer) -> T) -> T {
        work(self.transfers.lock().entry(id).or_default())
    }
}

/// Runs the rebalancing loop until the node stops or leaves the cluster.
#[boxed]
pub async fn run_rebalancer(rebalancer: Arc<Rebalancer>) {
    let (node, mut changes) = (&rebalancer.node, rebalancer.node.layouts.subscribe());
    checkpoint::restore_transfer_progress(&rebalancer);
    let (mut stored, mut has_work) = (clock::now(), true);
    loop {
        let pause = if has_work { POLL_INTERVAL } else { IDLE_POLL_INTERVAL };
        tokio::select! {
            () = rebalancer.wakeup.notified() => {}
            _ = changes.changed() => {}
            () = clock::sleep_until_tick(pause) => {}
        }
        let Ok(cluster) = node.cluster() else { continue };
        if departure::should_shut_down(node, &cluster).await {
            return rebalancer.departed.notify_one();
        }
        let advanced = advance_transition(&rebalancer).await;
        has_work = !matches!(advanced, Ok(false));
        if let Err(failure) = advanced {
            tracing::warn!(why = failure.why, "{}", failure.what);
            tokio::time::sleep(backoff::PEER_CALL).await;
        }
        if !cluster.is_small() {
            // Many nodes report progress at once, so process several of their updates together.
            let is_paced = cluster.is_sparse && !cluster.history.is_settled();
            let pause = if is_paced { SPARSE_CLUSTER_PAUSE } else { LARGE_CLUSTER_PAUSE };
            tokio::time::sleep(node.process.scale_timeout(pause)).await;
        }
        if has_work && stored.elapsed() > CHECKPOINT_INTERVAL {
            stored = clock::now();
            checkpoint::save_transfer_progress(&rebalancer).await;
        }
    }
}

/// Periodically drops this node's copies of partitions that it no longer owns. Runs until the node
/// stops.
#[boxed]
pub async fn run_cleanup_loop(rebalancer: Arc<Rebalancer>) {
    let node = &rebalancer.node;
    let mut swept: Option<Instant> = None;
    let (mut seen, mut released): (Option<Arc<Cluster>>, usize) = (None, 0);
    // Unless a transition has occurred, writes since the last checkpoint cannot be misplaced. A member
    // that restarts cannot know whether it has missed one.
    let (mut has_moved, mut has_placement_changed) = (node.cluster().is_ok(), false);
    loop {
        clock::sleep_until_tick(SWEEP_PAUSE).await;
        let Ok(cluster) = node.cluster() else { continue };
        if cluster.decided.with_former_replicas_tracked().is_some() {
            let track = |history: &History| Ok(history.with_former_replicas_tracked());
            let _ = exchange::update_history(node, track).await; // the next iteration retries
        }
        let is_open = !cluster.history.is_settled();
        let before = seen.replace(Arc::clone(&cluster));
        if before.as_ref().is_none_or(|before| before.digest != cluster.digest) {
            has_placement_changed |= before.map_or(is_open, |it| {
                // A change can be made and cancelled between two checks.
                cluster.layout.depth() > it.layout.depth() + 1
                    || (it.layout.id() != cluster.layout.id()
                        && !cluster.layout.differs_only_by_keyspace_list(&it.layout))
            });
            let (history, me) = (Arc::clone(&cluster.history), node.uid);
            let count = blocking::spawn(move || history.transitions().released_partition_count(me));
            let count = count.await.unwrap_or(usize::MAX);
            has_moved |= std::mem::replace(&mut released, count) != count;
        }
        // A write that was in flight when the layout settled may have left a stray record.
        let has_stray = node.layouts.take_stray_flag();
        if has_stray {
            // The record may belong to a dropped keyspace that was already purged.
            rebalancer.dropped.lock().clear();
        }
        has_moved |= has_stray
            || cluster.layout.member(node.uid).is_none()
            || (!is_open && std::mem::take(&mut has_placement_changed));
        let is_due = has_moved
            || swept.is_none_or(|at| at.elapsed() > SWEEP_EVERY)
            || (!is_open && cleanup::has_dropped_keyspace_data(&rebalancer));
        if !is_due {
            if cluster.history.holders().needs_handoff_report(node.uid) {
                let outcome = cleanup::complete_handoff(&rebalancer, &cluster).await;
                rebalancer.set_handoff_blocker(outcome.err());
            }
            continue;
        }
        match cleanup::drop_unowned_partitions(&rebalancer, has_moved).await {
            Ok(()) if !is_open => {
                rebalancer.set_handoff_blocker(None);
                rebalancer.verifications.lock().clear();
                (swept, has_moved) = (Some(clock::now()), false);
            }
            Ok(()) => {
                rebalancer.set_handoff_blocker(rebalancer.hints.handoff_blocker());
                (swept, has_moved) = (Some(clock::now()), false);
            }
            Err(reason) => {
                tracing::debug!(why = reason, "cannot drop unowned partitions yet");
                rebalancer.set_handoff_blocker(Some(reason));
                swept = None;
            }
        }
        rebalancer.wake();
    }
}

/// Advances the layout transition as far as this node currently can. Returns whether this node has
/// partitions to synchronize or hand off. Otherwise it is only waiting for other nodes.
async fn advance_transition(rebalancer: &Arc<Rebalancer>) -> Result<bool, Failure> {
    let (node, me) = (&rebalancer.node, rebalancer.node.uid);
    // Close old replica sets first, because writers are waiting for that.
    exchange::update_history(node, |history| Ok(history.with_closed(me))).await?;
    let cluster = node.cluster()?;
    if cluster.history.is_settled() {
        rebalancer.stalls.lock().clear();
        if !std::mem::take(&mut *rebalancer.transfers.lock()).is_empty() {
            checkpoint::save_transfer_progress(rebalancer).await;
        }
        return Ok(false);
    }
    let history = Arc::clone(&cluster.history);
    let tasks = blocking::spawn(move || history.transitions().sync_tasks(me));
    let tasks = tasks
        .await
        .map_err(|_| errors::internal_error("failed to list the partitions to synchronize"))?;
    let has_tasks = !tasks.is_empty();
    fetch_and_sync_partitions(rebalancer, &cluster, tasks).await?;
    let leaves = cluster.layout.member(me).is_none() && !cluster.history.has_acknowledged_head(me);
    if leaves && cleanup::has_handed_off_everything(rebalancer, &cluster).await? {
        // Announce the departure only if the layout is still the one that was checked. Hints that
        // this node accepted before it learned of that layout must be delivered first.
        let (head, store) = (cluster.layout.id(), node.store.clone());
        let kept = move || store.hint_totals().values().any(|totals| totals.keys > 0);
        exchange::update_history(node, |history| {
            let can_leave = history.head().id() == head && !kept();
            Ok(can_leave.then(|| history.with_handoff_complete(me)))
        })
        .await?;
    }
    // Settling examines the whole ring, so a sparse cluster leaves it to the first nodes to receive
    // all progress.
    let reachable = cluster.peers.values().filter(|it| it.is_usable()).map(|it| it.uid);
    if cluster.is_sparse && !overlay::is_near_root(me, reachable) {
        return Ok(has_tasks || leaves);
    }
    let is_waiting = try_settle(rebalancer).await?;
    Ok(has_tasks || leaves || is_waiting)
}

/// Settles the newest layout if possible. Returns whether a timer may allow this soon.
async fn try_settle(rebalancer: &Rebalancer) -> Result<bool, Failure> {
    let (node, cluster) = (&rebalancer.node, rebalancer.node.cluster()?);
    let absent = presence::list_down_members(node, &cluster);
    let mut exemptions = Exemptions { skips_handoffs: !absent.is_empty(), absent };
    let (history, assumed) = (Arc::clone(&cluster.decided), exemptions.clone());
    if !blocking::spawn(move || history.settlement().can_settle(&assumed)).await.unwrap_or(false) {
        return Ok(cluster
            .peers
            .values()
            .any(|it| !it.is_usable() && !exemptions.absent.contains(&it.uid)));
    }
    {
        let (mut ready, id) = (rebalancer.ready_since.lock(), cluster.layout.id());
        ready.take_if(|(layout, _)| *layout != id);
        exemptions.skips_handoffs &=
            ready.get_or_insert((id, clock::now())).1.elapsed() > HANDOFF_TIMEOUT;
    }
    let settle = |history: &History| {
        let mut next = history.with_former_replicas_tracked().unwrap_or_else(|| history.clone());
        Ok(next.settle(clock::now_ms(), &exemptions).then_some(next))
    };
    exchange::update_history(node, settle).await.map(|is_settled| !is_settled)
}

// === Fetching partitions ===

/// Starts fetching the partitions that this node has not received yet, and runs anti-entropy on the
/// partitions that it has already fetched.
async fn fetch_and_sync_partitions(
    rebalancer: &Arc<Rebalancer>,
    cluster: &Arc<Cluster>,
    tasks: Vec<SyncTask>,
) -> Result<(), Failure> {
    let (node, me) = (&rebalancer.node, rebalancer.node.uid);
    let control = cluster.history.control();
    let bits = cluster.history.partition_bits();
    rebalancer.stalls.lock().begin_pass();
    progress::record_down_node_stalls(rebalancer, cluster);
    let (mut ready, mut to_fetch) = (Vec::new(), Vec::new());
    for task in tasks {
        let id = (task.keyspace, bits, task.partition, task.origin);
        if !task.is_new {
            if cluster.history.transitions().unsynced_new_replicas(&task).is_empty() {
                ready.push(task);
            }
            continue;
        }
        match rebalancer.with_transfer(id, |copy| copy.is_fetched) {
            true => ready.push(task),
            false => {
                rebalancer.with_transfer(id, |copy| {
                    copy.from = copy.from.or_else(|| fetch::choose_source(node, cluster, &task));
                });
                to_fetch.push((id, task));
            }
        }
    }
    if let Err(reason) = crate::repair::copy::check_space(node) {
        for (id, task) in to_fetch {
            let from = rebalancer.with_transfer(id, |copy| copy.from).unwrap_or(me);
            progress::record_stall(rebalancer, cluster, &task, from, &reason);
        }
    } else if !control.paused && !to_fetch.is_empty() {
        // Keyspaces transfer at different rates. Interleaving them makes the recent rate predict the rest.
        to_fetch.sort_by_key(|(_, task)| task.partition);
        fetch::spawn_fetch_task(rebalancer, to_fetch);
    }
    let done = synchronize::run_sync_tasks(rebalancer, cluster, &ready).await;
    rebalancer.stalls.lock().end_pass(clock::now_ms());
    if done.is_empty() {
        return Ok(());
    }
    for task in done.iter().filter(|task| task.is_new) {
        let id = (task.keyspace, bits, task.partition, task.origin);
        rebalancer.with_transfer(id, |copy| (copy.synced, copy.is_fetched) = (true, true));
    }
    rebalancer.record_progress();
    exchange::update_history(node, |history| Ok(Some(history.with_synced(me, &done)))).await?;
    rebalancer.wake();
    Ok(())
}
