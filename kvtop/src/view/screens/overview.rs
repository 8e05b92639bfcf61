//! The overview screen, which shows ring ownership, replica lag and node health together.

use super::{compact, keyspaces, moves, nodes};
use crate::view::context::{RenderContext, SizeClass};
use crate::view::text::clip_to_width;
use crate::view::widgets::pane::{self, inset};
use crate::view::widgets::table::Column;
use crate::view::widgets::token_strip::TokenStrip;
use crate::view::widgets::trends::{self, Trends};
use crate::view::widgets::{
    chrome, columns, event_log, request_rates, ring_diagram, ring_health, zones,
};
use ratatui::buffer::Buffer;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::text::{Line, Span};
use ratatui::widgets::{Paragraph, Widget};

const COLUMNS: [Column; 16] = [
    columns::NAME,
    columns::STATE,
    columns::SHARE.ranked(1),
    columns::LAG.ranked(1),
    columns::CPU.ranked(3),
    columns::MEMORY.ranked(4),
    columns::DISK.ranked(2),
    columns::DISK_LATENCY.ranked(5),
    columns::GETS.ranked(8),
    columns::PUTS.ranked(8),
    columns::FAILURES.ranked(11),
    columns::PUT_P99.ranked(12),
    columns::REGION.ranked(6),
    columns::ZONE.ranked(9),
    columns::UPTIME.ranked(13),
    columns::SAFE_TO_STOP.ranked(10),
];

/// Minimum height of the node table in a sparse cluster, where it competes with the zone table. It
/// fits six nodes.
const SPARSE_TABLE_MIN: u16 = 8;

/// The smallest area in which the ring has a column of its own.
const TWO_COLUMNS_MIN: (u16, u16) = (104, 24);

/// The height of the smallest terminal that always shows charts.
const CHARTS_TERMINAL_HEIGHT_MIN: u16 = 24;

/// The width that a pane needs for typical events.
const EVENTS_WIDTH_MIN: u16 = 56;

pub(crate) fn render(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    match context.size {
        SizeClass::Tiny => compact::render_tiny(context, area, buf),
        SizeClass::Brief => compact::render_brief(context, area, buf),
        SizeClass::Pane => {
            render_single_pane(context, render_operations_line(context, area, buf), buf)
        }
        SizeClass::Full => {
            let area = render_operations_line(context, area, buf);
            let inside = pane::inner(area);
            if inside.width >= TWO_COLUMNS_MIN.0 && inside.height >= TWO_COLUMNS_MIN.1 {
                render_two_columns(context, area, buf);
            } else {
                render_two_rows(context, area, buf);
            }
        }
    }
}

/// Renders the ring beside the nodes, and charts below them.
fn render_two_rows(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let inside = pane::inner(area);
    let fits_ring_and_charts = inside.height > ring_diagram::LINES_MIN + trends::HEIGHT_MIN;
    if !fits_ring_and_charts && buf.area.height >= CHARTS_TERMINAL_HEIGHT_MIN {
        // During an incident, the conditions displace the ring instead of the charts.
        let available = inside.height.saturating_sub(trends::HEIGHT_MIN + 1);
        let [nodes, charts] = pane::split_top(area, preferred_table_height(context).min(available));
        render_nodes_pane(context, nodes, buf);
        return Trends::for_overview(context, charts).render(charts, buf);
    }
    let ring_lines = (inside.width * 3 / 20)
        .min(inside.height * 3 / 5)
        .max(ring_diagram::LINES_MIN)
        .min(inside.height);
    let table_lines = preferred_table_height(context);
    let upper_lines =
        ring_lines.max(table_lines.min(inside.height.saturating_sub(trends::HEIGHT_MIN + 1)));
    let has_charts = inside.height > upper_lines + trends::HEIGHT_MIN;
    let [upper, charts] = pane::split_top(area, if has_charts { upper_lines } else { area.height });
    let [ring, right] = pane::split_left(upper, ring_diagram::pane_width(ring_lines));
    let [nodes, events] = pane::split_top(right, table_lines);

    ring_health::render_ring_pane(context, ring, buf);
    render_nodes_pane(context, nodes, buf);
    event_log::render_pane(context, events, buf);
    Trends::for_overview(context, charts).render(charts, buf);
}

