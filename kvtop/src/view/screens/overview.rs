//! The overview screen, which shows ring ownership, replica lag and node health together.

use super::{compact, keyspaces, moves, nodes};
use crate::app::App;
use crate::state::Cluster;
use crate::view::canvas::Canvas;
use crate::view::text::{area_below, draw_text};
use crate::view::theme::Theme;
use crate::view::widgets::chrome::{
    self, SizeClass, dim_if_stale, draw_header_and_health, format_key_hints,
};
use crate::view::widgets::frame::{self, PaneRow};
use crate::view::widgets::table::{Column, RenderContext};
use crate::view::widgets::trends::{self, Trends};
use crate::view::widgets::{columns, event_log, request_rates, ring_diagram, ring_health, zones};
use ratatui_core::layout::Rect;
use ratatui_core::style::Style;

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

/// Maximum number of lines for the headline, the impact and the next step.
const HEALTH_LINES: [usize; 3] = [3, 7, 2];

/// The smallest area in which the ring has a column of its own.
const TWO_COLUMNS_MIN: (u16, u16) = (104, 24);

/// The width that a pane needs for typical events.
const EVENTS_WIDTH_MIN: u16 = 56;

/// Draws the overview.
pub(crate) fn render(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    match SizeClass::from_area(area) {
        SizeClass::Tiny => compact::draw_tiny(app, theme, area, buf),
        SizeClass::Brief => compact::draw_brief(app, theme, area, buf),
        SizeClass::Pane => draw_single_pane(app, theme, area, buf),
        SizeClass::Full => draw_full(app, theme, area, buf),
    }
}

fn draw_full(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let Some((cluster, body)) = draw_header_and_health(app, theme, area, true, HEALTH_LINES, buf)
    else {
        return;
    };
    let body = draw_operations_line(app, cluster, theme, body, buf);
    let inside = chrome::draw_outline(app, body, theme, buf);
    let context = RenderContext::new(app, cluster);
    if inside.width >= TWO_COLUMNS_MIN.0 && inside.height >= TWO_COLUMNS_MIN.1 {
        draw_two_columns(app, &context, theme, inside, buf);
    } else {
        draw_two_rows(app, &context, theme, inside, buf);
    }
    dim_if_stale(app, body, buf);
}

/// Draws the ring beside the nodes, and charts below them.
fn draw_two_rows(
    app: &App,
    context: &RenderContext<'_>,
    theme: &Theme,
    inside: Rect,
    buf: &mut Canvas<'_>,
) {
    let ring_lines = (inside.width * 3 / 20)
        .min(inside.height * 3 / 5)
        .max(ring_diagram::LINES_MIN)
        .min(inside.height);
    let table_lines = preferred_table_height(app, context.cluster)
        .min(inside.height.saturating_sub(trends::HEIGHT_MIN + 1));
    let upper_lines = ring_lines.max(table_lines);
    let has_charts = inside.height > upper_lines + trends::HEIGHT_MIN;
    let (upper, charts) =
        frame::split_top(inside, if has_charts { upper_lines } else { inside.height }, theme, buf);

    let (ring, right) = frame::split_left(upper, ring_diagram::pane_width(ring_lines), theme, buf);
    ring_health::draw_ring_pane(app, context, theme, ring, buf);
    let events = draw_nodes(app, context.cluster, right.height, theme, right, buf);
    if !events.is_empty() {
        event_log::render(context.cluster, theme, events, buf);
    }
    Trends::for_overview(app, context.cluster, charts).draw(theme, charts, buf);
}

