//! A table widget that drops its least important columns first if the terminal is too narrow.

use super::meter::Meter;
use crate::app::App;
use crate::event::ClickTarget;
use crate::state::{Cluster, Millis, Node, Severity, SortColumn};
use crate::view::canvas::Canvas;
use crate::view::number::UNKNOWN;
use crate::view::text::{draw_text, width};
use crate::view::theme::{Hue, Theme};
use proto::v1::NodeState;
use ratatui_core::layout::Rect;

/// The width of a table below which its columns are only one space apart.
const NARROW_WIDTH: usize = 60;

/// The maximum number of spaces between columns.
const GAP_MAX: usize = 4;

/// The minimum and maximum width of a meter, including the space that separates it from its figure.
const METER_WIDTH_MIN: usize = 5;
const METER_WIDTH_MAX: usize = 17;

/// The text of a cell, and the severity that determines its color.
pub(crate) type Cell = (String, Severity);

type CellFormatter<Row> = fn(&Row, &RenderContext<'_>) -> Cell;
type MeterReader<Row> = fn(&Row, &RenderContext<'_>) -> Option<Meter>;

/// The shared state that is passed to every table cell renderer along with its row.
pub(crate) struct RenderContext<'a> {
    /// The point in time being displayed, according to the connected node's clock.
    pub(crate) now: Millis,
    /// The point in time being displayed, according to the local clock.
    pub(crate) local_now: Millis,
    pub(crate) cluster: &'a Cluster,
    /// The sort column, and whether the order is reversed.
    sort: Option<(SortColumn, bool)>,
    /// The largest current share of any node, which fills a share meter.
    pub(crate) largest_share: f64,
}

impl<'a> RenderContext<'a> {
    pub(crate) fn new(app: &App, cluster: &'a Cluster) -> Self {
        let displayed = app.displayed_time();
        let sort = app.sort.map(|sort| (sort, app.reversed));
        let shares = cluster.nodes.iter().map(|node| cluster.current_share(node, displayed));
        let largest_share = shares.fold(0.0, f64::max);
        let now = cluster.connected_node_time(displayed);
        Self { now, local_now: displayed, cluster, sort, largest_share }
    }
}

pub(crate) struct Column<Row = Node> {
    pub(crate) title: &'static str,
    /// The column's drop priority. If the table is too wide, columns with the highest rank are
    /// dropped first. Columns with rank 0 are never dropped.
    pub(crate) rank: u8,
    /// The minimum width of the column, which keeps the layout from shifting as cell contents
    /// change. If it is 0, the column is hidden while all its cells are empty.
    pub(crate) min_width: usize,
    align_right: bool,
    pub(crate) cell: CellFormatter<Row>,
    decoration: Decoration<Row>,
}

/// What a column shows in addition to its text.
enum Decoration<Row> {
    None,
    /// The text is green if it is healthy.
    Status,
    /// A block in the color of the named node precedes the text.
    Swatch(fn(&Row) -> &str),
    /// A meter precedes the text, if the table has space left. A required one has priority over columns.
    Meter {
        read: MeterReader<Row>,
        is_required: bool,
    },
}

impl<Row> Column<Row> {
    /// Creates a left-aligned column.
    pub(crate) const fn left(
        title: &'static str,
        rank: u8,
        min_width: usize,
        cell: CellFormatter<Row>,
    ) -> Self {
        Self { title, rank, min_width, align_right: false, cell, decoration: Decoration::None }
    }

    /// Creates a right-aligned column.
    pub(crate) const fn right(
        title: &'static str,
        rank: u8,
        min_width: usize,
        cell: CellFormatter<Row>,
    ) -> Self {
        Self { align_right: true, ..Self::left(title, rank, min_width, cell) }
    }

    pub(crate) const fn ranked(self, rank: u8) -> Self {
        Self { rank, ..self }
    }

    pub(crate) const fn with_status_color(self) -> Self {
        Self { decoration: Decoration::Status, ..self }
    }

    pub(crate) const fn with_swatch(self, name: fn(&Row) -> &str) -> Self {
        Self { decoration: Decoration::Swatch(name), ..self }
    }

    pub(crate) const fn with_meter(self, read: MeterReader<Row>) -> Self {
        Self { decoration: Decoration::Meter { read, is_required: false }, ..self }
    }

    pub(crate) const fn with_required_meter(self, read: MeterReader<Row>) -> Self {
        Self { decoration: Decoration::Meter { read, is_required: true }, ..self }
    }
}

/// A column that fits, with the cells of the visible rows.
struct FittedColumn<Row: 'static> {
    column: &'static Column<Row>,
    cells: Vec<Cell>,
    /// The widths of the decoration and of the text.
    decoration_width: usize,
    text_width: usize,
}

