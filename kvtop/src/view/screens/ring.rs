//! The ring screen: one node's replicas next to the shares of all nodes. Large clusters use
//! [`shares`].

use super::holdings::{NAME_MAX, facts, partitions, share_of};
use super::share_table::{is_changing, nodes, nodes_in_colour};
use super::shares;
use crate::app::App;
use crate::state::{Level, Node, Ring};
use crate::view::canvas::Canvas;
use crate::view::number::deviation;
use crate::view::text::{below, put, shorten, width};
use crate::view::theme::{MOVING, SPARKS, Theme, sign};
use crate::view::widgets::cells::{dev, state};
use crate::view::widgets::chrome::{self, Room, Said, boxes, lines, outdated, top};
use crate::view::widgets::frame::Band;
use crate::view::widgets::ring_diagram::Picture;
use crate::view::widgets::ring_health;
use crate::view::widgets::table::{self, At};
use ratatui_core::layout::Rect;
use ratatui_core::style::Style;

/// Maximum cluster size for the ring and list layout, which is not informative for more nodes.
const NODES_MAX: usize = 24;

/// Number of lines below the ring for its legend.
const LEGEND: u16 = 1;

/// Minimum and maximum height of the ring. The minimum fits the summary drawn inside it.
const RING_LINES: (u16, u16) = (8, 18);

/// Minimum width and height for the wide layout, which adds table columns and the color diagram.
const WIDE: u16 = 110;
const TALL: u16 = 24;

/// Maximum number of cells in the ring. More cells would take more width than they are worth.
const CELLS_MAX: usize = 256;

/// Draws the ring view.
pub(crate) fn render(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let table =
        |at: &At<'_>, inside: Rect, buf: &mut Canvas<'_>| nodes(app, at, theme, inside, buf);
    match Room::of(area) {
        Room::Tiny => chrome::tiny(app, theme, area, buf, |at| furthest(app, at)),
        Room::Brief => chrome::brief(app, theme, area, true, buf, table),
        Room::Pane => {
            let title = chrome::order(app, "Replica share", "most unbalanced first");
            chrome::pane(app, theme, area, &title, buf, table);
        }
        Room::Full => {
            let Some((cluster, body)) = top(app, theme, area, true, [1, 0, 0], buf) else {
                return;
            };
            let at = At::of(app, cluster);
            let (text, level) = summary(&at, usize::from(body.width));
            put(buf, body, body.x, body.y, &text, theme.level(level));
            let rest = below(body, 1);
            match cluster.nodes.len() {
                ..=NODES_MAX => standard(app, &at, theme, rest, buf),
                _ => shares::render(app, &at, theme, rest, buf),
            }
            outdated(app, body, buf);
        }
    }
}

fn furthest(app: &App, at: &At<'_>) -> Said {
    let line = |node: &Node| {
        let (text, level) = dev(node, at);
        (format!("{} {}", node.seen.name, text.trim()), level)
    };
    app.nodes().into_iter().map(line).collect()
}

fn standard(app: &App, at: &At<'_>, theme: &Theme, body: Rect, buf: &mut Canvas<'_>) {
    if theme.has_hues() && body.width >= WIDE && body.height >= TALL && at.cluster.ring().is_some()
    {
        return with_picture(app, at, theme, body, buf);
    }
    let right = match (body.width, is_changing(at)) {
        (WIDE.., _) => 48,
        (_, true) => 23,
        (_, false) => 21,
    };
    let left = body.width.saturating_sub(3 + right);
    let free = body.height.saturating_sub(3);
    let circle = at.cluster.ring().and_then(|ring| {
        Circle::fitting(ring.partitions(), left.saturating_sub(2), free.saturating_sub(LEGEND + 3))
    });
    let lines = circle.as_ref().map_or(RING_LINES.0, |circle| circle.height) + LEGEND;
    let nodes_wanted = table::wanted(app).min(free.saturating_sub(8));
    let upper = lines.max(nodes_wanted).min(free);
    let subject = subject(app);
    let name = subject.map_or("", |node| node.seen.name.as_str());
    let shares = if is_changing(at) { "Share in %" } else { "Replica share" };
    let bands = [
        Band::two(format!("default: replicas on {name}, clockwise from 00"), shares, upper)
            .with_left(left),
        Band::one(format!("Partitions on {name}, fewest live replicas first"), free - upper),
    ];
    let inside = boxes(app, &bands, true, body, theme, buf);
    nodes(app, at, theme, inside[1], buf);
    let (Some(ring), Some(node)) = (at.cluster.ring(), subject) else {
        return untold(theme, inside[0], buf);
    };
    held_by(node, ring, circle, at, theme, inside[0], buf);
    partitions(node, ring, at, theme, inside[2], buf);
}

