//! Per-key queues, so that only one caller of a client at a time competes for a key in the cluster.
//!
//! The queues only save requests. The cluster's conditions provide the exclusion, so it is safe to
//! let a caller proceed early.

use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::Duration;
use tokio::sync::Notify;
use tokio::time::{Instant, timeout};

/// A keyspace and a key.
type QueueName = (String, Vec<u8>);

/// First-in, first-out queues. A queue exists only while it has a caller.
#[derive(Default)]
pub(crate) struct KeyQueues {
    queues: Mutex<BTreeMap<QueueName, Queue>>,
    next_number: AtomicU64,
}

struct Queue {
    /// The callers by ticket number. The first one proceeds, and the others wait.
    callers: BTreeMap<u64, Arc<Notify>>,
    /// When the first caller last changed or made progress.
    advanced_at: Instant,
}

/// One caller's position in a queue. Dropping the ticket releases the position.
pub(crate) struct Ticket<'a> {
    owner: &'a KeyQueues,
    name: QueueName,
    number: u64,
    wake: Arc<Notify>,
}

impl KeyQueues {
    pub(crate) fn create_ticket(&self, keyspace: &str, key: &[u8]) -> Ticket<'_> {
        let name = (keyspace.to_owned(), key.to_vec());
        Ticket { owner: self, name, number: 0, wake: Arc::default() }
    }
}

impl Queue {
    fn is_first(&self, number: u64) -> bool {
        self.callers.keys().next() == Some(&number)
    }

    /// Removes the first caller and wakes the next one.
    fn advance(&mut self) {
        self.callers.pop_first();
        self.advanced_at = Instant::now();
        if let Some(wake) = self.callers.values().next() {
            wake.notify_one();
        }
    }
}

impl Ticket<'_> {
    /// Waits until the caller is first in the queue, or has been removed from it.
    ///
    /// The first caller is removed if it makes no progress for `stall`, because its future may be
    /// blocked or no longer polled. Calling this method again counts as progress.
    pub(crate) async fn wait(&mut self, stall: Duration) {
        let mut may_proceed = self.join();
        while !may_proceed {
            let _ = timeout(stall, self.wake.notified()).await;
            may_proceed = self.check_position(stall);
        }
    }

    /// Lets all waiters proceed, if this caller is first.
    pub(crate) fn dismiss_waiters(&self) {
        let mut queues = self.owner.queues.lock();
        if queues.get(&self.name).is_some_and(|queue| queue.is_first(self.number))
            && let Some(queue) = queues.remove(&self.name)
        {
            queue.callers.values().for_each(|wake| wake.notify_one());
        }
    }

    /// Appends the caller unless it is already queued. Returns whether it is first.
    fn join(&mut self) -> bool {
        let mut queues = self.owner.queues.lock();
        let queue = queues
            .entry(self.name.clone())
            .or_insert_with(|| Queue { callers: BTreeMap::new(), advanced_at: Instant::now() });
        if !queue.callers.contains_key(&self.number) {
            // The number 0 belongs to tickets that have never joined.
            let number = self.owner.next_number.fetch_add(1, Relaxed) + 1;
            queue.callers.insert(number, Arc::clone(&self.wake));
            self.number = number;
        }
        let is_first = queue.is_first(self.number);
        if is_first {
            queue.advanced_at = Instant::now();
        }
        is_first
    }

    /// Removes a stalled first caller, and returns whether this caller may proceed.
    fn check_position(&self, stall: Duration) -> bool {
        let mut queues = self.owner.queues.lock();
        let Some(queue) = queues.get_mut(&self.name) else { return true };
        if !queue.callers.contains_key(&self.number) {
            return true;
        }
        if !queue.is_first(self.number) && queue.advanced_at.elapsed() >= stall {
            queue.advance();
        }
        queue.is_first(self.number)
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let mut queues = self.owner.queues.lock();
        let Some(queue) = queues.get_mut(&self.name) else { return };
        if queue.is_first(self.number) {
            queue.advance();
        } else {
            queue.callers.remove(&self.number);
        }
        if queue.callers.is_empty() {
            queues.remove(&self.name);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use futures_util::future::join;

    const STALL: Duration = Duration::from_secs(1);

    fn may_proceed(ticket: &mut Ticket<'_>) -> bool {
        ticket.wait(STALL).now_or_never().is_some()
    }

    fn join_three(queues: &KeyQueues) -> [Ticket<'_>; 3] {
        [true, false, false].map(|is_first| {
            let mut ticket = queues.create_ticket("keyspace", b"key");
            assert_eq!(may_proceed(&mut ticket), is_first);
            ticket
        })
    }

    #[tokio::test(start_paused = true)]
    async fn callers_proceed_in_order_and_leave_nothing_behind() {
        let (queues, started) = (KeyQueues::default(), Instant::now());
        let [first, cancelled, mut last] = join_three(&queues);
        assert!(may_proceed(&mut queues.create_ticket("keyspace", b"other")));
        drop(cancelled);
        assert!(!may_proceed(&mut last));
        join(last.wait(STALL), async move { drop(first) }).await;
        assert_eq!(started.elapsed(), Duration::ZERO);
        drop(last);
        assert!(queues.queues.lock().is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_caller_is_replaced_by_one_waiter() {
        let queues = KeyQueues::default();
        let [stalled, mut second, mut last] = join_three(&queues);
        second.wait(STALL).await;
        drop(stalled);
        assert!(!may_proceed(&mut last));
    }

    #[tokio::test(start_paused = true)]
    async fn dismissal_releases_all_waiters() {
        let (queues, started) = (KeyQueues::default(), Instant::now());
        let [first, mut second, mut last] = join_three(&queues);
        let waits = join(second.wait(STALL), last.wait(STALL));
        join(waits, async { first.dismiss_waiters() }).await;
        assert_eq!(started.elapsed(), Duration::ZERO);
        assert!(queues.queues.lock().is_empty());
    }
}
