//! The memory budget for replies.
//!
//! A command reserves the memory for its reply before it writes. If the memory is not available, the
//! command fails with [`ErrorKind::ReplyMemory`] and has no effect. The connection then sends its
//! earlier replies, waits for the memory, and runs the command again.
//!
//! The budget has two pools. The **shared** pool never blocks, and a connection may hold only as much
//! of it as it leaves free, so large replies cannot lock out smaller ones. The **queued** pool serves
//! waiting commands in order. A connection holds none of it while it waits, so there is no deadlock.

use crate::error::{Error, ErrorKind};
use crate::reply::{OVERHEAD_BYTES, REPLY_BYTES_MAX};
use kvd_runtime::sync::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// The size of the replies that a connection may hold outside the pools, in bytes. The connection
/// limit bounds the total.
const UNPOOLED_BYTES: usize = 16 * 1024;

/// The maximum time for which a command waits for the memory of its reply.
const WAIT_MAX: Duration = Duration::from_secs(30);

/// The reply memory that all of a node's connections share.
pub struct ReplyBudget {
    shared: Arc<Semaphore>,
    queued: Arc<Semaphore>,
    queued_bytes: usize,
    waiters: AtomicUsize,
}

/// The reply memory of one connection.
pub(crate) struct ReplyMemory {
    budget: Arc<ReplyBudget>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    reserved_bytes: usize,
    shared: Option<OwnedSemaphorePermit>,
    queued: Option<OwnedSemaphorePermit>,
    /// The size that `queued` covers. A reply that exceeds the whole pool runs alone.
    granted_bytes: usize,
}

impl ReplyBudget {
    /// Creates a budget that takes up to 3/8 of the node's memory for clients, `client_bytes`.
    pub fn new(client_bytes: usize) -> Self {
        let queued_bytes = client_bytes / 4;
        Self {
            shared: Arc::new(Semaphore::new(client_bytes / 8)),
            queued: Arc::new(Semaphore::new(queued_bytes)),
            queued_bytes,
            waiters: AtomicUsize::new(0),
        }
    }

    /// Returns whether any command is waiting for memory.
    pub fn has_waiters(&self) -> bool {
        self.waiters.load(Ordering::Relaxed) > 0
    }
}

impl ReplyMemory {
    pub(crate) fn new(budget: Arc<ReplyBudget>) -> Self {
        Self { budget, state: Mutex::default() }
    }

    /// Reserves `bytes` if they are available now. A reply without contents always fits, because it is
    /// smaller than its request.
    pub(crate) fn reserve(&self, bytes: usize) -> Result<(), Error> {
        let mut state = self.state.lock();
        let needed = state.reserved_bytes + bytes;
        let missing = needed.saturating_sub(state.covered_bytes());
        if missing > 0 && bytes > OVERHEAD_BYTES {
            let shared = &self.budget.shared;
            let is_fair = state.shared_bytes() + 2 * missing <= shared.available_permits();
            let permits = u32::try_from(missing).ok().filter(|_| is_fair);
            let added = permits.and_then(|it| Arc::clone(shared).try_acquire_many_owned(it).ok());
            let added = added.ok_or_else(|| Error::reply_memory(needed))?;
            match &mut state.shared {
                Some(permit) => permit.merge(added),
                None => state.shared = Some(added),
            }
        }
        state.reserved_bytes = needed;
        Ok(())
    }

    /// Reserves `bytes_min` for a reply of unknown size, or more if the connection already holds more.
    /// Returns the amount.
    pub(crate) fn reserve_at_least(&self, bytes_min: usize) -> Result<usize, Error> {
        let state = self.state.lock();
        let spare = state.covered_bytes().saturating_sub(state.reserved_bytes);
        drop(state);
        let bytes = spare.min(REPLY_BYTES_MAX).max(bytes_min);
        self.reserve(bytes).map(|()| bytes)
    }

    /// Counts a reply that must be sent even though it does not fit.
    pub(crate) fn overdraw(&self, bytes: usize) {
        self.state.lock().reserved_bytes += bytes;
    }

    /// Makes reserved memory available to the connection's other commands.
    pub(crate) fn release(&self, bytes: usize) {
        self.state.lock().reserved_bytes -= bytes;
    }

