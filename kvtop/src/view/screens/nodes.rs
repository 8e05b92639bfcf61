//! The node table. The least important columns are dropped first when space is short.

use super::compact;
use crate::app::App;
use crate::state::{Cluster, Level, Load, Millis, Node};
use crate::view::canvas::Canvas;
use crate::view::number::{UNKNOWN, bytes, count, duration, latency, percent, rate};
use crate::view::text::{put, shorten, width};
use crate::view::theme::Theme;
use crate::view::widgets::cells::{
    BAR_HALF, STOP, bar, checked, dev, kept, lag_cell, marked, state,
};
use crate::view::widgets::chrome;
use crate::view::widgets::frame::Band;
use crate::view::widgets::table::{self, At, Column};
use proto::v1::NodeState;
use ratatui_core::layout::Rect;

/// Maximum displayed length of a name. Longer names are truncated.
const NAME_MAX: usize = 20;

/// Number of leading columns that the overview also shows.
const OVERVIEW_COLUMNS: usize = 18;

const COLUMNS: [Column; 23] = [
    Column {
        title: "node",
        rank: 0,
        least: 4,
        right: false,
        cell: |node, _| (shorten(&node.seen.name, NAME_MAX), Level::Ok),
    },
    Column {
        title: "zone",
        rank: 10,
        least: 4,
        right: false,
        cell: |node, _| (shorten(&node.seen.zone, NAME_MAX), Level::Ok),
    },
    Column {
        title: "state",
        rank: 0,
        least: 4,
        right: false,
        cell: |node, at| state(node, at.now),
    },
    STOP,
    Column {
        title: "share",
        rank: 4,
        least: 5,
        right: true,
        cell: |node, _| (percent(node.seen.share_ratio), Level::Ok),
    },
    Column { title: "dev  ", rank: 5, least: 6, right: true, cell: dev },
    Column {
        title: "vs fair",
        rank: 9,
        least: 2 * BAR_HALF + 1,
        right: false,
        cell: |node, _| (bar(node), node.share_level()),
    },
    Column {
        title: "lag",
        rank: 3,
        least: 6,
        right: true,
        cell: |node, at| lag_cell(node.lag(), at.now),
    },
    Column { title: "checked", rank: 7, least: 7, right: true, cell: checked },
    Column { title: "rtt", rank: 8, least: 6, right: true, cell: rtt },
    Column {
        title: "get/s",
        rank: 1,
        least: 5,
        right: true,
        cell: |node, _| load(node, |load| rate(load.rates.gets)),
    },
    Column {
        title: "put/s",
        rank: 2,
        least: 5,
        right: true,
        cell: |node, _| load(node, |load| rate(load.rates.puts)),
    },
    Column {
        title: "p99get",
        rank: 12,
        least: 6,
        right: true,
        cell: |node, _| load(node, |load| none_or(load.get_p99())),
    },
    Column {
        title: "p99put",
        rank: 13,
        least: 6,
        right: true,
        cell: |node, _| load(node, |load| none_or(load.put_p99())),
    },
    Column { title: "fail/s", rank: 11, least: 6, right: true, cell: failures },
    Column { title: "disk  ", rank: 6, least: 6, right: true, cell: disk },
    Column {
        title: "data",
        rank: 14,
        least: 6,
        right: true,
        cell: |node, _| stat(node, |stats| bytes(stats.data_bytes)),
    },
    Column {
        title: "keys",
        rank: 15,
        least: 5,
        right: true,
        cell: |node, _| stat(node, |stats| count(stats.keys)),
    },
    Column {
        title: "hints",
        rank: 16,
        least: 5,
        right: true,
        cell: |node, _| stat(node, |stats| count(kept(stats))),
    },
    Column {
        title: "replicas",
        rank: 17,
        least: 6,
        right: true,
        cell: |node, _| (node.seen.copies.to_string(), Level::Ok),
    },
    Column {
        title: "weight",
        rank: 18,
        least: 6,
        right: true,
        cell: |node, _| (node.seen.weight.to_string(), Level::Ok),
    },
    Column {
        title: "address",
        rank: 19,
        least: 7,
        right: false,
        cell: |node, _| (shorten(&node.seen.address, NAME_MAX), Level::Ok),
    },
    Column {
        title: "kvd",
        rank: 20,
        least: 3,
        right: false,
        cell: |node, _| match node.seen.version.as_str() {
            "" => (UNKNOWN.into(), Level::Ok),
            version => (shorten(version, NAME_MAX), Level::Ok),
        },
    },
];

