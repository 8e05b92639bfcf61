//! Tables that drop their least important columns first if the terminal is too narrow. This module
//! chooses the columns and the visible rows, and ratatui's `Table` renders them.

use super::meter::Meter;
use crate::app::App;
use crate::event::ClickTarget;
use crate::state::{Node, Severity, SortColumn};
use crate::view::context::RenderContext;
use crate::view::number::UNKNOWN;
use crate::view::text::{clip_to_width, width};
use crate::view::theme::{Hue, Theme};
use proto::v1::NodeState;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::Stylize;
use ratatui::text::{Line, Span};
use ratatui::widgets::{HighlightSpacing, Row, Table, TableState, Widget};
use std::ops::Range;

/// The width of a table below which its columns are only one space apart.
const NARROW_WIDTH: usize = 60;

/// The maximum number of spaces between columns.
const GAP_MAX: usize = 4;

/// The minimum and maximum width of a meter, including the space that separates it from its figure.
const METER_WIDTH_MIN: usize = 5;
const METER_WIDTH_MAX: usize = 17;

/// The text of a cell, and the severity that determines its color.
pub(crate) type Cell = (String, Severity);

type CellFormatter<T> = fn(&T, &RenderContext<'_>) -> Cell;
type MeterReader<T> = fn(&T, &RenderContext<'_>) -> Option<Meter>;

pub(crate) struct Column<T = Node> {
    pub(crate) title: &'static str,
    /// The column's drop priority. If the table is too wide, columns with the highest rank are
    /// dropped first. Columns with rank 0 are never dropped.
    pub(crate) rank: u8,
    /// The minimum width of the column, which keeps the layout from shifting as cell contents
    /// change. If it is 0, the column is hidden while all its cells are empty.
    pub(crate) min_width: usize,
    align_right: bool,
    pub(crate) cell: CellFormatter<T>,
    decoration: Decoration<T>,
}

/// What a column shows in addition to its text.
enum Decoration<T> {
    None,
    /// The text is green if it is healthy.
    Status,
    /// A block in the color of the named node precedes the text.
    Swatch(fn(&T) -> &str),
    /// A meter precedes the text, if the table has space left. A required one has priority over columns.
    Meter {
        read: MeterReader<T>,
        is_required: bool,
    },
}

impl<T> Column<T> {
    /// Creates a left-aligned column.
    pub(crate) const fn left(
        title: &'static str,
        rank: u8,
        min_width: usize,
        cell: CellFormatter<T>,
    ) -> Self {
        Self { title, rank, min_width, align_right: false, cell, decoration: Decoration::None }
    }

    /// Creates a right-aligned column.
    pub(crate) const fn right(
        title: &'static str,
        rank: u8,
        min_width: usize,
        cell: CellFormatter<T>,
    ) -> Self {
        Self { align_right: true, ..Self::left(title, rank, min_width, cell) }
    }

    pub(crate) const fn ranked(self, rank: u8) -> Self {
        Self { rank, ..self }
    }

    pub(crate) const fn with_status_color(self) -> Self {
        Self { decoration: Decoration::Status, ..self }
    }

    pub(crate) const fn with_swatch(self, name: fn(&T) -> &str) -> Self {
        Self { decoration: Decoration::Swatch(name), ..self }
    }

    pub(crate) const fn with_meter(self, read: MeterReader<T>) -> Self {
        Self { decoration: Decoration::Meter { read, is_required: false }, ..self }
    }

    pub(crate) const fn with_required_meter(self, read: MeterReader<T>) -> Self {
        Self { decoration: Decoration::Meter { read, is_required: true }, ..self }
    }
}

/// A column that fits, with the cells of the visible rows.
struct FittedColumn<T: 'static> {
    column: &'static Column<T>,
    cells: Vec<Cell>,
    /// The widths of the decoration and of the text.
    decoration_width: usize,
    text_width: usize,
}

impl<T> FittedColumn<T> {
    fn measure(column: &'static Column<T>, rows: &[&T], context: &RenderContext<'_>) -> Self {
        let cells = Vec::from_iter(rows.iter().map(|row| (column.cell)(row, context)));
        let widest = cells.iter().map(|(text, _)| width(text)).max().unwrap_or(0);
        let decoration_width = match column.decoration {
            Decoration::Swatch(_) => 2,
            Decoration::Meter { is_required: true, .. } => METER_WIDTH_MIN,
            _ => 0,
        };
        let title_width = width(column.title).saturating_sub(decoration_width);
        Self {
            column,
            cells,
            decoration_width,
            text_width: widest.max(column.min_width).max(title_width),
        }
    }

    fn width(&self) -> usize {
        self.decoration_width + self.text_width
    }

    fn is_title_right_aligned(&self) -> bool {
        self.column.align_right && self.decoration_width == 0
    }

    /// Returns the title for a column of `max_width` cells, which is narrower than [`Self::width`] if even
    /// the essential columns do not fit.
    fn format_title(&self, max_width: u16) -> Line<'static> {
        let title = Line::from(clip_to_width(self.column.title, max_width.into()).dim());
        if self.is_title_right_aligned() { title.right_aligned() } else { title }
    }

    /// Returns the cell of the visible row at `index`, without its meter.
    fn format_cell(&self, index: usize, row: &T, max_width: u16, theme: &Theme) -> Line<'static> {
        let (text, severity) = &self.cells[index];
        // Unknown values are dimmed, so that known ones stand out.
        let is_unknown = *severity == Severity::Unknown || text == UNKNOWN;
        let style = if is_unknown { theme.dim() } else { theme.severity_style(*severity) };
        let text =
            clip_to_width(text, usize::from(max_width).saturating_sub(self.decoration_width));
        let line = match self.column.decoration {
            Decoration::None | Decoration::Meter { .. } => Span::styled(text, style).into(),
            Decoration::Status => Span::styled(text, theme.status_style(*severity)).into(),
            Decoration::Swatch(name) => {
                Span::styled("█ ", theme.text(Hue::for_name(name(row))))
                    + Span::styled(text, style.patch(theme.bold()))
            }
        };
        if self.column.align_right { line.right_aligned() } else { line }
    }

    /// Renders the meters into the column's `area`. A cell of a `Table` can hold only text.
    fn render_meters(
        &self,
        rows: &[&T],
        context: &RenderContext<'_>,
        area: Rect,
        buf: &mut Buffer,
    ) {
        let Decoration::Meter { read, .. } = self.column.decoration else { return };
        let columns = (self.decoration_width as u16).saturating_sub(1).min(area.width);
        for (row, line) in rows.iter().zip(area.rows().skip(1)) {
            let gauge = read(row, context).map(|meter| meter.to_gauge(columns, context.theme));
            gauge.render(Rect { x: line.x - 1, width: columns + 1, ..line }, buf);
        }
    }

    /// Makes the title in the column's `area` clickable, and marks it if it is the sort column.
    fn render_sort_control(&self, context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
        let Some(sort) = SortColumn::from_header(self.column.title) else { return };
        context.add_click_region(Rect { height: 1, ..area }, ClickTarget::Sort(sort));
        if context.app.sort == Some(sort) {
            // The marker is in the gap before the title, so that the column does not widen.
            let padding = area.width - self.format_title(area.width).width() as u16;
            let x = area.x - 1 + if self.is_title_right_aligned() { padding } else { 0 };
            let marker = if context.app.reversed { "↑" } else { "↓" };
            Span::styled(marker, context.theme.bold()).render(Rect::new(x, area.y, 1, 1), buf);
        }
    }
}

