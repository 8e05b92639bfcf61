//! The regions screen, which shows the health of each region and the replication between each pair
//! of regions.

use crate::state::{Lag, Severity};
use crate::view::context::{RenderContext, SizeClass};
use crate::view::number::{UNKNOWN, format_millis};
use crate::view::text::{clip_to_width, truncate_to_width};
use crate::view::widgets::cells::{format_lag_cell, prepend_severity_symbol};
use crate::view::widgets::pane::{self, inset};
use crate::view::widgets::status_text::{StatusText, TextLines};
use crate::view::widgets::table::{Cell, Column, RankedTable};
use crate::view::widgets::trends::{self, Trends};
use crate::view::widgets::{ring_diagram, ring_health, zones};
use proto::format::size;
use proto::v1::{RegionLink, RegionView};
use ratatui::buffer::Buffer;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::Stylize;
use ratatui::text::Span;
use ratatui::widgets::{Row, Table, Widget};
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

pub(crate) fn render(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let theme = context.theme;
    match context.size {
        SizeClass::Tiny => StatusText::tiny(build_tiny_lines(context), theme).render(area, buf),
        SizeClass::Brief => render_links(context, area, buf),
        SizeClass::Pane => render_links(context, pane::render("Regions", theme, area, buf), buf),
        SizeClass::Full => render_full(context, area, buf),
    }
}

/// Renders the zones of the selected region.
pub(crate) fn render_zones(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let (app, theme) = (context.app, context.theme);
    let rows = app.zones_of_selected_region();
    let table = RankedTable::new(context, &zones::COLUMNS, &rows, "zones")
        .select(Some(app.drill_down.zone_row));
    match context.size {
        SizeClass::Tiny => StatusText::tiny(build_tiny_lines(context), theme).render(area, buf),
        SizeClass::Brief => table.render(area, buf),
        SizeClass::Pane | SizeClass::Full => {
            let title = "Zones (Enter shows the nodes, Esc the regions)";
            table.render(pane::render(title, theme, area, buf), buf);
        }
    }
}

fn render_full(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let (theme, rows, inside) = (context.theme, &context.cluster.view.regions, pane::inner(area));

    // The ring and the charts use the space that the matrix does not need.
    let list_lines = (rows.len().max(1) as u16 + 1).min(inside.height / 2);
    let needed_lines = list_lines + 2 + (rows.len() * MATRIX_MEASURES.len()) as u16;
    let upper_lines = needed_lines.max(inside.height * 3 / 5);
    let has_charts = inside.height > upper_lines + trends::HEIGHT_MIN;
    let [mut tables, charts] =
        pane::split_top(area, if has_charts { upper_lines } else { area.height });
    let matrix_width = (MATRIX_LABEL_WIDTH + rows.len().max(3) * MATRIX_CELL_WIDTH + 3) as u16;
    let ring_lines =
        (inside.width.saturating_sub(matrix_width) / 2).min(pane::inner(tables).height);
    if ring_lines >= ring_diagram::LINES_MIN {
        let [ring, rest] = pane::split_left(tables, ring_diagram::pane_width(ring_lines));
        ring_health::render_ring_pane(context, ring, buf);
        tables = rest;
    }

    let [list, links] = pane::split_top(tables, list_lines);
    RankedTable::new(context, &REGION_COLUMNS, rows, "regions")
        .select(Some(context.app.drill_down.region_row))
        .render(pane::render("Regions (Enter shows the zones)", theme, list, buf), buf);
    render_links(context, pane::render("Replication between regions", theme, links, buf), buf);
    Trends::for_lag(context).render(charts, buf);
}

fn build_tiny_lines(context: &RenderContext<'_>) -> TextLines {
    let line = |region: &RegionView| {
        let (text, severity) = format_requests_cell(region);
        (format!("{} {text}", region.name), severity)
    };
    context.cluster.view.regions.iter().map(line).collect()
}

fn render_links(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let cluster = context.cluster;
    let mut rows = Vec::new();
    for from in &cluster.view.regions {
        rows.extend(from.links.iter().map(|link| LinkRow {
            from: from.name.clone(),
            is_reported: from.nodes_up > 0,
            link: link.clone(),
            now_ms: context.now,
            bytes_per_second: cluster.link_rates.bytes_per_second(&from.name, &link.to),
        }));
    }
    if rows.is_empty() {
        return "the cluster has only one region".dim().render(inset(area), buf);
    }
    let regions = cluster.view.regions.len();
    let fits_matrix = usize::from(area.width) >= MATRIX_LABEL_WIDTH + regions * MATRIX_CELL_WIDTH
        && usize::from(area.height) > regions * MATRIX_MEASURES.len();
    if fits_matrix {
        let [_margin, matrix] = Layout::horizontal([Length(1), Fill(1)]).areas(area);
        return build_matrix(&rows, context).render(matrix, buf);
    }
    let offset = context.app.drill_down.region_row * (regions - 1);
    RankedTable::new(context, &LINK_COLUMNS, &rows, "links").offset(offset).render(area, buf);
}

/// Builds a table with a group of rows for each sending region and a column for each receiving region.
fn build_matrix(links: &[LinkRow], context: &RenderContext<'_>) -> Table<'static> {
    let (theme, regions) = (context.theme, &context.cluster.view.regions);
    let heading = |prefix: &str, region: &RegionView| {
        let text = truncate_to_width(&format!("{prefix} {}", region.name), MATRIX_CELL_WIDTH - 1);
        Span::styled(text, theme.bold())
    };

    let mut rows = Vec::new();
    for from in regions {
        for (index, measure) in LINK_COLUMNS[MATRIX_MEASURES].iter().enumerate() {
            let label = if index == 0 { heading("from", from) } else { Span::default() };
            let cells = regions.iter().map(|to| {
                let link = links.iter().find(|it| it.from == from.name && it.link.to == to.name);
                let (text, severity) =
                    link.map_or(("-".into(), Severity::Ok), |it| (measure.cell)(it, context));
                Span::styled(
                    clip_to_width(&text, MATRIX_CELL_WIDTH),
                    theme.severity_style(severity),
                )
            });
            rows.push(Row::new([label, measure.title.dim()].into_iter().chain(cells)));
        }
    }

    let headings = regions.iter().map(|region| heading("to", region));
    let header = Row::new([Span::default(), Span::default()].into_iter().chain(headings));
    let mut widths = vec![MATRIX_CELL_WIDTH as u16; 2 + regions.len()];
    widths[1] = (MATRIX_LABEL_WIDTH - MATRIX_CELL_WIDTH - 1) as u16;
    Table::new(rows, widths).header(header).column_spacing(0)
}
