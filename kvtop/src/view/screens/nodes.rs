//! The node table. If the terminal is too narrow, the least important columns are dropped first.

use super::compact;
use super::holdings::format_node_share;
use crate::app::App;
use crate::state::{Cluster, Load, Millis, Node, Severity};
use crate::view::canvas::Canvas;
use crate::view::number::{UNKNOWN, bytes, count, format_millis, latency, rate};
use crate::view::text::{draw_text, truncate_to_width, width};
use crate::view::theme::Theme;
use crate::view::widgets::cells::{
    BAR_HALF, REGION_COLUMN, STOP_COLUMN, append_severity_symbol, count_hints,
    format_deviation_bar, format_deviation_cell, format_lag_cell, format_last_verified_cell,
    format_state_cell,
};
use crate::view::widgets::chrome;
use crate::view::widgets::frame::PaneRow;
use crate::view::widgets::table::{self, Column, RenderContext};
use proto::v1::NodeState;
use ratatui_core::layout::Rect;

/// Maximum displayed length of a name in the node table. Longer names are truncated.
const NAME_MAX: usize = 20;

/// Number of leading entries of [`COLUMNS`] that the overview screen shows.
const OVERVIEW_COLUMNS: usize = 19;

const COLUMNS: [Column; 24] = [
    Column {
        title: "node",
        rank: 0,
        min_width: 4,
        align_right: false,
        cell: |node, _| (truncate_to_width(&node.view.name, NAME_MAX), Severity::Ok),
    },
    REGION_COLUMN,
    Column {
        title: "zone",
        rank: 10,
        min_width: 4,
        align_right: false,
        cell: |node, _| (truncate_to_width(&node.view.zone, NAME_MAX), Severity::Ok),
    },
    Column {
        title: "state",
        rank: 0,
        min_width: 4,
        align_right: false,
        cell: |node, at| format_state_cell(node, at.now),
    },
    STOP_COLUMN,
    Column {
        title: "share",
        rank: 4,
        min_width: 5,
        align_right: true,
        cell: |node, at| (format_node_share(node, at), Severity::Ok),
    },
    Column {
        title: "dev  ",
        rank: 5,
        min_width: 6,
        align_right: true,
        cell: format_deviation_cell,
    },
    Column {
        title: "vs fair",
        rank: 9,
        min_width: 2 * BAR_HALF + 1,
        align_right: false,
        cell: |node, _| (format_deviation_bar(node), node.share_severity()),
    },
    Column {
        title: "lag",
        rank: 3,
        min_width: 6,
        align_right: true,
        cell: |node, at| format_lag_cell(node.lag(), at.now),
    },
    Column {
        title: "checked",
        rank: 7,
        min_width: 7,
        align_right: true,
        cell: format_last_verified_cell,
    },
    Column { title: "rtt", rank: 8, min_width: 6, align_right: true, cell: format_rtt_cell },
    Column {
        title: "get/s",
        rank: 1,
        min_width: 5,
        align_right: true,
        cell: |node, _| format_load_cell(node, |load| rate(load.rates.gets)),
    },
    Column {
        title: "put/s",
        rank: 2,
        min_width: 5,
        align_right: true,
        cell: |node, _| format_load_cell(node, |load| rate(load.rates.puts)),
    },
    Column {
        title: "p99get",
        rank: 12,
        min_width: 6,
        align_right: true,
        cell: |node, _| format_load_cell(node, |load| format_latency_or_dash(load.get_p99())),
    },
    Column {
        title: "p99put",
        rank: 13,
        min_width: 6,
        align_right: true,
        cell: |node, _| format_load_cell(node, |load| format_latency_or_dash(load.put_p99())),
    },
    Column {
        title: "fail/s",
        rank: 11,
        min_width: 6,
        align_right: true,
        cell: format_failures_cell,
    },
    Column { title: "disk  ", rank: 6, min_width: 6, align_right: true, cell: format_disk_cell },
    Column {
        title: "data",
        rank: 14,
        min_width: 6,
        align_right: true,
        cell: |node, _| format_stats_cell(node, |stats| bytes(stats.data_bytes)),
    },
    Column {
        title: "records",
        rank: 15,
        min_width: 5,
        align_right: true,
        cell: |node, _| format_stats_cell(node, |stats| count(stats.keys)),
    },
    Column {
        title: "hints",
        rank: 16,
        min_width: 5,
        align_right: true,
        cell: |node, _| format_stats_cell(node, |stats| count(count_hints(stats))),
    },
    Column {
        title: "replicas",
        rank: 17,
        min_width: 6,
        align_right: true,
        cell: |node, _| (node.ownership().copies.to_string(), Severity::Ok),
    },
    Column {
        title: "weight",
        rank: 18,
        min_width: 6,
        align_right: true,
        cell: |node, _| (node.view.weight.to_string(), Severity::Ok),
    },
    Column {
        title: "address",
        rank: 19,
        min_width: 7,
        align_right: false,
        cell: |node, _| (truncate_to_width(&node.view.address, NAME_MAX), Severity::Ok),
    },
    Column {
        title: "kvd",
        rank: 20,
        min_width: 3,
        align_right: false,
        cell: |node, _| match node.view.version.as_str() {
            "" => (UNKNOWN.into(), Severity::Ok),
            version => (truncate_to_width(version, NAME_MAX), Severity::Ok),
        },
    },
];

