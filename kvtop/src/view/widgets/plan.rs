//! Formats a cluster change plan for display in the admin dialog.

use super::chrome::TextLines;
use crate::state::Severity;
use crate::view::theme::severity_symbol;
use proto::plan::{facts, losses, node_row, nodes_by_change};
use proto::v1::Plan;

/// Formats a cluster change plan as lines of text. The output lists the changes, data transfers,
/// safety checks, any data loss, and each node's resulting share of the data.
pub(crate) fn format_plan_lines(plan: &Plan) -> TextLines {
    let plain = |text: String| (text, Severity::Ok);
    let mut text_lines: TextLines = plan.lines.iter().cloned().map(plain).collect();
    text_lines.extend(
        facts(plan, false).into_iter().map(|(name, text)| plain(format!("{name:<7} {text}"))),
    );
    let warnings = plan.warnings.iter();
    text_lines.extend(
        warnings.map(|it| (format!("{} {it}", severity_symbol(Severity::Warn)), Severity::Warn)),
    );
    let losses = losses(plan).into_iter();
    text_lines.extend(
        losses.map(|it| {
            (format!("{} {it}", severity_symbol(Severity::Critical)), Severity::Critical)
        }),
    );
    text_lines.push(plain(String::new()));
    text_lines.extend(format_node_rows(plan).into_iter().map(plain));
    text_lines
}

/// Formats the plan's node table as a header followed by one row per node. Rows are sorted by the
/// size of the change, largest first.
fn format_node_rows(plan: &Plan) -> Vec<String> {
    let head = ["node", "share", "copies", "data after", "disk after"].map(str::to_owned);
    let nodes = nodes_by_change(plan).into_iter().map(|node| node_row(node, false));
    let rows: Vec<_> = [head].into_iter().chain(nodes).collect();
    let widths = [0, 1, 2, 3, 4].map(|at| {
        let cells = rows.iter().map(|row| crate::view::text::width(&row[at]));
        cells.max().unwrap_or(0)
    });
    let line = |row: [String; 5]| {
        let cells = row.into_iter().zip(widths).map(|(cell, width)| {
            let gap = width.saturating_sub(crate::view::text::width(&cell));
            cell + &" ".repeat(gap)
        });
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    rows.into_iter().map(line).collect()
}
