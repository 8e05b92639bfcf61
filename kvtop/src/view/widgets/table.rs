//! A table widget that drops its least important columns first if the terminal is too narrow.

use crate::app::App;
use crate::event::ClickTarget;
use crate::state::{Cluster, Millis, Node, Severity, SortColumn};
use crate::view::canvas::Canvas;
use crate::view::text::{draw_text, width};
use crate::view::theme::Theme;
use proto::v1::NodeState;
use ratatui_core::layout::Rect;
use ratatui_core::style::{Modifier, Style};

/// Number of spaces between table columns.
const GAP: usize = 2;

/// The shared state that is passed to every table cell renderer along with its row.
pub(crate) struct RenderContext<'a> {
    /// The point in time being displayed, according to the connected node's clock.
    pub(crate) now: Millis,
    /// The point in time being displayed, according to the local clock.
    pub(crate) local_now: Millis,
    pub(crate) cluster: &'a Cluster,
    /// The sort column, and whether the order is reversed.
    sort: Option<(SortColumn, bool)>,
}

impl<'a> RenderContext<'a> {
    pub(crate) fn new(app: &App, cluster: &'a Cluster) -> Self {
        let displayed = app.displayed_time();
        let sort = app.sort.map(|sort| (sort, app.reversed));
        Self { now: cluster.connected_node_time(displayed), local_now: displayed, cluster, sort }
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
    pub(crate) align_right: bool,
    pub(crate) cell: fn(&Row, &RenderContext<'_>) -> (String, Severity),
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
    let columns = fit_columns(columns, rows, context, usize::from(area.width));
    draw_header(&columns, context, area, theme, buf);
    for (line, row) in rows.iter().enumerate() {
        let y = area.y + 1 + line as u16;
        let place = Rect { y, height: 1, ..area }.intersection(area);
        draw_row(*row, &columns, context, selected_index == Some(line), theme, place, buf);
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

/// Returns the columns that fit, each with its width.
fn fit_columns<Row>(
    columns: &'static [Column<Row>],
    rows: &[&Row],
    context: &RenderContext<'_>,
    available: usize,
) -> Vec<(&'static Column<Row>, usize)> {
    let measured = |column: &Column<Row>| {
        let cells = rows.iter().map(|row| width(&(column.cell)(row, context).0));
        cells.max().unwrap_or(0).max(column.min_width).max(width(column.title))
    };
    let mut columns: Vec<_> = columns.iter().map(|column| (column, measured(column))).collect();
    columns.retain(|(column, _)| {
        column.min_width > 0 || rows.iter().any(|row| !(column.cell)(row, context).0.is_empty())
    });
    let total = |columns: &[(&Column<Row>, usize)]| {
        columns.iter().map(|(_, width)| width + GAP).sum::<usize>()
    };
    while total(&columns) > available + GAP - 1 {
        let worst = columns.iter().map(|(column, _)| column.rank).max().unwrap_or(0);
        if worst == 0 {
            break;
        }
        columns.retain(|(column, _)| column.rank != worst);
    }
    columns
}

fn draw_header<Row>(
    columns: &[(&Column<Row>, usize)],
    context: &RenderContext<'_>,
    area: Rect,
    theme: &Theme,
    buf: &mut Canvas<'_>,
) {
    let mut x = area.x + 1;
    for (column, width) in columns {
        let text = pad_to_width(column.title, *width, column.align_right);
        draw_text(buf, area, x, area.y, &text, theme.dim());
        if let Some(sort) = SortColumn::from_header(column.title) {
            let place = Rect { x, width: *width as u16, height: 1, ..area };
            buf.add_click_region(place.intersection(area), ClickTarget::Sort(sort));
            // Draw the sort marker in the gap before the header so that the column does not widen.
            let start = x + (text.len() - text.trim_start().len()) as u16 - 1;
            if let Some((_, reversed)) = context.sort.filter(|(by, _)| *by == sort) {
                let mark = if reversed { "↑" } else { "↓" };
                draw_text(buf, area, start, area.y, mark, theme.bold());
            }
        }
        x = x.saturating_add((width + GAP) as u16);
    }
}

fn draw_row<Row>(
    row: &Row,
    columns: &[(&Column<Row>, usize)],
    context: &RenderContext<'_>,
    selected: bool,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    if area.is_empty() {
        return;
    }
    let mut x = area.x + 1;
    for (column, width) in columns {
        let (text, level) = (column.cell)(row, context);
        // Dim unknown values so that known ones stand out.
        let style =
            if level == Severity::Unknown { theme.dim() } else { theme.severity_style(level) };
        draw_text(buf, area, x, area.y, &pad_to_width(&text, *width, column.align_right), style);
        x = x.saturating_add((width + GAP) as u16);
    }
    if selected {
        draw_text(buf, area, area.x, area.y, ">", Style::new());
        // Clear dimming, which in reverse video would give those cells a different background.
        buf.set_style(area, theme.reversed().remove_modifier(Modifier::DIM));
    }
}

fn pad_to_width(text: &str, available: usize, right: bool) -> String {
    let gap = " ".repeat(available.saturating_sub(width(text)));
    if right { gap + text } else { text.to_owned() + &gap }
}
