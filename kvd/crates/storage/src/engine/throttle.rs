//! Write throttling and group commit delays, computed by pure functions. The writer thread waits
//! briefly to fill a commit group, and pauses to apply backpressure when checkpoints or sorted-run
//! merges fall behind.

use std::time::Duration;

/// The commit group size at which the store is considered busy. After a group with at least this
/// many writes, the next group waits for more writes to arrive.
const BUSY_WRITES: usize = 8;

/// The maximum time that a commit group waits for more writes.
const LINGER_MAX: Duration = Duration::from_micros(600);

/// The maximum pause between two commit groups while a checkpoint is running. Writes are not slowed
/// further, so the write buffer may still fill up.
const PAUSE_MAX: Duration = Duration::from_millis(150);

/// The maximum pause between commit groups while sorted-run merges are falling behind. Only commit
/// groups with thousands of records are paused for nearly this long.
const THROTTLE_MAX: Duration = Duration::from_millis(500);

/// The time that the write throttle budgets for a memtable flush, in addition to the time for the
/// sorted-run merges that must precede the flush.
const CHECKPOINT_BUDGET: Duration = Duration::from_secs(2);

/// Returns how long the next commit group should wait for more writes. `writes` is the number of
/// writes in the previous group, and `sync_time` is how long that group's WAL sync took.
///
/// Under load, waiting reduces the CPU time of a put by 5%, because there are fewer syncs and the
/// resulting messages are sent in larger batches. Waiting longer than the duration of one sync has
/// no further benefit.
pub(super) fn compute_linger_time(writes: usize, sync_time: Duration) -> Duration {
    if writes < BUSY_WRITES { Duration::ZERO } else { sync_time.min(LINGER_MAX) }
}

/// Returns how long to pause after a commit group while a checkpoint is running. `consumed` is the
/// number of write buffer bytes that the group used, `remaining` is the number still free, and
/// `elapsed` is how long the checkpoint has been running.
///
/// The pause throttles writes that arrive faster than checkpoints can flush them. Without it,
/// writes would fill the buffer and then stall until the checkpoint ends. The pause is sized to
/// make the free buffer space last for another `2 * elapsed`, which is the estimated upper bound on
/// the checkpoint's remaining time.
pub(super) fn compute_checkpoint_pause(
    consumed: usize,
    remaining: usize,
    elapsed: Duration,
) -> Duration {
    (2 * elapsed).mul_f64(consumed_fraction(consumed, remaining)).min(PAUSE_MAX)
}

/// A token bucket that limits the write rate while a memtable flush is waiting for sorted-run
/// merges.
///
/// The throttle spreads the remaining write buffer space evenly over the estimated duration of the
/// merges. Writes are not delayed if their average rate is below the resulting limit.
#[derive(Default)]
pub(super) struct Throttle {
    credit: Duration,
}

impl Throttle {
    /// Returns how long to pause after a commit group. `consumed` is the number of write buffer
    /// bytes that the group used, and `remaining` is the number still free. `passed` is the time
    /// since the previous pause, and `merges` is the estimated time until the sorted-run merges
    /// finish.
    pub(super) fn next_delay(
        &mut self,
        passed: Duration,
        consumed: usize,
        remaining: usize,
        merges: Duration,
    ) -> Duration {
        // Fast merges imply a fast checkpoint.
        let horizon = merges + CHECKPOINT_BUDGET.min(4 * merges);
        let cost = horizon.mul_f64(consumed_fraction(consumed, remaining)).min(THROTTLE_MAX);
        let credit = (self.credit + passed).min(THROTTLE_MAX);
        self.credit = credit.saturating_sub(cost);
        cost.saturating_sub(credit)
    }
}

/// The bounds on the bytes of large writes in one commit group.
const GROUP_BYTES_MIN: usize = 256 * 1024;
pub(super) const GROUP_BYTES_MAX: usize = 8 * 1024 * 1024;

/// The target duration of a commit group, as a multiple of the disk's sync latency.
const GROUP_SYNC_LATENCIES: u32 = 5;

/// Limits the large writes in a commit group while small writes are arriving, because those wait for the
/// group in progress. A disk with slow syncs needs larger groups to keep 80% of its throughput.
pub(super) struct GroupSizer {
    bytes: usize,
    sync_latency: Duration,
}

