//! Tracks which peers have links, and the budgets that all links of a node share.
//!
//! A *permanent* link stays open and reconnects indefinitely. In a full mesh, every link is
//! permanent. In a sparse cluster, the first call to any other peer opens an *on-demand* link, which
//! is closed when it is idle. A peer without a link has no queues, tasks or timers.

use super::Peer;
use crate::node::fence::Fence;
use crate::node::lane::{CallQueue, CallReceiver, Lane};
use kvd_core::id::Uid;
use kvd_core::placement::region::RegionId;
use kvd_runtime::clock;
use kvd_runtime::sync::Mutex;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

/// The number of on-demand links above which the least recently used ones are closed early. At
/// twice this number, calls to further peers fail.
const ON_DEMAND_LINKS_KEPT: usize = 1024;

/// The maximum number of on-demand links. At the limit, calls to further peers fail.
const ON_DEMAND_LINKS_MAX: usize = 2 * ON_DEMAND_LINKS_KEPT;

/// The number of file descriptors to reserve for outbound links, each of which may have two
/// connections.
pub const OUTBOUND_CONNECTIONS_MAX: usize = 2 * ON_DEMAND_LINKS_MAX;

/// How long an on-demand link stays open after a call for a client request.
pub const REQUEST_IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// How long an on-demand link stays open after any other call. Background work and status polls
/// visit many peers once.
pub const BACKGROUND_IDLE_TIMEOUT: Duration = Duration::from_secs(5);

/// The delay before a link that still has calls in flight is checked for idleness again.
const BUSY_RECHECK_DELAY: Duration = Duration::from_secs(1);

/// The node-wide limits, in KiB, on request calls, on background calls and on queued responses. At
/// their limits, request calls fail, whereas background calls and responses wait. Responses smaller
/// than 1 KiB are not counted.
const REQUEST_KIB_MAX: usize = 512 * 1024;
const BULK_KIB_MAX: usize = 128 * 1024;
const RESPONSE_KIB_MAX: usize = 512 * 1024;

/// The receiving ends of a peer's two outgoing RPC queues (lanes). Each queue is consumed by its
/// own connection to the peer.
pub(crate) struct LaneReceivers {
    pub requests: CallReceiver,
    pub bulk: CallReceiver,
}

/// The sending ends of a peer's RPC queues. Each call in flight holds a reference to them.
pub(super) struct LaneQueues {
    pub requests: CallQueue,
    pub bulk: CallQueue,
}

/// The outbound links of a node.
pub struct LinkPool {
    /// The fence that calls on these links must pass.
    pub(in crate::node) fence: Fence,
    open: Mutex<BTreeMap<Uid, Arc<Peer>>>,
    /// The links whose tasks have not been spawned yet.
    pending: Mutex<Vec<(Arc<Peer>, LaneReceivers)>>,
    has_pending: Notify,
    request_kib: Arc<Semaphore>,
    bulk_kib: Arc<Semaphore>,
    /// The memory budget for the responses queued on all inbound links.
    pub(crate) response_kib: Arc<Semaphore>,
    sent_bytes: Mutex<BTreeMap<RegionId, Arc<AtomicU64>>>,
    longest_round_trip_us: AtomicU64,
}

impl Default for LinkPool {
    fn default() -> Self {
        let [request_kib, bulk_kib, response_kib] =
            [REQUEST_KIB_MAX, BULK_KIB_MAX, RESPONSE_KIB_MAX]
                .map(|it| Arc::new(Semaphore::new(it)));
        let (open, pending, has_pending, sent_bytes, longest_round_trip_us) = Default::default();
        Self {
            fence: Fence::default(),
            open,
            pending,
            has_pending,
            request_kib,
            bulk_kib,
            response_kib,
            sent_bytes,
            longest_round_trip_us,
        }
    }
}

impl LinkPool {
    /// Returns the number of permanent links and the number of on-demand links.
    pub fn counts(&self) -> (usize, usize) {
        let open = self.open.lock();
        let permanent = open.values().filter(|peer| peer.is_permanent()).count();
        (permanent, open.len() - permanent)
    }

