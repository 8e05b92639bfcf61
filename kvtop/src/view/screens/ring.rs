//! The ring screen. It shows the placement of one node's replicas next to a table of every node's
//! share of the data. Large clusters use the layout in [`shares`] instead.

use super::holdings::{NAME_MAX, draw_partitions, format_share, node_summary};
use super::share_table::{draw_share_table, draw_share_table_with_colors, is_changing};
use super::shares;
use crate::app::App;
use crate::state::{Node, Ring, Severity};
use crate::view::canvas::Canvas;
use crate::view::number::deviation;
use crate::view::text::{below, put, shorten, width};
use crate::view::theme::{MOVING, SPARKS, Theme, symbol};
use crate::view::widgets::cells::{deviation_cell, state};
use crate::view::widgets::chrome::{
    self, SizeClass, TextLines, dim_if_stale, draw_lines, draw_panes, draw_top,
};
use crate::view::widgets::frame::PaneRow;
use crate::view::widgets::ring_diagram::RingDiagram;
use crate::view::widgets::ring_health;
use crate::view::widgets::table::{self, RenderContext};
use ratatui_core::layout::Rect;
use ratatui_core::style::Style;

/// The largest cluster size, in nodes, for which the ring is drawn. Larger clusters use the
/// [`shares`] layout, because a ring is not informative at that scale.
const NODES_MAX: usize = 24;

/// Number of lines below the ring for its legend.
const LEGEND_HEIGHT: u16 = 1;

/// Minimum and maximum height of the ring. The minimum fits the summary drawn inside it.
const RING_LINES: (u16, u16) = (8, 18);

/// Minimum width and height for the wide layout, which adds table columns and the color diagram.
const WIDE: u16 = 110;
const TALL: u16 = 24;

/// Maximum number of cells in the ring. A finer resolution would not justify the additional width.
const CELLS_MAX: usize = 256;

/// Draws the ring view.
pub(crate) fn render(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let table = |at: &RenderContext<'_>, inside: Rect, buf: &mut Canvas<'_>| {
        draw_share_table(app, at, theme, inside, buf)
    };
    match SizeClass::from_area(area) {
        SizeClass::Tiny => chrome::draw_tiny(app, theme, area, buf, |at| tiny_lines(app, at)),
        SizeClass::Brief => chrome::draw_brief(app, theme, area, true, buf, table),
        SizeClass::Pane => {
            let title = chrome::list_title(app, "Replica share", "most unbalanced first");
            chrome::draw_single_pane(app, theme, area, &title, buf, table);
        }
        SizeClass::Full => {
            let Some((cluster, body)) = draw_top(app, theme, area, true, [1, 0, 0], buf) else {
                return;
            };
            let at = RenderContext::new(app, cluster);
            let (text, level) = summary(&at, usize::from(body.width));
            put(buf, body, body.x, body.y, &text, theme.severity_style(level));
            let rest = below(body, 1);
            match cluster.nodes.len() {
                ..=NODES_MAX => draw_standard(app, &at, theme, rest, buf),
                _ => shares::render(app, &at, theme, rest, buf),
            }
            dim_if_stale(app, body, buf);
        }
    }
}

fn tiny_lines(app: &App, at: &RenderContext<'_>) -> TextLines {
    let line = |node: &Node| {
        let (text, level) = deviation_cell(node, at);
        (format!("{} {}", node.view.name, text.trim()), level)
    };
    app.nodes().into_iter().map(line).collect()
}

fn draw_standard(
    app: &App,
    at: &RenderContext<'_>,
    theme: &Theme,
    body: Rect,
    buf: &mut Canvas<'_>,
) {
    if theme.has_hues() && body.width >= WIDE && body.height >= TALL && at.cluster.ring().is_some()
    {
        return draw_with_diagram(app, at, theme, body, buf);
    }
    let right = match (body.width, is_changing(at)) {
        (WIDE.., _) => 48,
        (_, true) => 23,
        (_, false) => 21,
    };
    let left = body.width.saturating_sub(3 + right);
    let free = body.height.saturating_sub(3);
    let circle = at.cluster.ring().and_then(|ring| {
        CellRing::fit(
            ring.partitions(),
            left.saturating_sub(2),
            free.saturating_sub(LEGEND_HEIGHT + 3),
        )
    });
    let lines = circle.as_ref().map_or(RING_LINES.0, |circle| circle.height) + LEGEND_HEIGHT;
    let table_height = table::preferred_height(app).min(free.saturating_sub(8));
    let upper = lines.max(table_height).min(free);
    let subject = focused_node(app);
    let name = subject.map_or("", |node| node.view.name.as_str());
    let shares = if is_changing(at) { "Share in %" } else { "Replica share" };
    let bands = [
        PaneRow::two(format!("default: replicas on {name}, clockwise from 00"), shares, upper)
            .with_left_width(left),
        PaneRow::one(format!("Partitions on {name}, fewest live replicas first"), free - upper),
    ];
    let inside = draw_panes(app, &bands, true, body, theme, buf);
    draw_share_table(app, at, theme, inside[1], buf);
    let (Some(ring), Some(node)) = (at.cluster.ring(), subject) else {
        return draw_layout_pending(theme, inside[0], buf);
    };
    draw_replica_ring(node, ring, circle, at, theme, inside[0], buf);
    draw_partitions(node, ring, at, theme, inside[2], buf);
}

