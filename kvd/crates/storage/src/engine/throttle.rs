//! Pure functions that decide how long the writer waits: to fill a commit group, and to apply
//! backpressure while checkpoints or merges are behind.

use std::time::Duration;

/// The minimum number of writes in a commit group for the next group to wait for more writes.
const BUSY_WRITES: usize = 8;

/// The maximum time that a commit group waits for more writes.
const LINGER_MAX: Duration = Duration::from_micros(600);

/// The maximum pause between two commit groups while a checkpoint is running.
const PAUSE_MAX: Duration = Duration::from_millis(150);

/// The maximum pause between two commit groups while merges are behind. Only groups with thousands
/// of records approach it.
const THROTTLE_MAX: Duration = Duration::from_millis(500);

/// The time budgeted for flushing a memtable after the merges ahead of it have finished.
const CHECKPOINT_TAKES: Duration = Duration::from_secs(2);

/// Returns how long the next commit group waits for more writes, given the previous group's number
/// of `writes` and the time that its sync `took`.
///
/// Under load, waiting saves 5% of the CPU time of a put, because there are fewer syncs and the
/// following messages are batched better. Waiting longer than one sync does not pay off.
pub(super) fn linger(writes: usize, took: Duration) -> Duration {
    if writes < BUSY_WRITES { Duration::ZERO } else { took.min(LINGER_MAX) }
}

/// Returns the pause after a commit group while a checkpoint is running. The group used `consumed`
/// bytes of the write buffer, and `remaining` bytes are left.
///
/// The pause slows writes that arrive faster than checkpoints can flush them. Without it they would
/// fill the buffer and then all stall until the checkpoint ends. A checkpoint that has run for
/// `elapsed` may need twice that time to finish, so the buffer must last that long.
pub(super) fn pause(taken: usize, left: usize, under_way: Duration) -> Duration {
    (2 * under_way).mul_f64(share(taken, left)).min(PAUSE_MAX)
}

/// A token bucket that limits the write rate while the frozen memtable waits for merges.
///
/// The duration of the merges can be estimated early, so the remaining write buffer is spread
/// evenly over it. Writes with a lower average rate are not delayed.
#[derive(Default)]
pub(super) struct Throttle {
    saved: Duration,
}

impl Throttle {
    /// Returns the pause after a commit group that used `consumed` bytes of the write buffer and
    /// left `remaining` bytes. `passed` is the time since the previous pause, and `merges` is the
    /// estimated remaining merge time.
    pub(super) fn wait(
        &mut self,
        passed: Duration,
        (taken, left): (usize, usize),
        merges: Duration,
    ) -> Duration {
        // Fast merges imply a fast checkpoint.
        let to_last = merges + CHECKPOINT_TAKES.min(4 * merges);
        let cost = to_last.mul_f64(share(taken, left)).min(THROTTLE_MAX);
        let saved = (self.saved + passed).min(THROTTLE_MAX);
        self.saved = saved.saturating_sub(cost);
        cost.saturating_sub(saved)
    }
}

fn share(taken: usize, left: usize) -> f64 {
    taken as f64 / (taken + left).max(1) as f64
}

#[cfg(test)]
mod tests {
    use super::*;

    const ROOM: usize = 32 << 20;

    #[test]
    fn room_for_a_second_of_a_flood_outlasts_a_checkpoint_of_ten() {
        let (group, takes) = (ROOM / 100, Duration::from_millis(10));
        let (mut left, mut under_way) = (ROOM, Duration::from_secs(1));
        while under_way < Duration::from_secs(10) {
            left = left.checked_sub(group).expect("the write buffer must not run out");
            under_way += takes + pause(group, left, under_way);
        }
        assert_eq!(pause(group, 0, under_way), PAUSE_MAX);
    }

    #[test]
    fn large_groups_are_spread_evenly_over_long_merges() {
        let (group, takes) = (ROOM / 40, Duration::from_millis(20));
        let (mut left, mut merges) = (2 * ROOM, Duration::from_secs(15));
        let mut throttle = Throttle { saved: THROTTLE_MAX };
        while !merges.is_zero() {
            left = left.checked_sub(group).expect("the write buffer must not run out");
            let wait = throttle.wait(takes, (group, left), merges);
            assert!(wait < Duration::from_millis(250), "{wait:?}");
            merges = merges.saturating_sub(takes + wait);
        }
        assert!(left >= 4 * group, "some buffer must remain for the checkpoint itself");
        assert_eq!(throttle.wait(takes, (group, 0), Duration::ZERO), Duration::ZERO);
    }

    #[test]
    fn a_large_write_among_few_small_ones_holds_up_nobody() {
        let (mut throttle, merges) = (Throttle::default(), Duration::from_secs(10));
        for taken in [1024; 1000].into_iter().chain([2 << 20]) {
            let wait = throttle.wait(Duration::from_millis(1), (taken, 2 * ROOM), merges);
            assert_eq!(wait, Duration::ZERO);
        }
    }

    #[test]
    fn only_a_busy_writer_lingers_and_no_longer_than_a_sync() {
        let (quick, slow) = (Duration::from_micros(50), Duration::from_secs(1));
        assert_eq!(linger(1, slow), Duration::ZERO);
        assert_eq!((linger(64, quick), linger(64, slow)), (quick, LINGER_MAX));
    }

    #[test]
    fn a_lone_write_hardly_waits() {
        assert!(pause(1024, ROOM, Duration::from_secs(10)) < Duration::from_millis(1));
        assert_eq!(pause(0, 0, Duration::from_secs(10)), Duration::ZERO);
    }
}