    /// Returns the payload bytes of the calls that this node has sent to another region.
    pub fn sent_bytes(&self, region: &RegionId) -> u64 {
        self.sent_bytes.lock().get(region).map_or(0, |bytes| bytes.load(Ordering::Relaxed))
    }

    /// Returns the longest round-trip time of any link, as of the monitor's last check.
    pub fn longest_round_trip(&self) -> Duration {
        Duration::from_micros(self.longest_round_trip_us.load(Ordering::Relaxed))
    }

    /// Recomputes [`Self::longest_round_trip`].
    pub(crate) fn refresh_round_trip(&self) {
        let longest = self.open.lock().values().map(|it| it.round_trip()).max().unwrap_or_default();
        self.longest_round_trip_us.store(longest.as_micros() as u64, Ordering::Relaxed);
    }

    /// Waits until links have been requested, and returns them. Closes idle links to make room.
    pub(crate) async fn take_pending(&self) -> Vec<(Arc<Peer>, LaneReceivers)> {
        self.has_pending.notified().await;
        if self.has_on_demand_links(ON_DEMAND_LINKS_KEPT) {
            let mut peers = self.peers();
            peers.retain(|peer| !peer.is_permanent());
            peers.sort_by_cached_key(|peer| peer.link.state.lock().needed_until);
            // Close extra links, so that the next ones can be opened without another sort.
            peers.truncate(peers.len().saturating_sub(ON_DEMAND_LINKS_KEPT / 8 * 7));
            for peer in peers {
                peer.link.state.lock().needed_until = clock::now();
                peer.link.changed.notify_one();
            }
        }
        std::mem::take(&mut self.pending.lock())
    }

    /// Breaks the reference cycles between the pool and its peers.
    pub(in crate::node) fn clear(&self) {
        self.open.lock().clear();
        self.pending.lock().clear();
    }

    pub(in crate::node) fn peers(&self) -> Vec<Arc<Peer>> {
        self.open.lock().values().cloned().collect()
    }

    pub(super) fn sent_bytes_counter(&self, region: &RegionId) -> Arc<AtomicU64> {
        Arc::clone(self.sent_bytes.lock().entry(region.clone()).or_default())
    }

    fn has_on_demand_links(&self, count: usize) -> bool {
        let total = self.open.lock().len();
        total >= count && self.counts().1 >= count
    }
}

/// The link state of one peer.
pub(super) struct LinkSlot {
    pub(super) pool: Arc<LinkPool>,
    peer: Weak<Peer>,
    is_permanent: AtomicBool,
    /// This lock must be acquired before the locks of the pool.
    state: Mutex<SlotState>,
    /// Notified when the link may have become unnecessary.
    changed: Notify,
}

struct SlotState {
    queues: Option<Arc<LaneQueues>>,
    needed_until: Instant,
}

impl LinkSlot {
    pub(super) fn new(pool: &Arc<LinkPool>, peer: &Weak<Peer>) -> Self {
        Self {
            pool: Arc::clone(pool),
            peer: Weak::clone(peer),
            is_permanent: AtomicBool::new(false),
            state: Mutex::new(SlotState { queues: None, needed_until: clock::now() }),
            changed: Notify::new(),
        }
    }
}

impl Peer {
    /// Returns whether this node keeps a link to the peer even without traffic.
    pub fn is_permanent(&self) -> bool {
        self.link.is_permanent.load(Ordering::Relaxed)
    }

    /// Returns whether this node has no link to the peer and is not trying to open one.
    pub fn is_idle(&self) -> bool {
        self.link.state.lock().queues.is_none()
    }

    /// Starts connecting to the peer, if necessary, and keeps the link for at least `duration`.
    pub fn keep_linked_for(&self, duration: Duration) {
        drop(self.acquire_link(duration));
    }

    /// Makes the link permanent and opens it, or lets it close when it is idle.
    pub(crate) fn set_permanent(&self, is_permanent: bool) {
        if self.link.is_permanent.swap(is_permanent, Ordering::Relaxed) != is_permanent {
            self.keep_linked_for(BACKGROUND_IDLE_TIMEOUT);
            self.link.changed.notify_one();
        }
    }

