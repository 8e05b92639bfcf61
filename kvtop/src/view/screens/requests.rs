//! The requests screen: rates, latencies and failures per node.

use super::compact;
use crate::view::context::{RenderContext, SizeClass};
use crate::view::number::rate;
use crate::view::theme::Hue;
use crate::view::widgets::columns::{self, format_latency_or_dash, format_load_cell};
use crate::view::widgets::heatmap::Heatmap;
use crate::view::widgets::request_rates::format_latency_quantile;
use crate::view::widgets::table::{self, Column, NodeTable};
use crate::view::widgets::trends::{self, Trends};
use crate::view::widgets::{chrome, pane};
use ratatui::buffer::Buffer;
use ratatui::layout::{Direction, Rect};
use ratatui::text::Span;
use ratatui::widgets::Widget;

/// Minimum height of the latency heatmaps, including their time axis.
const HEATMAP_HEIGHT_MIN: u16 = 6;

const COLUMNS: [Column; 12] = [
    columns::NAME,
    columns::GETS.ranked(0),
    Column::right("p50get", 4, 6, |node, _| {
        format_load_cell(node, |load| format_latency_or_dash(load.get_quantile(0.5)))
    }),
    columns::GET_P99.ranked(2),
    columns::PUTS.ranked(0),
    Column::right("p50put", 5, 6, |node, _| {
        format_load_cell(node, |load| format_latency_or_dash(load.put_quantile(0.5)))
    }),
    columns::PUT_P99.ranked(3),
    columns::FAILURES.ranked(1),
    Column::right("siblings/s", 7, 8, |node, _| {
        format_load_cell(node, |load| rate(load.rates.siblings))
    }),
    Column::right("repairs/s", 6, 8, |node, _| {
        format_load_cell(node, |load| rate(load.rates.read_repairs))
    }),
    columns::REGION,
    columns::ZONE.ranked(8),
];

pub(crate) fn render(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let table = match context.size {
        SizeClass::Tiny => return compact::render_tiny(context, area, buf),
        SizeClass::Brief => return NodeTable { context, columns: &COLUMNS }.render(area, buf),
        SizeClass::Pane => area,
        SizeClass::Full => render_charts(context, area, buf),
    };
    let title = chrome::format_list_title(context.app, "Requests by node", "failing first");
    NodeTable { context, columns: &COLUMNS }
        .render(pane::render(&title, context.theme, table, buf), buf);
}

/// Renders the heatmaps and the charts that fit, and returns the pane that remains for the table.
fn render_charts(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) -> Rect {
    let (app, theme, lines) = (context.app, context.theme, pane::inner(area).height);
    let table_lines = table::preferred_height(app)
        .max(2)
        .min((lines / 2).max(13))
        .min(lines - HEATMAP_HEIGHT_MIN - 1);
    let upper_lines = lines - table_lines - 1;
    let [upper, nodes] = pane::split_top(area, upper_lines);
    let has_charts = upper_lines > HEATMAP_HEIGHT_MIN + trends::HEIGHT_MIN;
    let heatmap_lines =
        if has_charts { (upper_lines / 2).max(HEATMAP_HEIGHT_MIN) } else { upper_lines };
    let [heatmaps, charts] = pane::split_top(upper, heatmap_lines);

    let kinds = [("Get latency", false, Hue::Blue), ("Put latency", true, Hue::Violet)];
    let panes = pane::split_evenly(heatmaps, Direction::Horizontal, 2);
    for (area, (title, of_puts, hue)) in panes.iter().zip(kinds) {
        let [p50, p99] =
            [0.5, 0.99].map(|q| format_latency_quantile(app, context.cluster, of_puts, q));
        let badge = Span::styled(format!("p50 {p50}  p99 {p99}"), theme.text(hue));
        let inside = pane::render_with_badge(title, badge, theme, *area, buf);
        Heatmap { context, of_puts }.render(inside, buf);
    }
    Trends::for_requests(context).render(charts, buf);
    nodes
}
