//! A time series chart with a scale and a time axis. It is drawn with braille characters, so each
//! terminal cell shows two data points with a vertical resolution of four dots.

use super::scale::Unit;
use crate::app::App;
use crate::event::ClickTarget;
use crate::state::{Cluster, Millis, Slices, Window};
use crate::view::canvas::Canvas;
use crate::view::number::clock;
use crate::view::text::{draw_text, width};
use crate::view::theme::{Hue, Palette, Theme};
use ratatui_core::layout::Rect;
use ratatui_core::style::Style;

/// Number of data points per terminal cell. A braille character is two dots wide and four dots
/// high.
const VALUES_PER_CELL: usize = 2;
const LEVELS_PER_CELL: usize = 4;

/// The bit mask of each dot in a braille character, indexed by column (left, right) and then by row
/// (bottom to top).
const DOTS: [[u32; LEVELS_PER_CELL]; VALUES_PER_CELL] =
    [[0x40, 0x04, 0x02, 0x01], [0x80, 0x20, 0x10, 0x08]];

/// The width of the scale's labels, including the space after them.
const SCALE_WIDTH: u16 = 6;

/// The strength of the color at the bottom of a chart. It rises to 1 at the top.
const BOTTOM_STRENGTH: f64 = 0.6;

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
    pub(crate) fn new(app: &App, cluster: &Cluster) -> Self {
        let last = cluster.history.last_sample_time().unwrap_or(0).max(cluster.received_at);
        let is_live = app.paused_since().is_none() && !app.is_stale();
        Self { window: app.chart_window(last), marked: app.highlighted_range(cluster), is_live }
    }

    /// Draws the labels into the line below `plot`, and makes each of its columns clickable.
    pub(crate) fn draw(self, theme: &Theme, plot: Rect, buf: &mut Canvas<'_>) {
        let Window { end, span } = self.window;
        let format = |back: Millis| match (self.is_live, back) {
            (false, _) => clock(end.saturating_sub(back)),
            (true, 0) => "now".into(),
            (true, _) => format!("-{}", Unit::Milliseconds.format_tick(back as f64)),
        };
        let line = Rect { y: plot.bottom(), height: 1, ..plot };
        for halves in 0..=2 {
            let label = format(span * (2 - halves) / 2);
            let columns = width(&label) as u16;
            if plot.width >= columns * if halves == 1 { 5 } else { 2 } + 2 {
                let x = line.x + (line.width - columns) * halves as u16 / 2;
                draw_text(buf, line, x, line.y, &label, theme.dim());
            }
        }

        for column in 0..plot.width {
            let target = ClickTarget::Time(self.column_time(column, plot.width));
            buf.add_click_region(Rect { x: plot.x + column, width: 1, ..plot }, target);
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

/// The data and style of one chart.
pub(crate) struct Chart {
    /// The values, oldest first. `None` leaves a gap.
    pub(crate) values: Vec<Option<f64>>,
    /// The value in the title. The scale covers it too, because `values` are averages.
    pub(crate) current: Option<f64>,
    pub(crate) unit: Unit,
    pub(crate) hue: Hue,
}

/// Returns the part of a chart's pane that is neither its scale nor its time axis.
pub(crate) fn plot_area(pane: Rect) -> Rect {
    let width = pane.width.saturating_sub(SCALE_WIDTH + 1);
    Rect { x: pane.x + SCALE_WIDTH, y: pane.y, width, height: pane.height.saturating_sub(1) }
}

/// Divides the time axis into one slice per data point of a chart in `pane`.
pub(crate) fn slice_window(Window { end, span }: Window, pane: Rect) -> Slices {
    Slices { end, span, columns: usize::from(plot_area(pane).width) * VALUES_PER_CELL }
}

impl Chart {
    pub(crate) fn draw(&self, axis: TimeAxis, theme: &Theme, pane: Rect, buf: &mut Canvas<'_>) {
        let plot = plot_area(pane);
        if plot.is_empty() {
            return;
        }
        let known =
            self.values.iter().flatten().chain(&self.current).filter(|value| value.is_finite());
        let maximum = known.copied().reduce(f64::max);
        let top = self.unit.round_up(maximum.unwrap_or(0.0));

        self.draw_scale(top, theme, pane, buf);
        self.draw_values(top, axis, theme, plot, buf);
        axis.draw(theme, plot, buf);
        if maximum.is_none() {
            let x = plot.x + plot.width.saturating_sub(10) / 2;
            draw_text(buf, plot, x, plot.y + plot.height / 2, "no samples", theme.dim());
        }
    }

    fn draw_scale(&self, top: f64, theme: &Theme, pane: Rect, buf: &mut Canvas<'_>) {
        let rows = pane.height - 1;
        let mut ticks = vec![(0, self.unit.format_tick(top))];
        ticks.extend((rows > 1).then(|| (rows - 1, "0".to_owned())));
        ticks.extend((rows >= 5).then(|| (rows / 2, self.unit.format_tick(top / 2.0))));
        for (row, label) in ticks {
            let x = pane.x + (SCALE_WIDTH - 1).saturating_sub(width(&label) as u16);
            draw_text(buf, pane, x, pane.y + row, &label, theme.dim());
        }
    }

    fn draw_values(
        &self,
        top: f64,
        axis: TimeAxis,
        theme: &Theme,
        plot: Rect,
        buf: &mut Canvas<'_>,
    ) {
        // Draw zero as one dot, so that it differs from a gap.
        let levels = usize::from(plot.height) * LEVELS_PER_CELL;
        let to_dots =
            |value: f64| ((value / top * levels as f64).round() as usize).clamp(1, levels);
        let height_at = |index: usize| self.values.get(index).copied().flatten().map_or(0, to_dots);
        let styles =
            Vec::from_iter((0..plot.height).map(|row| self.row_style(row, plot.height, theme)));

        for column in 0..plot.width {
            let heights =
                [0, 1].map(|side| height_at(VALUES_PER_CELL * usize::from(column) + side));
            let is_marked = axis.is_marked(column, plot.width);
            for (row, style) in styles.iter().enumerate() {
                let dots = heights.map(|height| height.saturating_sub(row * LEVELS_PER_CELL));
                let (x, y) = (plot.x + column, plot.bottom() - 1 - row as u16);
                match (encode_braille(dots), is_marked) {
                    (None, false) => break,
                    (None, true) => buf.set_cell(x, y, '│', theme.dim()),
                    (Some(glyph), false) => buf.set_cell(x, y, glyph, *style),
                    (Some(glyph), true) => buf.set_cell(x, y, glyph, style.patch(theme.reversed())),
                }
            }
        }
    }

    /// Returns the style of a row, counted from the bottom. Only true color is fine enough for a gradient.
    fn row_style(&self, row: u16, rows: u16, theme: &Theme) -> Style {
        let height =
            if theme.palette == Palette::Rgb { f64::from(row + 1) / f64::from(rows) } else { 1.0 };
        Style::new().fg(theme.color(self.hue, BOTTOM_STRENGTH + (1.0 - BOTTOM_STRENGTH) * height))
    }
}

/// Returns the braille character whose left and right dot columns are filled to the given heights,
/// or `None` if both heights are zero.
fn encode_braille(heights: [usize; VALUES_PER_CELL]) -> Option<char> {
    let dots = heights.iter().zip(DOTS).flat_map(|(height, dots)| dots.into_iter().take(*height));
    let dots = dots.fold(0, |all, dot| all | dot);
    (dots > 0).then(|| char::from_u32(0x2800 + dots)).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn braille_dots_match_value_heights() {
        assert_eq!(encode_braille([0, 0]), None);
        assert_eq!(encode_braille([1, 0]), Some('⡀'));
        assert_eq!(encode_braille([4, 4]), Some('⣿'));
        assert_eq!(encode_braille([2, 1]), Some('⣄'));
    }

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
