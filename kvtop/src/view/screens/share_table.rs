//! The table that shows each node's share of the data. It normally shows the deviation from the
//! node's fair share. While an operation is running, it shows the planned change instead.

use super::holdings::{NAME_MAX, format_share};
use crate::app::App;
use crate::state::{Node, Severity};
use crate::view::canvas::Canvas;
use crate::view::number;
use crate::view::text::truncate_to_width;
use crate::view::theme::{MOVING, Theme, severity_symbol};
use crate::view::widgets::cells::{
    BAR_HALF, REGION_COLUMN, STOP_COLUMN, format_deviation_bar, format_deviation_cell,
    format_lag_cell,
};
use crate::view::widgets::ring_diagram::color_for_node;
use crate::view::widgets::table::{self, Column, RenderContext};
use proto::v1::{MoveNode, NodeState};
use ratatui_core::layout::Rect;
use ratatui_core::style::{Modifier, Style};

/// The columns of the share table. The first column is a color swatch, which is shown only next to
/// the ring diagram.
const COLUMNS: [Column; 10] = [
    SWATCH,
    NAME,
    Column { rank: 2, ..REGION_COLUMN },
    Column { title: "zone", rank: 2, min_width: 4, align_right: false, cell: format_zone_cell },
    Column {
        title: "share",
        rank: 1,
        min_width: 5,
        align_right: true,
        cell: |node, at| (format_share(node.ownership().share_ratio, at), Severity::Ok),
    },
    Column {
        title: "dev  ",
        rank: 0,
        min_width: 6,
        align_right: true,
        cell: format_deviation_cell,
    },
    Column {
        title: "vs fair",
        rank: 6,
        min_width: 2 * BAR_HALF + 1,
        align_right: false,
        cell: |node, _| (format_deviation_bar(node), node.share_severity()),
    },
    Column {
        title: "replicas",
        rank: 5,
        min_width: 6,
        align_right: true,
        cell: |node, _| (node.ownership().copies.to_string(), Severity::Ok),
    },
    Column {
        title: "lag",
        rank: 4,
        min_width: 6,
        align_right: true,
        cell: |node, at| format_lag_cell(node.lag(), at.now),
    },
    Column { rank: 3, ..STOP_COLUMN },
];

/// The columns of the data share table during rebalancing. They show how each node's share is
/// changing, instead of its deviation from the fair share.
const CHANGE_COLUMNS: [Column; 9] = [
    SWATCH,
    NAME,
    Column {
        title: "old",
        rank: 1,
        min_width: 3,
        align_right: true,
        cell: |node, at| format_share_cell(node, at, |it| it.share_before),
    },
    Column {
        title: "now",
        rank: 0,
        min_width: 3,
        align_right: true,
        cell: |node, at| format_share_cell(node, at, |it| it.share_now),
    },
    Column {
        title: "new",
        rank: 0,
        min_width: 4,
        align_right: true,
        cell: |node, at| format_share_cell(node, at, |it| it.share_after),
    },
    Column {
        title: "pending",
        rank: 3,
        min_width: 7,
        align_right: true,
        cell: format_pending_replicas_cell,
    },
    Column { rank: 2, ..REGION_COLUMN },
    Column { title: "zone", rank: 2, min_width: 4, align_right: false, cell: format_zone_cell },
    Column {
        title: "dev  ",
        rank: 4,
        min_width: 6,
        align_right: true,
        cell: format_deviation_cell,
    },
];

/// The column that shows a node's color in the ring diagram.
const SWATCH: Column = Column {
    title: "",
    rank: 0,
    min_width: 2,
    align_right: false,
    cell: |node, _| match node.state() {
        NodeState::Up => ("██".into(), Severity::Ok),
        _ => ("░░".into(), Severity::Critical),
    },
};

