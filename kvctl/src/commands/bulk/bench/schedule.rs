//! Schedules requests and defines the measurement window.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};
use tokio::sync::Semaphore;

/// Requests that are due are given out this often at most: a thread wakes no sooner.
const STEP: Duration = Duration::from_micros(100);

/// The request schedule shared by all clients of a run.
pub(super) struct Schedule {
    started: Instant,
    /// What was due before that only warms up.
    counted_from: Instant,
    until: Instant,
    /// None: a client sends a request when its last one is answered.
    fixed: Option<Fixed>,
}

/// Requests at fixed times. One that no client is free for waits, and its latency counts from when
/// it was due: else a cluster that stalls would be asked, and measured, less while it does.
struct Fixed {
    rate: u32,
    due: Arc<Semaphore>,
    taken: AtomicU64,
}

impl Schedule {
    /// Begins now.
    pub(super) fn start(rate: Option<u32>, warm_up: Duration, length: Duration) -> Self {
        let started = Instant::now();
        let counted_from = started + warm_up;
        let until = counted_from + length;
        let fixed = rate.map(|rate| {
            let due = Arc::new(Semaphore::new(0));
            let given = Arc::clone(&due);
            // Timers of the runtime are a millisecond late, which is longer than many requests take.
            std::thread::spawn(move || give_out(&given, started, until, rate));
            Fixed { rate, due, taken: AtomicU64::new(0) }
        });
        Self { started, counted_from, until, fixed }
    }

    /// From when on requests count.
    pub(super) fn counted_from(&self) -> Instant {
        self.counted_from
    }

    /// Waits for the next request to be due, and says when it was; none: the time is up.
    pub(super) async fn next(&self) -> Option<Instant> {
        let Some(fixed) = &self.fixed else {
            let now = Instant::now();
            return (now < self.until).then_some(now);
        };
        loop {
            fixed.due.acquire().await.ok()?.forget();
            let number = fixed.taken.fetch_add(1, Relaxed);
            let due = self.started + at(number, fixed.rate);
            // What a warm-up has left undone would be all that is ever done by who is too slow.
            if due >= self.counted_from || Instant::now() < self.counted_from {
                return Some(due);
            }
        }
    }

    /// Requests that were due and that no client was free for until the end.
    pub(super) fn unsent(&self) -> u64 {
        self.fixed.as_ref().map_or(0, |fixed| {
            let due_by = |at: Instant| due_after(at - self.started, fixed.rate);
            let passed = fixed.taken.load(Relaxed).max(due_by(self.counted_from));
            due_by(self.until).saturating_sub(passed)
        })
    }
}

fn give_out(due: &Semaphore, started: Instant, until: Instant, rate: u32) {
    let mut given = 0;
    loop {
        let now = Instant::now();
        let by_now = due_after(now.min(until) - started, rate);
        due.add_permits((by_now - given) as usize);
        given = by_now;
        if now >= until {
            break;
        }
        let next = (started + at(given, rate)).saturating_duration_since(Instant::now());
        std::thread::sleep(next.clamp(STEP, Duration::from_millis(100)));
    }
    due.close();
}

/// When a request is due, counted from 0.
fn at(number: u64, rate: u32) -> Duration {
    Duration::from_nanos((u128::from(number) * 1_000_000_000 / u128::from(rate)) as u64)
}

/// How many were due before this time had passed.
fn due_after(time: Duration, rate: u32) -> u64 {
    (time.as_nanos() * u128::from(rate)).div_ceil(1_000_000_000) as u64
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn as_many_are_due_as_have_had_their_time(number in 0_u64..1 << 30, rate in 1_u32..1_000_000) {
            let at = at(number, rate);
            prop_assert!(due_after(at, rate) <= number);
            prop_assert_eq!(due_after(at + Duration::from_nanos(1), rate), number + 1);
        }
    }

    #[tokio::test]
    async fn what_is_due_while_nobody_is_free_counts_from_then_or_as_unsent() {
        let due = Arc::new(Semaphore::new(10));
        let started = Instant::now();
        let fixed = Some(Fixed { rate: 100, due: Arc::clone(&due), taken: AtomicU64::new(0) });
        let until = started + Duration::from_millis(100);
        let schedule = Schedule { started, counted_from: started, until, fixed };
        assert_eq!(schedule.next().await, Some(started));
        assert_eq!(schedule.next().await, Some(started + Duration::from_millis(10)));
        due.close();
        assert_eq!((schedule.next().await, schedule.unsent()), (None, 8));
    }

    #[tokio::test]
    async fn what_the_warm_up_has_left_undone_is_passed_over() {
        let due = Arc::new(Semaphore::new(100));
        let counted_from = Instant::now();
        let started = counted_from - Duration::from_millis(200);
        let fixed = Some(Fixed { rate: 100, due: Arc::clone(&due), taken: AtomicU64::new(0) });
        let until = counted_from + Duration::from_millis(100);
        let schedule = Schedule { started, counted_from, until, fixed };
        assert_eq!(schedule.unsent(), 10);
        assert_eq!(schedule.next().await, Some(counted_from));
        assert_eq!(schedule.unsent(), 9);
    }
}
