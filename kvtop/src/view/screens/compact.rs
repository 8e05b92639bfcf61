//! Compact layouts for terminals that are too small for bordered panes. They show the health
//! summary, unhealthy nodes and request rates.

use super::moves;
use crate::app::App;
use crate::state::{Cluster, Node, Severity};
use crate::view::canvas::Canvas;
use crate::view::number::{format_deviation, format_rate_per_s};
use crate::view::text::{area_below, dim_area, draw_text, truncate_to_width, width};
use crate::view::theme::{Theme, severity_symbol};
use crate::view::widgets::cells::format_state_cell;
use crate::view::widgets::{header, health_summary, request_rates, ring_health};
use ratatui_core::layout::Rect;
use ratatui_core::style::Style;

/// Draws the header, the health summary, request rates and the unhealthy nodes.
pub(crate) fn draw_brief(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    header::render(app, theme, area, buf);
    let max_width = usize::from(area.width);
    let mut rest = area_below(area, 1);
    let summary = health_summary::build_lines(app, theme, max_width, [2, 3, 2]);
    rest = area_below(rest, health_summary::draw(&summary, rest, buf));
    let Some(cluster) = app.cluster() else { return };
    let old = rest;
    draw_text(
        buf,
        rest,
        rest.x,
        rest.y,
        &request_rates::format_summary_line(app, cluster, max_width),
        Style::new(),
    );
    let copies = ring_health::format_summary_line(cluster);
    if width(&copies) <= max_width || cluster.failing_partition_count() > 0 {
        let copies = truncate_to_width(&copies, max_width);
        draw_text(buf, rest, rest.x, rest.y + 1, &copies, Style::new());
        rest = area_below(rest, 1);
    }
    rest = area_below(rest, 1);
    let now = cluster.connected_node_time(app.displayed_time());
    if let Some(text) = moves::format_operations_summary(cluster, now, max_width) {
        draw_text(buf, rest, rest.x, rest.y, &text, theme.note_style());
        rest = area_below(rest, 1);
    }
    draw_unhealthy_nodes(app, cluster, theme, rest, buf);
    if app.is_stale() {
        dim_area(old, buf);
    }
}

/// Draws a short health summary, followed by request rates.
pub(crate) fn draw_tiny(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let (level, glance) = health_summary::format_short_summary(app, usize::from(area.width));
    draw_text(buf, area, area.x, area.y, &glance, theme.severity_style(level).patch(theme.bold()));
    let Some(cluster) = app.cluster() else { return };
    let rates = cluster.total_rates().0;
    let lines = [
        format!("get  {:>8}", format_rate_per_s(rates.map(|rates| rates.gets))),
        format!("put  {:>8}", format_rate_per_s(rates.map(|rates| rates.puts))),
        format!("fail {:>8}", format_rate_per_s(rates.map(|rates| rates.failures))),
        format!("up {}/{}", cluster.up_count(), cluster.node_count()),
    ];
    let mut rest = area_below(area, 1);
    for line in lines.iter().filter(|line| width(line) <= usize::from(area.width)) {
        draw_text(buf, rest, rest.x, rest.y, line, Style::new());
        rest = area_below(rest, 1);
    }
    draw_unhealthy_nodes(app, cluster, theme, rest, buf);
    if app.is_stale() {
        dim_area(area_below(area, 1), buf);
    }
}

fn draw_unhealthy_nodes(
    app: &App,
    cluster: &Cluster,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let now = cluster.connected_node_time(app.displayed_time());
    let selected = app.selected.as_ref();
    let listed: Vec<&Node> = app
        .visible_nodes()
        .into_iter()
        .filter(|node| node.severity() > Severity::Ok || selected == Some(&node.uid))
        .collect();
    if listed.is_empty() && (!cluster.view.sparse || cluster.up_count() == cluster.node_count()) {
        let text =
            format!("{} all {} nodes up", severity_symbol(Severity::Ok), cluster.node_count());
        if width(&text) <= usize::from(area.width) && !cluster.nodes.is_empty() {
            draw_text(buf, area, area.x, area.y, &text, Style::new());
        }
    }
    let chosen = listed.iter().position(|node| selected == Some(&node.uid));
    let from = chosen.map_or(0, |row| (row + 1).saturating_sub(usize::from(area.height)));
    for (y, node) in (area.y..area.bottom()).zip(&listed[from..]) {
        draw_unhealthy_node(
            node,
            now,
            selected == Some(&node.uid),
            theme,
            Rect { y, height: 1, ..area },
            buf,
        );
    }
}

fn draw_unhealthy_node(
    node: &Node,
    now: u64,
    selected: bool,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let (state, _) = format_state_cell(node, now);
    let (mark, state) = state.split_once(' ').unwrap_or(("", &state));
    let level = node.severity();
    let mark = if level == Severity::Ok { mark } else { severity_symbol(level) };
    let text =
        format!(" {mark} {} {state}{}  {}", node.view.name, format_warnings(node), node.view.why);
    draw_text(
        buf,
        area,
        area.x,
        area.y,
        &truncate_to_width(text.trim_end(), usize::from(area.width)),
        theme.severity_style(level),
    );
    if selected {
        draw_text(buf, area, area.x, area.y, ">", Style::new());
        let line = area.intersection(buf.area);
        buf.set_style(line, theme.reversed());
    }
}

/// Formats a node's warnings about its share of the data and its disk usage. Returns an empty
/// string if there are none.
fn format_warnings(node: &Node) -> String {
    let mut text = String::new();
    if let (Some(by), true) = (node.share_deviation(), node.share_severity() > Severity::Ok) {
        text += &format!(", share {}", format_deviation(by));
    }
    if let (Some(used), true) = (node.disk_percent(), node.disk_severity() > Severity::Ok) {
        text += &format!(", disk {used}%");
    }
    text
}
