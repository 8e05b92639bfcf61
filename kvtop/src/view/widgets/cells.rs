//! Table cell formatters for a node's state, share of the data and replication lag.

use crate::state::{Lag, Millis, Node, Severity};
use crate::view::context::RenderContext;
use crate::view::number::{UNKNOWN, count, format_deviation, format_millis, format_share_value};
use crate::view::theme::{MOVING, severity_symbol};
use proto::v1::{Membership, NodeState};

/// Formats a node's state, including how long it has been down.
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
        NodeState::Suspect => ("suspect".to_owned(), Severity::Warn),
        NodeState::Up if node.has_lost_data() => ("up, syncing".to_owned(), Severity::Warn),
        NodeState::Up if node.is_disk_full() => ("up, disk full".to_owned(), Severity::Warn),
        NodeState::Up if node.is_clock_skewed() => ("up, clock skew".to_owned(), Severity::Warn),
        NodeState::Up if node.ring_differs => {
            let depth = node.view.layout.as_ref().map_or(0, |layout| layout.depth);
            (format!("up, layout {depth}"), Severity::Warn)
        }
        NodeState::Up if corrupt_record_count(node) > 0 && node.severity() == Severity::Ok => {
            (format!("up, {} corrupt records", count(corrupt_record_count(node))), Severity::Warn)
        }
        NodeState::Up if node.severity() > Severity::Ok && !node.view.draining => {
            let code = node.view.conditions.first().map_or("", String::as_str);
            let problem = code.trim_start_matches("NODE_").replace('_', " ").to_lowercase();
            (format!("{}, {problem}", describe_membership(node)), node.severity())
        }
        NodeState::Up => (describe_membership(node), node.severity()),
    };
    let text = match &node.view.outage {
        Some(it) if it.out => text + ", out",
        Some(it) if it.held_until_ms > 0 => text + ", held",
        _ => text,
    };
    let mark = if text != "up" && level == Severity::Ok { MOVING } else { severity_symbol(level) };
    (format!("{mark} {text}"), level)
}

/// Describes a healthy node, which may be joining, leaving or draining.
fn describe_membership(node: &Node) -> String {
    let word = match node.membership() {
        Membership::Joining => "joining",
        Membership::Leaving => "leaving",
        Membership::Member | Membership::Unspecified => "up",
    };
    let draining = if node.view.draining { ", draining" } else { "" };
    format!("{word}{draining}")
}

pub(crate) fn format_deviation_cell(node: &Node, _: &RenderContext<'_>) -> (String, Severity) {
    let text = node.share_deviation().map_or_else(|| "-".into(), format_deviation);
    prepend_severity_symbol(text, node.share_severity())
}

/// Formats the age of the oldest missing write, such as `3m12s`. `≥` marks a lower bound.
pub(crate) fn format_lag_cell(lag: Lag, now: Millis) -> (String, Severity) {
    let text = match lag {
        Lag::Unknown => UNKNOWN.into(),
        Lag::InSync => "none".into(),
        Lag::NoneReported => "none known".into(),
        Lag::Since { at_ms, more } => {
            let bound = if more { "≥" } else { "" };
            format!("{bound}{}", format_millis(now.saturating_sub(at_ms)))
        }
    };
    (text, Severity::from_proto(lag.level(now)))
}

/// Formats a node's lag. If the node lacks data that no hint covers, names the reason instead.
pub(crate) fn format_node_lag_cell(node: &Node, context: &RenderContext<'_>) -> (String, Severity) {
    match node.lag() {
        Lag::Unknown if node.pending_replicas() > 0 => ("receiving".into(), Severity::Ok),
        Lag::Unknown if node.has_lost_data() => ("recovering".into(), Severity::Warn),
        lag => format_lag_cell(lag, context.now),
    }
}

/// Formats the table cell that shows whether the node is safe to stop.
pub(crate) fn format_safe_to_stop_cell(
    node: &Node,
    context: &RenderContext<'_>,
) -> (String, Severity) {
    match context.cluster.stop_safety(&node.view.name, context.local_now) {
        None => (UNKNOWN.into(), Severity::Unknown),
        Some(safety) if safety.down => ("-".into(), Severity::Ok),
        Some(safety) if safety.safe => ("yes".into(), Severity::Ok),
        Some(_) => ("no".into(), Severity::Warn),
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

/// Puts the symbol of a problem before `text`, so that right-aligned figures stay aligned.
pub(crate) fn prepend_severity_symbol(text: String, level: Severity) -> (String, Severity) {
    if level == Severity::Ok {
        return (text, level);
    }
    (format!("{} {text}", severity_symbol(level)), level)
}

/// Formats a share with enough digits to tell the nodes of the cluster apart.
pub(crate) fn format_share(ratio: f64, context: &RenderContext<'_>) -> String {
    format_share_value(ratio, context.cluster.node_count()) + "%"
}

fn corrupt_record_count(node: &Node) -> u64 {
    node.view.stats.as_ref().map_or(0, |stats| stats.bad_records)
}