/// Draws the ring diagram, with the node table and one node's partitions next to it.
fn with_picture(app: &App, at: &At<'_>, theme: &Theme, body: Rect, buf: &mut Canvas<'_>) {
    let height = body.height - 2;
    // The diagram is square (a cell is twice as tall as it is wide), with a legend line below it.
    let left = (2 * (height - LEGEND)).min(body.width / 2 + 6) + 2;
    let title = "Replica placement: 1st replica innermost";
    let shares = chrome::order(app, "Nodes", "most unbalanced first");
    let band = Band::two(title, shares, height).with_left(left);
    let inside = boxes(app, &[band], true, body, theme, buf);
    let (left, right) = (inside[0], inside[1]);
    let table = Rect { height: table::wanted(app).min(height / 2 + 2), ..right };
    nodes_in_colour(app, at, theme, table, buf);
    let (Some(ring), Some(node)) = (at.cluster.ring(), subject(app)) else { return };
    let rest = below(right, table.height + 1);
    let title = format!("Partitions on {}, fewest live replicas first", node.seen.name);
    let room = usize::from(rest.width).saturating_sub(2);
    put(buf, rest, rest.x + 1, rest.y, &shorten(&title, room), theme.bold());
    partitions(node, ring, at, theme, below(rest, 1), buf);
    let room = Rect { height: left.height - LEGEND, ..left };
    let picture = Picture::fitting(ring, at.cluster, &node.uid, at.shown, theme, room);
    let Some(picture) = picture else {
        let orders = ring.slot(&node.uid).map(|slot| ring.orders(slot)).unwrap_or_default();
        return lines(&facts(node, ring, &orders, at, usize::from(left.width)), theme, left, buf);
    };
    picture.draw(buf);
    in_the_middle(node, ring, at, theme, picture.inside(), buf);
    let legend = "clockwise from 00 at the top   bright: selected   hatched: down";
    let x = left.x + left.width.saturating_sub(width(legend) as u16) / 2;
    put(buf, left, x, left.y + room.height, legend, theme.dim());
}

/// Draws a short, centered summary of the node inside the diagram.
fn in_the_middle(
    node: &Node,
    ring: &Ring,
    at: &At<'_>,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let (state, level) = state(node, at.now);
    let shared = ring.slot(&node.uid).map(|slot| ring.shared_with(slot)).unwrap_or_default();
    let most: Vec<&str> = shared.iter().take(3).map(|(name, _)| *name).collect();
    let share = share_of(node.seen.share_ratio, at);
    let said = [
        (node.seen.name.clone(), theme.level(level).patch(theme.bold())),
        (state, theme.level(level)),
        (format!("{} replicas, {share}", node.seen.copies), Style::new()),
        ("top peers".to_owned(), theme.dim()),
        (most.join(" "), Style::new()),
    ];
    let top = area.y + area.height.saturating_sub(said.len() as u16) / 2;
    for (y, (text, style)) in (top..area.bottom()).zip(said) {
        let text = shorten(&text, usize::from(area.width));
        let x = area.x + (area.width - width(&text) as u16) / 2;
        put(buf, area, x, y, &text, style);
    }
}

/// Returns the node whose replicas are shown: the selected node, or the first in the list.
pub(crate) fn subject(app: &App) -> Option<&Node> {
    app.node().or_else(|| app.nodes().into_iter().next())
}

pub(crate) fn untold(theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    put(buf, area, area.x + 1, area.y, "? waiting for the layout", theme.dim());
}

