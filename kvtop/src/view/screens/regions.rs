//! The regions screen, which shows the health of each region and the replication between each pair
//! of regions.

use crate::app::App;
use crate::state::{Lag, Severity};
use crate::view::canvas::Canvas;
use crate::view::number::{UNKNOWN, format_millis};
use crate::view::text::{draw_text, truncate_to_width};
use crate::view::theme::Theme;
use crate::view::widgets::cells::{format_lag_cell, prepend_severity_symbol};
use crate::view::widgets::chrome::{
    self, SizeClass, TextLines, dim_if_stale, draw_header_and_health,
};
use crate::view::widgets::frame::{self, PaneRow};
use crate::view::widgets::table::{Cell, Column, RenderContext, RowTable};
use crate::view::widgets::trends::{self, Trends};
use crate::view::widgets::{ring_diagram, ring_health, zones};
use proto::format::size;
use proto::v1::{RegionLink, RegionView};
use ratatui_core::layout::Rect;
use std::ops::Range;

/// The entries of [`LINK_COLUMNS`] that the matrix shows for each pair of regions.
const MATRIX_MEASURES: Range<usize> = 2..6;

/// The width of one region's column in the matrix, and of the row labels that precede the columns.
const MATRIX_CELL_WIDTH: usize = 15;
const MATRIX_LABEL_WIDTH: usize = 28;

/// The replication from one region to another.
struct LinkRow {
    from: String,
    /// Whether any node in the sending region is up.
    is_reported: bool,
    link: RegionLink,
    now_ms: u64,
    bytes_per_second: Option<f64>,
}

const REGION_COLUMNS: [Column<RegionView>; 4] = [
    Column::left("region", 0, 6, |region: &RegionView, _| (region.name.clone(), Severity::Ok))
        .with_swatch(|region| &region.name),
    Column::left("nodes up", 0, 8, |it: &RegionView, _| {
        let severity = if it.nodes_up < it.nodes { Severity::Warn } else { Severity::Ok };
        (format!("{}/{}", it.nodes_up, it.nodes), severity)
    })
    .with_status_color(),
    Column::left("requests", 0, 16, |it, _| format_requests_cell(it)).with_status_color(),
    Column::left("safe to lose", 1, 16, |it, _| match &it.needed_by[..] {
        [] if it.nodes_up == 0 => ("-".into(), Severity::Ok),
        [] => ("yes".into(), Severity::Ok),
        keyspaces => (format!("no, needed by {}", keyspaces.join(" ")), Severity::Ok),
    }),
];

const LINK_COLUMNS: [Column<LinkRow>; 7] = [
    Column::left("from", 0, 6, |it, _| (it.from.clone(), Severity::Ok)),
    Column::left("to", 0, 6, |it, _| (it.link.to.clone(), Severity::Ok)),
    Column::left("round trip", 0, 10, |it, _| match it.link.round_trip_us {
        0 if it.is_reported => prepend_severity_symbol("no link".into(), Severity::Critical),
        us => it.format_if_reported(format!("{} ms", us.div_ceil(1000))),
    }),
    Column::left("lag", 0, 8, |it, _| format_lag_cell(it.lag(), it.now_ms)),
    Column::left("backlog", 1, 9, |it, _| it.format_if_reported(size(it.link.hint_bytes))),
    Column::left("throughput", 2, 11, |it, _| match it.bytes_per_second {
        Some(rate) => (format!("{}/s", size(rate as u64)), Severity::Ok),
        None => (UNKNOWN.into(), Severity::Unknown),
    }),
    Column::left("checked", 3, 7, |it, _| match it.link.checked_at_ms {
        0 => (UNKNOWN.into(), Severity::Unknown),
        at_ms => (format_millis(it.now_ms.saturating_sub(at_ms)), Severity::Ok),
    }),
];

impl LinkRow {
    fn lag(&self) -> Lag {
        match (self.link.since_ms, self.link.complete) {
            _ if !self.is_reported => Lag::Unknown,
            (0, true) => Lag::InSync,
            (0, false) => Lag::NoneReported,
            (at_ms, complete) => Lag::Since { at_ms, more: !complete },
        }
    }

    fn format_if_reported(&self, text: String) -> Cell {
        if self.is_reported { (text, Severity::Ok) } else { (UNKNOWN.into(), Severity::Unknown) }
    }
}

fn format_requests_cell(region: &RegionView) -> Cell {
    match &region.failing_keyspaces[..] {
        _ if region.nodes_up == 0 => {
            prepend_severity_symbol("unreachable".into(), Severity::Critical)
        }
        [] => ("ok".into(), Severity::Ok),
        failing => {
            prepend_severity_symbol(format!("fail in {}", failing.join(" ")), Severity::Critical)
        }
    }
}

pub(crate) fn render(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let links = |context: &RenderContext<'_>, inside: Rect, buf: &mut Canvas<'_>| {
        draw_links(app, context, theme, inside, buf);
    };
    match SizeClass::from_area(area) {
        SizeClass::Tiny => chrome::draw_tiny(app, theme, area, buf, build_tiny_lines),
        SizeClass::Brief => chrome::draw_brief(app, theme, area, true, buf, links),
        SizeClass::Pane => chrome::draw_single_pane(app, theme, area, "Regions", buf, links),
        SizeClass::Full => draw_full(app, theme, area, buf),
    }
}

