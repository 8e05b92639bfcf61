//! The variant of the ring screen for large clusters. It shows a grid with one symbol per node, a
//! histogram of the nodes' deviations from their fair share of the data, and a table of outliers.

use super::holdings::{build_node_summary, draw_partitions};
use super::ring::{draw_layout_pending, focused_node, format_strip_title};
use super::share_table::{draw_share_table, select_status_symbol};
use crate::app::App;
use crate::state::{Node, Severity};
use crate::view::canvas::Canvas;
use crate::view::number::format_percentage;
use crate::view::text::{area_below, draw_text, truncate_to_width, width};
use crate::view::theme::{MOVING, SPARKS, Theme, severity_symbol};
use crate::view::widgets::chrome::{draw_lines, draw_panes};
use crate::view::widgets::frame::PaneRow;
use crate::view::widgets::ring_health;
use crate::view::widgets::table::RenderContext;
use proto::v1::NodeState;
use ratatui_core::layout::Rect;
use ratatui_core::style::Style;
use std::collections::BTreeMap;

/// The bucket boundaries of the data balance histogram, as relative deviations from a node's fair
/// share.
const BUCKET_EDGES: [f64; 6] = [-0.09, -0.06, -0.03, 0.03, 0.06, 0.09];
const LABELS: [&str; 7] = ["< -9%", "-9..-6", "-6..-3", "-3..+3", "+3..+6", "+6..+9", "> +9%"];

/// Height of the histogram, in lines.
const HISTOGRAM_HEIGHT: u16 = LABELS.len() as u16;

/// The tolerance within which a node counts as balanced, as a relative deviation from its fair
/// share. Balanced nodes are drawn as dots so that outliers stand out.
const FAIR_TOLERANCE: f64 = 0.025;

/// The scale of the bars in the node grid. Each level of bar height represents this much deviation
/// from the node's fair share.
const STEP: f64 = 0.05;

/// Number of symbols in each space-separated group in the node grid.
const GROUP_SIZE: usize = 10;

/// Draws the large-cluster ring view below the summary line.
pub(crate) fn render(
    app: &App,
    context: &RenderContext<'_>,
    theme: &Theme,
    body: Rect,
    buf: &mut Canvas<'_>,
) {
    let tall = body.height >= 28;
    let inner = body.width.saturating_sub(2);
    let strip = if tall { ring_health::strip_height(context.cluster, inner).min(8) } else { 0 };
    let free = body.height.saturating_sub(if tall { 5 } else { 4 } + strip);
    let grid = NodeGrid::fit(context, usize::from(inner), if tall { 9 } else { 4 });
    let rows = (grid.row_count() as u16).min(free.saturating_sub(HISTOGRAM_HEIGHT + 2));
    let list =
        if tall { HISTOGRAM_HEIGHT + 2 } else { HISTOGRAM_HEIGHT }.min(free.saturating_sub(rows));
    let subject = focused_node(app);
    let name = subject.map_or("", |node| node.view.name.as_str());
    let keyspace = app.displayed_ring(subject).filter(|_| context.cluster.view.keyspaces.len() > 1);
    let keyspace = keyspace.map_or_else(String::new, |(keyspace, _)| format!(" of {keyspace}"));
    let held = format!("Partitions{keyspace} on {name}, fewest live replicas first");
    let mut bands = vec![
        PaneRow::single(grid.format_title(usize::from(inner).saturating_sub(4)), rows),
        PaneRow::pair("Nodes by deviation from fair", "Down and most unbalanced nodes", list),
    ];
    if strip > 0 {
        bands.push(PaneRow::single(format_strip_title(context, body.width, strip), strip));
    }
    bands.push(PaneRow::single(held, free.saturating_sub(rows + list)));
    let inside = draw_panes(app, &bands, true, body, theme, buf);
    grid.draw(app, context, theme, inside[0], buf);
    draw_histogram(context, theme, inside[1], buf);
    draw_share_table(app, context, theme, inside[2], buf);
    let last = inside[inside.len() - 1];
    if strip > 0 {
        ring_health::draw_strip(context.cluster, theme, inside[3], buf);
    }
    let (Some((keyspace, ring)), Some(node)) = (app.displayed_ring(subject), subject) else {
        return draw_layout_pending(theme, last, buf);
    };
    let positions =
        ring.find_slot(&node.uid).map(|slot| ring.replica_positions(slot)).unwrap_or_default();
    let facts = build_node_summary(node, ring, &positions, context, usize::from(last.width));
    // Space is tight here, so the partition list has priority over the node summary.
    let summary_lines = usize::from(last.height.saturating_sub(4)).clamp(1, facts.len());
    draw_lines(&facts[..summary_lines], theme, last, buf);
    draw_partitions(
        node,
        keyspace,
        ring,
        context,
        theme,
        area_below(last, summary_lines as u16),
        buf,
    );
}

/// A grid with one symbol per node or group of nodes. Each zone starts on a new line.
struct NodeGrid<'a> {
    zones: BTreeMap<String, Vec<&'a Node>>,
    /// Number of nodes per symbol.
    nodes_per_cell: usize,
    /// Number of symbols per line.
    per_line: usize,
    /// Width of the zone labels.
    label: usize,
}

