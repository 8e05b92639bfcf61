//! The table that summarizes a sparse cluster by region and zone.

use super::cells::prepend_severity_symbol;
use super::table::{Cell, Column, RankedTable};
use crate::state::Severity;
use crate::view::context::RenderContext;
use crate::view::number::format_percentage;
use crate::view::text::truncate_to_width;
use proto::v1::ZoneView;
use ratatui::buffer::Buffer;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::widgets::Widget;

/// The height of the header, the cluster's row, one other row and the line that counts the omitted rows.
const HEIGHT_MIN: u16 = 4;

pub(crate) const COLUMNS: [Column<ZoneView>; 10] = [
    column("region", 0, |it, _| format_name(&it.region)),
    column("zone", 0, |it, _| format_name(&it.zone)),
    column("nodes", 0, |it, _| (it.nodes.to_string(), Severity::Ok)),
    column("not up", 0, |it, _| format_problems(it.nodes.saturating_sub(it.nodes_up))),
    column("disk full", 1, |it, _| format_problems(it.nodes_disk_full)),
    column("syncing", 2, |it, _| format_problems(it.nodes_lost_data)),
    column("drained", 3, |it, _| (it.nodes_drained.to_string(), Severity::Ok)),
    column("joining", 4, |it, _| (it.nodes_joining.to_string(), Severity::Ok)),
    column("leaving", 4, |it, _| (it.nodes_leaving.to_string(), Severity::Ok)),
    column("share", 5, |it, _| {
        (format_percentage(it.owned_ratio.unwrap_or(it.share_ratio)), Severity::Ok)
    }),
];

const fn column(
    title: &'static str,
    rank: u8,
    cell: fn(&ZoneView, &RenderContext<'_>) -> Cell,
) -> Column<ZoneView> {
    Column::left(title, rank, 5, cell)
}

fn format_name(name: &str) -> Cell {
    (truncate_to_width(if name.is_empty() { "(all)" } else { name }, 16), Severity::Ok)
}

fn format_problems(nodes: u32) -> Cell {
    match nodes {
        0 => ("0".into(), Severity::Ok),
        _ => prepend_severity_symbol(nodes.to_string(), Severity::Warn),
    }
}

fn is_healthy(row: &ZoneView) -> bool {
    row.nodes_up >= row.nodes && row.nodes_disk_full == 0 && row.nodes_lost_data == 0
}

/// Renders the table if the cluster is sparse, and returns the remaining area. The table uses at most
/// 40% of `body`, and shrinks or disappears to leave `reserved` lines.
pub(crate) fn render(
    context: &RenderContext<'_>,
    reserved: u16,
    body: Rect,
    buf: &mut Buffer,
) -> Rect {
    let (app, cluster) = (context.app, context.cluster);
    let height_max = (body.height.saturating_mul(2) / 5).min(body.height.saturating_sub(reserved));
    if !cluster.view.sparse || height_max < HEIGHT_MIN {
        return body;
    }
    let mut rows = cluster.zone_summary();
    // The healthy zones of other regions are summarized by their region's row.
    rows.retain(|row| {
        cluster.view.regions.len() <= 1
            || row.zone.is_empty()
            || row.region == app.paging.query.region
            || !is_healthy(row)
    });

    // Keep the rows in navigation order while a region or zone is selected.
    if rows.len() >= usize::from(height_max) && app.paging.query.is_narrowed_to(&rows[0]) {
        rows.sort_by_key(is_healthy);
    }
    let height = (rows.len() + 1).min(usize::from(height_max)) as u16;
    let selected = rows.iter().position(|row| app.paging.query.is_narrowed_to(row));
    let [table, rest] = Layout::vertical([Length(height), Fill(1)]).areas(body);
    RankedTable::new(context, &COLUMNS, &rows, "rows").select(selected).render(table, buf);
    rest
}