/// Returns a one-line summary of the placement, omitting parts that do not fit.
fn summary(at: &At<'_>, room: usize) -> (String, Level) {
    let mut parts = Vec::new();
    let mut level = Level::Ok;
    if let Some(ring) = at.cluster.ring() {
        parts.push(format!("{} partitions x {} replicas", ring.partitions(), ring.n));
        let narrow = match ring.narrow {
            0 => "yes".into(),
            narrow => format!("no, {narrow} do not {}", sign(Level::Warn)),
        };
        // Spanning a single zone is trivially true, so it is not shown.
        if ring.zones_wanted > 1 {
            parts.push(format!("all span {} zones: {narrow}", ring.zones_wanted));
        }
        level = if ring.narrow > 0 { Level::Warn } else { level };
    }
    let leaving = at.cluster.leaving(at.shown);
    parts.extend(leaving.first().map(|node| {
        let more = match leaving.len() {
            1 => String::new(),
            all => format!(" and {} more", all - 1),
        };
        let (now, name) = (share_of(node.share_now, at), shorten(&node.node, NAME_MAX));
        format!("{MOVING} {name} leaving, at {now}{more}")
    }));
    let known = at.cluster.nodes.iter().filter_map(|node| Some((node.deviation()?, node)));
    let known: Vec<(f64, &Node)> = known.filter(|(by, _)| by.is_finite()).collect();
    let least = known.iter().min_by(|a, b| a.0.total_cmp(&b.0));
    let most = known.iter().max_by(|a, b| a.0.total_cmp(&b.0));
    if let (Some(least), Some(most)) = (least, most) {
        let end = |(by, node): &(f64, &Node)| {
            format!("{} {}", deviation(*by), shorten(&node.seen.name, NAME_MAX))
        };
        parts.push(format!("dev {} .. {}", end(least), end(most)));
    }
    if at.cluster.ring_is_old() && at.cluster.ring().is_some() {
        parts.insert(1, format!("{} outdated layout", sign(Level::Warn)));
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

/// Draws one node's replicas along a closed ring, with the node's summary inside it.
fn held_by(
    node: &Node,
    ring: &Ring,
    circle: Option<Circle>,
    at: &At<'_>,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let orders = ring.slot(&node.uid).map(|slot| ring.orders(slot)).unwrap_or_default();
    let facts = facts(node, ring, &orders, at, usize::from(area.width));
    let Some(circle) = circle.filter(|_| !orders.is_empty()) else {
        return lines(&facts, theme, area, buf);
    };
    let each = ring.partitions() / circle.cells;
    // If the node replicates every partition, show only where it is the first replica.
    let holds_all = each > 1 && orders.iter().all(Option::is_some);
    let counts = |order: &usize| !holds_all || *order == 0;
    let orders: Vec<Option<usize>> = orders.into_iter().map(|it| it.filter(counts)).collect();
    for cell in 0..circle.cells {
        let sign = held_sign(&orders[cell * each..(cell + 1) * each]);
        let style = if sign == "·" { theme.dim() } else { theme.bold() };
        let (x, y) = circle.place(cell);
        put(buf, area, area.x + 1 + x, area.y + y, sign, style);
    }
    let within = circle.room_for_words(area);
    lines(&facts, theme, within.intersection(area), buf);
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

/// Returns a cell's symbol: the replica position for a single partition, or a bar for the fraction
/// replicated if the cell covers several.
fn held_sign(orders: &[Option<usize>]) -> &'static str {
    const DIGITS: [&str; 9] = ["1", "2", "3", "4", "5", "6", "7", "8", "9"];
    let held = orders.iter().flatten().count();
    match (orders, held) {
        (_, 0) => "·",
        ([Some(order)], _) => DIGITS.get(*order).unwrap_or(&"+"),
        _ => SPARKS[(held * SPARKS.len()).div_ceil(orders.len()) - 1],
    }
}

/// A closed ring of cells, numbered clockwise from the top left.
#[derive(Debug)]
struct Circle {
    width: u16,
    height: u16,
    cells: usize,
}

impl Circle {
    /// Returns the largest ring that fits, or `None` if the area is too small. The number of cells
    /// is a power of two, so that each covers the same number of partitions.
    fn fitting(partitions: usize, width: u16, height: u16) -> Option<Self> {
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

    /// Returns the area for the node summary: inside the ring, or next to it if the ring is narrow.
    fn room_for_words(&self, area: Rect) -> Rect {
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

    fn place(&self, cell: usize) -> (u16, u16) {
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

/// Returns the title of the live replica strip for the given size.
pub(crate) fn strip_title(at: &At<'_>, area_width: u16, rows: u16) -> String {
    let room = usize::from(area_width).saturating_sub(6);
    ring_health::strip_title(at.cluster, area_width.saturating_sub(2), rows, room)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn the_ring_is_closed_and_every_cell_has_a_place_of_its_own() {
        for (partitions, width, height) in
            [(128, 56, 12), (256, 73, 18), (8192, 53, 13), (64, 30, 9)]
        {
            let circle = Circle::fitting(partitions, width, height).unwrap();
            assert!(circle.width <= width && circle.height <= height, "{circle:?}");
            let places: Vec<(u16, u16)> =
                (0..circle.cells).map(|cell| circle.place(cell)).collect();
            assert_eq!(places.iter().collect::<BTreeSet<_>>().len(), circle.cells, "{circle:?}");
            let apart = |((ax, ay), (bx, by)): (&(u16, u16), &(u16, u16))| {
                ax.abs_diff(*bx) + ay.abs_diff(*by)
            };
            let next = places.iter().cycle().skip(1);
            assert!(places.iter().zip(next).all(|two| apart(two) == 1), "{circle:?}");
        }
        assert!(Circle::fitting(128, 56, 3).is_none() && Circle::fitting(4, 56, 12).is_none());
    }

    #[test]
    fn a_cell_of_several_partitions_is_as_high_as_those_it_has() {
        assert_eq!(held_sign(&[Some(2)]), "3");
        assert_eq!(held_sign(&[Some(11)]), "+");
        assert_eq!(held_sign(&[None, None]), "·");
        assert_eq!(held_sign(&[Some(0), None]), "▄");
        assert_eq!(held_sign(&[Some(0); 16]), "█");
        let mut one = [None; 64];
        one[9] = Some(1);
        assert_eq!(held_sign(&one), "▁");
    }
}