impl<'a> NodeGrid<'a> {
    /// Builds a node grid that fits in `lines` lines, using as few nodes per cell as possible.
    fn fit(context: &RenderContext<'a>, max_width: usize, lines: usize) -> Self {
        let mut zones: BTreeMap<String, Vec<&Node>> = BTreeMap::new();
        let view = &context.cluster.view;
        let by_region = view.regions.len() > 1 && view.zones.len() > lines;
        for node in &context.cluster.nodes {
            let (region, zone) = (&node.view.region, if by_region { "*" } else { &node.view.zone });
            zones.entry(proto::region::format_zone(region, zone)).or_default().push(node);
        }
        let mut grid = Self { zones, nodes_per_cell: 1, per_line: GROUP_SIZE, label: 0 };
        let labels =
            grid.zones.iter().map(|(zone, nodes)| width(&Self::format_zone_label(zone, nodes)));
        grid.label = labels.max().unwrap_or(0) + 2;
        grid.per_line =
            ((max_width.saturating_sub(grid.label + 2) + 1) / (GROUP_SIZE + 1)).max(1) * GROUP_SIZE;
        while grid.row_count() > lines.max(grid.zones.len()) {
            grid.nodes_per_cell += 1;
        }
        grid
    }

    fn row_count(&self) -> usize {
        let lines =
            |nodes: &Vec<&Node>| nodes.len().div_ceil(self.nodes_per_cell).div_ceil(self.per_line);
        self.zones.values().map(lines).sum()
    }

    fn format_zone_label(zone: &str, nodes: &[&Node]) -> String {
        let share: f64 = nodes.iter().map(|node| node.ownership().share_ratio).sum();
        let up = nodes.iter().filter(|node| node.state() == NodeState::Up).count();
        format!(
            "{} {:>5} {up}/{} up",
            truncate_to_width(zone, 24),
            format_percentage(share),
            nodes.len()
        )
    }

    fn format_title(&self, max_width: usize) -> String {
        let description = match self.nodes_per_cell {
            1 => "Nodes by zone".to_owned(),
            each => format!("Nodes by zone, cell = worst of {each}"),
        };
        let full = format!("{description}   · fair  ▁ -15%  █ +20%  ✖ down  » receiving");
        if width(&full) <= max_width { full } else { description }
    }

    fn draw(
        &self,
        app: &App,
        context: &RenderContext<'_>,
        theme: &Theme,
        area: Rect,
        buf: &mut Canvas<'_>,
    ) {
        let mut y = area.y;
        let fits = self.row_count() <= usize::from(area.height);
        for (at_zone, (zone, nodes)) in self.zones.iter().enumerate() {
            if !fits && y + 1 >= area.bottom() {
                let text = format!("… {} more zones", self.zones.len() - at_zone);
                draw_text(buf, area, area.x + 1, y, &text, theme.dim());
                return;
            }
            draw_text(
                buf,
                area,
                area.x + 1,
                y,
                &Self::format_zone_label(zone, nodes),
                Style::new(),
            );
            let cells: Vec<&[&Node]> = nodes.chunks(self.nodes_per_cell).collect();
            for line in cells.chunks(self.per_line) {
                let start = area.x + 1 + self.label as u16;
                for (place, cell) in line.iter().enumerate() {
                    let x = start + (place + place / GROUP_SIZE) as u16;
                    let (sign, style) = select_cell_symbol(app, cell, context, theme);
                    draw_text(buf, area, x, y, sign, style);
                }
                y += 1;
            }
        }
    }
}

/// Returns the symbol and style for the grid cell that represents `nodes`. The least healthy node
/// determines the symbol. The cell uses reverse video if it contains the selected node.
fn select_cell_symbol(
    app: &App,
    nodes: &[&Node],
    context: &RenderContext<'_>,
    theme: &Theme,
) -> (&'static str, Style) {
    let Some(worst) = nodes.iter().max_by_key(|node| node.imbalance_rank()) else {
        return (" ", Style::new());
    };
    let (special, level) = select_status_symbol(worst, context, Severity::Ok);
    let level = level.max(worst.share_severity());
    // Almost every node sends data to a joining node, so only receivers are marked.
    let is_receiving = |node: &&Node| {
        let change = context.cluster.share_change(&node.view.name, context.local_now);
        node.is_joining_or_leaving() || change.is_some_and(|change| change.waiting > 0)
    };
    let sign = match special {
        " " | MOVING if nodes.iter().any(is_receiving) => MOVING,
        " " | MOVING => select_deviation_symbol(worst),
        special => special,
    };
    let style = if sign == "·" { theme.dim() } else { theme.severity_style(level) };
    let selected = nodes.iter().any(|node| app.selected.as_ref() == Some(&node.uid));
    (sign, if selected { style.patch(theme.reversed()) } else { style })
}

fn select_deviation_symbol(node: &Node) -> &'static str {
    match node.share_deviation() {
        None => severity_symbol(Severity::Unknown),
        Some(by) if by.abs() < FAIR_TOLERANCE => "·",
        // The lowest bar is three steps below the fair share.
        Some(by) => SPARKS[((by / STEP).round() + 3.0).clamp(0.0, 7.0) as usize],
    }
}

fn draw_histogram(context: &RenderContext<'_>, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let mut count = [0; LABELS.len()];
    for by in context.cluster.nodes.iter().filter_map(Node::share_deviation) {
        count[BUCKET_EDGES.iter().filter(|edge| by >= **edge).count()] += 1;
    }
    let most = count.iter().copied().max().unwrap_or(0).max(1);
    let digits = most.to_string().len();
    let max_width = usize::from(area.width).saturating_sub(10 + digits + 1);
    for (y, (label, count)) in (area.y..area.bottom()).zip(LABELS.iter().zip(count)) {
        let bar = (count * max_width).div_ceil(most).min(max_width);
        draw_text(buf, area, area.x + 1, y, label, theme.dim());
        let x = draw_text(buf, area, area.x + 9, y, &"█".repeat(bar), Style::new());
        let gap = if bar > 0 { 1 } else { 0 };
        draw_text(buf, area, x.max(area.x + 9) + gap, y, &count.to_string(), Style::new());
    }
}
