//! Fair scheduling of requests across connections. While only one connection is active, all of its
//! requests run concurrently. When several connections are active, each has a small concurrency
//! limit, so that a burst on one connection does not delay the others.

use super::slow;
use kvd_runtime::clock;
use kvd_runtime::sync::Mutex;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

/// Number of concurrent requests that one connection may run per CPU. The resulting per-connection
/// limit is never lower than `CONCURRENCY_MIN`. It scales with the CPU count because connections
/// compete for CPU time.
///
/// The limit applies only while several connections are active, because lower concurrency shrinks
/// WAL commit groups and reduces throughput. As a result, a burst of requests that started while
/// only one connection was active can still delay a new connection.
const CONCURRENCY_PER_CPU: usize = 4;
const CONCURRENCY_MIN: usize = 8;

/// Time for which a connection is considered active after its most recent request.
const ACTIVITY_WINDOW: Duration = Duration::from_secs(1);

/// Maximum time that a request waits for a fair-share permit before it proceeds without one. The
/// value is long enough to spread out a burst, but short enough to add little latency when the
/// permit holders are blocked on a disk or a peer. In an overload test, raising it to one second
/// tripled the number of admitted requests that timed out.
const QUEUE_WAIT_MAX: Duration = Duration::from_millis(20);

/// The fair-share state common to all connections of a node.
pub struct FairShare {
    concurrency_max: usize,
    activity_window: Duration,
    next_id: AtomicU64,
    last: Mutex<Option<LastRequest>>,
}

/// The connection and arrival time of the node's most recent request, used to detect whether more
/// than one connection is active. `others_at` is the arrival time of the latest request on any
/// connection other than `connection_id`.
struct LastRequest {
    connection_id: u64,
    at: Instant,
    others_at: Option<Instant>,
}

/// A connection's handle to the fair-share scheduler. It holds the permits that limit the
/// connection's concurrent requests.
pub struct ConnectionShare {
    shared: Arc<FairShare>,
    connection_id: u64,
    permits: Arc<Semaphore>,
}

impl FairShare {
    /// Creates the fair-share scheduler. The per-connection concurrency limit is derived from the
    /// number of cores.
    pub fn new() -> Arc<Self> {
        let processors = kvd_runtime::threads::parallelism();
        Self::with_limits(CONCURRENCY_MIN.max(CONCURRENCY_PER_CPU * processors), ACTIVITY_WINDOW)
    }

    fn with_limits(concurrency_max: usize, activity_window: Duration) -> Arc<Self> {
        Arc::new(Self {
            concurrency_max,
            activity_window,
            next_id: AtomicU64::new(0),
            last: Mutex::default(),
        })
    }

    /// Registers a new connection.
    pub fn register(self: &Arc<Self>) -> ConnectionShare {
        let connection_id = self.next_id.fetch_add(1, Ordering::Relaxed);
        let free = Arc::new(Semaphore::new(self.concurrency_max));
        ConnectionShare { shared: Arc::clone(self), connection_id, permits: free }
    }

    /// Records a request from `connection_id` at `now`. Returns `true` if no other connection has
    /// been active within the activity window.
    fn record_request_and_check_uncontended(&self, connection_id: u64, now: Instant) -> bool {
        let mut last = self.last.lock();
        // The most recent other connection is the one that was active just before this connection's
        // current run of requests.
        let others_at = match &*last {
            Some(last) if last.connection_id == connection_id => last.others_at,
            Some(last) => Some(last.at),
            None => None,
        };
        *last = Some(LastRequest { connection_id, at: now, others_at });
        others_at.is_none_or(|at| now.saturating_duration_since(at) > self.activity_window)
    }
}

impl ConnectionShare {
    /// Acquires a permit for one request. Returns `None` if the request may proceed without a
    /// permit, either because no other connection is active or because the wait timed out.
    pub async fn acquire(&self) -> Option<OwnedSemaphorePermit> {
        // A lone connection still takes a permit if one is free, because another connection may
        // become active in the meantime.
        let (requested_at, free) =
            (clock::now(), Arc::clone(&self.permits).try_acquire_owned().ok());
        if self.shared.record_request_and_check_uncontended(self.connection_id, requested_at)
            || free.is_some()
        {
            return free;
        }
        let permit = Arc::clone(&self.permits).acquire_owned();
        let permit = tokio::time::timeout(QUEUE_WAIT_MAX, permit).await;
        slow::record_queue_wait(requested_at.elapsed());
        permit.ok()?.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn request_waits_for_a_permit_up_to_the_queue_wait_limit() {
        let fair_share = FairShare::with_limits(2, Duration::MAX);
        let (share, others) = (fair_share.register(), fair_share.register());
        others.acquire().await;
        let (first, second) = (share.acquire().await.unwrap(), share.acquire().await.unwrap());
        let began = clock::now();
        assert!(share.acquire().await.is_none() && began.elapsed() >= QUEUE_WAIT_MAX);
        let ((), third) = tokio::join!(async { drop(first) }, share.acquire());
        assert!(third.is_some());
        drop((second, third));
        assert_eq!(
            share.permits.available_permits(),
            2,
            "a request that timed out waiting must not hold a permit"
        );
    }

    #[test]
    fn connection_is_uncontended_unless_another_was_recently_active() {
        let (fair_share, start) = (FairShare::with_limits(1, ACTIVITY_WINDOW), Instant::now());
        let is_alone = |connection_id, after_ms| {
            fair_share.record_request_and_check_uncontended(
                connection_id,
                start + Duration::from_millis(after_ms),
            )
        };
        assert!(is_alone(1, 0) && is_alone(1, 10), "no other connection is active");
        assert!(!is_alone(2, 20) && !is_alone(2, 900), "connection 1 was active recently");
        assert!(!is_alone(1, 950), "connection 2 was active recently");
        assert!(!is_alone(1, 1900), "connection 2 was active at 900 ms");
        assert!(is_alone(1, 1901), "connection 2 has been idle for more than a second");
        assert!(!is_alone(3, 2000) && !is_alone(2, 2900) && is_alone(1, 9000));
    }
}
