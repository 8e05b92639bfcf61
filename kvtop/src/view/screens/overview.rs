//! The overview screen, which shows availability, current risks and suggested actions. Its layout
//! adapts to the terminal size.

use super::{compact, moves, nodes};
use crate::app::App;
use crate::state::Cluster;
use crate::view::canvas::Canvas;
use crate::view::text::{area_below, draw_text};
use crate::view::theme::Theme;
use crate::view::widgets::chrome::{
    self, dim_if_stale, draw_header_and_health, draw_panes, format_key_hints,
};
use crate::view::widgets::frame::{self, PaneRow};
use crate::view::widgets::trends::Trends;
use crate::view::widgets::{event_log, request_rates, ring_health, zones};
use ratatui_core::layout::Rect;
use ratatui_core::style::Style;

/// Minimum height of the node table. It fits the header, one node, and a line that counts the
/// omitted nodes.
const TABLE_MIN: u16 = 3;

/// Minimum height of the node table in a sparse cluster, where it competes with the zone table. It
/// fits six nodes.
const SPARSE_TABLE_MIN: u16 = 8;

/// Number of lines that a layout with several panes must leave for the zone table.
const ZONES_MIN: u16 = 4;

/// Number of lines reserved for charts, regardless of the number of nodes.
const CHARTS_MIN: u16 = 5;

/// Minimum terminal width at which the node table may show all its columns.
const ALL_COLUMNS_WIDTH: u16 = 150;

/// Maximum number of lines for the headline, the impact and the next step.
const HEALTH_LINES: [usize; 3] = [3, 7, 2];

/// Number of node rows that take priority over the histogram and the charts, if the screen has space for them.
const PRIORITY_NODES: u16 = 12;

/// Draws the overview.
pub(crate) fn render(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    match (area.width, area.height) {
        (..30, _) | (_, ..6) => compact::draw_tiny(app, theme, area, buf),
        (..50, _) | (_, ..12) => compact::draw_brief(app, theme, area, buf),
        (..72, _) | (_, ..20) => draw_single_pane(app, theme, area, buf),
        (120.., 36..) => draw_with_charts(app, theme, area, buf),
        _ => draw_standard(app, theme, area, buf),
    }
}

/// Draws a summary line of the running operations, if any, and returns the area below it.
fn draw_operations_line(
    app: &App,
    cluster: &Cluster,
    theme: &Theme,
    body: Rect,
    buf: &mut Canvas<'_>,
) -> Rect {
    const LABEL: &str = "  moves   ";
    let max_width = usize::from(body.width).saturating_sub(LABEL.len());
    let now = cluster.connected_node_time(app.displayed_time());
    let Some(text) = moves::format_operations_summary(cluster, now, max_width) else { return body };
    draw_text(buf, body, body.x, body.y, &format!("{LABEL}{text}"), theme.note_style());
    area_below(body, 1)
}

fn draw_single_pane(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let Some((cluster, body)) = draw_header_and_health(app, theme, area, false, [1, 3, 2], buf)
    else {
        return;
    };
    let body = draw_operations_line(app, cluster, theme, body, buf);
    draw_summary_and_table(app, cluster, theme, false, body, buf);
}

/// Draws the zone table, a line of request rates, a line of live replica counts and the node table.
fn draw_summary_and_table(
    app: &App,
    cluster: &Cluster,
    theme: &Theme,
    with_tabs: bool,
    body: Rect,
    buf: &mut Canvas<'_>,
) {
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
    let inside =
        frame::draw(table, &bands, &format_key_hints(app, max_width, with_tabs), theme, buf);
    nodes::render(app, cluster, theme, inside[0], false, buf);
    dim_if_stale(app, body, buf);
}

fn draw_standard(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let Some((cluster, body)) = draw_header_and_health(app, theme, area, true, HEALTH_LINES, buf)
    else {
        return;
    };
    let body = draw_operations_line(app, cluster, theme, body, buf);
    draw_standard_panes(app, cluster, theme, body, buf);
}

/// Returns the height of the node table. During an incident, the nodes matter more than the other panes.
fn min_table_height(app: &App, cluster: &Cluster) -> u16 {
    if cluster.view.sparse || cluster.severity() > crate::state::Severity::Ok {
        nodes::preferred_height(app).clamp(TABLE_MIN, PRIORITY_NODES + 2)
    } else {
        TABLE_MIN
    }
}

