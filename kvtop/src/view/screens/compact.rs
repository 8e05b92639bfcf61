//! Compact layouts for terminals that are too small for bordered panes. They show request rates and
//! unhealthy nodes.

use super::moves;
use crate::state::{Node, Severity};
use crate::view::context::RenderContext;
use crate::view::number::{format_deviation, format_rate_per_s};
use crate::view::text::{truncate_to_width, width};
use crate::view::theme::severity_symbol;
use crate::view::widgets::cells::format_state_cell;
use crate::view::widgets::{request_rates, ring_health};
use ratatui::buffer::Buffer;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::text::{Line, Span};
use ratatui::widgets::{HighlightSpacing, List, ListState, Paragraph, Widget};

/// Renders request rates, live replicas, running operations and the unhealthy nodes.
pub(crate) fn render_brief(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let (cluster, max_width) = (context.cluster, usize::from(area.width));
    let mut lines =
        vec![Line::raw(request_rates::format_summary_line(context.app, cluster, max_width))];
    let replicas = ring_health::format_summary_line(cluster);
    if width(&replicas) <= max_width || cluster.failing_partition_count() > 0 {
        lines.push(Line::raw(truncate_to_width(&replicas, max_width)));
    }
    let operations = moves::format_operations_summary(cluster, context.now, max_width);
    lines.extend(operations.map(|text| Line::styled(text, context.theme.note_style())));
    render_lines_and_nodes(context, lines, area, buf);
}

/// Renders request rates and the unhealthy nodes.
pub(crate) fn render_tiny(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let cluster = context.cluster;
    let rates = cluster.total_rates().0;
    let lines = [
        format!("get  {:>8}", format_rate_per_s(rates.map(|rates| rates.gets))),
        format!("put  {:>8}", format_rate_per_s(rates.map(|rates| rates.puts))),
        format!("fail {:>8}", format_rate_per_s(rates.map(|rates| rates.failures))),
        format!("up {}/{}", cluster.up_count(), cluster.node_count()),
    ];
    let lines = lines.into_iter().filter(|line| width(line) <= usize::from(area.width));
    render_lines_and_nodes(context, lines.map(Line::raw).collect(), area, buf);
}

/// Renders `lines`, followed by the nodes that are unhealthy or selected.
fn render_lines_and_nodes(
    context: &RenderContext<'_>,
    lines: Vec<Line<'_>>,
    area: Rect,
    buf: &mut Buffer,
) {
    let (app, cluster, theme) = (context.app, context.cluster, context.theme);
    let [summary, area] = Layout::vertical([Length(lines.len() as u16), Fill(1)]).areas(area);
    Paragraph::new(lines).render(summary, buf);

    let is_selected = |node: &Node| app.selected.as_ref() == Some(&node.uid);
    let mut nodes = app.visible_nodes();
    nodes.retain(|node| node.severity() > Severity::Ok || is_selected(node));
    if nodes.is_empty() && (!cluster.view.sparse || cluster.up_count() == cluster.node_count()) {
        let text =
            format!("{} all {} nodes up", severity_symbol(Severity::Ok), cluster.node_count());
        if width(&text) <= usize::from(area.width) && !cluster.nodes.is_empty() {
            Span::raw(text).render(area, buf);
        }
    }

    let max_width = usize::from(area.width).saturating_sub(1);
    let items = nodes.iter().map(|node| {
        let text = truncate_to_width(&describe_node(node, context.now), max_width);
        Span::styled(text, theme.severity_style(node.severity()))
    });
    let list = List::new(items)
        .highlight_symbol(">")
        .highlight_spacing(HighlightSpacing::Always)
        .highlight_style(theme.reversed());
    let selected = nodes.iter().position(|node| is_selected(node));
    ratatui::widgets::StatefulWidget::render(
        list,
        area,
        buf,
        &mut ListState::default().with_selected(selected),
    );
}

fn describe_node(node: &Node, now: u64) -> String {
    let (state, _) = format_state_cell(node, now);
    let (mark, state) = state.split_once(' ').unwrap_or(("", &state));
    let level = node.severity();
    let mark = if level == Severity::Ok { mark } else { severity_symbol(level) };
    let text =
        format!("{mark} {} {state}{}  {}", node.view.name, format_warnings(node), node.view.why);
    text.trim_end().to_owned()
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
