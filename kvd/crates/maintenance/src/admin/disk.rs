//! Monitors disk usage. Above the first watermark the node warns. Above the second, or once the
//! reserved space has been released, it rejects client puts but continues to serve gets, deletes
//! and repair. It recovers automatically when space is freed.

use kvd_cluster::node::Node;
use kvd_runtime::blocking;
use kvd_storage::disk::Room;
use proto::v1::Level;
use std::sync::Arc;
use std::time::Duration;

const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Disk usage thresholds, in percent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Watermarks {
    /// The usage at which the node warns.
    pub warn: u8,
    /// The usage at which the node rejects puts.
    pub full: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum State {
    Roomy,
    Filling,
    Full,
}

/// Checks disk usage once per second until the node stops.
pub async fn watch(node: Arc<Node>, watermarks: Watermarks) {
    let mut before = State::Roomy;
    let mut look = tokio::time::interval(LOOK_EVERY);
    look.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        look.tick().await;
        let store = node.store.clone();
        // Recreating the reserved space can block briefly.
        let looked = blocking::spawn(move || (store.tend_reserve(), store.room()));
        let Ok((Ok(reserve), room)) = looked.await else { return }; // the store has stopped
        let now = judge(room, watermarks, reserve);
        node.intake.set_disk_full(now == State::Full);
        node.store.set_full(now == State::Full);
        if now != before {
            let (level, what) = match now {
                State::Roomy => (Level::Ok, "usage is back to normal"),
                State::Filling if before == State::Full => (Level::Ok, "is no longer full; accepting puts again"),
                State::Filling => (Level::Degraded, "is filling up"),
                State::Full => (Level::Critical, "is full; this node is rejecting puts"),
            };
            let reserve = if reserve { "" } else { ", reserved space in use" };
            let used = used_percent(room);
            node.events.add(level, format!("disk {what} ({used}% used{reserve})"));
        }
        before = now;
    }
}

fn judge(room: Room, watermarks: Watermarks, reserve: bool) -> State {
    match used_percent(room) {
        _ if !reserve => State::Full,
        used if used >= u64::from(watermarks.full) => State::Full,
        used if used >= u64::from(watermarks.warn) => State::Filling,
        _ => State::Roomy,
    }
}

/// Returns disk usage as `df` reports it, or 0 if it is unknown.
fn used_percent(room: Room) -> u64 {
    proto::disk_used_percent(room.usable_bytes(), room.free_bytes).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_is_judged_by_its_watermarks_and_the_unknown_is_not_full() {
        let watermarks = Watermarks { warn: 85, full: 95 };
        let room = |total_bytes, free_bytes| Room { total_bytes, free_bytes, withheld_bytes: 0 };
        let judged = |total, free| judge(room(total, free), watermarks, true);
        assert_eq!(judged(1000, 160), State::Roomy);
        assert_eq!(judged(1000, 159), State::Filling, "df reports 85%");
        assert_eq!(judged(1000, 60), State::Filling);
        assert_eq!(judged(1000, 59), State::Full, "df reports 95%");
        assert_eq!(judged(0, 0), State::Roomy);
        let reserve_is_gone = judge(room(1000, 900), watermarks, false);
        assert_eq!(reserve_is_gone, State::Full);
        // Space reserved for other users counts as neither used nor free.
        let withheld = Room { withheld_bytes: 600, ..room(1000, 300) };
        assert_eq!((used_percent(withheld), judge(withheld, watermarks, true)), (25, State::Roomy));
    }
}