/// Draws the ring and the keyspaces on the left, and the nodes and the charts on the right.
fn draw_two_columns(
    app: &App,
    context: &RenderContext<'_>,
    theme: &Theme,
    inside: Rect,
    buf: &mut Canvas<'_>,
) {
    let cluster = context.cluster;
    let ring_lines = (inside.width / 6).min(inside.height - 7);
    let (left, right) = frame::split_left(inside, ring_diagram::pane_width(ring_lines), theme, buf);

    let (ring, rest) = frame::split_top(left, ring_lines, theme, buf);
    let (strip, rest) = frame::split_top(rest, 2, theme, buf);
    let keyspace_lines = cluster.view.keyspaces.len().min(8) as u16 + 1;
    let has_events_left = left.width >= EVENTS_WIDTH_MIN && rest.height > keyspace_lines + 2;
    let (keyspaces, mut events) = frame::split_top(
        rest,
        if has_events_left { keyspace_lines } else { rest.height },
        theme,
        buf,
    );
    ring_health::draw_ring_pane(app, context, theme, ring, buf);
    ring_health::draw_strip_pane(cluster, theme, strip, buf);
    keyspaces::draw_summary(context, theme, keyspaces, buf);

    let mut charts = draw_nodes(app, cluster, right.height * 3 / 5, theme, right, buf);
    let event_lines = charts.height.saturating_sub(16).min(charts.height / 4);
    if !has_events_left && event_lines >= 2 {
        (charts, events) = frame::split_top(charts, charts.height - event_lines - 1, theme, buf);
    }
    if !events.is_empty() {
        event_log::render(cluster, theme, events, buf);
    }
    Trends::for_overview(app, cluster, charts).draw(theme, charts, buf);
}

/// Returns the height of the node table, which follows a table of zones in a sparse cluster.
fn preferred_table_height(app: &App, cluster: &Cluster) -> u16 {
    let nodes = nodes::preferred_height(app).max(2);
    if cluster.view.sparse { nodes.max(SPARSE_TABLE_MIN).saturating_mul(2) } else { nodes }
}

/// Draws the node table in at most `lines_max` lines of `pane`, and returns the pane that remains below it.
fn draw_nodes(
    app: &App,
    cluster: &Cluster,
    lines_max: u16,
    theme: &Theme,
    pane: Rect,
    buf: &mut Canvas<'_>,
) -> Rect {
    let (table, rest) =
        frame::split_top(pane, preferred_table_height(app, cluster).min(lines_max), theme, buf);
    nodes::draw_title(app, cluster, theme, table, buf);
    let table = zones::draw(app, cluster, theme, SPARSE_TABLE_MIN, table, buf);
    nodes::render(app, cluster, &COLUMNS, theme, table, buf);
    rest
}

/// Draws a summary line of the running operations, if any, and returns the area below it.
fn draw_operations_line(
    app: &App,
    cluster: &Cluster,
    theme: &Theme,
    body: Rect,
    buf: &mut Canvas<'_>,
) -> Rect {
    const LABEL: &str = " ";
    let max_width = usize::from(body.width).saturating_sub(LABEL.len());
    let now = cluster.connected_node_time(app.displayed_time());
    let Some(text) = moves::format_operations_summary(cluster, now, max_width) else { return body };
    draw_text(buf, body, body.x, body.y, &format!("{LABEL}{text}"), theme.note_style());
    area_below(body, 1)
}

/// Draws the zone table, a line of request rates, a line of live replica counts and the node table.
fn draw_single_pane(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let Some((cluster, body)) = draw_header_and_health(app, theme, area, false, [1, 3, 2], buf)
    else {
        return;
    };
    let body = draw_operations_line(app, cluster, theme, body, buf);

    // Reserve the two summary lines and the node table with its borders.
    let body = zones::draw(app, cluster, theme, 4 + SPARSE_TABLE_MIN, body, buf);
    let max_width = usize::from(body.width);
    draw_text(
        buf,
        body,
        body.x,
        body.y,
        &request_rates::format_summary_line(app, cluster, max_width),
        Style::new(),
    );
    draw_text(
        buf,
        body,
        body.x,
        body.y + 1,
        &ring_health::format_summary_line(cluster),
        Style::new(),
    );
    let table = Rect { y: body.y + 2, height: body.height.saturating_sub(2), ..body };
    let title = chrome::format_list_title(app, "Nodes", "problems first");
    let bands = [PaneRow::single(title, table.height.saturating_sub(2))];
    let inside = frame::draw(table, &bands, &format_key_hints(app, max_width, false), theme, buf);
    nodes::render(app, cluster, &COLUMNS, theme, inside[0], buf);
    dim_if_stale(app, body, buf);
}
