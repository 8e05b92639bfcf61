//! The partitions that one node replicates, with their other replicas and live replica counts.

use crate::state::{Level, Node, Ring};
use crate::view::canvas::Canvas;
use crate::view::number::{self, UNKNOWN, deviation};
use crate::view::text::shorten;
use crate::view::theme::{MOVING, Theme, sign};
use crate::view::widgets::cells::state;
use crate::view::widgets::chrome::Said;
use crate::view::widgets::table::{At, Column, List};
use proto::v1::{Membership, MoveNode, NodeState};
use ratatui_core::layout::Rect;
use std::collections::BTreeMap;

/// Maximum displayed length of a node name. Longer names would crowd out the other columns.
pub(crate) const NAME_MAX: usize = 11;

const PARTITIONS: [Column<Held>; 4] = [
    Column { title: "part", rank: 0, least: 4, right: true, cell: |it, _| (it.part(), Level::Ok) },
    Column {
        title: "token range",
        rank: 2,
        least: 13,
        right: false,
        cell: |it, _| (it.range.clone(), Level::Ok),
    },
    Column {
        title: "replicas in order",
        rank: 1,
        least: 17,
        right: false,
        cell: |it, _| (it.holders.clone(), Level::Ok),
    },
    Column { title: "live", rank: 0, least: 5, right: false, cell: |it, _| it.live() },
];

/// Returns a summary of a node's state, replicas and share.
pub(crate) fn facts(
    node: &Node,
    ring: &Ring,
    orders: &[Option<usize>],
    at: &At<'_>,
    room: usize,
) -> Said {
    let (state, level) = state(node, at.now);
    let seen = &node.seen;
    let name = shorten(&seen.name, 16);
    let mut said = vec![(format!("{name}  zone {}   {state}", shorten(&seen.zone, 12)), level)];
    if let Some(change) = at.cluster.change(&seen.name, at.shown) {
        said.push((change_words(change, at), Level::Ok));
    }
    if let Some(slot) = ring.slot(&node.uid) {
        // The layout describes the placement after the current change.
        let holds = if at.cluster.is_moving(node, at.shown) { "will hold" } else { "holds" };
        said.push((format!("{holds:<10}{}", held_words(ring, orders)), Level::Ok));
        let names = ring.shared_with(slot);
        let names: Vec<String> =
            names.iter().map(|(name, count)| format!("{name} {count}")).collect();
        if !names.is_empty() {
            let room = room.saturating_sub(10);
            said.push((super::lag::listed("peers     ", &names, room), Level::Ok));
        }
    }
    let by = node.deviation().map_or_else(|| UNKNOWN.into(), deviation);
    let (share, fair) = (share_of(seen.share_ratio, at), share_of(seen.fair_ratio, at));
    let text = format!("share     {share}   fair {fair}   dev {by}");
    said.push((text, node.share_level()));
    said
}

fn held_words(ring: &Ring, orders: &[Option<usize>]) -> String {
    let held = orders.iter().flatten().count();
    let ordinal = |order: usize| match order {
        0 => "1st".to_owned(),
        1 => "2nd".to_owned(),
        2 => "3rd".to_owned(),
        order => format!("{}th", order + 1),
    };
    let count = |order: usize| orders.iter().filter(|it| **it == Some(order)).count();
    let by_order = (0..ring.n).map(|order| format!("{} {}", ordinal(order), count(order)));
    let by_order: Vec<String> = by_order.collect();
    format!("{held} of {}: {}", ring.partitions(), by_order.join("  "))
}

/// Formats a share change, such as `9.4% → 7.6% → 6.8%`, and the number of pending replicas.
fn change_words(change: &MoveNode, at: &At<'_>) -> String {
    let waits = match change.waiting {
        0 => String::new(),
        waiting => format!("   {MOVING} {waiting} pending"),
    };
    format!("change    {}{waits}", before_now_after(change, at))
}

/// Formats a node's share before, during and after a change.
pub(crate) fn before_now_after(change: &MoveNode, at: &At<'_>) -> String {
    let shares = [change.share_before, change.share_now, change.share_after];
    shares.map(|share| share_of(share, at)).join(" → ")
}

pub(crate) fn share_of(ratio: f64, at: &At<'_>) -> String {
    number::share(ratio, at.cluster.nodes.len()) + "%"
}

/// Draws the table of a node's partitions, with their replicas and live replica counts.
pub(crate) fn partitions(
    node: &Node,
    ring: &Ring,
    at: &At<'_>,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let Some(slot) = ring.slot(&node.uid) else { return };
    let by_uid: BTreeMap<&[u8], &Node> =
        at.cluster.nodes.iter().map(|node| (&node.uid[..], node)).collect();
    let member = |slot: &usize| by_uid.get(&ring.members[*slot].uid[..]).copied();
    let joins =
        |slot: &usize| member(slot).is_some_and(|node| node.membership() == Membership::Joining);
    let is_up = |slot: &&usize| member(slot).is_some_and(|node| node.state() == NodeState::Up);
    // The layout describes the placement after the current change. A joining node may have almost
    // no data yet, while the previous replicas still serve. Prefer the connected node's counts,
    // which cover the replicas that serve now.
    let told = &at.cluster.view.live_copies;
    let told = Some(told).filter(|told| told.len() == ring.partitions());
    let holder = |slot: &usize| {
        let mark = match member(slot).map(Node::state) {
            Some(NodeState::Up) if joins(slot) => MOVING,
            Some(NodeState::Up) => "",
            Some(NodeState::Down) => sign(Level::Critical),
            _ => UNKNOWN,
        };
        format!("{:<5}", format!("{}{mark}", shorten(&ring.members[*slot].name, NAME_MAX)))
    };
    let held = ring.orders(slot).into_iter().enumerate().filter(|(_, order)| order.is_some());
    let mut rows: Vec<Held> = held
        .map(|(partition, _)| {
            let row = ring.row(partition);
            let (first, last) = ring.range(partition);
            Held {
                partition,
                range: format!("{first}… – {last}…"),
                holders: row.iter().map(holder).collect::<Vec<_>>().join(" "),
                live: told.map_or_else(
                    || row.iter().filter(is_up).count(),
                    |told| usize::from(told[partition]).min(ring.n),
                ),
                copies: ring.n,
            }
        })
        .collect();
    proto::sort::by_key(&mut rows, |held| (held.live, held.partition));
    List { rows: &rows, from: 0, chosen: None, what: "partitions", columns: &PARTITIONS }
        .draw(at, theme, area, buf);
}

/// A row in the table of a node's partitions.
struct Held {
    partition: usize,
    range: String,
    holders: String,
    live: usize,
    copies: usize,
}

impl Held {
    fn part(&self) -> String {
        self.partition.to_string()
    }

    fn live(&self) -> (String, Level) {
        // Quorums differ between keyspaces, so only zero live replicas is critical for all of them.
        let level = match self.live {
            0 => Level::Critical,
            live if live < self.copies => Level::Warn,
            _ => Level::Ok,
        };
        let mark = if level == Level::Ok { "" } else { sign(level) };
        (format!("{}/{} {mark}", self.live, self.copies), level)
    }
}
