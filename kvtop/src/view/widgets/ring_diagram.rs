//! Draws the ring as concentric circles, one for each position in the preference list. Each node
//! has its own color, and the selected node is highlighted.

use crate::event::ClickTarget;
use crate::state::{Cluster, Member, Millis, Node, Ring, Uid};
use crate::view::canvas::Canvas;
use crate::view::theme::Theme;
use proto::v1::NodeState;
use ratatui_core::layout::Rect;
use ratatui_core::style::{Color, Style};
use std::collections::{BTreeMap, BTreeSet};
use std::f64::consts::TAU;

/// Minimum width of the diagram, in columns. In a narrower diagram, the circles blend together and
/// leave no space for text in the center.
const COLUMNS_MIN: u16 = 40;

/// The highest replication factor for which the ring diagram is drawn. With more replicas, each
/// concentric circle would be only one pixel thick.
pub(crate) const REPLICAS_MAX: usize = 5;

/// The radius of the diagram's central hole, as a fraction of the outer radius.
const HOLE: f64 = 0.47;
const GAP: f64 = 0.045;

/// The color intensity of unselected nodes, where 1 is full intensity.
const DIMMED: f64 = 0.45;

/// Maximum number of partitions to examine when choosing a pixel's color. If a pixel covers more
/// partitions, only the partition at its center is used.
const PARTITIONS_PER_PIXEL_MAX: usize = 4;

/// Duration of one frame of the transfer animation.
const ANIMATION_STEP: Millis = 500;

/// A square ring diagram centered in an area. Each terminal cell holds two pixels, one above the
/// other.
pub(crate) struct RingDiagram<'a> {
    ring: &'a Ring,
    theme: &'a Theme,
    /// The nodes, indexed by their position in the layout's member list. `colors` uses the same
    /// indexes.
    nodes: Vec<Option<&'a Node>>,
    colors: Vec<Color>,
    selected: Option<usize>,
    /// The replica transfers in progress, as (destination member index, partition) pairs.
    moving: BTreeSet<(usize, usize)>,
    area: Rect,
    animation_frame: u64,
}

impl<'a> RingDiagram<'a> {
    /// Lays out the diagram within `bounds`. Returns `None` if the area is too small, the theme has
    /// too few colors, or the replication factor is too high.
    pub(crate) fn fit(
        ring: &'a Ring,
        cluster: &'a Cluster,
        subject: &Uid,
        now: Millis,
        theme: &'a Theme,
        bounds: Rect,
    ) -> Option<Self> {
        let columns = bounds.width.min(bounds.height.saturating_mul(2)) / 2 * 2;
        if columns < COLUMNS_MIN || !theme.can_color_nodes() || ring.n > REPLICAS_MAX {
            return None;
        }
        let area = Rect {
            x: bounds.x + (bounds.width - columns) / 2,
            y: bounds.y + (bounds.height - columns / 2) / 2,
            width: columns,
            height: columns / 2,
        };
        let by_uid: BTreeMap<&Uid, &Node> =
            cluster.nodes.iter().map(|node| (&node.uid, node)).collect();
        let nodes = ring.members.iter().map(|member| by_uid.get(&member.uid).copied()).collect();
        let slots: BTreeMap<&str, usize> =
            (0..).zip(&ring.members).map(|(slot, member)| (member.name.as_str(), slot)).collect();
        let running = cluster.operations(now).into_iter().flat_map(|moves| moves.in_progress());
        let moving = running.flat_map(|op| &op.pairs).filter_map(|pair| {
            let slot = *slots.get(pair.to.as_str())?;
            Some(
                pair.moving
                    .iter()
                    .filter(|moving| ring.keyspaces.contains(&moving.keyspace))
                    .map(move |moving| (slot, moving.partition as usize)),
            )
        });
        let selected = ring.find_slot(subject);
        let color = |(slot, member): (usize, &Member)| {
            let strength = if selected == Some(slot) { 1.0 } else { DIMMED };
            color_for_node(cluster, &member.uid, theme, strength)
        };
        Some(Self {
            ring,
            theme,
            nodes,
            colors: ring.members.iter().enumerate().map(color).collect(),
            selected,
            moving: moving.flatten().collect(),
            area,
            animation_frame: now / ANIMATION_STEP,
        })
    }