fn draw_standard_panes(
    app: &App,
    cluster: &Cluster,
    theme: &Theme,
    body: Rect,
    buf: &mut Canvas<'_>,
) {
    let copies = 4;
    let (strip, table_min) = (1, min_table_height(app, cluster));
    // The log pane is excluded, because the zone table takes priority.
    let fixed = 4 + copies + strip;
    let spare_min = if cluster.view.sparse { ZONES_MIN } else { 1 };
    if body.height < fixed + table_min + spare_min {
        return draw_summary_and_table(app, cluster, theme, true, body, buf);
    }
    let body = zones::draw(app, cluster, theme, fixed + table_min, body, buf);
    let free = body.height - fixed;
    let has_log = !cluster.view.sparse || free >= table_min + 2;
    let table = match has_log {
        true => nodes::preferred_height(app).min(free.saturating_sub(3)).max(table_min),
        false => free,
    };
    let mut bands = vec![
        PaneRow::pair(
            ring_health::format_replicas_title(cluster),
            request_rates::format_title(app, cluster),
            copies,
        ),
        PaneRow::single(chrome::format_list_title(app, "Nodes", "problems first"), table),
        PaneRow::single(format_strip_title(cluster, body, strip), strip),
    ];
    if has_log {
        bands.push(PaneRow::single("Log, newest first", free.saturating_sub(table + 1)));
    }
    let inside = draw_panes(app, &bands, true, body, theme, buf);
    ring_health::draw_replica_histogram(cluster, theme, inside[0], buf);
    request_rates::render(app, cluster, theme, inside[1], buf);
    nodes::render(app, cluster, theme, inside[2], false, buf);
    ring_health::draw_strip(cluster, theme, inside[3], buf);
    if has_log {
        event_log::render(cluster, theme, inside[4], buf);
    }
    dim_if_stale(app, body, buf);
}

fn draw_with_charts(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let Some((cluster, body)) = draw_header_and_health(app, theme, area, true, HEALTH_LINES, buf)
    else {
        return;
    };
    let body = draw_operations_line(app, cluster, theme, body, buf);
    let copies = 4;
    let strip = ring_health::strip_height(cluster, body.width.saturating_sub(2))
        .min(if cluster.view.sparse { 2 } else { 8 });
    // Include the borders of all panes except the charts.
    let (fixed, table_min) = (4 + copies + strip, min_table_height(app, cluster));
    let reserved = fixed + table_min + CHARTS_MIN;
    if body.height < reserved + if cluster.view.sparse { ZONES_MIN } else { 0 } {
        return draw_standard_panes(app, cluster, theme, body, buf);
    }
    let body = zones::draw(app, cluster, theme, reserved, body, buf);
    let free = body.height.saturating_sub(fixed);
    let table = nodes::preferred_height(app).min(free.saturating_sub(CHARTS_MIN)).max(table_min);
    let trends = Trends::for_cluster(app, cluster);
    let charts = trends.build_pane_rows(body.width, free.saturating_sub(table));
    let taken: u16 = charts.iter().map(|band| band.height + 1).sum();
    let copies = copies + free.saturating_sub(table + taken);
    let mut bands =
        vec![PaneRow::single(chrome::format_list_title(app, "Nodes", "problems first"), table)];
    bands.extend(charts);
    bands.push(PaneRow::single(format_strip_title(cluster, body, strip), strip));
    bands.push(PaneRow::pair(
        ring_health::format_replicas_title(cluster),
        "Log, newest first",
        copies,
    ));
    let inside = draw_panes(app, &bands, true, body, theme, buf);
    let wide = body.width >= ALL_COLUMNS_WIDTH;
    nodes::render(app, cluster, theme, inside[0], wide, buf);
    let [charts @ .., strip, copies, events] = &inside[1..] else { return };
    trends.draw(theme, charts, buf);
    ring_health::draw_strip(cluster, theme, *strip, buf);
    ring_health::draw_replica_histogram(cluster, theme, *copies, buf);
    event_log::render(cluster, theme, *events, buf);
    dim_if_stale(app, body, buf);
}

fn format_strip_title(cluster: &Cluster, body: Rect, rows: u16) -> String {
    let max_width = usize::from(body.width).saturating_sub(6);
    ring_health::format_strip_title(cluster, body.width.saturating_sub(2), rows, max_width)
}
