//! The table that shows each node's share of the data. It normally shows the deviation from the
//! node's fair share. While an operation is running, it shows the planned change instead.

use crate::state::{Node, Severity};
use crate::view::context::RenderContext;
use crate::view::widgets::cells::format_share;
use crate::view::widgets::columns;
use crate::view::widgets::table::{Cell, Column, NodeTable};
use proto::v1::MoveNode;

const COLUMNS: [Column; 9] = [
    columns::NAME,
    columns::STATE.ranked(2),
    columns::SHARE.ranked(1),
    columns::DEVIATION.ranked(0),
    columns::REPLICAS.ranked(4),
    columns::REGION.ranked(3),
    columns::ZONE.ranked(3),
    columns::LAG.ranked(6),
    columns::SAFE_TO_STOP.ranked(5),
];

const CHANGE_COLUMNS: [Column; 8] = [
    columns::NAME,
    columns::STATE.ranked(2),
    Column::right("before", 1, 5, |node, context| {
        format_change_cell(node, context, |change| change.share_before)
    }),
    Column::right("now", 0, 5, columns::format_share_cell).with_meter(columns::read_share),
    Column::right("after", 0, 5, |node, context| {
        format_change_cell(node, context, |change| change.share_after)
    }),
    Column::right("to receive", 3, 5, format_pending_replicas_cell),
    columns::REGION.ranked(4),
    columns::ZONE.ranked(4),
];

/// Returns the table of each node's share of the data.
pub(crate) fn build_share_table<'a>(context: &'a RenderContext<'a>) -> NodeTable<'a> {
    let columns = if is_rebalancing(context) { &CHANGE_COLUMNS[..] } else { &COLUMNS[..] };
    NodeTable { context, columns }
}

/// Returns whether a running operation is changing any node's share of the data.
fn is_rebalancing(context: &RenderContext<'_>) -> bool {
    let operations = context.cluster.operations(context.local_now);
    operations.is_some_and(|operations| operations.in_progress().any(|op| !op.nodes.is_empty()))
}

fn format_change_cell(
    node: &Node,
    context: &RenderContext<'_>,
    select: fn(&MoveNode) -> f64,
) -> Cell {
    let change = context.cluster.share_change(&node.view.name, context.local_now);
    (format_share(change.map_or(node.ownership().share_ratio, select), context), Severity::Ok)
}

fn format_pending_replicas_cell(node: &Node, context: &RenderContext<'_>) -> Cell {
    let change = context.cluster.share_change(&node.view.name, context.local_now);
    (change.map_or(0, |change| change.waiting).to_string(), Severity::Ok)
}
