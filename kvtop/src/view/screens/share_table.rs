//! The table of node shares, with their deviation from fair or their planned change.

use super::holdings::{NAME_MAX, share_of};
use crate::app::App;
use crate::state::{Level, Node};
use crate::view::canvas::Canvas;
use crate::view::number;
use crate::view::text::shorten;
use crate::view::theme::{MOVING, Theme, sign};
use crate::view::widgets::cells::{BAR_HALF, STOP, bar, dev, lag_cell};
use crate::view::widgets::ring_diagram::hue;
use crate::view::widgets::table::{self, At, Column};
use proto::v1::{MoveNode, NodeState};
use ratatui_core::layout::Rect;
use ratatui_core::style::{Modifier, Style};

/// The table's columns. The first, the color swatch, is used only with the ring diagram.
const COLUMNS: [Column; 9] = [
    SWATCH,
    NAME,
    Column { title: "zone", rank: 2, least: 4, right: false, cell: zone },
    Column {
        title: "share",
        rank: 1,
        least: 5,
        right: true,
        cell: |node, at| (share_of(node.seen.share_ratio, at), Level::Ok),
    },
    Column { title: "dev  ", rank: 0, least: 6, right: true, cell: dev },
    Column {
        title: "vs fair",
        rank: 6,
        least: 2 * BAR_HALF + 1,
        right: false,
        cell: |node, _| (bar(node), node.share_level()),
    },
    Column {
        title: "replicas",
        rank: 5,
        least: 6,
        right: true,
        cell: |node, _| (node.seen.copies.to_string(), Level::Ok),
    },
    Column {
        title: "lag",
        rank: 4,
        least: 6,
        right: true,
        cell: |node, at| lag_cell(node.lag(), at.now),
    },
    Column { rank: 3, ..STOP },
];

/// The columns used during a layout change, when the change in share matters more than balance.
const CHANGING: [Column; 8] = [
    SWATCH,
    NAME,
    Column {
        title: "old",
        rank: 1,
        least: 3,
        right: true,
        cell: |node, at| share(node, at, |it| it.share_before),
    },
    Column {
        title: "now",
        rank: 0,
        least: 3,
        right: true,
        cell: |node, at| share(node, at, |it| it.share_now),
    },
    Column {
        title: "new",
        rank: 0,
        least: 4,
        right: true,
        cell: |node, at| share(node, at, |it| it.share_after),
    },
    Column { title: "pending", rank: 3, least: 7, right: true, cell: waiting },
    Column { title: "zone", rank: 2, least: 4, right: false, cell: zone },
    Column { title: "dev  ", rank: 4, least: 6, right: true, cell: dev },
];

/// The column that shows a node's color in the ring diagram.
const SWATCH: Column = Column {
    title: "",
    rank: 0,
    least: 2,
    right: false,
    cell: |node, _| match node.state() {
        NodeState::Up => ("██".into(), Level::Ok),
        _ => ("░░".into(), Level::Critical),
    },
};

/// The node name column, which includes the node's status symbol.
const NAME: Column = Column {
    title: "node",
    rank: 0,
    least: 4,
    right: false,
    cell: |node, at| {
        let (mark, level) = mark(node, at, Level::Ok);
        let text = format!("{} {mark}", shorten(&node.seen.name, NAME_MAX));
        (text.trim_end().to_owned(), level)
    },
};

/// Draws the share table, with columns that depend on whether a change is in progress.
pub(crate) fn nodes(app: &App, at: &At<'_>, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let columns = if is_changing(at) { &CHANGING[1..] } else { &COLUMNS[1..] };
    table::render(app, at.cluster, columns, theme, area, buf);
}

/// Draws the share table with each node's color before its name.
pub(crate) fn nodes_in_colour(
    app: &App,
    at: &At<'_>,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let columns = if is_changing(at) { &CHANGING[..] } else { &COLUMNS[..] };
    table::render(app, at.cluster, columns, theme, area, buf);
    for (row, uid) in buf.nodes_in(area) {
        let up = at.cluster.nodes.iter().any(|it| it.uid == uid && it.state() == NodeState::Up);
        let color = if up { hue(at.cluster, &uid, theme, 1.0) } else { theme.alarm(1.0) };
        let swatch = Rect { x: row.x + 1, width: 2, ..row }.intersection(row);
        // Keep the color on the selected row, which is otherwise drawn in reverse video.
        buf.set_style(swatch, Style::new().fg(color).remove_modifier(Modifier::REVERSED));
    }
}

/// Returns whether a running operation reports share changes.
pub(crate) fn is_changing(at: &At<'_>) -> bool {
    let moves = at.cluster.moves(at.shown);
    moves.is_some_and(|moves| moves.under_way().any(|op| !op.nodes.is_empty()))
}

fn zone(node: &Node, _: &At<'_>) -> (String, Level) {
    (shorten(&node.seen.zone, NAME_MAX), Level::Ok)
}

/// Returns the symbol for a node's most important condition, or a space if there is none.
pub(crate) fn mark(node: &Node, at: &At<'_>, share: Level) -> (&'static str, Level) {
    let state = match node.state() {
        NodeState::Up => Level::Ok,
        NodeState::Down => Level::Critical,
        NodeState::Suspect => Level::Warn,
        NodeState::Unknown | NodeState::Unspecified => Level::Unknown,
    };
    match state.max(share) {
        Level::Ok if at.cluster.is_moving(node, at.shown) => (MOVING, Level::Ok),
        Level::Ok => (" ", Level::Ok),
        level if state > Level::Ok => (sign(state), level),
        level if at.cluster.is_moving(node, at.shown) => (MOVING, level),
        level => (sign(level), level),
    }
}

/// Formats a share in percent. The `%` sign is omitted to keep the cells narrow.
fn share(node: &Node, at: &At<'_>, of: fn(&MoveNode) -> f64) -> (String, Level) {
    let change = at.cluster.change(&node.seen.name, at.shown);
    let ratio = change.map_or(node.seen.share_ratio, of);
    (number::share(ratio, at.cluster.nodes.len()), Level::Ok)
}

fn waiting(node: &Node, at: &At<'_>) -> (String, Level) {
    let change = at.cluster.change(&node.seen.name, at.shown);
    (change.map_or_else(String::new, |it| it.waiting.to_string()), Level::Ok)
}