/// Returns the height needed for the header and one row per node.
pub(crate) fn preferred_height(app: &App) -> u16 {
    u16::try_from(app.visible_nodes().len()).unwrap_or(u16::MAX - 2) + 1
}

/// The table of the nodes, in display order.
pub(crate) struct NodeTable<'a> {
    pub(crate) context: &'a RenderContext<'a>,
    pub(crate) columns: &'static [Column],
}

impl Widget for NodeTable<'_> {
    fn render(self, area: Rect, buf: &mut Buffer) {
        let Self { context, columns } = self;
        let app = context.app;
        let table = RankedTable::new(context, columns, app.visible_nodes(), "nodes")
            .select(app.selected_row());
        let (nodes, visible) = (&table.rows, table.render_rows(area, buf));
        for (node, line) in nodes[visible.clone()].iter().zip(area.rows().skip(1)) {
            context.add_click_region(line, ClickTarget::Node(node.uid.clone()));
        }

        let hidden = nodes[..visible.start].iter().chain(&nodes[visible.end..]);
        let not_up = hidden.filter(|node| node.state() != NodeState::Up).count();
        let note = match nodes.len() - visible.len() {
            0 if nodes.is_empty() && !app.filter.is_empty() => {
                format!("no nodes match \"{}\"", app.filter.text())
            }
            0 => return,
            hidden if not_up == 0 => format!("… {hidden} more, all up"),
            hidden => format!("… {hidden} more, {not_up} not up"),
        };
        render_note(&note, visible.len(), area, buf);
    }
}