/// Returns the preferred height of the table, including its header.
pub(crate) fn wanted(app: &App) -> u16 {
    table::wanted(app) + u16::from(app.selected_row().is_some())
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
    let now = cluster.viewpoint_now(app.shown_now());
    let mut rows = area;
    if let (Some(row), 4..) = (app.selected_row(), area.height) {
        rows.height -= 1;
        let text = detail(app.nodes()[row], now, usize::from(area.width).saturating_sub(2));
        put(buf, area, area.x + 1, area.bottom() - 1, &text, theme.note());
    }
    let columns = if all { &COLUMNS[..] } else { &COLUMNS[..OVERVIEW_COLUMNS] };
    table::render(app, cluster, columns, theme, rows, buf);
}

/// Draws the nodes view with as many columns as fit.
pub(crate) fn render_list(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    match (area.width, area.height) {
        (..30, _) | (_, ..6) => return compact::tiny(app, theme, area, buf),
        (..50, _) | (_, ..12) => return compact::brief(app, theme, area, buf),
        _ => {}
    }
    let roomy = area.width >= 72 && area.height >= 20;
    let lines = if roomy { [2, 3, 2] } else { [1, 0, 0] };
    let Some((cluster, body)) = chrome::top(app, theme, area, roomy, lines, buf) else {
        return;
    };
    let title = chrome::order(app, "Nodes", "problems first");
    let bands = [Band::one(title, body.height.saturating_sub(2))];
    let inside = chrome::boxes(app, &bands, roomy, body, theme, buf);
    render(app, cluster, theme, inside[0], true, buf);
    chrome::outdated(app, body, buf);
}

/// Returns the detail line for the selected node, limited to `room` columns.
fn detail(node: &Node, now: Millis, room: usize) -> String {
    let seen = &node.seen;
    let since = duration(now.saturating_sub(seen.since_ms));
    let up = node.state() == NodeState::Up;
    let parts = [
        if up { format!("up for {since}") } else { seen.why.clone() },
        format!("zone {}", seen.zone),
        format!("weight {}", seen.weight),
        format!("{} replicas", seen.copies),
        format!("kvd {}", if seen.version.is_empty() { UNKNOWN } else { &seen.version }),
    ];
    let mut text = format!("{}  {}", seen.name, seen.address);
    for part in parts.iter().filter(|part| !part.is_empty()) {
        if width(&text) + 2 + width(part) <= room {
            text = text + "  " + part;
        }
    }
    shorten(&text, room)
}

fn disk(node: &Node, _: &At<'_>) -> (String, Level) {
    let old = if node.state() == NodeState::Up { "" } else { UNKNOWN };
    let text = node.disk_percent().map_or_else(|| UNKNOWN.into(), |used| format!("{used}%{old}"));
    marked(text, node.disk_level())
}

fn rtt(node: &Node, _: &At<'_>) -> (String, Level) {
    let text = match node.seen.latency_us {
        _ if node.viewpoint => "self".into(),
        0 => UNKNOWN.into(),
        _ if node.state() != NodeState::Up => UNKNOWN.into(),
        micros => latency(micros),
    };
    (text, Level::Ok)
}

fn failures(node: &Node, _: &At<'_>) -> (String, Level) {
    let (text, _) = load(node, |load| rate(load.rates.failures));
    let failing = node.load.as_ref().is_some_and(|load| load.rates.failures > 0.0);
    (text, if failing { Level::Warn } else { Level::Ok })
}

fn load(node: &Node, text: fn(&Load) -> String) -> (String, Level) {
    (node.load.as_ref().map_or_else(|| UNKNOWN.into(), text), Level::Ok)
}

fn stat(node: &Node, text: fn(&proto::v1::NodeStats) -> String) -> (String, Level) {
    let fresh = node.seen.stats.as_ref().filter(|_| node.state() == NodeState::Up);
    (fresh.map_or_else(|| UNKNOWN.into(), text), Level::Ok)
}

/// Formats a latency. `-` means that there were no requests to measure, as opposed to unknown.
fn none_or(micros: Option<u64>) -> String {
    micros.map_or_else(|| "-".into(), latency)
}
