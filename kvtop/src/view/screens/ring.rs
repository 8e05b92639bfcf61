//! The ring screen. It shows the placement of one node's replicas next to a table of every node's
//! share of the data. Large clusters use the layout in [`shares`] instead.

use super::holdings::{NAME_MAX, build_node_summary, draw_partitions, format_share};
use super::share_table::{draw_share_table, draw_share_table_with_colors, is_rebalancing};
use super::shares;
use crate::app::App;
use crate::state::{Node, Ring, Severity};
use crate::view::canvas::Canvas;
use crate::view::number::format_deviation;
use crate::view::text::{area_below, draw_text, truncate_to_width, width};
use crate::view::theme::{MOVING, SPARKS, Theme, severity_symbol};
use crate::view::widgets::cells::{format_deviation_cell, format_state_cell};
use crate::view::widgets::chrome::{
    self, SizeClass, TextLines, dim_if_stale, draw_header_and_health, draw_lines, draw_panes,
};
use crate::view::widgets::frame::PaneRow;
use crate::view::widgets::ring_diagram::{REPLICAS_MAX, RingDiagram};
use crate::view::widgets::ring_health;
use crate::view::widgets::table::{self, RenderContext};
use ratatui_core::layout::Rect;
use ratatui_core::style::Style;

/// The maximum number of nodes for which the ring diagram is drawn. The diagram is not informative
/// for larger clusters, so they use the [`shares`] view instead.
const NODES_MAX: usize = 24;

/// Number of lines below the ring for its legend.
const LEGEND_HEIGHT: u16 = 1;

/// Minimum and maximum height of the ring diagram, in lines. The minimum leaves enough space for
/// the node summary inside the ring.
const RING_LINES: (u16, u16) = (8, 18);

/// Minimum terminal width, in columns, for the wide layout of the ring screen. The wide layout adds
/// table columns and the color diagram.
const WIDE: u16 = 110;
const TALL: u16 = 24;

/// Maximum number of terminal cells in the ring diagram. More cells would make the diagram wider
/// while adding little useful detail.
const CELLS_MAX: usize = 256;

/// Draws the ring view.
pub(crate) fn render(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let table = |context: &RenderContext<'_>, inside: Rect, buf: &mut Canvas<'_>| {
        draw_share_table(app, context, theme, inside, buf)
    };
    match SizeClass::from_area(area) {
        SizeClass::Tiny => {
            chrome::draw_tiny(app, theme, area, buf, |context| build_tiny_lines(app, context))
        }
        SizeClass::Brief => chrome::draw_brief(app, theme, area, true, buf, table),
        SizeClass::Pane => {
            let title = chrome::format_list_title(app, "Replica share", "most unbalanced first");
            chrome::draw_single_pane(app, theme, area, &title, buf, table);
        }
        SizeClass::Full => {
            let Some((cluster, body)) =
                draw_header_and_health(app, theme, area, true, [1, 0, 0], buf)
            else {
                return;
            };
            let context = RenderContext::new(app, cluster);
            let (text, level) = format_placement_summary(app, &context, usize::from(body.width));
            draw_text(buf, body, body.x, body.y, &text, theme.severity_style(level));
            let rest = area_below(body, 1);
            match cluster.nodes.len() {
                ..=NODES_MAX if !cluster.view.sparse => {
                    draw_standard(app, &context, theme, rest, buf)
                }
                _ => shares::render(app, &context, theme, rest, buf),
            }
            dim_if_stale(app, body, buf);
        }
    }
}

fn build_tiny_lines(app: &App, context: &RenderContext<'_>) -> TextLines {
    let line = |node: &Node| {
        let (text, level) = format_deviation_cell(node, context);
        (format!("{} {}", node.view.name, text.trim()), level)
    };
    app.visible_nodes().into_iter().map(line).collect()
}

