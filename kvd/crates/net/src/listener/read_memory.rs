//! The memory budget for the objects that requests read.
//!
//! The size of an object is unknown until a replica has looked it up. A read therefore runs under a
//! [`ReadLease`], which initially covers only a small object and reserves nothing. A replica reports
//! the size of a larger object instead of returning it, and the lease grows before the object is
//! read or decompressed. If the budget is exhausted, the read is cancelled, and starts again when
//! its memory is available. A waiting read holds no objects, so reads cannot deadlock.

use crate::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_runtime::sync::{Mutex, MutexGuard};
use std::future::{pending, poll_fn};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};
use std::task::Poll;
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, timeout};

/// The largest object that is read without a reservation. Admission control bounds the total.
pub const UNRESERVED_BYTES_MAX: usize = 64 * 1024;

/// The number of copies of its object that a read is expected to hold, such as two responses from
/// replicas and the decompressed values.
const COPIES: usize = 3;

/// The amount by which a copy may exceed a lease, because the replicas' metadata can differ.
const SLACK_BYTES: usize = 4096;

/// The amount of large objects that may be processed between two polls of the sockets.
const BATCH_BYTES: usize = 1024 * 1024;

/// The interval at which background work checks whether other reads need its memory.
const YIELD_INTERVAL: Duration = Duration::from_millis(100);

tokio::task_local! {
    static CURRENT: ReadLease;
}

/// A node's budget for reads. It is unlimited until it has a capacity.
pub struct ReadMemory {
    free_bytes: Arc<Semaphore>,
    capacity_bytes: AtomicUsize,
    batch_bytes: Semaphore,
}

/// The space that is left in a reply, which the concurrent reads of its keys share.
#[derive(Clone)]
pub struct ReplySpace(Arc<AtomicUsize>);

/// The memory for reading one key. It is released when the last clone is dropped.
#[derive(Clone)]
pub struct ReadLease(Arc<LeaseState>);

struct LeaseState {
    memory: Arc<ReadMemory>,
    space: Option<ReplySpace>,
    permit: Mutex<Option<OwnedSemaphorePermit>>,
    /// The object size that `permit` covers.
    covered_bytes: AtomicUsize,
    /// The largest object size that was requested. The read is suspended until it is covered.
    needed_bytes: AtomicUsize,
    is_deferred: AtomicBool,
}

impl Default for ReadMemory {
    fn default() -> Self {
        Self {
            free_bytes: Arc::new(Semaphore::new(0)),
            capacity_bytes: AtomicUsize::new(0),
            batch_bytes: Semaphore::new(BATCH_BYTES),
        }
    }
}

impl ReadMemory {
    /// Adds `bytes` to the budget.
    pub fn add_capacity(&self, bytes: usize) {
        self.free_bytes.add_permits(bytes);
        self.capacity_bytes.fetch_add(bytes, Relaxed);
    }

    /// Returns a lease for an object of any size.
    pub fn lease(self: &Arc<Self>) -> ReadLease {
        self.lease_within(None)
    }

    /// Returns a lease for the key at `index` in a reply. Except for the first key, a large object
    /// that exceeds `space` is [deferred](ReadLease::is_deferred).
    pub fn lease_in_reply(self: &Arc<Self>, space: &ReplySpace, index: usize) -> ReadLease {
        self.lease_within((index > 0).then(|| space.clone()))
    }

    /// Reserves `bytes` if they are available now.
    pub fn try_reserve(&self, bytes: usize) -> Option<OwnedSemaphorePermit> {
        Arc::clone(&self.free_bytes).try_acquire_many_owned(self.to_permits(bytes)).ok()
    }

    /// Reserves the memory for working on an object of `bytes` bytes, unless it is small. Waits for
    /// at most half of the time until `deadline`, because the work needs the rest.
    pub async fn reserve_object(
        &self,
        bytes: usize,
        deadline: Instant,
    ) -> Result<Option<OwnedSemaphorePermit>, Failure> {
        if bytes <= UNRESERVED_BYTES_MAX {
            return Ok(None);
        }
        let permits = self.to_permits(COPIES * bytes);
        let permit = Arc::clone(&self.free_bytes).acquire_many_owned(permits);
        match timeout(deadline.saturating_duration_since(clock::now()) / 2, permit).await {
            Ok(permit) => Ok(permit.ok()),
            Err(_) => Err(errors::read_memory_exhausted()),
        }
    }

    /// Lets the other runnable tasks go first. Copying a large object occupies a thread for
    /// milliseconds, so a small request would otherwise queue behind every large one at each step.
    async fn yield_to_small_requests(&self, bytes: usize) {
        let _permit = self.batch_bytes.acquire_many(bytes.min(BATCH_BYTES) as u32).await;
        tokio::task::yield_now().await;
    }

    /// A read that needs more than the whole budget runs alone.
    fn to_permits(&self, bytes: usize) -> u32 {
        bytes.min(self.capacity_bytes.load(Relaxed)).try_into().unwrap_or(u32::MAX)
    }