/// Draws the zones of the selected region.
pub(crate) fn render_zones(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let rows = app.zones_of_selected_region();
    let table = RowTable {
        rows: &rows,
        from: 0,
        selected: Some(app.drill_down.zone_row),
        noun: "zones",
        columns: &zones::COLUMNS,
    };
    let paint = |context: &RenderContext<'_>, inside: Rect, buf: &mut Canvas<'_>| {
        table.draw(context, theme, inside, buf)
    };
    match SizeClass::from_area(area) {
        SizeClass::Tiny => chrome::draw_tiny(app, theme, area, buf, build_tiny_lines),
        SizeClass::Brief => chrome::draw_brief(app, theme, area, true, buf, paint),
        SizeClass::Pane | SizeClass::Full => chrome::draw_single_pane(
            app,
            theme,
            area,
            "Zones (Enter shows the nodes, Esc the regions)",
            buf,
            paint,
        ),
    }
}

fn draw_full(app: &App, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let Some((cluster, body)) =
        draw_header_and_health(app, theme, area, true, chrome::HEADLINE_ONLY, buf)
    else {
        return;
    };
    let (context, rows) = (RenderContext::new(app, cluster), &cluster.view.regions);
    let mut inside = chrome::draw_outline(app, body, theme, buf);

    // The ring and the charts use the space that the matrix does not need.
    let list_lines = (rows.len().max(1) as u16 + 1).min(inside.height / 2);
    let needed_lines = list_lines + 2 + (rows.len() * MATRIX_MEASURES.len()) as u16;
    let upper_lines = needed_lines.max(inside.height * 3 / 5);
    if inside.height > upper_lines + trends::HEIGHT_MIN {
        let (upper, charts) = frame::split_top(inside, upper_lines, theme, buf);
        Trends::for_lag(app, cluster).draw(theme, charts, buf);
        inside = upper;
    }
    let matrix_width = (MATRIX_LABEL_WIDTH + rows.len().max(3) * MATRIX_CELL_WIDTH + 3) as u16;
    let ring_lines = (inside.width.saturating_sub(matrix_width) / 2).min(inside.height);
    if ring_lines >= ring_diagram::LINES_MIN {
        let (ring, rest) =
            frame::split_left(inside, ring_diagram::pane_width(ring_lines), theme, buf);
        ring_health::draw_ring_pane(app, &context, theme, ring, buf);
        inside = rest;
    }

    let panes = [
        PaneRow::single("Regions (Enter shows the zones)", list_lines),
        PaneRow::single("Replication between regions", 0),
    ];
    let inside = frame::split_rows(inside, &panes, theme, buf);
    RowTable {
        rows,
        from: 0,
        selected: Some(app.drill_down.region_row),
        noun: "regions",
        columns: &REGION_COLUMNS,
    }
    .draw(&context, theme, inside[0], buf);
    draw_links(app, &context, theme, inside[1], buf);
    dim_if_stale(app, body, buf);
}

fn build_tiny_lines(context: &RenderContext<'_>) -> TextLines {
    let line = |region: &RegionView| {
        let (text, severity) = format_requests_cell(region);
        (format!("{} {text}", region.name), severity)
    };
    context.cluster.view.regions.iter().map(line).collect()
}

fn draw_links(
    app: &App,
    context: &RenderContext<'_>,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let cluster = context.cluster;
    let mut rows = Vec::new();
    for from in &cluster.view.regions {
        rows.extend(from.links.iter().map(|link| LinkRow {
            from: from.name.clone(),
            is_reported: from.nodes_up > 0,
            link: link.clone(),
            now_ms: cluster.connected_node_time(app.displayed_time()),
            bytes_per_second: cluster.link_rates.bytes_per_second(&from.name, &link.to),
        }));
    }
    if rows.is_empty() {
        draw_text(buf, area, area.x + 1, area.y, "the cluster has only one region", theme.dim());
        return;
    }
    let regions = cluster.view.regions.len();
    let fits_matrix = usize::from(area.width) >= MATRIX_LABEL_WIDTH + regions * MATRIX_CELL_WIDTH
        && usize::from(area.height) > regions * MATRIX_MEASURES.len();
    if fits_matrix {
        return draw_matrix(&rows, context, theme, area, buf);
    }
    let from = (app.drill_down.region_row * (regions - 1)).min(rows.len() - 1);
    RowTable { rows: &rows, from, selected: None, noun: "links", columns: &LINK_COLUMNS }
        .draw(context, theme, area, buf);
}

/// Draws a block of rows for each sending region and a column for each receiving region.
fn draw_matrix(
    links: &[LinkRow],
    context: &RenderContext<'_>,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let regions = &context.cluster.view.regions;
    let column_x = |index: usize| area.x + (MATRIX_LABEL_WIDTH + index * MATRIX_CELL_WIDTH) as u16;
    let heading = |prefix: &str, region: &RegionView| {
        truncate_to_width(&format!("{prefix} {}", region.name), MATRIX_CELL_WIDTH - 1)
    };
    for (index, region) in regions.iter().enumerate() {
        draw_text(buf, area, column_x(index), area.y, &heading("to", region), theme.bold());
    }
    for (from, top) in regions.iter().zip((area.y + 1..).step_by(MATRIX_MEASURES.len())) {
        draw_text(buf, area, area.x + 1, top, &heading("from", from), theme.bold());
        for (measure, y) in LINK_COLUMNS[MATRIX_MEASURES].iter().zip(top..) {
            draw_text(
                buf,
                area,
                area.x + 1 + MATRIX_CELL_WIDTH as u16,
                y,
                measure.title,
                theme.dim(),
            );
            for (index, to) in regions.iter().enumerate() {
                let link = links.iter().find(|it| it.from == from.name && it.link.to == to.name);
                let (text, severity) =
                    link.map_or(("-".into(), Severity::Ok), |it| (measure.cell)(it, context));
                draw_text(buf, area, column_x(index), y, &text, theme.severity_style(severity));
            }
        }
    }
}
