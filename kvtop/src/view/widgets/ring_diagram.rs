//! Draws the ring as concentric circles, one per replica rank. Each node has its own hue, and the
//! selected node is highlighted.

use crate::event::Target;
use crate::state::{Cluster, Member, Millis, Node, Ring, Uid};
use crate::view::canvas::Canvas;
use crate::view::theme::Theme;
use proto::v1::NodeState;
use ratatui_core::layout::Rect;
use ratatui_core::style::{Color, Style};
use std::collections::{BTreeMap, BTreeSet};
use std::f64::consts::TAU;

/// Narrower circles cannot be told apart, and leave no room for words inside.
const COLUMNS_MIN: u16 = 40;

/// Of more copies there would be circles a dot wide.
const COPIES_MAX: usize = 5;

/// Parts of the outermost radius: where the innermost circle begins, and the gap between two.
const HOLE: f64 = 0.47;
const GAP: f64 = 0.045;

/// How much of its colour a node has that is not selected.
const DIMMED: f64 = 0.45;

/// Does a dot stand for more partitions than so many, it shows the one in its middle.
const SEVERAL: usize = 4;

/// Time that what moves stands still.
const BEAT: Millis = 500;

/// A square of dots, two to a cell one above the other, around the middle of some room.
pub(crate) struct Picture<'a> {
    ring: &'a Ring,
    theme: &'a Theme,
    /// By slot: who it is, and its colour.
    nodes: Vec<Option<&'a Node>>,
    colors: Vec<Color>,
    selected: Option<usize>,
    /// Partitions on their way, by the slot they come to.
    moving: BTreeSet<(usize, usize)>,
    area: Rect,
    beat: u64,
}

impl<'a> Picture<'a> {
    /// `None` where it would be too small, or has no colours.
    pub(crate) fn fitting(
        ring: &'a Ring,
        cluster: &'a Cluster,
        subject: &Uid,
        now: Millis,
        theme: &'a Theme,
        room: Rect,
    ) -> Option<Self> {
        let columns = room.width.min(room.height.saturating_mul(2)) / 2 * 2;
        if columns < COLUMNS_MIN || !theme.has_hues() || ring.n > COPIES_MAX {
            return None;
        }
        let area = Rect {
            x: room.x + (room.width - columns) / 2,
            y: room.y + (room.height - columns / 2) / 2,
            width: columns,
            height: columns / 2,
        };
        let by_uid: BTreeMap<&Uid, &Node> =
            cluster.nodes.iter().map(|node| (&node.uid, node)).collect();
        let nodes = ring.members.iter().map(|member| by_uid.get(&member.uid).copied()).collect();
        let slots: BTreeMap<&str, usize> =
            (0..).zip(&ring.members).map(|(slot, member)| (member.name.as_str(), slot)).collect();
        let under_way = cluster.moves(now).into_iter().flat_map(|moves| moves.under_way());
        let moving = under_way.flat_map(|op| &op.pairs).filter_map(|pair| {
            let slot = *slots.get(pair.to.as_str())?;
            Some(
                pair.moving
                    .iter()
                    .filter(|moving| moving.keyspace == "default")
                    .map(move |moving| (slot, moving.partition as usize)),
            )
        });
        let selected = ring.slot(subject);
        let color = |(slot, member): (usize, &Member)| {
            let strength = if selected == Some(slot) { 1.0 } else { DIMMED };
            hue(cluster, &member.uid, theme, strength)
        };
        Some(Self {
            ring,
            theme,
            nodes,
            colors: ring.members.iter().enumerate().map(color).collect(),
            selected,
            moving: moving.flatten().collect(),
            area,
            beat: now / BEAT,
        })
    }

    /// Draws it; a click selects the node whose copy is there.
    pub(crate) fn draw(&self, buf: &mut Canvas<'_>) {
        for row in 0..self.area.height {
            for column in 0..self.area.width {
                let dots = [0, 1].map(|half| self.dot(column, 2 * row + half));
                let colors = dots.map(|dot| dot.map(|(color, _)| color));
                let (sign, style) = match colors {
                    [None, None] => continue,
                    [Some(above), Some(below)] => ("▀", Style::new().fg(above).bg(below)),
                    [Some(above), None] => ("▀", Style::new().fg(above)),
                    [None, Some(below)] => ("▄", Style::new().fg(below)),
                };
                let (x, y) = (self.area.x + column, self.area.y + row);
                crate::view::text::put(buf, self.area, x, y, sign, style);
                let here = dots.into_iter().flatten().map(|(_, slot)| slot).next();
                if let Some(node) = here.and_then(|slot| self.nodes[slot]) {
                    buf.spot(Rect::new(x, y, 1, 1), Target::Node(node.uid.clone()));
                }
            }
        }
    }

    /// Room inside the innermost circle.
    pub(crate) fn inside(&self) -> Rect {
        let side = |length: u16| (f64::from(length) * HOLE * 0.72) as u16;
        let (width, height) = (side(self.area.width), side(self.area.height));
        Rect {
            x: self.area.x + (self.area.width - width) / 2,
            y: self.area.y + (self.area.height - height) / 2,
            width,
            height,
        }
    }

    /// Colour of a dot, and the slot of the node whose it is; `None` outside of all circles.
    fn dot(&self, x: u16, y: u16) -> Option<(Color, usize)> {
        let radius = f64::from(self.area.width) / 2.0;
        let (dx, dy) = (f64::from(x) + 0.5 - radius, f64::from(y) + 0.5 - radius);
        let distance = dx.hypot(dy) / radius;
        let each = (1.0 - HOLE + GAP) / self.ring.n as f64;
        let place = (distance - HOLE) / each;
        let copy = place.floor();
        if distance >= 1.0 || copy < 0.0 || (place - copy) * each > each - GAP {
            return None;
        }
        // Clockwise from the top.
        let turn = (dx.atan2(-dy) / TAU).rem_euclid(1.0);
        let (slot, partition) = self.holder(turn, 0.5 / (TAU * dx.hypot(dy)), copy as usize)?;
        Some((self.color(slot, partition, x + y), slot))
    }