    /// Returns the link's queues, opening the link if necessary.
    pub(super) fn acquire_link(&self, keep_for: Duration) -> Result<Arc<LaneQueues>, &'static str> {
        let (pool, mut state) = (&self.link.pool, self.link.state.lock());
        if !self.is_permanent() {
            state.needed_until = state.needed_until.max(clock::now() + keep_for);
        }
        if let Some(queues) = &state.queues {
            return Ok(Arc::clone(queues));
        }
        if !self.is_permanent() && pool.has_on_demand_links(ON_DEMAND_LINKS_MAX) {
            return Err("was not contacted because this node has too many peer connections");
        }
        let peer = self.link.peer.upgrade().filter(|_| !self.retired.is_cancelled());
        let peer = peer.ok_or("has left the cluster or changed its address")?;
        let (to_requests, requests) = CallQueue::new(Lane::Requests, &pool.request_kib);
        let (to_bulk, bulk) = CallQueue::new(Lane::Bulk, &pool.bulk_kib);
        pool.open.lock().insert(self.uid, Arc::clone(&peer));
        pool.pending.lock().push((peer, LaneReceivers { requests, bulk }));
        pool.has_pending.notify_one();
        let queues = LaneQueues { requests: to_requests, bulk: to_bulk };
        Ok(Arc::clone(state.queues.insert(Arc::new(queues))))
    }

    /// Waits until the link is no longer needed, and then releases it. The caller must drop the
    /// link's connections without polling them again.
    pub(crate) async fn release_link_when_idle(&self) {
        loop {
            while self.is_permanent() {
                self.link.changed.notified().await;
            }
            let check_at = {
                let (mut state, now) = (self.link.state.lock(), clock::now());
                let has_calls = state.queues.as_ref().is_some_and(|it| Arc::strong_count(it) > 1);
                match state.needed_until > now {
                    true => state.needed_until,
                    false if has_calls || self.is_permanent() => now + BUSY_RECHECK_DELAY,
                    false => {
                        self.mark_dormant();
                        return self.release_link(&mut state);
                    }
                }
            };
            let _ = tokio::time::timeout_at(check_at, self.link.changed.notified()).await;
        }
    }

    /// Closes the connections to the peer. Called when the peer leaves the cluster or changes its
    /// address.
    pub fn retire(&self) {
        self.retired.cancel();
        self.mark_unusable();
        self.release_link(&mut self.link.state.lock());
    }

    fn release_link(&self, state: &mut SlotState) {
        state.queues = None;
        // After an address change, the entry may already belong to this peer's successor.
        let mut open = self.link.pool.open.lock();
        if open.get(&self.uid).is_some_and(|peer| std::ptr::eq(&**peer, self)) {
            open.remove(&self.uid);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;

    #[tokio::test(start_paused = true)]
    async fn pool_is_bounded_and_evicts_only_old_idle_on_demand_links() {
        let pool = Arc::<LinkPool>::default();
        let make_peer = |uid: usize| Peer::new(&pool, Uid(uid as u128), String::new(), None, None);
        let peers = Vec::from_iter((0..ON_DEMAND_LINKS_MAX + 2).map(make_peer));
        let [permanent, busy, oldest, .., newest, excess] = &peers[..] else { unreachable!() };
        permanent.set_permanent(true);
        let _call = busy.acquire_link(Duration::ZERO).unwrap();
        (0..).zip(&peers).for_each(|(at, peer)| peer.keep_linked_for(Duration::from_secs(at)));
        assert_eq!(pool.counts(), (1, ON_DEMAND_LINKS_MAX));
        assert!(excess.acquire_link(Duration::ZERO).is_err());

        assert_eq!(pool.take_pending().await.len(), ON_DEMAND_LINKS_MAX + 1);
        let is_released = |peer: &Arc<Peer>| peer.release_link_when_idle().now_or_never().is_some();
        assert_eq!([permanent, busy, oldest, newest].map(is_released), [false, false, true, false]);
        assert!(oldest.is_idle() && oldest.is_usable());
        assert!(excess.acquire_link(Duration::ZERO).is_ok());
    }
}