    /// Returns the memory beyond `bytes` to the pools. No command may be running. Returns how much of
    /// `bytes` is covered.
    pub(crate) fn shrink_to(&self, bytes: usize) -> usize {
        let mut state = self.state.lock();
        let pooled = bytes.saturating_sub(UNPOOLED_BYTES);
        truncate(&mut state.shared, pooled);
        state.granted_bytes = state.granted_bytes.min(pooled - state.shared_bytes());
        state.reserved_bytes = bytes;
        let State { queued, granted_bytes, .. } = &mut *state;
        truncate(queued, *granted_bytes);
        bytes.min(state.covered_bytes())
    }

    /// Runs a command, and repeats it if it had to wait for memory. No other command of the connection
    /// may be running.
    pub(crate) async fn run<T, F: Future<Output = Result<T, Error>>>(
        &self,
        command: impl Fn() -> F,
    ) -> Result<T, Error> {
        let held = self.state.lock().reserved_bytes;
        let mut has_waited = false;
        loop {
            let result = command().await;
            let Err(Error { kind: ErrorKind::ReplyMemory(needed), .. }) = result else {
                return result;
            };
            self.state.lock().reserved_bytes = held;
            // A reply that keeps growing, such as that of `KEYS`, gets the memory for any size.
            let bytes = if has_waited { REPLY_BYTES_MAX } else { needed };
            Box::pin(self.wait_for(bytes)).await?;
            has_waited = true;
        }
    }

    /// Waits until the queued pool covers `bytes`. Any earlier grant is returned first.
    pub(crate) async fn wait_for(&self, bytes: usize) -> Result<(), Error> {
        let ReplyBudget { queued, queued_bytes, waiters, .. } = &*self.budget;
        {
            let mut state = self.state.lock();
            (state.queued, state.granted_bytes) = (None, 0);
        }
        let permits = bytes.min(REPLY_BYTES_MAX).min(*queued_bytes) as u32;
        waiters.fetch_add(1, Ordering::Relaxed);
        let permit = Arc::clone(queued).acquire_many_owned(permits);
        let permit = tokio::time::timeout(WAIT_MAX, permit).await;
        waiters.fetch_sub(1, Ordering::Relaxed);
        let Ok(Ok(permit)) = permit else {
            let message = "timed out waiting for memory to buffer a large reply (see --client-mib)";
            return Err(Error::new(ErrorKind::TryAgain, message));
        };
        let mut state = self.state.lock();
        (state.queued, state.granted_bytes) = (Some(permit), bytes);
        Ok(())
    }
}

impl State {
    fn shared_bytes(&self) -> usize {
        self.shared.as_ref().map_or(0, OwnedSemaphorePermit::num_permits)
    }

    /// The largest grant covers everything, because a larger reply fails its own size check.
    fn covered_bytes(&self) -> usize {
        if self.granted_bytes >= REPLY_BYTES_MAX {
            return usize::MAX;
        }
        UNPOOLED_BYTES + self.shared_bytes() + self.granted_bytes
    }
}

fn truncate(permit: &mut Option<OwnedSemaphorePermit>, bytes: usize) {
    if let Some(permit) = permit {
        drop(permit.split(permit.num_permits().saturating_sub(bytes)));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use std::pin::pin;

    const MIB: usize = 1 << 20;

    #[tokio::test]
    async fn large_replies_wait_in_order_and_leave_memory_for_smaller_ones() {
        let budget = Arc::new(ReplyBudget::new(64 * MIB));
        let [first, second, third] = [(); 3].map(|()| ReplyMemory::new(Arc::clone(&budget)));
        assert!(first.reserve(3 * MIB).is_ok());
        assert_eq!(first.reserve(3 * MIB), Err(Error::reply_memory(6 * MIB)));
        // This reply exceeds the queued pool, so it runs alone.
        assert!(second.run(|| async { second.reserve(20 * MIB) }).await.is_ok());

        let mut waiting = pin!(third.run(|| async { third.reserve(3 * MIB) }));
        assert!(waiting.as_mut().now_or_never().is_none() && budget.has_waiters());
        assert!(ReplyMemory::new(Arc::clone(&budget)).reserve(MIB).is_ok());
        second.shrink_to(0);
        assert!(waiting.await.is_ok() && !budget.has_waiters());

        first.shrink_to(0);
        third.shrink_to(0);
        assert_eq!(budget.shared.available_permits() + budget.queued.available_permits(), 24 * MIB);
    }
}
