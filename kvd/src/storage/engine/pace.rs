//! When the writer waits though it has work: for a fuller group, and for a checkpoint that is behind. Pure.

use std::time::Duration;

/// A group waits for more writes if the one before had so many.
const BUSY_WRITES: usize = 8;

/// For so long, at most.
const LINGER_MAX: Duration = Duration::from_micros(600);

/// Between two groups, at most.
const PAUSE_MAX: Duration = Duration::from_millis(150);

/// How long a group waits for more, after one of so many `writes` whose sync `took` so long. Under load that saves
/// a put a twentieth of its processor time: fewer syncs, and fuller messages behind them. A quick disk is not worth
/// waiting for longer than it takes.
pub(super) fn linger(writes: usize, took: Duration) -> Duration {
    if writes < BUSY_WRITES { Duration::ZERO } else { took.min(LINGER_MAX) }
}

/// Slows writes down that come faster than checkpoints take them in. Were they to go on until their memory is used
/// up, all would wait for the rest of the checkpoint: seconds, where a large table is being merged.
///
/// This is the pause after a group that has `taken` so much of the room, with so much `left`. A checkpoint that has been
/// `under_way` for so long may well take twice as long again: the room is to last until then.
pub(super) fn pause(taken: usize, left: usize, under_way: Duration) -> Duration {
    let share = taken as f64 / (taken + left).max(1) as f64;
    (2 * under_way).mul_f64(share).min(PAUSE_MAX)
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
