//! A time series chart with a scale and a time axis. It is drawn with braille characters, so each
//! terminal cell shows two data points with a vertical resolution of four dots.

use super::scale::Unit;
use crate::event::ClickTarget;
use crate::state::{Millis, Slices, Window};
use crate::view::context::RenderContext;
use crate::view::number::{clock, format_day_and_minute};
use crate::view::text::width;
use crate::view::theme::{Hue, Palette};
use ratatui::buffer::Buffer;
use ratatui::layout::{Alignment, Rect};
use ratatui::style::Stylize;
use ratatui::symbols::Marker;
use ratatui::text::Line;
use ratatui::widgets::{Axis, Chart, Dataset, GraphType, Paragraph, Widget};

/// Number of data points per terminal cell. A braille character is two dots wide and four dots
/// high.
const VALUES_PER_CELL: usize = 2;
const LEVELS_PER_CELL: usize = 4;

/// The width of the scale's labels, including the space after them.
const SCALE_WIDTH: u16 = 6;

/// The strength of the color at the bottom of a chart. It rises to 1 at the top.
const BOTTOM_STRENGTH: f64 = 0.6;

const DAY: Millis = 86_400_000;

/// The period that the charts of a screen cover.
#[derive(Clone, Copy)]
pub(crate) struct TimeAxis {
    pub(crate) window: Window,
    /// The displayed moment, or the range that the user is selecting.
    marked: (Millis, Millis),
    /// Whether the window ends now. Otherwise, the axis shows times of day.
    is_live: bool,
}

impl TimeAxis {
    /// Returns the axis that ends at the latest sample, even while an earlier state is displayed.
    pub(crate) fn new(context: &RenderContext<'_>) -> Self {
        let (app, cluster) = (context.app, context.cluster);
        let is_live = app.paused_since().is_none() && !app.is_seeking() && !app.is_stale();
        Self {
            window: app.chart_window(cluster.chart_end()),
            marked: app.highlighted_range(cluster),
            is_live,
        }
    }

    /// Renders the labels into the line below `plot`, and makes each of its columns clickable.
    pub(crate) fn render_below(self, context: &RenderContext<'_>, plot: Rect, buf: &mut Buffer) {
        let Window { end, span } = self.window;
        let line = Rect { y: plot.bottom(), height: 1, ..plot };
        for (back, alignment) in
            [(span, Alignment::Left), (span / 2, Alignment::Center), (0, Alignment::Right)]
        {
            let label = match (self.is_live, back) {
                // A time of day would be ambiguous.
                (false, _) if span >= DAY => format_day_and_minute(end.saturating_sub(back)),
                (false, _) => clock(end.saturating_sub(back)),
                (true, 0) => "now".into(),
                (true, _) => format!("-{}", Unit::Milliseconds.format_tick(back as f64)),
            };
            let needed = width(&label) * if alignment == Alignment::Center { 5 } else { 2 } + 2;
            if usize::from(plot.width) >= needed {
                Line::from(label.dim()).alignment(alignment).render(line, buf);
            }
        }

        self.render_marks(context, line, buf);

        for (index, column) in (0..).zip(plot.columns()) {
            context
                .add_click_region(column, ClickTarget::Time(self.column_time(index, plot.width)));
        }
    }

    /// Marks the incidents and operations. A label keeps its text, and is underlined instead.
    fn render_marks(self, context: &RenderContext<'_>, line: Rect, buf: &mut Buffer) {
        let Window { end, span } = self.window;
        let column_at = |at: Millis| {
            let column = at.saturating_sub(end.saturating_sub(span)).min(span)
                * u64::from(line.width)
                / span.max(1);
            (column as u16).min(line.width.saturating_sub(1))
        };
        let mut marks = context.app.marks();
        marks.retain(|mark| mark.to >= end.saturating_sub(span) && mark.from <= end);
        // Where marks share a column, the worst incident is visible.
        marks.sort_by_key(|mark| mark.severity);
        for mark in marks {
            let (symbol, style) = match mark.severity {
                Some(severity) => ("━", context.theme.severity_style(severity)),
                None => ("◆", context.theme.text(Hue::Blue)),
            };
            for column in column_at(mark.from)..=column_at(mark.to) {
                let Some(cell) = buf.cell_mut((line.x + column, line.y)) else { continue };
                if [" ", "━", "◆"].contains(&cell.symbol()) {
                    cell.set_symbol(symbol).set_style(style);
                } else {
                    cell.set_style(style.not_dim().underlined());
                }
            }
        }
    }

    fn column_time(self, column: u16, columns: u16) -> Millis {
        let back = self.window.span * u64::from(columns - column) / u64::from(columns.max(1));
        self.window.end.saturating_sub(back)
    }

    fn is_marked(self, column: u16, columns: u16) -> bool {
        let (from, to) = self.marked;
        from < self.window.end
            && self.column_time(column + 1, columns) > from
            && self.column_time(column, columns) <= to
    }
}

