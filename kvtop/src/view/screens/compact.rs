//! Compact layouts for terminals that are too small for bordered panes. They show the health
//! summary, unhealthy nodes and request rates.

use super::moves;
use crate::app::App;
use crate::state::{Cluster, Node, Severity};
use crate::view::canvas::Canvas;
use crate::view::number::{deviation, rate_per_s};
use crate::view::text::{below, fade, put, shorten, width};
use crate::view::theme::{Theme, symbol};
use crate::view::widgets::cells::state;
use crate::view::widgets::{header, health_summary, request_rates, ring_health};
use ratatui_core::layout::Rect;
use ratatui_core::style::Style;

/// Draws the header, the health summary, request rates and the unhealthy nodes.
pub(crate) fn draw_brief(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    header::render(app, theme, area, buf);
    let room = usize::from(area.width);
    let mut rest = below(area, 1);
    let summary = health_summary::lines(app, theme, room, [2, 3, 2]);
    rest = below(rest, health_summary::draw(&summary, rest, buf));
    let Some(cluster) = app.cluster() else { return };
    let old = rest;
    put(buf, rest, rest.x, rest.y, &request_rates::summary_line(app, cluster, room), Style::new());
    let copies = ring_health::summary_line(cluster);
    if width(&copies) <= room {
        put(buf, rest, rest.x, rest.y + 1, &copies, Style::new());
        rest = below(rest, 1);
    }
    rest = below(rest, 1);
    let now = cluster.connected_node_time(app.displayed_time());
    if let Some(text) = moves::summary(cluster, now, room) {
        put(buf, rest, rest.x, rest.y, &text, theme.note());
        rest = below(rest, 1);
    }
    draw_problems(app, cluster, theme, rest, buf);
    if app.is_stale() {
        fade(old, buf);
    }
}

/// Draws a short health summary, followed by request rates.
pub(crate) fn draw_tiny(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let (level, glance) = health_summary::short_summary(app, usize::from(area.width));
    put(buf, area, area.x, area.y, &glance, theme.severity_style(level).patch(theme.bold()));
    let Some(cluster) = app.cluster() else { return };
    let rates = cluster.total_rates().0;
    let lines = [
        format!("get  {:>8}", rate_per_s(rates.map(|rates| rates.gets))),
        format!("put  {:>8}", rate_per_s(rates.map(|rates| rates.puts))),
        format!("fail {:>8}", rate_per_s(rates.map(|rates| rates.failures))),
        format!("up {}/{}", cluster.up_count(), cluster.nodes.len()),
    ];
    let mut rest = below(area, 1);
    for line in lines.iter().filter(|line| width(line) <= usize::from(area.width)) {
        put(buf, rest, rest.x, rest.y, line, Style::new());
        rest = below(rest, 1);
    }
    draw_problems(app, cluster, theme, rest, buf);
    if app.is_stale() {
        fade(below(area, 1), buf);
    }
}

fn draw_problems(app: &App, cluster: &Cluster, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let now = cluster.connected_node_time(app.displayed_time());
    let selected = app.selected.as_ref();
    let listed: Vec<&Node> = app
        .nodes()
        .into_iter()
        .filter(|node| node.severity() > Severity::Ok || selected == Some(&node.uid))
        .collect();
    if listed.is_empty() {
        let text = format!("{} all {} nodes up", symbol(Severity::Ok), cluster.nodes.len());
        if width(&text) <= usize::from(area.width) && !cluster.nodes.is_empty() {
            put(buf, area, area.x, area.y, &text, Style::new());
        }
    }
    let chosen = listed.iter().position(|node| selected == Some(&node.uid));
    let from = chosen.map_or(0, |row| (row + 1).saturating_sub(usize::from(area.height)));
    for (y, node) in (area.y..area.bottom()).zip(&listed[from..]) {
        draw_problem(
            node,
            now,
            selected == Some(&node.uid),
            theme,
            Rect { y, height: 1, ..area },
            buf,
        );
    }
}

fn draw_problem(
    node: &Node,
    now: u64,
    selected: bool,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let (state, _) = state(node, now);
    let (mark, state) = state.split_once(' ').unwrap_or(("", &state));
    let level = node.severity();
    let mark = if level == Severity::Ok { mark } else { symbol(level) };
    let text =
        format!(" {mark} {} {state}{}  {}", node.view.name, warning_text(node), node.view.why);
    put(
        buf,
        area,
        area.x,
        area.y,
        &shorten(text.trim_end(), usize::from(area.width)),
        theme.severity_style(level),
    );
    if selected {
        put(buf, area, area.x, area.y, ">", Style::new());
        let line = area.intersection(buf.area);
        buf.set_style(line, theme.reversed());
    }
}

/// Formats a node's warnings about its share of the data and its disk usage. Returns an empty
/// string if there are none.
fn warning_text(node: &Node) -> String {
    let mut text = String::new();
    if let (Some(by), true) = (node.deviation(), node.share_severity() > Severity::Ok) {
        text += &format!(", share {}", deviation(by));
    }
    if let (Some(used), true) = (node.disk_percent(), node.disk_severity() > Severity::Ok) {
        text += &format!(", disk {used}%");
    }
    text
}