/// Returns the preferred height of the table, including its header.
pub(crate) fn preferred_height(app: &App) -> u16 {
    table::preferred_height(app) + u16::from(app.selected_row().is_some())
}

/// Draws the node table into `area`. If `all` is set, every column that fits is shown rather than
/// only the overview columns.
pub(crate) fn render(
    app: &App,
    cluster: &Cluster,
    theme: &Theme,
    area: Rect,
    all: bool,
    buf: &mut Canvas<'_>,
) {
    let now = cluster.connected_node_time(app.displayed_time());
    let mut rows = area;
    if let (Some(row), 4..) = (app.selected_row(), area.height) {
        rows.height -= 1;
        let text = format_detail_line(
            app.visible_nodes()[row],
            now,
            usize::from(area.width).saturating_sub(2),
        );
        draw_text(buf, area, area.x + 1, area.bottom() - 1, &text, theme.note_style());
    }
    let columns = if all { &COLUMNS[..] } else { &COLUMNS[..OVERVIEW_COLUMNS] };
    table::render(app, cluster, columns, theme, rows, buf);
}

/// Draws the nodes view with as many columns as fit.
pub(crate) fn render_list(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    match (area.width, area.height) {
        (..30, _) | (_, ..6) => return compact::draw_tiny(app, theme, area, buf),
        (..50, _) | (_, ..12) => return compact::draw_brief(app, theme, area, buf),
        _ => {}
    }
    let roomy = area.width >= 72 && area.height >= 20;
    let lines = if roomy { [2, 6, 2] } else { [1, 0, 0] };
    let Some((cluster, body)) = chrome::draw_header_and_health(app, theme, area, roomy, lines, buf)
    else {
        return;
    };
    let title = chrome::format_list_title(app, "Nodes", "problems first");
    let bands = [PaneRow::single(title, body.height.saturating_sub(2))];
    let inside = chrome::draw_panes(app, &bands, roomy, body, theme, buf);
    render(app, cluster, theme, inside[0], true, buf);
    chrome::dim_if_stale(app, body, buf);
}

/// Formats the line of details shown for the selected node, truncated to `max_width` columns.
fn format_detail_line(node: &Node, now: Millis, max_width: usize) -> String {
    let seen = &node.view;
    let since = format_millis(now.saturating_sub(seen.since_ms));
    let up = node.state() == NodeState::Up;
    let parts = [
        if up { format!("up for {since}") } else { seen.why.clone() },
        format!("zone {}", proto::region::format_zone(&seen.region, &seen.zone)),
        format!("weight {}", seen.weight),
        format!("{} replicas", node.ownership().copies),
        format!("kvd {}", if seen.version.is_empty() { UNKNOWN } else { &seen.version }),
    ];
    let mut text = format!("{}  {}", seen.name, seen.address);
    for part in parts.iter().filter(|part| !part.is_empty()) {
        if width(&text) + 2 + width(part) <= max_width {
            text = text + "  " + part;
        }
    }
    truncate_to_width(&text, max_width)
}

fn format_disk_cell(node: &Node, _: &RenderContext<'_>) -> (String, Severity) {
    let old = if node.state() == NodeState::Up { "" } else { UNKNOWN };
    let text = node.disk_percent().map_or_else(|| UNKNOWN.into(), |used| format!("{used}%{old}"));
    append_severity_symbol(text, node.disk_severity())
}

fn format_rtt_cell(node: &Node, _: &RenderContext<'_>) -> (String, Severity) {
    let text = match node.view.latency_us {
        _ if node.is_connected => "self".into(),
        0 => UNKNOWN.into(),
        _ if node.state() != NodeState::Up => UNKNOWN.into(),
        micros => latency(micros),
    };
    (text, Severity::Ok)
}

fn format_failures_cell(node: &Node, _: &RenderContext<'_>) -> (String, Severity) {
    let (text, _) = format_load_cell(node, |load| rate(load.rates.failures));
    let failing = node.load.as_ref().is_some_and(|load| load.rates.failures > 0.0);
    (text, if failing { Severity::Warn } else { Severity::Ok })
}

fn format_load_cell(node: &Node, text: fn(&Load) -> String) -> (String, Severity) {
    (node.load.as_ref().map_or_else(|| UNKNOWN.into(), text), Severity::Ok)
}

fn format_stats_cell(node: &Node, text: fn(&proto::v1::NodeStats) -> String) -> (String, Severity) {
    let fresh = node.view.stats.as_ref().filter(|_| node.state() == NodeState::Up);
    (fresh.map_or_else(|| UNKNOWN.into(), text), Severity::Ok)
}

/// Formats a latency given in microseconds. Returns `-` if there were no requests to measure, as
/// opposed to the `?` that is used for unknown values.
fn format_latency_or_dash(micros: Option<u64>) -> String {
    micros.map_or_else(|| "-".into(), latency)
}