fn draw_standard(
    app: &App,
    context: &RenderContext<'_>,
    theme: &Theme,
    body: Rect,
    buf: &mut Canvas<'_>,
) {
    let subject = focused_node(app);
    let displayed = app.displayed_ring(subject);
    if theme.can_color_nodes()
        && body.width >= WIDE
        && body.height >= TALL
        && let Some(((keyspace, ring), node)) = displayed.zip(subject)
    {
        // The replicas of all regions together would need too many circles.
        let (circles, region) = ring.restrict_to_region(&node.view.region);
        if circles.n <= REPLICAS_MAX {
            let place = if circles.n < ring.n { format!(" in {region}") } else { String::new() };
            let title = format!("Replica placement of {keyspace}{place}: 1st replica innermost");
            let content = DiagramContent { title, node, keyspace, ring, circles: &circles };
            return draw_with_diagram(app, content, context, theme, body, buf);
        }
    }
    let right = match (body.width, is_rebalancing(context)) {
        (WIDE.., _) => 48,
        (_, true) => 23,
        (_, false) => 21,
    };
    let left = body.width.saturating_sub(3 + right);
    let free = body.height.saturating_sub(3);
    let circle = displayed.and_then(|(_, ring)| {
        CellRing::fit(
            ring.partition_count(),
            left.saturating_sub(2),
            free.saturating_sub(LEGEND_HEIGHT + 3),
        )
    });
    let lines = circle.as_ref().map_or(RING_LINES.0, |circle| circle.height) + LEGEND_HEIGHT;
    let table_height = table::preferred_height(app).min(free.saturating_sub(8));
    let upper = lines.max(table_height).min(free);
    let name = subject.map_or("", |node| node.view.name.as_str());
    let shares = if is_rebalancing(context) { "Share in %" } else { "Replica share" };
    let bands = [
        PaneRow::pair(
            format!(
                "{}: replicas on {name}, clockwise from 00",
                displayed.map_or("default", |(keyspace, _)| keyspace)
            ),
            shares,
            upper,
        )
        .with_left_width(left),
        PaneRow::single(format!("Partitions on {name}, fewest live replicas first"), free - upper),
    ];
    let inside = draw_panes(app, &bands, true, body, theme, buf);
    draw_share_table(app, context, theme, inside[1], buf);
    let (Some((keyspace, ring)), Some(node)) = (displayed, subject) else {
        draw_layout_pending(theme, inside[0], buf);
        return draw_layout_pending(theme, inside[2], buf);
    };
    draw_replica_ring(node, ring, circle, context, theme, inside[0], buf);
    draw_partitions(node, keyspace, ring, context, theme, inside[2], buf);
}

struct DiagramContent<'a> {
    title: String,
    node: &'a Node,
    keyspace: &'a str,
    ring: &'a Ring,
    /// The part of `ring` that is drawn as circles.
    circles: &'a Ring,
}

/// Draws the ring diagram, with the node table and one node's partitions next to it.
fn draw_with_diagram(
    app: &App,
    DiagramContent { title, node, keyspace, ring, circles }: DiagramContent<'_>,
    context: &RenderContext<'_>,
    theme: &Theme,
    body: Rect,
    buf: &mut Canvas<'_>,
) {
    let height = body.height - 2;
    // The diagram is square (a cell is twice as tall as it is wide), with a legend line below it.
    let left = (2 * (height - LEGEND_HEIGHT)).min(body.width / 2 + 6) + 2;
    let shares = chrome::format_list_title(app, "Nodes", "most unbalanced first");
    let band = PaneRow::pair(title, shares, height).with_left_width(left);
    let inside = draw_panes(app, &[band], true, body, theme, buf);
    let (left, right) = (inside[0], inside[1]);
    let table = Rect { height: table::preferred_height(app).min(height / 2 + 2), ..right };
    draw_share_table_with_colors(app, context, theme, table, buf);
    let rest = area_below(right, table.height + 1);
    let title = format!("Partitions on {}, fewest live replicas first", node.view.name);
    let available = usize::from(rest.width).saturating_sub(2);
    draw_text(buf, rest, rest.x + 1, rest.y, &truncate_to_width(&title, available), theme.bold());
    draw_partitions(node, keyspace, ring, context, theme, area_below(rest, 1), buf);
    let available = Rect { height: left.height - LEGEND_HEIGHT, ..left };
    let diagram =
        RingDiagram::fit(circles, context.cluster, &node.uid, context.local_now, theme, available);
    let Some(diagram) = diagram else {
        let positions =
            ring.find_slot(&node.uid).map(|slot| ring.replica_positions(slot)).unwrap_or_default();
        return draw_lines(
            &build_node_summary(node, ring, &positions, context, usize::from(left.width)),
            theme,
            left,
            buf,
        );
    };
    diagram.draw(buf);
    draw_center_summary(node, ring, context, theme, diagram.center_area(), buf);
    let legend = "clockwise from 00 at the top   bright: selected   hatched: down";
    let is_clipped = width(legend) > usize::from(left.width);
    let legend = if is_clipped { "bright: selected   hatched: down" } else { legend };
    let x = left.x + left.width.saturating_sub(width(legend) as u16) / 2;
    draw_text(buf, left, x, left.y + available.height, legend, theme.dim());
}