    fn lease_within(self: &Arc<Self>, space: Option<ReplySpace>) -> ReadLease {
        ReadLease(Arc::new(LeaseState {
            memory: Arc::clone(self),
            space,
            permit: Mutex::default(),
            covered_bytes: AtomicUsize::new(0),
            needed_bytes: AtomicUsize::new(0),
            is_deferred: AtomicBool::new(false),
        }))
    }
}

impl ReplySpace {
    /// Creates the space for `bytes` bytes of objects.
    pub fn new(bytes: usize) -> Self {
        Self(Arc::new(AtomicUsize::new(bytes)))
    }

    fn try_take(&self, bytes: usize) -> bool {
        self.0.try_update(Relaxed, Relaxed, |left| left.checked_sub(bytes)).is_ok()
    }
}

impl ReadLease {
    /// Runs a read under this lease. `start` is called again whenever the read had to wait for
    /// memory, so the read must be safe to cancel and repeat. It must not start another lease.
    pub async fn run<T, F: Future<Output = Result<T, Failure>>>(
        &self,
        deadline: Instant,
        start: impl Fn() -> F,
    ) -> Result<T, Failure> {
        loop {
            if let Some(result) = self.run_until_suspended(&start).await {
                return result;
            }
            *self.permit() = None;
            if self.is_deferred() {
                return Err(errors::node_overloaded("the value does not fit in the response"));
            }
            let bytes = self.0.needed_bytes.load(Relaxed);
            let permit = Box::pin(self.0.memory.reserve_object(bytes, deadline)).await?;
            *self.permit() = permit;
            self.0.covered_bytes.store(bytes, Relaxed);
        }
    }

    /// Returns whether the read failed because its key must be left for a later reply.
    pub fn is_deferred(&self) -> bool {
        self.0.is_deferred.load(Relaxed)
    }

    async fn run_until_suspended<F: Future>(&self, start: impl FnOnce() -> F) -> Option<F::Output> {
        let mut read = pin!(CURRENT.scope(self.clone(), start()));
        poll_fn(|context| match read.as_mut().poll(context) {
            Poll::Pending if self.is_suspended() => Poll::Ready(None),
            poll => poll.map(Some),
        })
        .await
    }

    fn is_suspended(&self) -> bool {
        self.0.needed_bytes.load(Relaxed) > self.0.covered_bytes.load(Relaxed)
    }

    fn object_bytes_max(&self) -> usize {
        self.0.covered_bytes.load(Relaxed).max(UNRESERVED_BYTES_MAX) + SLACK_BYTES
    }

    /// Extends the lease to an object of `bytes` bytes, or suspends it.
    fn try_cover(&self, bytes: usize) -> bool {
        if bytes <= self.object_bytes_max() {
            return true;
        }
        let (state, mut permit) = (&*self.0, self.permit());
        let growth = bytes.saturating_sub(state.needed_bytes.fetch_max(bytes, Relaxed));
        if self.is_deferred() || state.space.as_ref().is_some_and(|it| !it.try_take(growth)) {
            state.is_deferred.store(true, Relaxed);
            return false;
        }
        let held = permit.as_ref().map_or(0, OwnedSemaphorePermit::num_permits);
        let missing = (state.memory.to_permits(COPIES * bytes) as usize).saturating_sub(held);
        let Some(added) = state.memory.try_reserve(missing) else { return false };
        match &mut *permit {
            Some(permit) => permit.merge(added),
            None => *permit = Some(added),
        }
        state.covered_bytes.fetch_max(bytes, Relaxed);
        true
    }

    async fn wait_until_contended(&self) {
        loop {
            sleep(YIELD_INTERVAL).await;
            // The semaphore assigns all free permits to its first waiter.
            if self.permit().is_some() && self.0.memory.free_bytes.available_permits() == 0 {
                return;
            }
        }
    }

    fn permit(&self) -> MutexGuard<'_, Option<OwnedSemaphorePermit>> {
        self.0.permit.lock()
    }
}

/// Returns the size of the largest object that the current read may load. Returns `None` outside a
/// lease, as in maintenance work, which limits its own concurrency.
pub fn object_bytes_max() -> Option<usize> {
    CURRENT.try_with(ReadLease::object_bytes_max).ok()
}

/// Extends the current lease, if any, to an object of `bytes` bytes. If that is not possible now,
/// this future never completes, and [`ReadLease::run`] cancels the read.
pub async fn cover_object(bytes: usize) {
    if bytes <= UNRESERVED_BYTES_MAX {
        return;
    }
    let Ok(lease) = CURRENT.try_with(ReadLease::clone) else { return };
    if !lease.try_cover(bytes) {
        pending().await
    }
    Box::pin(lease.0.memory.yield_to_small_requests(bytes)).await;
}

/// Wraps the optional remainder of the current read, so that another task can run it under the same
/// lease. It is abandoned if memory is short, so that a hung replica cannot block other reads.
pub fn continue_in_background(work: impl Future<Output = ()>) -> impl Future<Output = ()> {
    let lease = CURRENT.try_with(ReadLease::clone);
    async move {
        let Ok(lease) = lease else { return work.await };
        tokio::select! {
            biased;
            _ = lease.run_until_suspended(|| work) => {}
            () = lease.wait_until_contended() => {}
        }
    }
}