impl<Row> FittedColumn<Row> {
    fn measure(column: &'static Column<Row>, rows: &[&Row], context: &RenderContext<'_>) -> Self {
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
}

/// Returns the height needed for the header and one row per node.
pub(crate) fn preferred_height(app: &App) -> u16 {
    u16::try_from(app.visible_nodes().len()).unwrap_or(u16::MAX - 2) + 1
}

/// Draws the nodes into `area` in display order.
pub(crate) fn render(
    app: &App,
    cluster: &Cluster,
    columns: &'static [Column],
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    if area.is_empty() {
        return;
    }
    let context = RenderContext::new(app, cluster);
    let nodes = app.visible_nodes();
    let selected = app.selected_row();
    let displayed = VisibleRows::new(nodes.len(), usize::from(area.height) - 1, selected);
    let visible = &nodes[displayed.from..displayed.from + displayed.rows];
    let selected_index = selected.and_then(|row| row.checked_sub(displayed.from));
    draw_header_and_rows(visible, selected_index, columns, &context, theme, area, buf);
    for (y, node) in (area.y + 1..).zip(visible) {
        buf.add_click_region(Rect { y, height: 1, ..area }, ClickTarget::Node(node.uid.clone()));
    }
    if nodes.is_empty() && !app.filter.is_empty() {
        let text = format!("no nodes match \"{}\"", app.filter.text());
        draw_text(buf, area, area.x + 1, area.y + 1, &text, theme.dim());
    }
    if displayed.hidden > 0 {
        let text = format_hidden_nodes_summary(&nodes, &displayed);
        draw_text(buf, area, area.x + 1, area.y + 1 + displayed.rows as u16, &text, theme.dim());
    }
}

/// A scrollable table of arbitrary rows. `from` is the index of the first visible row.
pub(crate) struct RowTable<'a, Row: 'static> {
    pub(crate) rows: &'a [Row],
    pub(crate) from: usize,
    /// The selected row, which is always kept visible.
    pub(crate) selected: Option<usize>,
    /// The plural noun used for the rows in the overflow message, such as `pairs` in "3 more
    /// pairs".
    pub(crate) noun: &'static str,
    pub(crate) columns: &'static [Column<Row>],
}

impl<Row> RowTable<'_, Row> {
    /// Draws as many rows as fit. If any rows are hidden, adds a line that shows how many.
    pub(crate) fn draw(
        &self,
        context: &RenderContext<'_>,
        theme: &Theme,
        area: Rect,
        buf: &mut Canvas<'_>,
    ) {
        let available = usize::from(area.height).saturating_sub(1);
        let fits = self.rows.len() <= available;
        let taken = if fits { self.rows.len() } else { available.saturating_sub(1) };
        let from = self.selected.map_or(self.from, |row| (row + 1).saturating_sub(taken));
        let from = from.min(self.rows.len() - taken);
        let selected_index = self.selected.and_then(|row| row.checked_sub(from));
        let visible: Vec<&Row> = self.rows[from..from + taken].iter().collect();
        draw_header_and_rows(&visible, selected_index, self.columns, context, theme, area, buf);
        if !fits && available > 0 {
            let above = if from > 0 { format!(", {from} above") } else { String::new() };
            let text = format!("… {} more {}{above}", self.rows.len() - taken, self.noun);
            draw_text(buf, area, area.x + 1, area.bottom() - 1, &text, theme.dim());
        }
    }
}

/// Draws the header and the rows, and highlights the row at index `selected_index`.
fn draw_header_and_rows<Row>(
    rows: &[&Row],
    selected_index: Option<usize>,
    columns: &'static [Column<Row>],
    context: &RenderContext<'_>,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let (columns, gap) = fit_columns(columns, rows, context, usize::from(area.width));
    let mut x = area.x + 1;
    for fitted in &columns {
        let column_area = Rect { x, width: fitted.width() as u16, ..area };
        draw_header(fitted, context, theme, column_area, area, buf);
        draw_cells(fitted, rows, context, theme, column_area.intersection(area), buf);
        x = x.saturating_add((fitted.width() + gap) as u16);
    }

    if let Some(index) = selected_index.filter(|index| *index < rows.len()) {
        let line = Rect { y: area.y + 1 + index as u16, height: 1, ..area }.intersection(area);
        draw_text(buf, line, line.x, line.y, ">", theme.bold());
        theme.highlight(line, buf);
    }
}

