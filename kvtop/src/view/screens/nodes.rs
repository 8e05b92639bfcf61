//! The nodes screen: a table with as many columns as fit, and charts for one node.

use super::compact;
use crate::app::App;
use crate::state::{Cluster, Millis, Node, Severity};
use crate::view::canvas::Canvas;
use crate::view::number::{UNKNOWN, format_millis};
use crate::view::text::{draw_text, truncate_to_width, width};
use crate::view::theme::Theme;
use crate::view::widgets::chrome::{self, SizeClass};
use crate::view::widgets::columns::{self, format_known, format_name};
use crate::view::widgets::frame;
use crate::view::widgets::table::{self, Column};
use crate::view::widgets::trends::{self, Trends};
use proto::v1::NodeState;
use ratatui_core::layout::Rect;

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

/// Draws the title of a node table, with the number of nodes that are up.
pub(crate) fn draw_title(
    app: &App,
    cluster: &Cluster,
    theme: &Theme,
    pane: Rect,
    buf: &mut Canvas<'_>,
) {
    let (up, all) = if app.paging.query.location_name().is_some() && !cluster.view.sparse {
        let covered = cluster.nodes.iter().filter(|node| app.paging.query.covers(&node.view));
        (covered.clone().filter(|node| node.state() == NodeState::Up).count(), covered.count())
    } else {
        (cluster.up_count(), cluster.node_count())
    };
    let style = theme.status_style(if up < all { Severity::Warn } else { Severity::Ok });
    let title = chrome::format_list_title(app, "Nodes", "problems first");
    frame::draw_title_and_badge(pane, &title, (&format!("{up} of {all} up"), style), theme, buf);
}

/// Draws a node table, and a line of details if a node is selected.
pub(crate) fn render(
    app: &App,
    cluster: &Cluster,
    columns: &'static [Column],
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let now = cluster.connected_node_time(app.displayed_time());
    let mut rows = area;
    if let (Some(row), 4..) = (app.selected_row(), area.height) {
        rows.height -= 1;
        let text = format_detail_line(
            app.visible_nodes()[row],
            now,
            usize::from(area.width).saturating_sub(2),
        );
        draw_text(buf, area, area.x + 1, area.bottom() - 1, &text, theme.note_style());
    }
    table::render(app, cluster, columns, theme, rows, buf);
}

/// Draws the nodes view with as many columns as fit.
pub(crate) fn render_list(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let roomy = match SizeClass::from_area(area) {
        SizeClass::Tiny => return compact::draw_tiny(app, theme, area, buf),
        SizeClass::Brief => return compact::draw_brief(app, theme, area, buf),
        size => size == SizeClass::Full,
    };
    let lines = if roomy { [2, 6, 2] } else { chrome::HEADLINE_ONLY };
    let Some((cluster, body)) = chrome::draw_header_and_health(app, theme, area, roomy, lines, buf)
    else {
        return;
    };
    let keys = chrome::format_key_hints(app, usize::from(body.width), roomy);
    let inside = frame::draw_outline(body, &keys, theme, buf);
    let charted = app
        .focused_node()
        .filter(|_| roomy && inside.height > preferred_height(app) + trends::HEIGHT_MIN);
    let (table, charts) = frame::split_top(
        inside,
        charted.map_or(inside.height, |_| preferred_height(app)),
        theme,
        buf,
    );

    draw_title(app, cluster, theme, table, buf);
    render(app, cluster, &COLUMNS, theme, table, buf);
    if let Some(node) = charted {
        Trends::for_node(app, cluster, node).draw(theme, charts, buf);
    }
    chrome::dim_if_stale(app, body, buf);
}

/// Formats the line of details shown for the selected node, truncated to `max_width` columns.
fn format_detail_line(node: &Node, now: Millis, max_width: usize) -> String {
    let seen = &node.view;
    let parts = [
        node.uptime(now)
            .map_or_else(|| seen.why.clone(), |uptime| format!("up for {}", format_millis(uptime))),
        format!("zone {}", proto::region::format_zone(&seen.region, &seen.zone)),
        format!("weight {}", seen.weight),
        format!("{} replicas", node.ownership().copies),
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