    /// Draws the diagram. Clicking a replica selects its node.
    pub(crate) fn draw(&self, buf: &mut Canvas<'_>) {
        for row in 0..self.area.height {
            for column in 0..self.area.width {
                let dots = [0, 1].map(|half| self.compute_pixel(column, 2 * row + half));
                let colors = dots.map(|dot| dot.map(|(color, _)| color));
                let (sign, style) = match colors {
                    [None, None] => continue,
                    [Some(above), Some(below)] => ("▀", Style::new().fg(above).bg(below)),
                    [Some(above), None] => ("▀", Style::new().fg(above)),
                    [None, Some(below)] => ("▄", Style::new().fg(below)),
                };
                let (x, y) = (self.area.x + column, self.area.y + row);
                crate::view::text::draw_text(buf, self.area, x, y, sign, style);
                let here = dots.into_iter().flatten().map(|(_, slot)| slot).next();
                if let Some(node) = here.and_then(|slot| self.nodes[slot]) {
                    buf.add_click_region(
                        Rect::new(x, y, 1, 1),
                        ClickTarget::Node(node.uid.clone()),
                    );
                }
            }
        }
    }

    /// Returns the area available for text inside the innermost circle.
    pub(crate) fn center_area(&self) -> Rect {
        let side = |length: u16| (f64::from(length) * HOLE * 0.72) as u16;
        let (width, height) = (side(self.area.width), side(self.area.height));
        Rect {
            x: self.area.x + (self.area.width - width) / 2,
            y: self.area.y + (self.area.height - height) / 2,
            width,
            height,
        }
    }

    /// Returns the color of the pixel at (`x`, `y`) and the member index of the node that it
    /// represents. Returns `None` if the pixel is not on any of the circles.
    fn compute_pixel(&self, x: u16, y: u16) -> Option<(Color, usize)> {
        let radius = f64::from(self.area.width) / 2.0;
        let (dx, dy) = (f64::from(x) + 0.5 - radius, f64::from(y) + 0.5 - radius);
        let distance = dx.hypot(dy) / radius;
        let each = (1.0 - HOLE + GAP) / self.ring.n as f64;
        let place = (distance - HOLE) / each;
        let replica_index = place.floor();
        if distance >= 1.0 || replica_index < 0.0 || (place - replica_index) * each > each - GAP {
            return None;
        }
        // Clockwise from the top.
        let turn = (dx.atan2(-dy) / TAU).rem_euclid(1.0);
        let (slot, partition) =
            self.replica_at(turn, 0.5 / (TAU * dx.hypot(dy)), replica_index as usize)?;
        Some((self.replica_color(slot, partition, x + y), slot))
    }

    /// Returns the member index and partition of the replica that a pixel represents.
    ///
    /// `turn` is the angle of the pixel's center and `reach` is half of the pixel's angular width.
    /// Both are fractions of a full circle.
    ///
    /// A pixel can cover several partitions but can show only one replica. To keep the most
    /// relevant replicas visible, this function prefers a replica that is being transferred, and
    /// then a replica on the selected node.
    fn replica_at(&self, turn: f64, reach: f64, replica_index: usize) -> Option<(usize, usize)> {
        let all = self.ring.partition_count();
        let at = |turn: f64| (turn.rem_euclid(1.0) * all as f64) as usize % all;
        let holder = |partition: usize| {
            Some((*self.ring.replica_slots(partition).get(replica_index)?, partition))
        };
        let (first, middle) = (at(turn - reach), at(turn));
        let count = (at(turn + reach) + all - first) % all + 1;
        if count > PARTITIONS_PER_PIXEL_MAX {
            return holder(middle);
        }
        let holder = &holder;
        let within = || (first..first + count).filter_map(move |it| holder(it % all));
        let moves = within().find(|it| self.moving.contains(it));
        let selected = within().find(|(slot, _)| self.selected == Some(*slot));
        moves.or(selected).or_else(|| holder(middle))
    }

