//! The table of the partitions that one node replicates. Each row lists a partition's replicas and
//! how many of them are live.

use crate::state::{Node, Ring, Severity, reported_severity};
use crate::view::context::RenderContext;
use crate::view::number::UNKNOWN;
use crate::view::text::truncate_to_width;
use crate::view::theme::{MOVING, severity_symbol};
use crate::view::widgets::cells::format_share;
use crate::view::widgets::pane::inset;
use crate::view::widgets::status_text::TextLines;
use crate::view::widgets::table::{Column, RankedTable};
use proto::v1::{Membership, MoveNode, NodeState};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::Stylize;
use ratatui::widgets::Widget;
use std::collections::BTreeMap;

/// Maximum displayed length of a node name. Longer names would crowd out the other columns.
pub(crate) const NAME_MAX: usize = 11;

const PARTITIONS: [Column<PartitionRow>; 4] = [
    Column::right("partition", 0, 4, |it, _| (it.partition_label(), Severity::Ok)),
    Column::left("token range", 2, 13, |it, _| (it.range.clone(), Severity::Ok)),
    Column::left("replicas in order", 1, 17, |it, _| (it.holders.clone(), Severity::Ok)),
    Column::left("live", 0, 5, |row: &PartitionRow, _| row.format_live_replicas_cell())
        .with_status_color(),
];

/// Builds the lines that summarize a node's replicas and its share of the data.
pub(crate) fn build_node_summary(
    node: &Node,
    ring: &Ring,
    context: &RenderContext<'_>,
    max_width: usize,
) -> TextLines {
    let seen = &node.view;
    let mut summary = Vec::new();
    if let Some(slot) = ring.find_slot(&node.uid) {
        let positions = &ring.replica_positions(slot);
        // The layout describes the placement after the current change.
        let holds =
            if context.cluster.is_moving(node, context.local_now) { "will hold" } else { "holds" };
        summary.push((
            format!("{holds:<12}{}", describe_replica_positions(ring, &seen.region, positions)),
            Severity::Ok,
        ));
        let names = ring.shared_partition_counts(slot);
        let names: Vec<String> =
            names.iter().map(|(name, count)| format!("{name} ({count})")).collect();
        if !names.is_empty() {
            let max_width = max_width.saturating_sub(2);
            summary
                .push((super::lag::join_to_fit("shared with ", &names, max_width), Severity::Ok));
        }
    }
    summary
}

fn describe_replica_positions(ring: &Ring, region: &str, positions: &[Option<usize>]) -> String {
    let held = positions.iter().flatten().count();
    let ordinal = |order: usize| match order {
        0 => "1st".to_owned(),
        1 => "2nd".to_owned(),
        2 => "3rd".to_owned(),
        order => format!("{}th", order + 1),
    };
    let count = |order: usize| positions.iter().filter(|it| **it == Some(order)).count();
    let by_order = (0..ring.count_replicas_in(region))
        .map(|order| format!("{} as {}", count(order), ordinal(order)));
    let by_order: Vec<String> = by_order.collect();
    let separator = if by_order.is_empty() { "" } else { ": " };
    format!("{held} of {}{separator}{}", ring.partition_count(), by_order.join(", "))
}

/// Formats a node's share of the data before, during and after an operation.
pub(crate) fn format_share_change(change: &MoveNode, context: &RenderContext<'_>) -> String {
    let shares = [change.share_before, change.share_now, change.share_after];
    shares.map(|share| format_share(share, context)).join(" → ")
}

/// Renders the table of a node's partitions, with their replicas and live replica counts.
pub(crate) fn render_partitions(
    node: &Node,
    keyspace: &str,
    ring: &Ring,
    context: &RenderContext<'_>,
    area: Rect,
    buf: &mut Buffer,
) {
    let holds_any = |slot: &usize| ring.replica_positions(*slot).iter().any(Option::is_some);
    let Some(slot) = ring.find_slot(&node.uid).filter(holds_any) else {
        return "no replicas of this keyspace".dim().render(inset(area), buf);
    };
    let by_uid: BTreeMap<&[u8], &Node> =
        context.cluster.nodes.iter().map(|node| (&node.uid[..], node)).collect();
    let member = |slot: &usize| by_uid.get(&ring.members[*slot].uid[..]).copied();
    let joins =
        |slot: &usize| member(slot).is_some_and(|node| node.membership() == Membership::Joining);
    // In a sparse cluster, a member that the sample omits is merely on another page.
    let sparse = context.cluster.view.sparse;
    let is_up = |slot: &&usize| member(slot).map_or(sparse, |node| node.state() == NodeState::Up);
    // The layout describes the placement after the current change. A joining node may have almost
    // no data yet, while the previous replicas still serve. Prefer the connected node's counts,
    // which cover the replicas that serve now.
    let live_counts = &context.cluster.view.live_copies;
    let live_counts = Some(live_counts).filter(|live_counts| {
        live_counts.len() == ring.partition_count() && ring.keyspace == "default"
    });
    let is_failing = context.cluster.failures_of(keyspace);
    // With many replicas, aligned names would be too wide for the column to be shown.
    let padding = if ring.n > 5 { 0 } else { 5 };
    let holder = |slot: &usize| {
        let mark = match member(slot).map(Node::state) {
            Some(NodeState::Up) if joins(slot) => MOVING,
            Some(NodeState::Up) => "",
            Some(NodeState::Down) => severity_symbol(Severity::Critical),
            Some(NodeState::Suspect) => severity_symbol(Severity::Warn),
            None if sparse => "",
            _ => UNKNOWN,
        };
        format!(
            "{:<padding$}",
            format!("{}{mark}", truncate_to_width(&ring.members[*slot].name, NAME_MAX))
        )
    };
    let held =
        ring.replica_positions(slot).into_iter().enumerate().filter(|(_, order)| order.is_some());
    let mut rows: Vec<PartitionRow> = held
        .map(|(partition, _)| {
            let row = ring.replica_slots(partition);
            let (first, last) = ring.token_range(partition);
            let live = live_counts.map_or_else(
                || row.iter().filter(is_up).count(),
                |live_counts| usize::from(live_counts[partition]).min(ring.n),
            );
            // The node reports severities only for `default`, but reports failures for all keyspaces.
            let reported = reported_severity(&context.cluster.view, partition);
            let reported = live_counts.and(reported).filter(|_| keyspace == "default");
            let reported = reported.or(is_failing(partition).then_some(Severity::Critical));
            PartitionRow {
                partition,
                range: format!("{first}… – {last}…"),
                holders: row.iter().map(holder).collect::<Vec<_>>().join(" "),
                live,
                replicas: ring.n,
                severity: reported.unwrap_or(Severity::of_replicas(live, ring.n)),
            }
        })
        .collect();
    rows.sort_by_key(|held| (held.live, held.partition));
    RankedTable::new(context, &PARTITIONS, &rows, "partitions").render(area, buf);
}

/// A row in the table of a node's partitions.
struct PartitionRow {
    partition: usize,
    range: String,
    holders: String,
    live: usize,
    replicas: usize,
    severity: Severity,
}

impl PartitionRow {
    fn partition_label(&self) -> String {
        self.partition.to_string()
    }

    fn format_live_replicas_cell(&self) -> (String, Severity) {
        let level = self.severity;
        let mark = if level == Severity::Ok { "" } else { severity_symbol(level) };
        (format!("{}/{} {mark}", self.live, self.replicas), level)
    }
}
