//! The requests screen: rates, latencies and failures per node.

use super::compact;
use crate::app::App;
use crate::state::{Load, Node, Severity};
use crate::view::canvas::Canvas;
use crate::view::number::{UNKNOWN, latency, rate};
use crate::view::text::truncate_to_width;
use crate::view::theme::{Theme, severity_symbol};
use crate::view::widgets::cells::REGION_COLUMN;
use crate::view::widgets::chart::format_window_label;
use crate::view::widgets::chrome::{
    self, SizeClass, dim_if_stale, draw_header_and_health, draw_panes,
};
use crate::view::widgets::frame::PaneRow;
use crate::view::widgets::heatmap;
use crate::view::widgets::table::{self, Column, RenderContext};
use crate::view::widgets::trends::Trends;
use ratatui_core::layout::Rect;

/// Minimum and maximum height of the latency heatmaps.
const HEATMAP_HEIGHT: (u16, u16) = (5, 14);

const COLUMNS: [Column; 12] = [
    Column {
        title: "node",
        rank: 0,
        min_width: 4,
        align_right: false,
        cell: |node, _| (truncate_to_width(&node.view.name, 20), Severity::Ok),
    },
    Column {
        title: "get/s",
        rank: 0,
        min_width: 6,
        align_right: true,
        cell: |it, _| format_load_cell(it, format_get_rate),
    },
    Column {
        title: "p50get",
        rank: 4,
        min_width: 6,
        align_right: true,
        cell: |it, _| format_load_cell(it, format_get_p50),
    },
    Column {
        title: "p99get",
        rank: 2,
        min_width: 6,
        align_right: true,
        cell: |it, _| format_load_cell(it, format_get_p99),
    },
    Column {
        title: "put/s",
        rank: 0,
        min_width: 6,
        align_right: true,
        cell: |it, _| format_load_cell(it, format_put_rate),
    },
    Column {
        title: "p50put",
        rank: 5,
        min_width: 6,
        align_right: true,
        cell: |it, _| format_load_cell(it, format_put_p50),
    },
    Column {
        title: "p99put",
        rank: 3,
        min_width: 6,
        align_right: true,
        cell: |it, _| format_load_cell(it, format_put_p99),
    },
    Column {
        title: "fail/s",
        rank: 1,
        min_width: 6,
        align_right: true,
        cell: format_failures_cell,
    },
    Column {
        title: "siblings/s",
        rank: 7,
        min_width: 8,
        align_right: true,
        cell: |it, _| format_load_cell(it, format_sibling_rate),
    },
    Column {
        title: "repairs/s",
        rank: 6,
        min_width: 8,
        align_right: true,
        cell: |it, _| format_load_cell(it, format_read_repair_rate),
    },
    REGION_COLUMN,
    Column {
        title: "zone",
        rank: 8,
        min_width: 4,
        align_right: false,
        cell: |node, _| (truncate_to_width(&node.view.zone, 20), Severity::Ok),
    },
];

/// Draws the requests view.
pub(crate) fn render(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let title = chrome::format_list_title(app, "Requests by node", "failing first");
    let table = |context: &RenderContext<'_>, inside: Rect, buf: &mut Canvas<'_>| {
        table::render(app, context.cluster, &COLUMNS, theme, inside, buf);
    };
    match SizeClass::from_area(area) {
        SizeClass::Tiny => compact::draw_tiny(app, theme, area, buf),
        SizeClass::Brief => chrome::draw_brief(app, theme, area, true, buf, table),
        SizeClass::Pane => chrome::draw_single_pane(app, theme, area, &title, buf, table),
        SizeClass::Full => draw_full(app, theme, area, &title, buf),
    }
}

fn draw_full(app: &App, theme: &Theme, area: Rect, title: &str, buf: &mut Canvas<'_>) {
    let Some((cluster, body)) = draw_header_and_health(app, theme, area, true, [1, 0, 0], buf)
    else {
        return;
    };
    // Subtract the borders above the heatmaps, above the table and below the table.
    let free = body.height.saturating_sub(3);
    let heat = (free / 3).clamp(HEATMAP_HEIGHT.0, HEATMAP_HEIGHT.1).min(free.saturating_sub(3));
    let rest = free - heat;
    let table = table::preferred_height(app).min(rest.saturating_sub(6)).max(rest.min(5));
    let trends = Trends::for_requests(app, cluster);
    let charts = trends.build_pane_rows(body.width, rest.saturating_sub(table));
    let taken: u16 = charts.iter().map(|band| band.height + 1).sum();
    let when = format_window_label(app);
    let of = |what: &str| format!("{what} latency, {when}");
    let mut bands = vec![PaneRow::pair(of("Get"), of("Put"), heat)];
    bands.extend(charts);
    bands.push(PaneRow::single(title, rest - taken));
    let inside = draw_panes(app, &bands, true, body, theme, buf);
    let window =
        app.chart_window(cluster.history.last_sample_time().unwrap_or(cluster.received_at));
    heatmap::render(cluster, window, false, theme, inside[0], buf);
    heatmap::render(cluster, window, true, theme, inside[1], buf);
    let last = inside.len() - 1;
    trends.draw(theme, &inside[2..last], buf);
    table::render(app, cluster, &COLUMNS, theme, inside[last], buf);
    dim_if_stale(app, body, buf);
}

// === cells ===

fn format_load_cell(node: &Node, text: fn(&Load) -> String) -> (String, Severity) {
    match &node.load {
        Some(load) => (text(load), Severity::Ok),
        None => (UNKNOWN.into(), Severity::Unknown),
    }
}

fn format_get_rate(load: &Load) -> String {
    rate(load.rates.gets)
}

fn format_put_rate(load: &Load) -> String {
    rate(load.rates.puts)
}

fn format_sibling_rate(load: &Load) -> String {
    rate(load.rates.siblings)
}

fn format_read_repair_rate(load: &Load) -> String {
    rate(load.rates.read_repairs)
}

fn format_get_p50(load: &Load) -> String {
    format_latency_or_dash(load.get_quantile(0.5))
}

fn format_get_p99(load: &Load) -> String {
    format_latency_or_dash(load.get_p99())
}

fn format_put_p50(load: &Load) -> String {
    format_latency_or_dash(load.put_quantile(0.5))
}

fn format_put_p99(load: &Load) -> String {
    format_latency_or_dash(load.put_p99())
}

/// Formats a latency given in microseconds. Returns `-` if there were no requests to measure.
fn format_latency_or_dash(micros: Option<u64>) -> String {
    micros.map_or_else(|| "-".into(), latency)
}

fn format_failures_cell(node: &Node, _: &RenderContext<'_>) -> (String, Severity) {
    let (text, level) = format_load_cell(node, |load| rate(load.rates.failures));
    match &node.load {
        Some(load) if load.rates.failures > 0.0 => {
            (format!("{} {text}", severity_symbol(Severity::Warn)), Severity::Warn)
        }
        _ => (text, level),
    }
}