/// Renders the ring and the keyspaces on the left, and the nodes and the charts on the right.
fn render_two_columns(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let (cluster, theme, inside) = (context.cluster, context.theme, pane::inner(area));
    let ring_lines = (inside.width / 6).min(inside.height - 7);
    let [left, right] = pane::split_left(area, ring_diagram::pane_width(ring_lines));

    let [ring, rest] = pane::split_top(left, ring_lines);
    let [strip, rest] = pane::split_top(rest, 2);
    let keyspace_lines = cluster.view.keyspaces.len().min(8) as u16 + 1;
    let has_events_left = pane::inner(rest).width >= EVENTS_WIDTH_MIN
        && pane::inner(rest).height > keyspace_lines + 2;
    let [keyspaces, mut events] =
        pane::split_top(rest, if has_events_left { keyspace_lines } else { rest.height });

    let table_lines = preferred_table_height(context).min(inside.height * 3 / 5);
    let [nodes, mut charts] = pane::split_top(right, table_lines);
    let chart_lines = pane::inner(charts).height;
    let event_lines = chart_lines.saturating_sub(16).min(chart_lines / 4);
    if !has_events_left && event_lines >= 2 {
        [charts, events] = pane::split_top(charts, chart_lines - event_lines - 1);
    }

    ring_health::render_ring_pane(context, ring, buf);
    let strip = pane::render("Live replicas in token order", theme, strip, buf);
    TokenStrip::live_replicas(cluster, theme).render(inset(strip), buf);
    keyspaces::render_summary_pane(context, keyspaces, buf);
    render_nodes_pane(context, nodes, buf);
    Trends::for_overview(context, charts).render(charts, buf);
    event_log::render_pane(context, events, buf);
}

/// Returns the height of the node table, which follows a table of zones in a sparse cluster.
fn preferred_table_height(context: &RenderContext<'_>) -> u16 {
    let nodes = nodes::preferred_height(context.app).max(2);
    if context.cluster.view.sparse { nodes.max(SPARSE_TABLE_MIN).saturating_mul(2) } else { nodes }
}

fn render_nodes_pane(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let inside = nodes::render_pane(context, area, buf);
    let table = zones::render(context, SPARSE_TABLE_MIN, inside, buf);
    nodes::render_table(context, &COLUMNS, table, buf);
}

/// Renders a summary line of the running operations, if any, and returns the area below it.
fn render_operations_line(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) -> Rect {
    let max_width = usize::from(area.width).saturating_sub(1);
    let Some(text) = moves::format_operations_summary(context.cluster, context.now, max_width)
    else {
        return area;
    };
    let [line, rest] = Layout::vertical([Length(1), Fill(1)]).areas(area);
    Span::styled(format!(" {text}"), context.theme.note_style()).render(line, buf);
    rest
}

/// Renders the zone table, a line of request rates, a line of live replica counts and the node table.
fn render_single_pane(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let (app, cluster, theme) = (context.app, context.cluster, context.theme);
    // Reserve the two summary lines and the node table with its borders.
    let area = zones::render(context, 4 + SPARSE_TABLE_MIN, area, buf);
    let [summary, table] = Layout::vertical([Length(2), Fill(1)]).areas(area);
    let lines = [
        request_rates::format_summary_line(app, cluster, area.width.into()),
        ring_health::format_summary_line(cluster),
    ];
    let lines = lines.map(|text| Line::raw(clip_to_width(&text, area.width.into())));
    Paragraph::new(Vec::from(lines)).render(summary, buf);

    let title = chrome::format_list_title(app, "Nodes", "problems first");
    nodes::render_table(context, &COLUMNS, pane::render(&title, theme, table, buf), buf);
}
