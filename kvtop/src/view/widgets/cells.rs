//! Table cell formatters for a node's state, share of the data and replication lag.

use super::table::RenderContext;
use crate::state::{Lag, Millis, Node, Severity};
use crate::view::number::{UNKNOWN, count, format_deviation, format_millis};
use crate::view::theme::{MOVING, severity_symbol};
use proto::v1::{Membership, NodeState};

/// Width of each side of the deviation bar, in columns. A completely filled side represents a 25%
/// deviation from the node's fair share.
pub(crate) const BAR_HALF: usize = 4;

/// Formats a node's state, including how long it has been down or suspect.
pub(crate) fn format_state_cell(node: &Node, now: Millis) -> (String, Severity) {
    let since = || format_millis(now.saturating_sub(node.view.since_ms));
    let (text, level) = match node.state() {
        NodeState::Up if let Some(cause) = node.sickness() => {
            (format!("up, {cause}"), Severity::Warn)
        }
        NodeState::Down if let Some(cause) = node.sickness() => {
            (format!("down, {cause}"), Severity::Critical)
        }
        NodeState::Down => (format!("down {}", since()), Severity::Critical),
        NodeState::Unknown | NodeState::Unspecified => ("never seen".to_owned(), Severity::Unknown),
        NodeState::Suspect => (format!("suspect {}", since()), Severity::Warn),
        NodeState::Up if node.has_lost_data() => ("up, syncing".to_owned(), Severity::Warn),
        NodeState::Up if node.is_disk_full() => ("up, disk full".to_owned(), Severity::Warn),
        NodeState::Up if node.is_clock_skewed() => ("up, clock skew".to_owned(), Severity::Warn),
        NodeState::Up if node.ring_differs => {
            let depth = node.view.layout.as_ref().map_or(0, |layout| layout.depth);
            (format!("up, layout {depth}"), Severity::Warn)
        }
        NodeState::Up if corrupt_record_count(node) > 0 => {
            (format!("up, {} corrupt records", count(corrupt_record_count(node))), Severity::Warn)
        }
        NodeState::Up => (format!("up{}", format_membership_suffix(node)), Severity::Ok),
    };
    let text = match &node.view.outage {
        Some(it) if it.out => text + ", out",
        Some(it) if it.held_until_ms > 0 => text + ", held",
        _ => text,
    };
    let mark = if text.starts_with("up, ") && level == Severity::Ok {
        MOVING
    } else {
        severity_symbol(level)
    };
    (format!("{mark} {text}"), level)
}

/// Returns the suffix for a node that is joining, leaving or draining.
fn format_membership_suffix(node: &Node) -> String {
    let word = match node.membership() {
        Membership::Joining => ", joining",
        Membership::Leaving => ", leaving",
        Membership::Member | Membership::Unspecified => "",
    };
    let draining = if node.view.draining { ", draining" } else { "" };
    format!("{word}{draining}")
}

pub(crate) fn format_deviation_cell(node: &Node, _: &RenderContext<'_>) -> (String, Severity) {
    let text = node.share_deviation().map_or_else(|| UNKNOWN.into(), format_deviation);
    append_severity_symbol(text, node.share_severity())
}

/// Formats replication lag for a table cell. The result is `0` if the node is in sync, a duration
/// such as `3m12s` if it is behind, or `?` if the lag is unknown. A trailing `+` marks the duration
/// as a lower bound.
pub(crate) fn format_lag_cell(lag: Lag, now: Millis) -> (String, Severity) {
    let text = match lag {
        Lag::Unknown => UNKNOWN.into(),
        Lag::InSync => "0".into(),
        Lag::NoneReported => "0+".into(),
        Lag::Since { at_ms, more } => {
            let more = if more { "+" } else { "" };
            format_millis(now.saturating_sub(at_ms)) + more
        }
    };
    (text, lag.severity(now))
}

/// Formats the table cell that shows whether the node is safe to stop. If it is not, and the node is
/// reachable, the cell shows how many partitions would lose quorum.
pub(crate) fn format_safe_to_stop_cell(
    node: &Node,
    context: &RenderContext<'_>,
) -> (String, Severity) {
    match context.cluster.stop_safety(&node.view.name, context.local_now) {
        None => (UNKNOWN.into(), Severity::Unknown),
        Some(safety) if safety.down => ("-".into(), Severity::Ok),
        Some(safety) if safety.safe => ("yes".into(), Severity::Ok),
        Some(_) if node.view.state() != NodeState::Up => ("no".into(), Severity::Warn),
        Some(safety) => (format!("no: {}", count(u64::from(safety.partitions))), Severity::Warn),
    }
}

/// Formats the time since anti-entropy last verified that the node was in sync. Each peer is
/// verified separately, and the cell shows the longest of these times.
pub(crate) fn format_last_verified_cell(
    node: &Node,
    context: &RenderContext<'_>,
) -> (String, Severity) {
    let age = node.last_verified_at().map(|then| format_millis(context.now.saturating_sub(then)));
    (age.unwrap_or_else(|| UNKNOWN.into()), node.verification_age_severity(context.now))
}

/// Returns the number of hints that a node holds for other nodes.
pub(crate) fn count_hints(stats: &proto::v1::NodeStats) -> u64 {
    stats.hints.iter().map(|hints| hints.keys).fold(0, u64::saturating_add)
}

/// The column that shows a node's region, if the cluster has regions.
pub(crate) const REGION_COLUMN: super::table::Column = super::table::Column {
    title: "region",
    rank: 1,
    min_width: 0,
    align_right: false,
    cell: |node, _| (crate::view::text::truncate_to_width(&node.view.region, 16), Severity::Ok),
};

/// The column that shows whether a node is safe to stop.
pub(crate) const STOP_COLUMN: super::table::Column = super::table::Column {
    title: "stop?",
    rank: 2,
    min_width: 5,
    align_right: false,
    cell: format_safe_to_stop_cell,
};

/// Appends the severity symbol to `text`. For [`Severity::Ok`] a space is appended instead, so that
/// numbers stay aligned.
pub(crate) fn append_severity_symbol(text: String, level: Severity) -> (String, Severity) {
    let mark = if level == Severity::Ok { " " } else { severity_symbol(level) };
    (format!("{text} {mark}"), level)
}

/// Formats a horizontal bar that shows the node's deviation from its fair share, such as `██▌┊
/// `.
pub(crate) fn format_deviation_bar(node: &Node) -> String {
    let Some(deviation) = node.share_deviation() else {
        return UNKNOWN.into();
    };
    let halves = (deviation.abs() / 0.25 * (2 * BAR_HALF) as f64).round();
    let halves = halves.min((2 * BAR_HALF) as f64) as usize;
    let (full, half) = (halves / 2, halves % 2);
    let blank = " ".repeat(BAR_HALF - full - half);
    if deviation < 0.0 {
        let bar = if half == 1 { "▐" } else { "" };
        format!("{blank}{bar}{}┊{}", "█".repeat(full), " ".repeat(BAR_HALF))
    } else {
        let bar = if half == 1 { "▌" } else { "" };
        format!("{}┊{}{bar}{blank}", " ".repeat(BAR_HALF), "█".repeat(full))
    }
}

fn corrupt_record_count(node: &Node) -> u64 {
    node.view.stats.as_ref().map_or(0, |stats| stats.bad_records)
}
