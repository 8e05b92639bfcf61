//! The requests screen: rates, latencies and failures per node.

use super::compact;
use crate::app::App;
use crate::state::{Level, Load, Node};
use crate::view::canvas::Canvas;
use crate::view::number::{UNKNOWN, latency, rate};
use crate::view::text::shorten;
use crate::view::theme::{Theme, sign};
use crate::view::widgets::chart::when;
use crate::view::widgets::chrome::{self, Room, boxes, outdated, top};
use crate::view::widgets::frame::Band;
use crate::view::widgets::heatmap;
use crate::view::widgets::table::{self, At, Column};
use crate::view::widgets::trends::Trends;
use ratatui_core::layout::Rect;

/// Minimum and maximum height of the latency heatmaps.
const HEAT: (u16, u16) = (5, 14);

const COLUMNS: [Column; 11] = [
    Column {
        title: "node",
        rank: 0,
        least: 4,
        right: false,
        cell: |node, _| (shorten(&node.seen.name, 20), Level::Ok),
    },
    Column { title: "get/s", rank: 0, least: 6, right: true, cell: |it, _| of(it, gets) },
    Column { title: "p50get", rank: 4, least: 6, right: true, cell: |it, _| of(it, get_p50) },
    Column { title: "p99get", rank: 2, least: 6, right: true, cell: |it, _| of(it, get_p99) },
    Column { title: "put/s", rank: 0, least: 6, right: true, cell: |it, _| of(it, puts) },
    Column { title: "p50put", rank: 5, least: 6, right: true, cell: |it, _| of(it, put_p50) },
    Column { title: "p99put", rank: 3, least: 6, right: true, cell: |it, _| of(it, put_p99) },
    Column { title: "fail/s", rank: 1, least: 6, right: true, cell: failures },
    Column { title: "siblings/s", rank: 7, least: 8, right: true, cell: |it, _| of(it, siblings) },
    Column { title: "repairs/s", rank: 6, least: 8, right: true, cell: |it, _| of(it, repairs) },
    Column {
        title: "zone",
        rank: 8,
        least: 4,
        right: false,
        cell: |node, _| (shorten(&node.seen.zone, 20), Level::Ok),
    },
];

/// Draws the requests view.
pub(crate) fn render(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let title = chrome::order(app, "Requests by node", "failing first");
    let table = |at: &At<'_>, inside: Rect, buf: &mut Canvas<'_>| {
        table::render(app, at.cluster, &COLUMNS, theme, inside, buf);
    };
    match Room::of(area) {
        Room::Tiny => compact::tiny(app, theme, area, buf),
        Room::Brief => chrome::brief(app, theme, area, true, buf, table),
        Room::Pane => chrome::pane(app, theme, area, &title, buf, table),
        Room::Full => standard(app, theme, area, &title, buf),
    }
}

fn standard(app: &App, theme: &Theme, area: Rect, title: &str, buf: &mut Canvas<'_>) {
    let Some((cluster, body)) = top(app, theme, area, true, [1, 0, 0], buf) else {
        return;
    };
    // Subtract the borders above the heatmaps, above the table and below the table.
    let free = body.height.saturating_sub(3);
    let heat = (free / 3).clamp(HEAT.0, HEAT.1).min(free.saturating_sub(3));
    let rest = free - heat;
    let table = table::wanted(app).min(rest.saturating_sub(6)).max(rest.min(5));
    let trends = Trends::of_requests(app, cluster);
    let charts = trends.bands(body.width, rest.saturating_sub(table));
    let taken: u16 = charts.iter().map(|band| band.height + 1).sum();
    let when = when(app);
    let of = |what: &str| format!("{what} latency, {when}");
    let mut bands = vec![Band::two(of("Get"), of("Put"), heat)];
    bands.extend(charts);
    bands.push(Band::one(title, rest - taken));
    let inside = boxes(app, &bands, true, body, theme, buf);
    let window = app.window(cluster.history.end().unwrap_or(cluster.received_at));
    heatmap::render(cluster, window, false, theme, inside[0], buf);
    heatmap::render(cluster, window, true, theme, inside[1], buf);
    let last = inside.len() - 1;
    trends.draw(theme, &inside[2..last], buf);
    table::render(app, cluster, &COLUMNS, theme, inside[last], buf);
    outdated(app, body, buf);
}

// === cells ===

fn of(node: &Node, text: fn(&Load) -> String) -> (String, Level) {
    match &node.load {
        Some(load) => (text(load), Level::Ok),
        None => (UNKNOWN.into(), Level::Unknown),
    }
}

fn gets(load: &Load) -> String {
    rate(load.rates.gets)
}

fn puts(load: &Load) -> String {
    rate(load.rates.puts)
}

fn siblings(load: &Load) -> String {
    rate(load.rates.siblings)
}

fn repairs(load: &Load) -> String {
    rate(load.rates.read_repairs)
}

fn get_p50(load: &Load) -> String {
    slow(load.get_quantile(0.5))
}

fn get_p99(load: &Load) -> String {
    slow(load.get_p99())
}

fn put_p50(load: &Load) -> String {
    slow(load.put_quantile(0.5))
}

fn put_p99(load: &Load) -> String {
    slow(load.put_p99())
}

/// Formats a latency, or `-` if there were no requests to measure.
fn slow(micros: Option<u64>) -> String {
    micros.map_or_else(|| "-".into(), latency)
}

fn failures(node: &Node, _: &At<'_>) -> (String, Level) {
    let (text, level) = of(node, |load| rate(load.rates.failures));
    match &node.load {
        Some(load) if load.rates.failures > 0.0 => {
            (format!("{} {text}", sign(Level::Warn)), Level::Warn)
        }
        _ => (text, level),
    }
}