/// A scrollable table of arbitrary rows. If some do not fit, its last line counts them.
pub(crate) struct RankedTable<'a, T: 'static> {
    context: &'a RenderContext<'a>,
    columns: &'static [Column<T>],
    rows: Vec<&'a T>,
    noun: &'static str,
    offset: usize,
    selected: Option<usize>,
}

impl<'a, T> RankedTable<'a, T> {
    /// Creates a table. `noun` names the rows in the overflow message, such as "3 more pairs".
    pub(crate) fn new(
        context: &'a RenderContext<'a>,
        columns: &'static [Column<T>],
        rows: impl IntoIterator<Item = &'a T>,
        noun: &'static str,
    ) -> Self {
        Self { context, columns, rows: rows.into_iter().collect(), noun, offset: 0, selected: None }
    }

    /// Sets the index of the first visible row.
    pub(crate) fn offset(self, offset: usize) -> Self {
        Self { offset, ..self }
    }

    /// Highlights a row, and scrolls so that it is visible.
    pub(crate) fn select(self, selected: Option<usize>) -> Self {
        Self { selected, ..self }
    }

    fn find_visible_rows(&self, height: u16) -> Range<usize> {
        let available = usize::from(height).saturating_sub(1);
        let count = if self.rows.len() <= available {
            self.rows.len()
        } else {
            available.saturating_sub(1)
        };
        let first = self.selected.map_or(self.offset, |row| (row + 1).saturating_sub(count));
        let first = first.min(self.rows.len() - count);
        first..first + count
    }

    /// Renders the header and the visible rows, and returns the indexes of those rows. Only they are
    /// formatted, because a table can have thousands.
    fn render_rows(&self, area: Rect, buf: &mut Buffer) -> Range<usize> {
        let (context, theme) = (self.context, self.context.theme);
        let visible = self.find_visible_rows(area.height);
        let rows = &self.rows[visible.clone()];
        let selected =
            self.selected.filter(|row| visible.contains(row)).map(|row| row - visible.start);
        let (columns, gap) = fit_columns(self.columns, rows, context, area.width.into());
        let columns = place_columns(columns, gap as u16, area);

        let header = Row::new(columns.iter().map(|(column, area)| column.format_title(area.width)));
        let body = rows.iter().enumerate().map(|(index, row)| {
            Row::new(
                columns
                    .iter()
                    .map(|(column, area)| column.format_cell(index, row, area.width, theme)),
            )
        });
        let table = Table::new(body, columns.iter().map(|(_, area)| area.width))
            .header(header)
            .column_spacing(gap as u16)
            .highlight_symbol(Span::styled(">", theme.bold()))
            .highlight_spacing(HighlightSpacing::Always);
        ratatui::widgets::StatefulWidget::render(
            table,
            area,
            buf,
            &mut TableState::new().with_selected(selected),
        );

        for (column, area) in &columns {
            column.render_meters(rows, context, *area, buf);
            column.render_sort_control(context, *area, buf);
        }
        if let Some(line) = selected.and_then(|index| area.rows().nth(1 + index)) {
            theme.highlight(line, buf);
        }
        visible
    }
}

