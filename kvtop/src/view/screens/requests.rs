//! The requests screen: rates, latencies and failures per node.

use super::compact;
use crate::app::App;
use crate::view::canvas::Canvas;
use crate::view::number::rate;
use crate::view::theme::{Hue, Theme};
use crate::view::widgets::chart::TimeAxis;
use crate::view::widgets::chrome::{self, SizeClass, dim_if_stale, draw_header_and_health};
use crate::view::widgets::columns::{self, format_latency_or_dash, format_load_cell};
use crate::view::widgets::request_rates::format_latency_quantile;
use crate::view::widgets::table::{self, Column, RenderContext};
use crate::view::widgets::trends::{self, Trends};
use crate::view::widgets::{frame, heatmap};
use ratatui_core::layout::Rect;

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
    let Some((cluster, body)) =
        draw_header_and_health(app, theme, area, true, chrome::HEADLINE_ONLY, buf)
    else {
        return;
    };
    let inside = chrome::draw_outline(app, body, theme, buf);
    let table_lines = table::preferred_height(app)
        .max(2)
        .min((inside.height / 2).max(13))
        .min(inside.height - HEATMAP_HEIGHT_MIN - 1);
    let (upper, nodes) = frame::split_top(inside, inside.height - table_lines - 1, theme, buf);
    let has_charts = upper.height > HEATMAP_HEIGHT_MIN + trends::HEIGHT_MIN;
    let heatmap_lines =
        if has_charts { (upper.height / 2).max(HEATMAP_HEIGHT_MIN) } else { upper.height };
    let (heatmaps, charts) = frame::split_top(upper, heatmap_lines, theme, buf);

    let kinds = [("Get latency", false, Hue::Blue), ("Put latency", true, Hue::Violet)];
    for (pane, (name, puts, hue)) in
        frame::split_columns(heatmaps, 2, theme, buf).into_iter().zip(kinds)
    {
        let [p50, p99] = [0.5, 0.99].map(|q| format_latency_quantile(app, cluster, puts, q));
        frame::draw_title_and_badge(
            pane,
            name,
            (&format!("p50 {p50}  p99 {p99}"), theme.text(hue)),
            theme,
            buf,
        );
        heatmap::render(cluster, TimeAxis::new(app, cluster), puts, theme, pane, buf);
    }
    Trends::for_requests(app, cluster).draw(theme, charts, buf);
    frame::draw_title(nodes, title, theme, buf);
    table::render(app, cluster, &COLUMNS, theme, nodes, buf);
    dim_if_stale(app, body, buf);
}
