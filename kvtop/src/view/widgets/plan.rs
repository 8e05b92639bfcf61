//! Formats a cluster change plan for display in the admin dialog.

use super::status_text::TextLines;
use crate::state::Severity;
use crate::view::theme::severity_symbol;
use proto::plan::{facts, keeps_placement, losses, node_row, nodes_by_change, zone_rows};
use proto::v1::Plan;

/// Maximum number of rows in each table of a plan.
const ROWS_SHOWN: usize = 100;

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
    if keeps_placement(plan) {
        return text_lines;
    }
    text_lines.push(plain(String::new()));
    let zones = zone_rows(plan, false);
    if !zones.is_empty() {
        let head = ["zone", "nodes", "share", "copies", "data after", "disk max"];
        text_lines.extend(format_table(head, zones.into_iter()).into_iter().map(plain));
        text_lines.push(plain(String::new()));
    }
    let head = ["node", "share", "copies", "data after", "disk after"];
    let nodes = nodes_by_change(plan).into_iter().map(|node| node_row(node, false));
    text_lines.extend(format_table(head, nodes).into_iter().map(plain));
    text_lines
}

/// Formats a header and at most [`ROWS_SHOWN`] rows as aligned columns.
fn format_table<const COLUMNS: usize>(
    head: [&str; COLUMNS],
    rows: impl ExactSizeIterator<Item = [String; COLUMNS]>,
) -> Vec<String> {
    let more = rows.len().saturating_sub(ROWS_SHOWN);
    let more =
        (more > 0).then(|| format!("({more} more; use kvctl's --dry-run -o wide to list all)"));
    let rows: Vec<_> = [head.map(str::to_owned)].into_iter().chain(rows.take(ROWS_SHOWN)).collect();
    let widths: [usize; COLUMNS] = std::array::from_fn(|at| {
        let cells = rows.iter().map(|row| crate::view::text::width(&row[at]));
        cells.max().unwrap_or(0)
    });
    let line = |row: [String; COLUMNS]| {
        let cells = row.into_iter().zip(widths).map(|(cell, width)| {
            let gap = width.saturating_sub(crate::view::text::width(&cell));
            cell + &" ".repeat(gap)
        });
        cells.collect::<Vec<_>>().join("  ").trim_end().to_owned()
    };
    rows.into_iter().map(line).chain(more).collect()
}