/// The range of visible rows.
struct VisibleRows {
    from: usize,
    rows: usize,
    /// Number of nodes that do not fit in the table. The count is shown in a summary line.
    hidden: usize,
}

impl VisibleRows {
    fn new(nodes: usize, rows: usize, selected: Option<usize>) -> Self {
        if nodes <= rows {
            return Self { from: 0, rows: nodes, hidden: 0 };
        }
        let rows = rows.saturating_sub(1);
        let from = selected.map_or(0, |row| (row + 1).saturating_sub(rows)).min(nodes - rows);
        Self { from, rows, hidden: nodes - rows }
    }
}

fn format_hidden_nodes_summary(nodes: &[&Node], displayed: &VisibleRows) -> String {
    let hidden = nodes[..displayed.from].iter().chain(&nodes[displayed.from + displayed.rows..]);
    let up = hidden.filter(|node| node.state() == NodeState::Up).count();
    match displayed.hidden - up {
        0 => format!("… {} more, all up", displayed.hidden),
        not_up => format!("… {} more, {not_up} not up", displayed.hidden),
    }
}

/// Returns the columns that fit, and the number of spaces between them.
fn fit_columns<Row>(
    columns: &'static [Column<Row>],
    rows: &[&Row],
    context: &RenderContext<'_>,
    available: usize,
) -> (Vec<FittedColumn<Row>>, usize) {
    let gap = if available < NARROW_WIDTH { 1 } else { 2 };
    let total = |columns: &[FittedColumn<Row>]| {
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
fn widen_meters<Row>(columns: &mut [FittedColumn<Row>], mut spare: usize) -> usize {
    let has_meter = |fitted: &&mut FittedColumn<Row>| {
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

/// Draws the title of a column in `column_area`, clipped to the table's `area`.
fn draw_header<Row>(
    fitted: &FittedColumn<Row>,
    context: &RenderContext<'_>,
    theme: &Theme,
    column_area: Rect,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let title = fitted.column.title;
    let is_right = fitted.column.align_right && fitted.decoration_width == 0;
    let x = if is_right {
        column_area.right().saturating_sub(width(title) as u16)
    } else {
        column_area.x
    };
    draw_text(buf, area, x, area.y, title, theme.dim());

    let Some(sort) = SortColumn::from_header(title) else { return };
    buf.add_click_region(
        Rect { height: 1, ..column_area }.intersection(area),
        ClickTarget::Sort(sort),
    );
    // The sort marker is in the gap before the title, so that the column does not widen.
    if let Some((_, reversed)) = context.sort.filter(|(by, _)| *by == sort) {
        let mark = if reversed { "↑" } else { "↓" };
        draw_text(buf, area, x.saturating_sub(1), area.y, mark, theme.bold());
    }
}

fn draw_cells<Row>(
    fitted: &FittedColumn<Row>,
    rows: &[&Row],
    context: &RenderContext<'_>,
    theme: &Theme,
    column_area: Rect,
    buf: &mut Canvas<'_>,
) {
    let text_x = column_area.x + fitted.decoration_width as u16;
    for ((row, (text, level)), y) in
        rows.iter().zip(&fitted.cells).zip(column_area.y + 1..column_area.bottom())
    {
        // Unknown values are dimmed, so that known ones stand out.
        let is_unknown = *level == Severity::Unknown || text == UNKNOWN;
        let mut style = if is_unknown { theme.dim() } else { theme.severity_style(*level) };
        match fitted.column.decoration {
            Decoration::None => {}
            Decoration::Status => style = theme.status_style(*level),
            Decoration::Swatch(name) => {
                draw_text(
                    buf,
                    column_area,
                    column_area.x,
                    y,
                    "█",
                    theme.text(Hue::for_name(name(row))),
                );
                style = style.patch(theme.bold());
            }
            Decoration::Meter { read, .. } => {
                let columns = (fitted.decoration_width as u16).saturating_sub(1);
                let bar = Rect::new(column_area.x, y, columns, 1).intersection(column_area);
                read(row, context).into_iter().for_each(|meter| meter.draw(theme, bar, buf));
            }
        }
        let text = pad_to_width(text, fitted.text_width, fitted.column.align_right);
        draw_text(buf, column_area, text_x, y, &text, style);
    }
}

fn pad_to_width(text: &str, available: usize, right: bool) -> String {
    let gap = " ".repeat(available.saturating_sub(width(text)));
    if right { gap + text } else { text.to_owned() + &gap }
}
