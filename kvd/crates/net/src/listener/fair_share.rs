//! Fair share of a node between connections. As long as one alone asks, all its requests are worked on
//! at once; when others ask too, each connection has a few of them worked on at a time, so that a burst
//! of one does not hold up the rest.

use super::slow;
use kvd_runtime::clock;
use std::num::NonZero;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Requests of one connection that are worked on at once while others ask too: so many for each
/// processor, and at least so many. By processor, because that is what the others wait for. Fewer
/// at once also means fewer writes in a group commit, which costs throughput: so a connection that
/// asks alone has no such bound, and a burst it made then may still delay who comes next.
const AT_WORK_PER_PROCESSOR: usize = 4;
const AT_WORK_MIN: usize = 8;

/// A connection that asked within the last second counts as asking.
const LATELY: Duration = Duration::from_secs(1);

/// How long a request waits for its turn at most: enough for a burst to be worked off in pieces, too
/// little to matter when those before it wait for a disk or a peer. Held back for a second, three times
/// as many accepted requests ran out of time under overload.
const TURN_MAX: Duration = Duration::from_millis(20);

/// What the connections of one node share.
pub struct FairShare {
    at_work_max: usize,
    lately: Duration,
    joined: AtomicU64,
    last: Mutex<Option<Last>>,
}

/// Which connection asked last, and when; and when another last did.
struct Last {
    who: u64,
    at: Instant,
    others_at: Option<Instant>,
}

/// One connection's share.
pub struct Share {
    of: Arc<FairShare>,
    who: u64,
    free: Arc<Semaphore>,
}

impl FairShare {
    /// No connections yet. The share of each follows from this machine's processors.
    pub fn new() -> Arc<Self> {
        let processors = std::thread::available_parallelism().map_or(1, NonZero::get);
        Self::of(AT_WORK_MIN.max(AT_WORK_PER_PROCESSOR * processors), LATELY)
    }

    fn of(at_work_max: usize, lately: Duration) -> Arc<Self> {
        Arc::new(Self { at_work_max, lately, joined: AtomicU64::new(0), last: Mutex::default() })
    }

    /// One connection more.
    pub fn join(self: &Arc<Self>) -> Share {
        let who = self.joined.fetch_add(1, Ordering::Relaxed);
        let free = Arc::new(Semaphore::new(self.at_work_max));
        Share { of: Arc::clone(self), who, free }
    }

    /// `who` asks `now`: whether no other connection has lately.
    fn asks_alone(&self, who: u64, now: Instant) -> bool {
        let mut last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        // Of all others the last is whoever asked right before this one began to.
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
    /// The turn of one request, as long as it is held; none: it needs none, or has waited long enough.
    pub async fn next(&self) -> Option<OwnedSemaphorePermit> {
        // Who asks alone is counted all the same: another may ask meanwhile.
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
        assert_eq!(turns.free.available_permits(), 2, "who waited for long enough holds none");
    }

    #[test]
    fn one_asks_alone_unless_another_has_lately() {
        let (company, begun) = (FairShare::of(1, LATELY), Instant::now());
        let is_alone =
            |who, after_ms| company.asks_alone(who, begun + Duration::from_millis(after_ms));
        assert!(is_alone(1, 0) && is_alone(1, 10), "there is nobody else");
        assert!(!is_alone(2, 20) && !is_alone(2, 900), "the first has lately");
        assert!(!is_alone(1, 950), "so has the second");
        assert!(!is_alone(1, 1900), "at 900");
        assert!(is_alone(1, 1901), "longer ago than that");
        assert!(!is_alone(3, 2000) && !is_alone(2, 2900) && is_alone(1, 9000));
    }
}