/// Draws a short summary of the focused node in the center of the ring diagram.
fn draw_center_summary(
    node: &Node,
    ring: &Ring,
    context: &RenderContext<'_>,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let (state, level) = format_state_cell(node, context.now);
    let shared = ring
        .find_slot(&node.uid)
        .map(|slot| ring.shared_partition_counts(slot))
        .unwrap_or_default();
    let most: Vec<&str> = shared.iter().take(3).map(|(name, _)| *name).collect();
    let share = format_share(node.ownership().share_ratio, context);
    let scope = if context.cluster.view.keyspaces.len() > 1 { "all keyspaces" } else { "" };
    let text_lines = [
        (node.view.name.clone(), theme.severity_style(level).patch(theme.bold())),
        (state, theme.severity_style(level)),
        (scope.to_owned(), theme.dim()),
        (format!("{} replicas, {share}", node.ownership().copies), Style::new()),
        (if most.is_empty() { "" } else { "top peers" }.to_owned(), theme.dim()),
        (most.join(" "), Style::new()),
    ];
    let text_lines = Vec::from_iter(text_lines.into_iter().filter(|(text, _)| !text.is_empty()));
    let top = area.y + area.height.saturating_sub(text_lines.len() as u16) / 2;
    for (y, (text, style)) in (top..area.bottom()).zip(text_lines) {
        let text = truncate_to_width(&text, usize::from(area.width));
        let x = area.x + (area.width - width(&text) as u16) / 2;
        draw_text(buf, area, x, y, &text, style);
    }
}

/// Returns the node whose replicas are displayed. This is the selected node, or the first node in
/// the list if none is selected.
pub(crate) fn focused_node(app: &App) -> Option<&Node> {
    app.selected_node().or_else(|| app.visible_nodes().into_iter().next())
}

pub(crate) fn draw_layout_pending(theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    draw_text(buf, area, area.x + 1, area.y, "? waiting for the layout", theme.dim());
}

