//! Pure functions that decide how long the writer waits: to fill a commit group, and to apply
//! backpressure while checkpoints or merges are behind.

use std::time::Duration;

/// A group waits for more writes if the one before had so many.
const BUSY_WRITES: usize = 8;

/// For so long, at most.
const LINGER_MAX: Duration = Duration::from_micros(600);

/// Between two groups, at most.
const PAUSE_MAX: Duration = Duration::from_millis(150);

/// The same while merges are owed. It takes groups of thousands of records to come near it.
const THROTTLE_MAX: Duration = Duration::from_millis(500);

/// What bringing in a memtable may take once it has its turn.
const CHECKPOINT_TAKES: Duration = Duration::from_secs(2);

/// How long a group waits for more, after one of so many `writes` whose sync `took` so long. Under load that saves
/// a put a twentieth of its processor time: fewer syncs, and fuller messages behind them. A quick disk is not worth
/// waiting for longer than it takes.
pub(super) fn linger(writes: usize, took: Duration) -> Duration {
    if writes < BUSY_WRITES { Duration::ZERO } else { took.min(LINGER_MAX) }
}

/// Slows writes down that come faster than checkpoints take them in. Were they to go on until their memory is used
/// up, all would wait for the rest of the checkpoint.
///
/// This is the pause after a group that has `taken` so much of the room, with so much `left`. A checkpoint that has been
/// `under_way` for so long may well take twice as long again: the room is to last until then.
pub(super) fn pause(taken: usize, left: usize, under_way: Duration) -> Duration {
    (2 * under_way).mul_f64(share(taken, left)).min(PAUSE_MAX)
}

/// Limits the rate of writes while the frozen memtable waits for merges. How long those take is known early, so the room
/// is spread evenly over all of it. A token bucket: writes that are slower on average do not wait at all.
#[derive(Default)]
pub(super) struct Throttle {
    saved: Duration,
}

impl Throttle {
    /// The wait after a group that has `taken` so much of the room, with so much `left`, if so much time has `passed`
    /// since the last wait and the `merges` take so much longer.
    pub(super) fn wait(
        &mut self,
        passed: Duration,
        (taken, left): (usize, usize),
        merges: Duration,
    ) -> Duration {
        // Where merges are quick, so is the checkpoint.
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
            left = left.checked_sub(group).expect("there is room");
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
            left = left.checked_sub(group).expect("there is room");
            let wait = throttle.wait(takes, (group, left), merges);
            assert!(wait < Duration::from_millis(250), "{wait:?}");
            merges = merges.saturating_sub(takes + wait);
        }
        assert!(left >= 4 * group, "some is left for the checkpoint itself");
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
