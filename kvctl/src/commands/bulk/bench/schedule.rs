//! Schedules requests and defines the measurement window.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// Minimum interval between wake-ups of the thread that releases scheduled requests. Thread sleeps
/// are too coarse for a shorter interval.
const STEP: Duration = Duration::from_micros(100);

/// The request schedule shared by all clients of a run.
pub(super) struct Schedule {
    started: Instant,
    /// The time at which the warm-up ends. Requests scheduled before this time are excluded from
    /// the results.
    measurement_start: Instant,
    until: Instant,
    /// The fixed-rate schedule. If `None`, each client sends a request as soon as its previous one
    /// completes.
    fixed: Option<FixedRate>,
}

/// A schedule that issues requests at a fixed rate.
///
/// If no client is free when a request is due, the request is queued, and the time in the queue
/// counts toward its latency. This avoids coordinated omission, in which clients send fewer
/// requests while the cluster is stalled and the results therefore understate the stall.
struct FixedRate {
    rate: u32,
    due: Arc<Semaphore>,
    taken: AtomicU64,
}

impl Schedule {
    /// Starts a schedule at the current time.
    pub(super) fn start(rate: Option<u32>, warm_up: Duration, length: Duration) -> Self {
        let started = Instant::now();
        let counted_from = started + warm_up;
        let until = counted_from + length;
        let fixed = rate.map(|rate| {
            let due = Arc::new(Semaphore::new(0));
            let given = Arc::clone(&due);
            // Use a thread because runtime timers fire a millisecond late, which is longer than
            // many requests take.
            let timer =
                std::thread::spawn(move || release_due_requests(&given, started, until, rate));
            // Detaching a thread that is exiting can crash the process (glibc bug 19951).
            std::mem::forget(timer);
            FixedRate { rate, due, taken: AtomicU64::new(0) }
        });
        Self { started, measurement_start: counted_from, until, fixed }
    }

    /// Returns the time at which measurement starts.
    pub(super) fn measurement_start(&self) -> Instant {
        self.measurement_start
    }

    /// Waits until the next request is due and returns its scheduled time, or `None` when the run
    /// is over.
    pub(super) async fn next(&self) -> Option<Instant> {
        let Some(fixed) = &self.fixed else {
            let now = Instant::now();
            return (now < self.until).then_some(now);
        };
        loop {
            fixed.due.acquire().await.ok()?.forget();
            let number = fixed.taken.fetch_add(1, Relaxed);
            let due = self.started + due_offset(number, fixed.rate);
            // Skip the warm-up's backlog, or a slow cluster would never reach the measured
            // requests.
            if due >= self.measurement_start || Instant::now() < self.measurement_start {
                return Some(due);
            }
        }
    }

    /// Returns the number of scheduled requests that were never sent because no client was free.
    pub(super) fn unsent_requests(&self) -> u64 {
        self.fixed.as_ref().map_or(0, |fixed| {
            let due_by = |at: Instant| count_due_requests(at - self.started, fixed.rate);
            let passed = fixed.taken.load(Relaxed).max(due_by(self.measurement_start));
            due_by(self.until).saturating_sub(passed)
        })
    }
}

fn release_due_requests(due: &Semaphore, started: Instant, until: Instant, rate: u32) {
    let mut given = 0;
    loop {
        let now = Instant::now();
        let by_now = count_due_requests(now.min(until) - started, rate);
        due.add_permits((by_now - given) as usize);
        given = by_now;
        if now >= until {
            break;
        }
        let next = (started + due_offset(given, rate)).saturating_duration_since(Instant::now());
        std::thread::sleep(next.clamp(STEP, Duration::from_millis(100)));
    }
    due.close();
}

/// Returns the scheduled time of the request with zero-based index `number`, as an offset from the
/// start of the schedule.
fn due_offset(number: u64, rate: u32) -> Duration {
    Duration::from_nanos((u128::from(number) * 1_000_000_000 / u128::from(rate)) as u64)
}

/// Returns the number of requests scheduled in the first `time` of a benchmark that sends `rate`
/// requests per second.
fn count_due_requests(time: Duration, rate: u32) -> u64 {
    (time.as_nanos() * u128::from(rate)).div_ceil(1_000_000_000) as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn due_count_matches_due_offsets(number in 0_u64..1 << 30, rate in 1_u32..1_000_000) {
            let at = due_offset(number, rate);
            prop_assert!(count_due_requests(at, rate) <= number);
            prop_assert_eq!(count_due_requests(at + Duration::from_nanos(1), rate), number + 1);
        }
    }

    #[tokio::test]
    async fn delayed_request_keeps_its_due_time_or_counts_as_unsent() {
        let due = Arc::new(Semaphore::new(10));
        let started = Instant::now();
        let fixed = Some(FixedRate { rate: 100, due: Arc::clone(&due), taken: AtomicU64::new(0) });
        let until = started + Duration::from_millis(100);
        let schedule = Schedule { started, measurement_start: started, until, fixed };
        assert_eq!(schedule.next().await, Some(started));
        assert_eq!(schedule.next().await, Some(started + Duration::from_millis(10)));
        due.close();
        assert_eq!((schedule.next().await, schedule.unsent_requests()), (None, 8));
    }

    #[tokio::test]
    async fn warm_up_backlog_is_skipped() {
        let due = Arc::new(Semaphore::new(100));
        let counted_from = Instant::now();
        let started = counted_from - Duration::from_millis(200);
        let fixed = Some(FixedRate { rate: 100, due: Arc::clone(&due), taken: AtomicU64::new(0) });
        let until = counted_from + Duration::from_millis(100);
        let schedule = Schedule { started, measurement_start: counted_from, until, fixed };
        assert_eq!(schedule.unsent_requests(), 10);
        assert_eq!(schedule.next().await, Some(counted_from));
        assert_eq!(schedule.unsent_requests(), 9);
    }
}