/// Formats a one-line summary of the replica placement. Parts that do not fit are omitted.
fn format_placement_summary(
    app: &App,
    context: &RenderContext<'_>,
    available: usize,
) -> (String, Severity) {
    let mut parts = Vec::new();
    let mut level = Severity::Ok;
    if let Some((keyspace, ring)) = app.displayed_ring(focused_node(app)) {
        let has_choice = context.cluster.view.keyspaces.len() > 1;
        let choice = if has_choice { format!("← {keyspace} →   ") } else { String::new() };
        parts.push(format!("{choice}{} partitions x {} replicas", ring.partition_count(), ring.n));
        let narrow = match ring.under_spread {
            0 => "yes".into(),
            narrow => format!("no, {narrow} do not {}", severity_symbol(Severity::Warn)),
        };
        // Spanning a single zone is trivially true, so it is not shown.
        if ring.required_zones > 1 {
            parts.push(format!("all span {} zones: {narrow}", ring.required_zones));
        }
        level = if ring.under_spread > 0 { Severity::Warn } else { level };
    }
    let leaving = context.cluster.departing_nodes(context.local_now);
    parts.extend(leaving.first().map(|node| {
        let more = match leaving.len() {
            1 => String::new(),
            all => format!(" and {} more", all - 1),
        };
        let (now, name) =
            (format_share(node.share_now, context), truncate_to_width(&node.node, NAME_MAX));
        format!("{MOVING} {name} leaving, at {now}{more}")
    }));
    let known =
        context.cluster.nodes.iter().filter_map(|node| Some((node.share_deviation()?, node)));
    let known: Vec<(f64, &Node)> = known.filter(|(by, _)| by.is_finite()).collect();
    let least = known.iter().min_by(|a, b| a.0.total_cmp(&b.0));
    let most = known.iter().max_by(|a, b| a.0.total_cmp(&b.0));
    if let (Some(least), Some(most)) = (least, most) {
        let end = |(by, node): &(f64, &Node)| {
            format!("{} {}", format_deviation(*by), truncate_to_width(&node.view.name, NAME_MAX))
        };
        parts.push(format!("dev {} .. {}", end(least), end(most)));
    }
    if context.cluster.is_ring_outdated() && context.cluster.ring().is_some() {
        parts.insert(1, format!("{} outdated layout", severity_symbol(Severity::Warn)));
    }
    let mut text = String::new();
    for part in parts {
        let longer = if text.is_empty() { part } else { format!("{text}   {part}") };
        if width(&longer) <= available {
            text = longer;
        }
    }
    (text, level)
}

/// Draws the ring as a loop of terminal cells, marking the partitions that one node replicates. A
/// summary of that node is drawn inside the loop.
fn draw_replica_ring(
    node: &Node,
    ring: &Ring,
    circle: Option<CellRing>,
    context: &RenderContext<'_>,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let positions =
        ring.find_slot(&node.uid).map(|slot| ring.replica_positions(slot)).unwrap_or_default();
    let facts = build_node_summary(node, ring, &positions, context, usize::from(area.width));
    let Some(circle) = circle.filter(|_| !positions.is_empty()) else {
        return draw_lines(&facts, theme, area, buf);
    };
    let each = ring.partition_count() / circle.cells;
    // If the node replicates every partition, show only where it is the first replica.
    let holds_all = each > 1 && positions.iter().all(Option::is_some);
    let counts = |order: &usize| !holds_all || *order == 0;
    let positions: Vec<Option<usize>> = positions.into_iter().map(|it| it.filter(counts)).collect();
    for cell in 0..circle.cells {
        let sign = select_replica_symbol(&positions[cell * each..(cell + 1) * each]);
        let style = if sign == "·" { theme.dim() } else { theme.bold() };
        let (x, y) = circle.cell_position(cell);
        draw_text(buf, area, area.x + 1 + x, area.y + y, sign, style);
    }
    let within = circle.summary_area(area);
    draw_lines(&facts, theme, within.intersection(area), buf);
    let legend = match each {
        1 => "1 2 3 = 1st 2nd 3rd replica   · = no replica".to_owned(),
        each if holds_all => {
            format!("cell = {each} partitions   1st replica of: · none .. █ all")
        }
        each => format!("cell = {each} partitions   replica of: · none .. █ all"),
    };
    let available = usize::from(area.width).saturating_sub(2);
    let y = area.y + circle.height;
    draw_text(buf, area, area.x + 1, y, &truncate_to_width(&legend, available), theme.dim());
}

/// Returns the symbol for one cell of the ring diagram. If the cell covers a single partition, the
/// symbol is the node's position in the preference list. If it covers several, the symbol is a bar
/// whose height shows the fraction of those partitions that the node replicates.
fn select_replica_symbol(positions: &[Option<usize>]) -> &'static str {
    const DIGITS: [&str; 9] = ["1", "2", "3", "4", "5", "6", "7", "8", "9"];
    let held = positions.iter().flatten().count();
    match (positions, held) {
        (_, 0) => "·",
        ([Some(order)], _) => DIGITS.get(*order).unwrap_or(&"+"),
        _ => SPARKS[(held * SPARKS.len()).div_ceil(positions.len()) - 1],
    }
}