    fn replica_color(&self, slot: usize, partition: usize, diagonal: u16) -> Color {
        let selected = self.selected == Some(slot);
        if self.moving.contains(&(slot, partition)) {
            // Animated stripes mark a transfer.
            return match (u64::from(diagonal) + self.animation_frame) % 4 {
                0 | 1 => self.theme.transfer_color(),
                _ => self.colors[slot],
            };
        }
        match self.nodes[slot].map(Node::state) {
            Some(NodeState::Up) => self.colors[slot],
            // Hatching is used only for nodes that are not up.
            _ if diagonal.is_multiple_of(2) => {
                self.theme.critical_color(if selected { 1.0 } else { 0.75 })
            }
            _ => self.theme.critical_color(if selected { 0.6 } else { 0.1 }),
        }
    }
}

/// Returns a node's color in the ring diagram. The color depends on the node's position when sorted
/// by name, so it does not change with the table's sort order.
pub(crate) fn color_for_node(cluster: &Cluster, uid: &Uid, theme: &Theme, strength: f64) -> Color {
    let place = cluster.nodes.iter().position(|node| node.uid == *uid).unwrap_or(0);
    theme.node_color(place, cluster.nodes.len(), strength)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::view::theme::{Background, Palette};
    use proto::v1::{ClusterView, Keyspace, LayoutView, NodeView, Table};

    const UIDS: [&[u8]; 4] = [b"1", b"2", b"3", b"4"];

    fn make_cluster() -> Cluster {
        let node = |uid: &&'static [u8]| NodeView {
            uid: (*uid).into(),
            name: format!("n{}", uid[0] - b'0'),
            state: NodeState::Up.into(),
            ..Default::default()
        };
        let nodes = UIDS.iter().map(node).collect();
        Cluster::new(ClusterView { id: vec![1].into(), nodes, ..Default::default() }, 0)
    }

    /// Builds a ring with 256 partitions and two replicas per partition. The first replica rotates
    /// through nodes 1, 2 and 3, except for a single partition whose first replica is on node 4.
    fn make_ring() -> Ring {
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
                ..Default::default()
            }],
            ..Default::default()
        };
        Ring::from_layout(&view).expect("the layout is valid")
    }

    #[test]
    fn selected_replica_is_visible_in_the_correct_circle() {
        let theme = Theme { palette: Palette::Rgb, background: Background::Dark, ascii: false };
        let (ring, cluster) = (make_ring(), make_cluster());
        let bounds = Rect::new(0, 0, 64, 32);
        let diagram = RingDiagram::fit(&ring, &cluster, &b"4".to_vec(), 0, &theme, bounds);
        let diagram = diagram.expect("the diagram fits");
        let full = color_for_node(&cluster, &b"4".to_vec(), &theme, 1.0);
        let dots = (0..64).flat_map(|y| (0..64).map(move |x| (x, y)));
        let lit: Vec<(u16, u16)> = dots
            .filter(|(x, y)| diagram.compute_pixel(*x, *y).is_some_and(|(color, _)| color == full))
            .collect();
        assert!(!lit.is_empty(), "the selected node's only replica must be visible");
        for (x, y) in lit {
            let (dx, dy) = (f64::from(x) - 31.5, f64::from(y) - 31.5);
            assert!(dx.hypot(dy) < 0.75 * 32.0, "first replicas must be in the inner circle");
            let turn = (dx.atan2(-dy) / TAU).rem_euclid(1.0);
            assert!((turn - 77.5 / 256.0).abs() < 0.02, "{turn}");
        }
        assert!(diagram.compute_pixel(31, 31).is_none() && diagram.compute_pixel(0, 0).is_none());
        let mono = Theme { palette: Palette::Mono, ..theme };
        assert!(RingDiagram::fit(&ring, &cluster, &b"4".to_vec(), 0, &mono, bounds).is_none());
        let small = Rect::new(0, 0, 64, 12);
        assert!(RingDiagram::fit(&ring, &cluster, &b"4".to_vec(), 0, &theme, small).is_none());
    }
}