impl<T> Widget for RankedTable<'_, T> {
    fn render(self, area: Rect, buf: &mut Buffer) {
        let visible = self.render_rows(area, buf);
        if let hidden @ 1.. = self.rows.len() - visible.len() {
            let above = if visible.start > 0 {
                format!(", {} above", visible.start)
            } else {
                String::new()
            };
            render_note(&format!("… {hidden} more {}{above}", self.noun), visible.len(), area, buf);
        }
    }
}

/// Renders `note` below the header and the rows of the table in `area`.
fn render_note(note: &str, rows: usize, area: Rect, buf: &mut Buffer) {
    if let Some(line) = area.rows().nth(1 + rows) {
        clip_to_width(&format!(" {note}"), line.width.into()).dim().render(line, buf);
    }
}

/// Pairs each column with its part of `area`, which starts after the selection marker. The columns at the
/// right edge are clipped, because `Table` would otherwise narrow all of them.
fn place_columns<T>(
    columns: Vec<FittedColumn<T>>,
    gap: u16,
    area: Rect,
) -> Vec<(FittedColumn<T>, Rect)> {
    let mut x = area.x + 1;
    let placed = columns.into_iter().map(|column| {
        let width = (column.width() as u16).min(area.right().saturating_sub(x));
        let column_area = Rect { x, width, ..area };
        x = column_area.right().saturating_add(gap);
        (column, column_area)
    });
    placed.filter(|(_, area)| !area.is_empty()).collect()
}

/// Returns the columns that fit, and the number of spaces between them.
fn fit_columns<T>(
    columns: &'static [Column<T>],
    rows: &[&T],
    context: &RenderContext<'_>,
    available: usize,
) -> (Vec<FittedColumn<T>>, usize) {
    let gap = if available < NARROW_WIDTH { 1 } else { 2 };
    let total = |columns: &[FittedColumn<T>]| {
        columns.iter().map(|fitted| fitted.width() + gap).sum::<usize>() + 1
            - gap.min(columns.len())
    };
    let mut columns =
        Vec::from_iter(columns.iter().map(|column| FittedColumn::measure(column, rows, context)));
    columns.retain(|fitted| {
        fitted.column.min_width > 0 || fitted.cells.iter().any(|(text, _)| !text.is_empty())
    });
    while total(&columns) > available {
        let worst = columns.iter().map(|fitted| fitted.column.rank).max().unwrap_or(0);
        if worst == 0 {
            break;
        }
        columns.retain(|fitted| fitted.column.rank != worst);
    }

    // Leave a margin at the right, if possible.
    let mut spare = available.saturating_sub(total(&columns) + 1);
    let gaps = columns.len().saturating_sub(1).max(1);
    let is_widened = gap == 1 && spare >= gaps;
    spare -= if is_widened { gaps } else { 0 };
    let spare = widen_meters(&mut columns, spare);
    (columns, (gap + usize::from(is_widened) + spare / gaps).min(GAP_MAX))
}

/// Distributes `spare` columns among the meters, and returns how many remain.
fn widen_meters<T>(columns: &mut [FittedColumn<T>], mut spare: usize) -> usize {
    let has_meter = |fitted: &&mut FittedColumn<T>| {
        matches!(fitted.column.decoration, Decoration::Meter { .. })
    };
    let mut meters = Vec::from_iter(columns.iter_mut().filter(has_meter));

    // A required meter grows to twice its minimum before the optional ones appear.
    for fitted in &mut meters {
        let is_required = fitted.decoration_width > 0;
        if is_required || spare >= METER_WIDTH_MIN {
            let added = spare.min(METER_WIDTH_MIN);
            fitted.decoration_width += added;
            spare -= added;
        }
    }

    meters.retain(|fitted| fitted.decoration_width > 0);
    let each = spare.checked_div(meters.len()).unwrap_or(0);
    for fitted in meters {
        let added = each.min(METER_WIDTH_MAX - fitted.decoration_width);
        fitted.decoration_width += added;
        spare -= added;
    }
    spare
}