/// A rectangular loop of terminal cells that represents the ring. Cells are numbered clockwise from
/// the top left.
#[derive(Debug)]
struct CellRing {
    width: u16,
    height: u16,
    cells: usize,
}

impl CellRing {
    /// Creates the largest ring that fits in the given size, or returns `None` if the area is too
    /// small. The number of cells is a power of two, so that every cell covers the same number of
    /// partitions.
    fn fit(partitions: usize, width: u16, height: u16) -> Option<Self> {
        let height = height.min(RING_LINES.1);
        let available = 2 * usize::from(width) + 2 * usize::from(height.checked_sub(2)?);
        let cells = 1 << available.max(1).ilog2();
        let cells = cells.min(CELLS_MAX).min(partitions);
        // Use the smallest possible height.
        let flat = (cells / 2 + 2).saturating_sub(usize::from(width)) as u16;
        let height = flat.max(RING_LINES.0).min(height);
        let width = (cells / 2 + 2).checked_sub(usize::from(height))? as u16;
        (width >= 2 && height >= RING_LINES.0).then_some(Self { width, height, cells })
    }

    /// Returns the area in which to draw the node summary. The area is inside the ring diagram, or
    /// beside it if the diagram is too narrow.
    fn summary_area(&self, area: Rect) -> Rect {
        let beside = area.width.saturating_sub(self.width + 2);
        match self.width >= beside {
            true => Rect {
                x: area.x + 4,
                y: area.y + 2,
                width: self.width.saturating_sub(6),
                height: self.height.saturating_sub(3),
            },
            false => Rect { x: area.x + self.width + 2, width: beside, ..area },
        }
    }

    fn cell_position(&self, cell: usize) -> (u16, u16) {
        let (right, bottom) = (self.width - 1, self.height - 1);
        let cell = cell as u16;
        match cell {
            cell if cell <= right => (cell, 0),
            cell if cell <= right + bottom => (right, cell - right),
            cell if cell <= 2 * right + bottom => (2 * right + bottom - cell, bottom),
            cell => (0, 2 * (right + bottom) - cell),
        }
    }
}

/// Formats the title of the strip that shows each partition's live replica count.
pub(crate) fn format_strip_title(
    context: &RenderContext<'_>,
    area_width: u16,
    rows: u16,
) -> String {
    let available = usize::from(area_width).saturating_sub(6);
    ring_health::format_strip_title(context.cluster, area_width.saturating_sub(2), rows, available)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn ring_is_closed_and_cells_do_not_overlap() {
        for (partitions, width, height) in
            [(128, 56, 12), (256, 73, 18), (8192, 53, 13), (64, 30, 9)]
        {
            let circle = CellRing::fit(partitions, width, height).unwrap();
            assert!(circle.width <= width && circle.height <= height, "{circle:?}");
            let places: Vec<(u16, u16)> =
                (0..circle.cells).map(|cell| circle.cell_position(cell)).collect();
            assert_eq!(places.iter().collect::<BTreeSet<_>>().len(), circle.cells, "{circle:?}");
            let apart = |((ax, ay), (bx, by)): (&(u16, u16), &(u16, u16))| {
                ax.abs_diff(*bx) + ay.abs_diff(*by)
            };
            let next = places.iter().cycle().skip(1);
            assert!(places.iter().zip(next).all(|two| apart(two) == 1), "{circle:?}");
        }
        assert!(CellRing::fit(128, 56, 3).is_none() && CellRing::fit(4, 56, 12).is_none());
    }

    #[test]
    fn bar_height_reflects_fraction_of_partitions_replicated() {
        assert_eq!(select_replica_symbol(&[Some(2)]), "3");
        assert_eq!(select_replica_symbol(&[Some(11)]), "+");
        assert_eq!(select_replica_symbol(&[None, None]), "·");
        assert_eq!(select_replica_symbol(&[Some(0), None]), "▄");
        assert_eq!(select_replica_symbol(&[Some(0); 16]), "█");
        let mut one = [None; 64];
        one[9] = Some(1);
        assert_eq!(select_replica_symbol(&one), "▁");
    }
}
