//! The health of a node, as kvctl and kvtop show it: its state, its sickness, and the thresholds above
//! which a figure is a problem.

use crate::v1::{Level, NodeState, NodeStats, NodeView, Sickness};

/// The warning and critical thresholds of a metric.
#[derive(Clone, Copy, Debug)]
pub struct Thresholds {
    /// The lowest value that is a warning.
    pub warning: u64,
    /// The lowest value that is critical.
    pub critical: u64,
}

impl Thresholds {
    /// Returns the severity of `value`.
    pub fn classify(self, value: u64) -> Level {
        if value >= self.critical {
            Level::Critical
        } else if value >= self.warning {
            Level::Degraded
        } else {
            Level::Ok
        }
    }
}

/// The time after which a failed link is reported to all members. Until then, the node at its other
/// end may yet be declared down, which would explain the failure.
pub const LINK_DOWN_MS: u64 = 10_000;

/// The thresholds for the age of the oldest write that a replica is missing, in milliseconds.
pub const LAG_MS: Thresholds = Thresholds { warning: 10_000, critical: 60_000 };

/// The thresholds for the time since a node was last verified in sync, in milliseconds.
pub const VERIFICATION_AGE_MS: Thresholds = Thresholds { warning: 20 * 60_000, critical: u64::MAX };

/// The thresholds for a node's deviation from its fair share, in percent.
pub const DEVIATION_PERCENT: Thresholds = Thresholds { warning: 10, critical: 25 };

/// Returns the severity of a relative deviation from the fair share. It is rounded as it is displayed,
/// so that a node shown at 10% is flagged and one at 9% is not.
pub fn classify_deviation(deviation: f64) -> Level {
    DEVIATION_PERCENT.classify((deviation.abs() * 100.0).round() as u64)
}

/// Returns the severity of a node's disk usage.
pub fn classify_disk(stats: &NodeStats) -> Level {
    let used = crate::disk_used_percent(stats.disk_total_bytes, stats.disk_free_bytes);
    let threshold = u64::from(crate::disk_threshold_percent(stats.disk_warn_percent));
    let is_filling = used.is_some_and(|used| used >= threshold);
    if is_filling || stats.disk_full { Level::Degraded } else { Level::Ok }
}

/// Returns the state to display. It is `Suspect` if no member can reach a node that is considered up.
pub fn displayed_state(node: &NodeView) -> NodeState {
    if node.suspect { NodeState::Suspect } else { node.state() }
}

/// The response header with the percentage of requests that should prefer other nodes. A healthy
/// node omits it.
pub const AVOID_HEADER: &str = "kvd-avoid-percent";

/// Returns a description that completes "the node has a", or `None` for a healthy node.
pub fn describe(sickness: Sickness) -> Option<&'static str> {
    Some(match sickness {
        Sickness::Unspecified => return None,
        Sickness::Network => "faulty network",
        Sickness::Process => "stalling process",
        Sickness::SlowDisk => "slow disk",
        Sickness::StalledDisk => "stalled disk",
        Sickness::HungDisk => "hung disk",
    })
}

/// Returns the name of a sickness in JSON output and in metrics, or `None` for a healthy node.
pub fn name(sickness: Sickness) -> Option<String> {
    let name = sickness.as_str_name().trim_start_matches("SICKNESS_");
    (sickness != Sickness::Unspecified).then(|| name.to_lowercase())
}