/// Draws the ring diagram, with the node table and one node's partitions next to it.
fn draw_with_diagram(
    app: &App,
    at: &RenderContext<'_>,
    theme: &Theme,
    body: Rect,
    buf: &mut Canvas<'_>,
) {
    let height = body.height - 2;
    // The diagram is square (a cell is twice as tall as it is wide), with a legend line below it.
    let left = (2 * (height - LEGEND_HEIGHT)).min(body.width / 2 + 6) + 2;
    let title = "Replica placement: 1st replica innermost";
    let shares = chrome::list_title(app, "Nodes", "most unbalanced first");
    let band = PaneRow::two(title, shares, height).with_left_width(left);
    let inside = draw_panes(app, &[band], true, body, theme, buf);
    let (left, right) = (inside[0], inside[1]);
    let table = Rect { height: table::preferred_height(app).min(height / 2 + 2), ..right };
    draw_share_table_with_colors(app, at, theme, table, buf);
    let (Some(ring), Some(node)) = (at.cluster.ring(), focused_node(app)) else { return };
    let rest = below(right, table.height + 1);
    let title = format!("Partitions on {}, fewest live replicas first", node.view.name);
    let room = usize::from(rest.width).saturating_sub(2);
    put(buf, rest, rest.x + 1, rest.y, &shorten(&title, room), theme.bold());
    draw_partitions(node, ring, at, theme, below(rest, 1), buf);
    let room = Rect { height: left.height - LEGEND_HEIGHT, ..left };
    let diagram = RingDiagram::fit(ring, at.cluster, &node.uid, at.local_now, theme, room);
    let Some(diagram) = diagram else {
        let positions =
            ring.slot(&node.uid).map(|slot| ring.replica_positions(slot)).unwrap_or_default();
        return draw_lines(
            &node_summary(node, ring, &positions, at, usize::from(left.width)),
            theme,
            left,
            buf,
        );
    };
    diagram.draw(buf);
    draw_center_summary(node, ring, at, theme, diagram.center_area(), buf);
    let legend = "clockwise from 00 at the top   bright: selected   hatched: down";
    let x = left.x + left.width.saturating_sub(width(legend) as u16) / 2;
    put(buf, left, x, left.y + room.height, legend, theme.dim());
}

/// Draws a short, centered summary of the node inside the diagram.
fn draw_center_summary(
    node: &Node,
    ring: &Ring,
    at: &RenderContext<'_>,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let (state, level) = state(node, at.now);
    let shared = ring.slot(&node.uid).map(|slot| ring.shared_with(slot)).unwrap_or_default();
    let most: Vec<&str> = shared.iter().take(3).map(|(name, _)| *name).collect();
    let share = format_share(node.view.share_ratio, at);
    let text_lines = [
        (node.view.name.clone(), theme.severity_style(level).patch(theme.bold())),
        (state, theme.severity_style(level)),
        (format!("{} replicas, {share}", node.view.copies), Style::new()),
        ("top peers".to_owned(), theme.dim()),
        (most.join(" "), Style::new()),
    ];
    let top = area.y + area.height.saturating_sub(text_lines.len() as u16) / 2;
    for (y, (text, style)) in (top..area.bottom()).zip(text_lines) {
        let text = shorten(&text, usize::from(area.width));
        let x = area.x + (area.width - width(&text) as u16) / 2;
        put(buf, area, x, y, &text, style);
    }
}

/// Returns the node whose replicas are displayed. This is the selected node, or the first node in
/// the list if none is selected.
pub(crate) fn focused_node(app: &App) -> Option<&Node> {
    app.node().or_else(|| app.nodes().into_iter().next())
}

pub(crate) fn draw_layout_pending(theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    put(buf, area, area.x + 1, area.y, "? waiting for the layout", theme.dim());
}

