//! A time series chart drawn with braille characters. Each terminal cell shows two data points,
//! with a vertical resolution of four dots.

use crate::app::App;
use crate::event::ClickTarget;
use crate::state::{Millis, Severity, Slices, Window};
use crate::view::canvas::Canvas;
use crate::view::number::clock;
use crate::view::text::{draw_text, truncate_to_width, width};
use crate::view::theme::Theme;
use ratatui_core::layout::Rect;

/// Number of data points per terminal cell. A braille character is two dots wide and four dots
/// high.
const VALUES_PER_CELL: usize = 2;
const LEVELS_PER_CELL: usize = 4;

/// The bit mask of each dot in a braille character, indexed by column (left, right) and then by row
/// (bottom to top).
const DOTS: [[u32; LEVELS_PER_CELL]; VALUES_PER_CELL] =
    [[0x40, 0x04, 0x02, 0x01], [0x80, 0x20, 0x10, 0x08]];

/// The ratio of the y-axis maximum to the largest data value. The extra space keeps a constant
/// series from filling the whole pane.
const HEADROOM: f64 = 1.15;

/// The data and style of one chart.
pub(crate) struct Chart {
    /// The values, oldest first. `None` leaves a gap.
    pub(crate) values: Vec<Option<f64>>,
    /// An optional second series that is overlaid on the main series, `values`, in a brighter
    /// color. Each of its values is at most the corresponding main value, as with p50 and p99
    /// latency.
    pub(crate) inner_values: Vec<Option<f64>>,
    /// A fixed upper bound for the y-axis. If `None`, the axis is scaled to the data.
    pub(crate) y_max: Option<f64>,
    pub(crate) severity: Severity,
}

/// Divides a time window into one slice per data point, for a chart that is `columns` cells wide.
pub(crate) fn slice_window(Window { end, span }: Window, columns: u16) -> Slices {
    Slices { end, span, columns: usize::from(columns) * VALUES_PER_CELL }
}

/// Formats a label for the time window that charts currently display.
pub(crate) fn format_window_label(app: &App) -> String {
    match app.zoomed_range() {
        Some((from, to)) => format!("{} to {}", clock(from), clock(to)),
        None => format!("last {} min", app.chart_span() / 60_000),
    }
}

impl Chart {
    /// Returns the largest finite value.
    pub(crate) fn max_value(&self) -> Option<f64> {
        self.values.iter().flatten().copied().filter(|value| value.is_finite()).reduce(f64::max)
    }

    /// Draws the chart into `area` and highlights the `marked` time range. Also makes each column
    /// clickable, so that the user can view the cluster state at that column's timestamp.
    pub(crate) fn draw(
        &self,
        slices: Slices,
        marked: (Millis, Millis),
        theme: &Theme,
        area: Rect,
        buf: &mut Canvas<'_>,
    ) {
        if area.is_empty() {
            return;
        }
        if self.max_value().is_none() {
            draw_text(buf, area, area.x + 1, area.bottom() - 1, "no data", theme.dim());
        }
        let steps = usize::from(area.height) * LEVELS_PER_CELL;
        let top = self.y_max.or(self.max_value().map(|maximum| maximum * HEADROOM));
        let top = top.filter(|top| *top > 0.0).unwrap_or(1.0);
        let height = |value: &Option<f64>| {
            let known = value.filter(|value| value.is_finite());
            known.map_or(0, |value| ((value / top * steps as f64).round() as usize).clamp(1, steps))
        };
        let of = |series: &[Option<f64>], at: usize| series.get(at).map_or(0, height);
        for column in 0..usize::from(area.width) {
            let x = area.x + column as u16;
            let pair = [0, 1].map(|side| of(&self.values, VALUES_PER_CELL * column + side));
            let within = [0, 1].map(|side| of(&self.inner_values, VALUES_PER_CELL * column + side));
            let moment = Self::column_time(slices, column);
            let next = Self::column_time(slices, column + 1);
            let here = marked.0 < slices.end && next > marked.0 && moment <= marked.1;
            for row in 0..usize::from(area.height) {
                let below = LEVELS_PER_CELL * (usize::from(area.height) - row - 1);
                let sign = encode_braille(
                    pair.map(|height| height.saturating_sub(below).min(LEVELS_PER_CELL)),
                );
                let bright =
                    self.inner_values.is_empty() || within.iter().any(|height| *height > below);
                let style = theme.chart_style(self.severity, bright);
                let y = area.y + row as u16;
                match (sign, here) {
                    (None, false) => {}
                    (None, true) => {
                        draw_text(buf, area, x, y, "│", theme.dim());
                    }
                    (Some(sign), here) => {
                        let style = if here { style.patch(theme.reversed()) } else { style };
                        draw_text(buf, area, x, y, &sign.to_string(), style);
                    }
                }
            }
            buf.add_click_region(Rect { x, width: 1, ..area }, ClickTarget::Time(moment));
        }
    }

    fn column_time(slices: Slices, column: usize) -> Millis {
        let columns = (slices.columns / VALUES_PER_CELL).max(1);
        let back = slices.span * columns.saturating_sub(column) as u64 / columns as u64;
        slices.end.saturating_sub(back)
    }
}

/// Returns the braille character whose left and right dot columns are filled to the given heights,
/// or `None` if both heights are zero.
fn encode_braille(heights: [usize; VALUES_PER_CELL]) -> Option<char> {
    let dots = heights.iter().zip(DOTS).flat_map(|(height, dots)| dots.into_iter().take(*height));
    let dots = dots.fold(0, |all, dot| all | dot);
    (dots > 0).then(|| char::from_u32(0x2800 + dots)).flatten()
}

/// Formats a chart title, such as `Gets  1.52k/s`. Appends the chart's peak value if there is
/// space.
pub(crate) fn format_chart_title(
    name: &str,
    now: &str,
    maximum: Option<String>,
    max_width: u16,
) -> String {
    let max_width = usize::from(max_width);
    let short = format!("{name}  {now}");
    let long = maximum.map(|maximum| format!("{short}  max {maximum}")).unwrap_or_default();
    if !long.is_empty() && width(&long) <= max_width {
        long
    } else {
        truncate_to_width(&short, max_width)
    }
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
        let slices = slice_window(Window { end: 100_000, span: 50_000 }, 10);
        assert_eq!(slices.columns, 20);
        let moments = [0, 5, 10].map(|column| Chart::column_time(slices, column));
        assert_eq!(moments, [50_000, 75_000, 100_000]);
    }
}
