//! The nodes screen: a table with as many columns as fit, and charts for one node.

use super::compact;
use crate::app::App;
use crate::state::{Millis, Node, Severity};
use crate::view::context::{RenderContext, SizeClass};
use crate::view::number::{UNKNOWN, format_millis};
use crate::view::text::{truncate_to_width, width};
use crate::view::widgets::chrome;
use crate::view::widgets::columns::{self, format_known, format_name};
use crate::view::widgets::pane::{self, inset};
use crate::view::widgets::table::{self, Column, NodeTable};
use crate::view::widgets::trends::{self, Trends};
use proto::v1::NodeState;
use ratatui::buffer::Buffer;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::text::Span;
use ratatui::widgets::Widget;

const COLUMNS: [Column; 27] = [
    columns::NAME,
    columns::REGION.ranked(1),
    columns::ZONE.ranked(10),
    columns::STATE,
    columns::SAFE_TO_STOP.ranked(2),
    columns::UPTIME.ranked(9),
    Column::right("share", 6, 5, columns::format_share_cell),
    columns::DEVIATION.ranked(13),
    columns::LAG.ranked(3),
    columns::CHECKED.ranked(14),
    columns::CPU.ranked(4),
    columns::MEMORY.ranked(5),
    columns::DISK.ranked(4),
    columns::DISK_LATENCY.ranked(5),
    columns::GETS.ranked(7),
    columns::PUTS.ranked(7),
    columns::FAILURES.ranked(11),
    columns::GET_P99.ranked(16),
    columns::PUT_P99.ranked(16),
    columns::ROUND_TRIP.ranked(15),
    columns::DATA.ranked(12),
    columns::RECORDS.ranked(12),
    columns::HINTS_HELD.ranked(17),
    columns::REPLICAS.ranked(19),
    Column::right("weight", 20, 6, |node, _| (node.view.weight.to_string(), Severity::Ok)),
    Column::left("address", 21, 7, |node, _| format_name(&node.view.address)),
    Column::left("kvd", 18, 3, |node, _| {
        let version = &node.view.version;
        format_known((!version.is_empty()).then(|| format_name(version).0))
    }),
];

/// Returns the preferred height of the table, including its header.
pub(crate) fn preferred_height(app: &App) -> u16 {
    table::preferred_height(app) + u16::from(app.selected_row().is_some())
}

/// Renders the pane of a node table, with the number of nodes that are up. Returns the area inside it.
pub(crate) fn render_pane(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) -> Rect {
    let (app, cluster, theme) = (context.app, context.cluster, context.theme);
    let (up, all) = if app.paging.query.location_name().is_some() && !cluster.view.sparse {
        let covered = cluster.nodes.iter().filter(|node| app.paging.query.covers(&node.view));
        (covered.clone().filter(|node| node.state() == NodeState::Up).count(), covered.count())
    } else {
        (cluster.up_count(), cluster.node_count())
    };
    let style = theme.status_style(if up < all { Severity::Warn } else { Severity::Ok });
    let title = chrome::format_list_title(app, "Nodes", "problems first");
    pane::render_with_badge(
        &title,
        Span::styled(format!("{up} of {all} up"), style),
        theme,
        area,
        buf,
    )
}

/// Renders a node table, and a line of details if a node is selected.
pub(crate) fn render_table(
    context: &RenderContext<'_>,
    columns: &'static [Column],
    mut area: Rect,
    buf: &mut Buffer,
) {
    if let (Some(row), 4..) = (context.app.selected_row(), area.height) {
        let [table, details] = Layout::vertical([Fill(1), Length(1)]).areas(area);
        let details = inset(details);
        let text =
            format_detail_line(context.app.visible_nodes()[row], context.now, details.width.into());
        Span::styled(text, context.theme.note_style()).render(details, buf);
        area = table;
    }
    NodeTable { context, columns }.render(area, buf);
}

pub(crate) fn render(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let has_space = match context.size {
        SizeClass::Tiny => return compact::render_tiny(context, area, buf),
        SizeClass::Brief => return compact::render_brief(context, area, buf),
        SizeClass::Pane => false,
        SizeClass::Full => {
            pane::inner(area).height > preferred_height(context.app) + trends::HEIGHT_MIN
        }
    };
    let charted = context.app.focused_node().filter(|_| has_space);
    let [table, charts] =
        pane::split_top(area, charted.map_or(area.height, |_| preferred_height(context.app)));

    render_table(context, &COLUMNS, render_pane(context, table, buf), buf);
    charted.map(|node| Trends::for_node(context, node)).render(charts, buf);
}

/// Formats the line of details shown for the selected node, truncated to `max_width` columns.
fn format_detail_line(node: &Node, now: Millis, max_width: usize) -> String {
    let seen = &node.view;
    let parts = [
        node.uptime(now)
            .map_or_else(|| seen.why.clone(), |uptime| format!("up for {}", format_millis(uptime))),
        format!("zone {}", proto::region::format_zone(&seen.region, &seen.zone)),
        format!("weight {}", seen.weight),
        format!("{} copies", node.ownership().copies),
        format!("kvd {}", if seen.version.is_empty() { UNKNOWN } else { &seen.version }),
    ];
    let mut text = format!("{}  {}", seen.name, seen.address);
    for part in parts.iter().filter(|part| !part.is_empty()) {
        if width(&text) + 2 + width(part) <= max_width {
            text = text + "  " + part;
        }
    }
    truncate_to_width(&text, max_width)
}
