//! The traffic screen, which shows the clients and keys that cause the load.

use crate::view::context::{RenderContext, SizeClass};
use crate::view::text::{clip_to_width, truncate_to_width, width, wrap};
use crate::view::widgets::pane::{self, inset};
use crate::view::widgets::trends::{self, Trends};
use proto::traffic::{self, Section};
use ratatui::buffer::Buffer;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::Stylize;
use ratatui::widgets::{Row, Table, Widget};

/// The maximum width of every column but the last.
const COLUMN_WIDTH_MAX: usize = 22;

/// The maximum number of lines over which the last column wraps.
const ROW_LINES_MAX: usize = 8;

/// The number of lines that each table gets before the charts get any. Longer tables scroll.
const TABLE_LINES_BEFORE_CHARTS: usize = 13;

/// The height of a pane with its border, its header and one row.
const PANE_HEIGHT_MIN: u16 = 3;

/// The number of spaces between columns.
const COLUMN_GAP: u16 = 2;

/// A section of the report, with its last column wrapped.
struct WrappedTable {
    /// The widths of all columns but the last.
    widths: Vec<usize>,
    /// The cells of each line, starting with the header.
    lines: Vec<Vec<String>>,
}

pub(crate) fn render(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let theme = context.theme;
    match context.size {
        SizeClass::Tiny => return super::compact::render_tiny(context, area, buf),
        SizeClass::Brief => return super::compact::render_brief(context, area, buf),
        SizeClass::Pane | SizeClass::Full => {}
    }
    let Some(report) = context.cluster.traffic(context.local_now) else {
        let inside = pane::render("Traffic", theme, area, buf);
        return context.cluster.describe_missing("the report").dim().render(inset(inside), buf);
    };
    let mut sections = traffic::sections(report);
    sections.truncate(usize::from((area.height - 1) / PANE_HEIGHT_MIN));
    let tables = Vec::from_iter(
        sections.iter().map(|it| WrappedTable::new(it, usize::from(area.width) - 4)),
    );
    let heights = allocate_heights(&tables, area.height - 1);

    let mut coverage = traffic::describe_coverage(report);
    let mut rest = area;
    for ((section, table), lines) in sections.iter().zip(tables).zip(heights) {
        let [table_pane, below] = pane::split_top(rest, lines);
        let note = coverage.take().map(|note| format!("; {note}")).unwrap_or_default();
        let inside = pane::render(&format!("{}{note}", section.title), theme, table_pane, buf);
        let [_margin, inside] = Layout::horizontal([Length(1), Fill(1)]).areas(inside);
        table.into_table(context.app.traffic_scroll, inside).render(inside, buf);
        rest = below;
    }
    Trends::for_requests(context).render(rest, buf);
}

/// Returns the number of lines of each table. `available` includes their top borders. Lines that the tables
/// do not need are left for the charts, if there are enough of them.
fn allocate_heights(tables: &[WrappedTable], available: u16) -> Vec<u16> {
    let needed: usize =
        tables.iter().map(|table| table.lines.len().clamp(2, TABLE_LINES_BEFORE_CHARTS) + 1).sum();
    let spare = usize::from(available).saturating_sub(needed) as u16;
    let chart_lines = if spare > trends::HEIGHT_MIN { spare } else { 0 };
    let mut heights = vec![PANE_HEIGHT_MIN - 1; tables.len()];
    for _ in 0..available - chart_lines - PANE_HEIGHT_MIN * tables.len() as u16 {
        // Earlier tables are more important, so they grow faster.
        let incomplete =
            (0..tables.len()).filter(|at| usize::from(heights[*at]) < tables[*at].lines.len());
        let next = incomplete
            .min_by_key(|at| usize::from(heights[*at]) * (2 + at))
            .unwrap_or(tables.len() - 1);
        heights[next] += 1;
    }
    heights
}

impl WrappedTable {
    fn new(section: &Section, max_width: usize) -> Self {
        let header = Vec::from_iter(section.columns.iter().map(|it| it.to_lowercase()));
        let rows = || std::iter::once(&header).chain(&section.rows);
        let last = header.len() - 1;
        let widths = Vec::from_iter((0..last).map(|at| {
            let widest = rows().map(|row| width(&row[at])).max().unwrap_or(0);
            widest.min(COLUMN_WIDTH_MAX).min(max_width / 5)
        }));
        let indent: usize = widths.iter().map(|width| width + usize::from(COLUMN_GAP)).sum();

        let mut lines = Vec::new();
        for row in rows() {
            let mut parts =
                wrap(&row[last], max_width.saturating_sub(indent), ROW_LINES_MAX).into_iter();
            let cells =
                row.iter().zip(&widths).map(|(cell, width)| truncate_to_width(cell, *width));
            lines.push(cells.chain(parts.next()).collect());
            lines.extend(parts.map(|part| [vec![String::new(); last], vec![part]].concat()));
        }
        Self { widths, lines }
    }

    /// Returns a table for `area` that is scrolled down by at most `offset` lines.
    fn into_table(self, offset: usize, area: Rect) -> Table<'static> {
        // Clip the columns at the right edge, because `Table` would narrow all of them and cut figures.
        let (mut widths, mut available) = (Vec::new(), usize::from(area.width));
        for width in self.widths.into_iter().chain([available]) {
            widths.extend((available > 0).then_some(width.min(available)));
            available = available.saturating_sub(width + usize::from(COLUMN_GAP));
        }

        let offset = offset.min(self.lines.len().saturating_sub(area.height.into()));
        let mut rows = self.lines.iter().map(|cells| {
            Row::new(cells.iter().zip(&widths).map(|(cell, width)| clip_to_width(cell, *width)))
        });
        let header = rows.next().unwrap_or_default().dim();
        Table::new(rows.skip(offset), widths.iter().map(|width| *width as u16))
            .header(header)
            .column_spacing(COLUMN_GAP)
    }
}