/// A chart of one metric. It labels its own axes, because the axis lines of ratatui's `Chart` would
/// use a third of the smallest plot.
pub(crate) struct TimeChart<'a> {
    pub(crate) context: &'a RenderContext<'a>,
    pub(crate) axis: TimeAxis,
    /// The values, oldest first. `None` leaves a gap.
    pub(crate) values: Vec<Option<f64>>,
    /// The value in the title. The scale covers it too, because `values` are averages.
    pub(crate) current: Option<f64>,
    pub(crate) unit: Unit,
    pub(crate) hue: Hue,
}

/// Returns the part of a chart's pane that is neither its scale nor its time axis.
fn plot_area(pane: Rect) -> Rect {
    let width = pane.width.saturating_sub(SCALE_WIDTH + 1);
    Rect { x: pane.x + SCALE_WIDTH, y: pane.y, width, height: pane.height.saturating_sub(1) }
}

/// Divides the time axis into one slice per data point of a chart in `pane`.
pub(crate) fn slice_window(Window { end, span }: Window, pane: Rect) -> Slices {
    Slices { end, span, columns: usize::from(plot_area(pane).width) * VALUES_PER_CELL }
}

impl Widget for TimeChart<'_> {
    fn render(self, area: Rect, buf: &mut Buffer) {
        let plot = plot_area(area);
        if plot.is_empty() {
            return;
        }
        let known =
            self.values.iter().flatten().chain(&self.current).filter(|value| value.is_finite());
        let maximum = known.copied().reduce(f64::max);
        let top = self.unit.round_up(maximum.unwrap_or(0.0));

        self.build_scale(top, plot.height).render(area, buf);
        self.render_values(top, plot, buf);
        self.apply_gradient_and_cursor(plot, buf);
        self.axis.render_below(self.context, plot, buf);
        if maximum.is_none() {
            let middle = Rect { y: plot.y + plot.height / 2, height: 1, ..plot };
            Line::from("no samples".dim()).centered().render(middle, buf);
        }
    }
}

impl TimeChart<'_> {
    fn build_scale(&self, top: f64, rows: u16) -> Paragraph<'static> {
        let label = |row: u16| match row {
            0 => self.unit.format_tick(top),
            _ if row == rows - 1 => "0".to_owned(),
            _ if row == rows / 2 && rows >= 5 => self.unit.format_tick(top / 2.0),
            _ => String::new(),
        };
        let columns = usize::from(SCALE_WIDTH - 1);
        Paragraph::new(Vec::from_iter(
            (0..rows).map(|row| Line::from(format!("{:>columns$}", label(row)).dim())),
        ))
    }

    /// Plots each value as a bar that is one dot wide. Zero is one dot high, so that it differs from a gap.
    fn render_values(&self, top: f64, plot: Rect, buf: &mut Buffer) {
        let columns = (usize::from(plot.width) * VALUES_PER_CELL) as f64;
        let levels = (usize::from(plot.height) * LEVELS_PER_CELL) as f64;
        let points = Vec::from_iter((0..).zip(&self.values).filter_map(|(index, value)| {
            let dots = ((*value)? / top * levels).round().max(1.0).min(levels);
            Some((f64::from(index), dots - 1.0))
        }));
        let bars =
            Dataset::default().marker(Marker::Braille).graph_type(GraphType::Bar).data(&points);
        Chart::new(vec![bars])
            .x_axis(Axis::default().bounds([0.0, columns - 1.0]))
            .y_axis(Axis::default().bounds([0.0, levels - 1.0]))
            .render(plot, buf);
    }

    /// Colors the bars, and marks the displayed moment or the range that the user is selecting.
    fn apply_gradient_and_cursor(&self, plot: Rect, buf: &mut Buffer) {
        let theme = self.context.theme;
        for (row, line) in (0..).zip(plot.rows().rev()) {
            // Only true color is fine enough for a gradient.
            let height = if theme.palette == Palette::Rgb {
                f64::from(row + 1) / f64::from(plot.height)
            } else {
                1.0
            };
            let color = theme.color(self.hue, BOTTOM_STRENGTH + (1.0 - BOTTOM_STRENGTH) * height);
            for (column, position) in (0..).zip(line.positions()) {
                let cell = &mut buf[position];
                match (cell.symbol() == " ", self.axis.is_marked(column, plot.width)) {
                    (true, false) => continue,
                    (true, true) => cell.set_char('│').set_style(theme.dim()),
                    (false, false) => cell.set_fg(color),
                    (false, true) => cell.set_fg(color).set_style(theme.reversed()),
                };
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_map_to_times_from_oldest_to_newest() {
        let window = Window { end: 100_000, span: 50_000 };
        let axis = TimeAxis { window, marked: (0, 0), is_live: true };
        assert_eq!(
            [0, 5, 10].map(|column| axis.column_time(column, 10)),
            [50_000, 75_000, 100_000]
        );
    }
}