impl GroupSizer {
    pub(super) fn new() -> Self {
        Self { bytes: GROUP_BYTES_MIN, sync_latency: Duration::MAX }
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// Records that writing and syncing a group of `bytes` bytes took `elapsed`.
    pub(super) fn record(&mut self, bytes: usize, elapsed: Duration) {
        if bytes < GROUP_BYTES_MIN / 4 {
            // The estimate rises slowly, in case the disk has become slower.
            self.sync_latency = self.sync_latency.saturating_add(self.sync_latency / 256);
        }
        self.sync_latency = self.sync_latency.min(elapsed);
        if bytes >= self.bytes {
            let is_fast = elapsed < self.sync_latency * GROUP_SYNC_LATENCIES;
            let next = if is_fast { self.bytes / 8 * 9 } else { self.bytes / 8 * 7 };
            self.bytes = next.clamp(GROUP_BYTES_MIN, GROUP_BYTES_MAX);
        }
    }
}

fn consumed_fraction(consumed: usize, remaining: usize) -> f64 {
    consumed as f64 / (consumed + remaining).max(1) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    const BUFFER_BYTES: usize = 32 << 20;

    #[test]
    fn pauses_keep_the_write_buffer_from_filling_during_a_slow_checkpoint() {
        let (group, takes) = (BUFFER_BYTES / 100, Duration::from_millis(10));
        let (mut remaining, mut elapsed) = (BUFFER_BYTES, Duration::from_secs(1));
        while elapsed < Duration::from_secs(10) {
            remaining = remaining.checked_sub(group).expect("the write buffer must not run out");
            elapsed += takes + compute_checkpoint_pause(group, remaining, elapsed);
        }
        assert_eq!(compute_checkpoint_pause(group, 0, elapsed), PAUSE_MAX);
    }

    #[test]
    fn large_commit_groups_are_throttled_evenly_during_long_merges() {
        let (group, takes) = (BUFFER_BYTES / 40, Duration::from_millis(20));
        let (mut remaining, mut merges) = (2 * BUFFER_BYTES, Duration::from_secs(15));
        let mut throttle = Throttle { credit: THROTTLE_MAX };
        while !merges.is_zero() {
            remaining = remaining.checked_sub(group).expect("the write buffer must not run out");
            let wait = throttle.next_delay(takes, group, remaining, merges);
            assert!(wait < Duration::from_millis(250), "{wait:?}");
            merges = merges.saturating_sub(takes + wait);
        }
        assert!(remaining >= 4 * group, "some buffer must remain for the checkpoint itself");
        assert_eq!(throttle.next_delay(takes, group, 0, Duration::ZERO), Duration::ZERO);
    }

    #[test]
    fn single_large_write_under_light_load_is_not_throttled() {
        let (mut throttle, merges) = (Throttle::default(), Duration::from_secs(10));
        for consumed in [1024; 1000].into_iter().chain([2 << 20]) {
            let wait =
                throttle.next_delay(Duration::from_millis(1), consumed, 2 * BUFFER_BYTES, merges);
            assert_eq!(wait, Duration::ZERO);
        }
    }

    #[test]
    fn writer_lingers_only_when_busy_and_for_at_most_one_sync() {
        let (quick, slow) = (Duration::from_micros(50), Duration::from_secs(1));
        assert_eq!(compute_linger_time(1, slow), Duration::ZERO);
        assert_eq!(
            (compute_linger_time(64, quick), compute_linger_time(64, slow)),
            (quick, LINGER_MAX)
        );
    }

    #[test]
    fn group_size_follows_the_sync_latency() {
        for (sync_us, expected) in [(100, GROUP_BYTES_MIN), (5000, 4_000_000)] {
            let mut sizer = GroupSizer::new();
            sizer.record(100, Duration::from_micros(sync_us));
            for _ in 0..100 {
                let transfer_us = sizer.bytes() as u64 / 200;
                sizer.record(sizer.bytes(), Duration::from_micros(sync_us + transfer_us));
            }
            assert!(sizer.bytes().abs_diff(expected) <= expected / 8, "{}", sizer.bytes());
        }
    }

    #[test]
    fn single_write_is_barely_delayed() {
        assert!(
            compute_checkpoint_pause(1024, BUFFER_BYTES, Duration::from_secs(10))
                < Duration::from_millis(1)
        );
        assert_eq!(compute_checkpoint_pause(0, 0, Duration::from_secs(10)), Duration::ZERO);
    }
}
