//! Shares a node fairly between connections. While only one connection is active, all of its
//! requests run concurrently. When several are active, each is limited to a few concurrent
//! requests, so that a burst on one connection does not delay the others.

use super::slow;
use kvd_runtime::clock;
use std::num::NonZero;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Concurrent requests allowed per connection while other connections are active: a number per CPU,
/// and a minimum. The limit scales with CPUs because CPU time is what the other connections wait
/// for. Lower concurrency also means smaller commit groups and lower throughput, so a lone
/// connection is not limited, and a burst that it has already started can still delay the next
/// connection.
const AT_WORK_PER_PROCESSOR: usize = 4;
const AT_WORK_MIN: usize = 8;

/// A connection counts as active for this long after its last request.
const LATELY: Duration = Duration::from_secs(1);

/// Maximum time that a request waits for a permit. This is long enough to process a burst in
/// pieces, and short enough not to matter when earlier requests are waiting for a disk or a peer.
/// With a wait of one second, three times as many admitted requests timed out under overload.
const TURN_MAX: Duration = Duration::from_millis(20);

/// The fair-share state common to all connections of a node.
pub struct FairShare {
    at_work_max: usize,
    lately: Duration,
    joined: AtomicU64,
    last: Mutex<Option<Last>>,
}

/// The connection and time of the most recent request, and the time of the most recent request from
/// any other connection.
struct Last {
    who: u64,
    at: Instant,
    others_at: Option<Instant>,
}

/// The concurrency permits of one connection.
pub struct Share {
    of: Arc<FairShare>,
    who: u64,
    free: Arc<Semaphore>,
}

impl FairShare {
    /// Creates the shared state, with a per-connection limit based on the number of CPUs.
    pub fn new() -> Arc<Self> {
        let processors = std::thread::available_parallelism().map_or(1, NonZero::get);
        Self::of(AT_WORK_MIN.max(AT_WORK_PER_PROCESSOR * processors), LATELY)
    }

    fn of(at_work_max: usize, lately: Duration) -> Arc<Self> {
        Arc::new(Self { at_work_max, lately, joined: AtomicU64::new(0), last: Mutex::default() })
    }

    /// Registers a new connection.
    pub fn join(self: &Arc<Self>) -> Share {
        let who = self.joined.fetch_add(1, Ordering::Relaxed);
        let free = Arc::new(Semaphore::new(self.at_work_max));
        Share { of: Arc::clone(self), who, free }
    }

    /// Records a request from `connection_id` at `now`, and returns whether no other connection has
    /// been active recently.
    fn asks_alone(&self, who: u64, now: Instant) -> bool {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        // The most recent other connection is the one that was active just before this connection's
        // current run of requests.
        let others_at = match &*last {
            Some(last) if last.who == who => last.others_at,
            Some(last) => Some(last.at),
            None => None,
        };
        *last = Some(Last { who, at: now, others_at });
        others_at.is_none_or(|at| now.saturating_duration_since(at) > self.lately)
    }
}

impl Share {
    /// Acquires a permit for one request. Returns `None` if the request may proceed without one,
    /// because its connection is the only active one or the wait timed out.
    pub async fn next(&self) -> Option<OwnedSemaphorePermit> {
        // A lone connection still takes a permit if one is free, because another connection may
        // become active in the meantime.
        let (asked, free) = (clock::now(), Arc::clone(&self.free).try_acquire_owned().ok());
        if self.of.asks_alone(self.who, asked) || free.is_some() {
            return free;
        }
        let turn = Arc::clone(&self.free).acquire_owned();
        let turn = tokio::time::timeout(TURN_MAX, turn).await;
        slow::waited(asked.elapsed());
        turn.ok()?.ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_request_has_its_turn_when_one_before_it_is_done_and_waits_no_longer_than_that_matters()
     {
        let company = FairShare::of(2, Duration::MAX);
        let (turns, others) = (company.join(), company.join());
        others.next().await;
        let (first, second) = (turns.next().await.unwrap(), turns.next().await.unwrap());
        let began = clock::now();
        assert!(turns.next().await.is_none() && began.elapsed() >= TURN_MAX);
        let ((), third) = tokio::join!(async { drop(first) }, turns.next());
        assert!(third.is_some());
        drop((second, third));
        assert_eq!(turns.free.available_permits(), 2, "a request that timed out waiting must not hold a permit");
    }

    #[test]
    fn one_asks_alone_unless_another_has_lately() {
        let (company, begun) = (FairShare::of(1, LATELY), Instant::now());
        let is_alone =
            |who, after_ms| company.asks_alone(who, begun + Duration::from_millis(after_ms));
        assert!(is_alone(1, 0) && is_alone(1, 10), "no other connection is active");
        assert!(!is_alone(2, 20) && !is_alone(2, 900), "connection 1 was active recently");
        assert!(!is_alone(1, 950), "connection 2 was active recently");
        assert!(!is_alone(1, 1900), "connection 2 was active at 900 ms");
        assert!(is_alone(1, 1901), "connection 2 has been idle for more than a second");
        assert!(!is_alone(3, 2000) && !is_alone(2, 2900) && is_alone(1, 9000));
    }
}