    /// Whose copy a dot shows that reaches so far to both sides, and of which partition. Of several
    /// the one that people look for: none that moves or is the selected node's may be missed.
    fn holder(&self, turn: f64, reach: f64, copy: usize) -> Option<(usize, usize)> {
        let all = self.ring.partitions();
        let at = |turn: f64| (turn.rem_euclid(1.0) * all as f64) as usize % all;
        let holder = |partition: usize| Some((*self.ring.row(partition).get(copy)?, partition));
        let (first, middle) = (at(turn - reach), at(turn));
        let count = (at(turn + reach) + all - first) % all + 1;
        if count > SEVERAL {
            return holder(middle);
        }
        let holder = &holder;
        let within = || (first..first + count).filter_map(move |it| holder(it % all));
        let moves = within().find(|it| self.moving.contains(it));
        let selected = within().find(|(slot, _)| self.selected == Some(*slot));
        moves.or(selected).or_else(|| holder(middle))
    }

    fn color(&self, slot: usize, partition: usize, diagonal: u16) -> Color {
        let selected = self.selected == Some(slot);
        if self.moving.contains(&(slot, partition)) {
            // Stripes that walk.
            return match (u64::from(diagonal) + self.beat) % 4 {
                0 | 1 => self.theme.moving(),
                _ => self.colors[slot],
            };
        }
        match self.nodes[slot].map(Node::state) {
            Some(NodeState::Up) => self.colors[slot],
            // A pattern that no node has which is up.
            _ if diagonal.is_multiple_of(2) => self.theme.alarm(if selected { 1.0 } else { 0.75 }),
            _ => self.theme.alarm(if selected { 0.6 } else { 0.1 }),
        }
    }
}

/// The hue of a node: by its place among all, whatever they are sorted by.
pub(crate) fn hue(cluster: &Cluster, uid: &Uid, theme: &Theme, strength: f64) -> Color {
    let place = cluster.nodes.iter().position(|node| node.uid == *uid).unwrap_or(0);
    theme.hue(place, cluster.nodes.len(), strength)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::theme::{Background, Palette};
    use proto::v1::{ClusterView, Keyspace, LayoutView, NodeView, Table};

    const UIDS: [&[u8]; 4] = [b"1", b"2", b"3", b"4"];

    fn cluster() -> Cluster {
        let node = |uid: &&'static [u8]| NodeView {
            uid: (*uid).into(),
            name: format!("n{}", uid[0] - b'0'),
            state: NodeState::Up.into(),
            ..Default::default()
        };
        let nodes = UIDS.iter().map(node).collect();
        Cluster::new(ClusterView { id: vec![1].into(), nodes, ..Default::default() }, 0)
    }

    /// 256 partitions of two copies: the first of all on nodes 1, 2, 3 in turn, but for one.
    fn ring() -> Ring {
        let member =
            |uid: &&'static [u8]| proto::v1::Member { uid: (*uid).into(), ..Default::default() };
        let first = |partition: u32| if partition == 77 { 3 } else { partition % 3 };
        let view = LayoutView {
            partition_bits: 8,
            members: UIDS.iter().map(member).collect(),
            keyspaces: vec![Keyspace { name: "default".into(), n: 2, ..Default::default() }],
            tables: vec![Table {
                n: 2,
                slots: (0..256).flat_map(|it| [first(it), (it + 1) % 3]).collect(),
            }],
            ..Default::default()
        };
        Ring::of(&view).expect("it is sound")
    }

    #[test]
    fn no_copy_of_the_selected_node_is_missed_and_circles_are_copies() {
        let theme = Theme { palette: Palette::Rgb, background: Background::Dark, ascii: false };
        let (ring, cluster) = (ring(), cluster());
        let room = Rect::new(0, 0, 64, 32);
        let picture = Picture::fitting(&ring, &cluster, &b"4".to_vec(), 0, &theme, room);
        let picture = picture.expect("there is room for it");
        let full = hue(&cluster, &b"4".to_vec(), &theme, 1.0);
        let dots = (0..64).flat_map(|y| (0..64).map(move |x| (x, y)));
        let lit: Vec<(u16, u16)> = dots
            .filter(|(x, y)| picture.dot(*x, *y).is_some_and(|(color, _)| color == full))
            .collect();
        assert!(!lit.is_empty(), "its only copy is there");
        for (x, y) in lit {
            let (dx, dy) = (f64::from(x) - 31.5, f64::from(y) - 31.5);
            assert!(dx.hypot(dy) < 0.75 * 32.0, "first copies are the inner circle");
            let turn = (dx.atan2(-dy) / TAU).rem_euclid(1.0);
            assert!((turn - 77.5 / 256.0).abs() < 0.02, "{turn}");
        }
        assert!(picture.dot(31, 31).is_none() && picture.dot(0, 0).is_none());
        let mono = Theme { palette: Palette::Mono, ..theme };
        assert!(Picture::fitting(&ring, &cluster, &b"4".to_vec(), 0, &mono, room).is_none());
        let small = Rect::new(0, 0, 64, 12);
        assert!(Picture::fitting(&ring, &cluster, &b"4".to_vec(), 0, &theme, small).is_none());
    }
}