/// The node name column, which includes the node's status symbol.
const NAME: Column = Column {
    title: "node",
    rank: 0,
    min_width: 4,
    align_right: false,
    cell: |node, at| {
        let (mark, level) = select_status_symbol(node, at, Severity::Ok);
        let text = format!("{} {mark}", truncate_to_width(&node.view.name, NAME_MAX));
        (text.trim_end().to_owned(), level)
    },
};

/// Draws the table of each node's share of the data. The table uses a different set of columns
/// during rebalancing.
pub(crate) fn draw_share_table(
    app: &App,
    context: &RenderContext<'_>,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let columns = if is_rebalancing(context) { &CHANGE_COLUMNS[1..] } else { &COLUMNS[1..] };
    table::render(app, context.cluster, columns, theme, area, buf);
}

/// Draws the table of each node's share of the data, adding a swatch before each node name that
/// shows the node's color in the ring diagram.
pub(crate) fn draw_share_table_with_colors(
    app: &App,
    context: &RenderContext<'_>,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let columns = if is_rebalancing(context) { &CHANGE_COLUMNS[..] } else { &COLUMNS[..] };
    table::render(app, context.cluster, columns, theme, area, buf);
    for (row, uid) in buf.node_regions_in(area) {
        let up =
            context.cluster.nodes.iter().any(|it| it.uid == uid && it.state() == NodeState::Up);
        let color = if up {
            color_for_node(context.cluster, &uid, theme, 1.0)
        } else {
            theme.critical_color(1.0)
        };
        let swatch = Rect { x: row.x + 1, width: 2, ..row }.intersection(row);
        // Keep the color on the selected row, which is otherwise drawn in reverse video.
        buf.set_style(swatch, Style::new().fg(color).remove_modifier(Modifier::REVERSED));
    }
}

/// Returns whether a running operation is changing any node's share of the data.
pub(crate) fn is_rebalancing(context: &RenderContext<'_>) -> bool {
    let operations = context.cluster.operations(context.local_now);
    operations.is_some_and(|operations| operations.in_progress().any(|op| !op.nodes.is_empty()))
}

fn format_zone_cell(node: &Node, _: &RenderContext<'_>) -> (String, Severity) {
    (truncate_to_width(&node.view.zone, NAME_MAX), Severity::Ok)
}

/// Returns the status symbol for a node's most important condition, or a space if there is nothing
/// to report.
pub(crate) fn select_status_symbol(
    node: &Node,
    context: &RenderContext<'_>,
    share: Severity,
) -> (&'static str, Severity) {
    let state = match node.state() {
        NodeState::Up => Severity::Ok,
        NodeState::Down => Severity::Critical,
        NodeState::Suspect => Severity::Warn,
        NodeState::Unknown | NodeState::Unspecified => Severity::Unknown,
    };
    match state.max(share) {
        Severity::Ok if context.cluster.is_moving(node, context.local_now) => {
            (MOVING, Severity::Ok)
        }
        Severity::Ok => (" ", Severity::Ok),
        level if state > Severity::Ok => (severity_symbol(state), level),
        level if context.cluster.is_moving(node, context.local_now) => (MOVING, level),
        level => (severity_symbol(level), level),
    }
}

/// Formats a node's share of the data as a percentage. The `%` sign is omitted to keep the column
/// narrow.
fn format_share_cell(
    node: &Node,
    context: &RenderContext<'_>,
    select: fn(&MoveNode) -> f64,
) -> (String, Severity) {
    let change = context.cluster.share_change(&node.view.name, context.local_now);
    let ratio = change.map_or(node.ownership().share_ratio, select);
    (number::format_share_value(ratio, context.cluster.node_count()), Severity::Ok)
}

fn format_pending_replicas_cell(node: &Node, context: &RenderContext<'_>) -> (String, Severity) {
    let change = context.cluster.share_change(&node.view.name, context.local_now);
    (change.map_or_else(String::new, |it| it.waiting.to_string()), Severity::Ok)
}