/// Formats a one-line summary of the replica placement. Parts that do not fit are omitted.
fn summary(at: &RenderContext<'_>, room: usize) -> (String, Severity) {
    let mut parts = Vec::new();
    let mut level = Severity::Ok;
    if let Some(ring) = at.cluster.ring() {
        parts.push(format!("{} partitions x {} replicas", ring.partitions(), ring.n));
        let narrow = match ring.under_spread {
            0 => "yes".into(),
            narrow => format!("no, {narrow} do not {}", symbol(Severity::Warn)),
        };
        // Spanning a single zone is trivially true, so it is not shown.
        if ring.required_zones > 1 {
            parts.push(format!("all span {} zones: {narrow}", ring.required_zones));
        }
        level = if ring.under_spread > 0 { Severity::Warn } else { level };
    }
    let leaving = at.cluster.departing_nodes(at.local_now);
    parts.extend(leaving.first().map(|node| {
        let more = match leaving.len() {
            1 => String::new(),
            all => format!(" and {} more", all - 1),
        };
        let (now, name) = (format_share(node.share_now, at), shorten(&node.node, NAME_MAX));
        format!("{MOVING} {name} leaving, at {now}{more}")
    }));
    let known = at.cluster.nodes.iter().filter_map(|node| Some((node.deviation()?, node)));
    let known: Vec<(f64, &Node)> = known.filter(|(by, _)| by.is_finite()).collect();
    let least = known.iter().min_by(|a, b| a.0.total_cmp(&b.0));
    let most = known.iter().max_by(|a, b| a.0.total_cmp(&b.0));
    if let (Some(least), Some(most)) = (least, most) {
        let end = |(by, node): &(f64, &Node)| {
            format!("{} {}", deviation(*by), shorten(&node.view.name, NAME_MAX))
        };
        parts.push(format!("dev {} .. {}", end(least), end(most)));
    }
    if at.cluster.is_ring_outdated() && at.cluster.ring().is_some() {
        parts.insert(1, format!("{} outdated layout", symbol(Severity::Warn)));
    }
    let mut text = String::new();
    for part in parts {
        let longer = if text.is_empty() { part } else { format!("{text}   {part}") };
        if width(&longer) <= room {
            text = longer;
        }
    }
    (text, level)
}

/// Draws the ring as a loop of cells that marks one node's replicas, with a summary of the node
/// inside the loop.
fn draw_replica_ring(
    node: &Node,
    ring: &Ring,
    circle: Option<CellRing>,
    at: &RenderContext<'_>,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let positions =
        ring.slot(&node.uid).map(|slot| ring.replica_positions(slot)).unwrap_or_default();
    let facts = node_summary(node, ring, &positions, at, usize::from(area.width));
    let Some(circle) = circle.filter(|_| !positions.is_empty()) else {
        return draw_lines(&facts, theme, area, buf);
    };
    let each = ring.partitions() / circle.cells;
    // If the node replicates every partition, show only where it is the first replica.
    let holds_all = each > 1 && positions.iter().all(Option::is_some);
    let counts = |order: &usize| !holds_all || *order == 0;
    let positions: Vec<Option<usize>> = positions.into_iter().map(|it| it.filter(counts)).collect();
    for cell in 0..circle.cells {
        let sign = replica_symbol(&positions[cell * each..(cell + 1) * each]);
        let style = if sign == "·" { theme.dim() } else { theme.bold() };
        let (x, y) = circle.position(cell);
        put(buf, area, area.x + 1 + x, area.y + y, sign, style);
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
    let room = usize::from(area.width).saturating_sub(2);
    let y = area.y + circle.height;
    put(buf, area, area.x + 1, y, &shorten(&legend, room), theme.dim());
}

/// Returns the symbol for one ring cell. For a cell with a single partition, this is the node's
/// position in the preference list. For a cell with several partitions, it is a bar whose height
/// shows the fraction that the node replicates.
fn replica_symbol(positions: &[Option<usize>]) -> &'static str {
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
        let room = 2 * usize::from(width) + 2 * usize::from(height.checked_sub(2)?);
        let cells = 1 << room.max(1).ilog2();
        let cells = cells.min(CELLS_MAX).min(partitions);
        // Use the smallest possible height.
        let flat = (cells / 2 + 2).saturating_sub(usize::from(width)) as u16;
        let height = flat.max(RING_LINES.0).min(height);
        let width = (cells / 2 + 2).checked_sub(usize::from(height))? as u16;
        (width >= 2 && height >= RING_LINES.0).then_some(Self { width, height, cells })
    }

    /// Returns the area in which to draw the node summary. It is inside the ring, or next to the
    /// ring if the ring is too narrow.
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

    fn position(&self, cell: usize) -> (u16, u16) {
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
pub(crate) fn strip_title(at: &RenderContext<'_>, area_width: u16, rows: u16) -> String {
    let room = usize::from(area_width).saturating_sub(6);
    ring_health::strip_title(at.cluster, area_width.saturating_sub(2), rows, room)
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
                (0..circle.cells).map(|cell| circle.position(cell)).collect();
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
    fn cell_height_reflects_fraction_of_partitions_held() {
        assert_eq!(replica_symbol(&[Some(2)]), "3");
        assert_eq!(replica_symbol(&[Some(11)]), "+");
        assert_eq!(replica_symbol(&[None, None]), "·");
        assert_eq!(replica_symbol(&[Some(0), None]), "▄");
        assert_eq!(replica_symbol(&[Some(0); 16]), "█");
        let mut one = [None; 64];
        one[9] = Some(1);
        assert_eq!(replica_symbol(&one), "▁");
    }
}
