//! Monitors disk usage against two thresholds (watermarks).
//!
//! At the `warn` threshold, the node records a warning. At the `full` threshold, or after the
//! reserved space has been released, the node rejects client puts and pauses incoming copies, but
//! continues to serve gets and deletes. It resumes automatically when space is freed.

use kvd_cluster::node::Node;
use kvd_cluster::node::events::EventCode;
use kvd_runtime::task::boxed;
use kvd_runtime::{blocking, clock};
use kvd_storage::disk::DiskSpace;
use proto::v1::Level;
use std::sync::Arc;
use std::time::Duration;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The shortest period from which disk usage is extrapolated. Checkpoints and merges dominate the
/// growth over shorter periods.
const FORECAST_WINDOW_MIN: Duration = Duration::from_secs(300);

/// Disk usage thresholds, in percent.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Watermarks {
    /// The disk usage percentage at which the node records a warning.
    pub warn: u8,
    /// The disk usage percentage at which the node rejects client puts.
    pub full: u8,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum DiskState {
    Normal,
    Filling,
    Full,
}

/// Checks disk usage once per second until the node stops.
#[boxed]
pub async fn monitor_disk_usage(node: Arc<Node>, watermarks: Watermarks) {
    let mut before = DiskState::Normal;
    // The time and the free space at which tombstone collection began to wait for a node.
    let mut blocked_since = None;
    loop {
        let store = node.store.clone();
        // Recreating the reserved space can block briefly.
        let checked = blocking::spawn(move || (store.restore_reserve(), store.disk_space()));
        let Ok((Ok(reserve), space)) = checked.await else { return }; // the store has stopped
        let now = classify_usage(space, watermarks, reserve);
        node.admission.set_disk_full(now == DiskState::Full);
        node.store.set_full(now == DiskState::Full);
        if now != before {
            let (level, description) = match now {
                DiskState::Normal => (Level::Ok, "usage is back to normal"),
                DiskState::Filling if before == DiskState::Full => {
                    (Level::Ok, "is no longer full; accepting puts again")
                }
                DiskState::Filling => (Level::Degraded, "is filling up"),
                DiskState::Full => (Level::Critical, "is full; this node is rejecting puts"),
            };
            let reserve = if reserve { "" } else { ", reserved space in use" };
            let used = compute_used_percent(space);
            node.events.add(
                EventCode::DiskUsage,
                level,
                format!("disk {description} ({used}% used{reserve})"),
            );
        }
        before = now;
        node.status.update_backlog(|backlog| {
            let first = blocked_since.unwrap_or((clock::now(), space.free_bytes));
            blocked_since = (backlog.records > 0 && !backlog.awaits.is_empty()).then_some(first);
            let until_full = blocked_since.and_then(|(at, free_bytes)| {
                estimate_time_until_full(space, watermarks, free_bytes, at.elapsed())
            });
            backlog.disk_full_in_ms = until_full.map(|left| left.as_millis() as u64);
        });
        clock::sleep_until_tick(CHECK_INTERVAL).await;
    }
}

/// Extrapolates the change since the disk had `free_before` bytes free. Returns `None` unless usage
/// has grown, and has been observed for [`FORECAST_WINDOW_MIN`].
fn estimate_time_until_full(
    space: DiskSpace,
    watermarks: Watermarks,
    free_before: u64,
    elapsed: Duration,
) -> Option<Duration> {
    let used =
        free_before.checked_sub(space.free_bytes).filter(|_| elapsed >= FORECAST_WINDOW_MIN)?;
    let unusable = space.usable_bytes() / 100 * u64::from(100_u8.saturating_sub(watermarks.full));
    let left = space.free_bytes.saturating_sub(unusable);
    Duration::try_from_secs_f64(elapsed.as_secs_f64() * left as f64 / used as f64).ok()
}

fn classify_usage(space: DiskSpace, watermarks: Watermarks, reserve: bool) -> DiskState {
    match compute_used_percent(space) {
        _ if !reserve => DiskState::Full,
        used if used >= u64::from(watermarks.full) => DiskState::Full,
        used if used >= u64::from(watermarks.warn) => DiskState::Filling,
        _ => DiskState::Normal,
    }
}

/// Returns the disk usage percentage, computed in the same way as `df`. Returns 0 if the disk size
/// is unknown.
fn compute_used_percent(space: DiskSpace) -> u64 {
    proto::disk_used_percent(space.usable_bytes(), space.free_bytes).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn time_until_full_ends_at_the_watermark() {
        let space = DiskSpace { total_bytes: 1000, free_bytes: 250, root_reserved_bytes: 0 };
        let (watermarks, hour) = (Watermarks { warn: 85, full: 95 }, Duration::from_secs(3600));
        let estimate = |free_before| estimate_time_until_full(space, watermarks, free_before, hour);
        assert_eq!([350, 250, 200].map(estimate), [Some(2 * hour), None, None]);
        assert_eq!(estimate_time_until_full(space, watermarks, 350, hour / 60), None);
    }

    #[test]
    fn disk_state_follows_watermarks_and_unknown_size_is_not_full() {
        let watermarks = Watermarks { warn: 85, full: 95 };
        let space =
            |total_bytes, free_bytes| DiskSpace { total_bytes, free_bytes, root_reserved_bytes: 0 };
        let state_for = |total, free| classify_usage(space(total, free), watermarks, true);
        assert_eq!(state_for(1000, 160), DiskState::Normal);
        assert_eq!(state_for(1000, 159), DiskState::Filling, "df reports 85%");
        assert_eq!(state_for(1000, 60), DiskState::Filling);
        assert_eq!(state_for(1000, 59), DiskState::Full, "df reports 95%");
        assert_eq!(state_for(0, 0), DiskState::Normal);
        let reserve_is_gone = classify_usage(space(1000, 900), watermarks, false);
        assert_eq!(reserve_is_gone, DiskState::Full);
        // Space reserved for other users counts as neither used nor free.
        let withheld = DiskSpace { root_reserved_bytes: 600, ..space(1000, 300) };
        assert_eq!(
            (compute_used_percent(withheld), classify_usage(withheld, watermarks, true)),
            (25, DiskState::Normal)
        );
    }
}
