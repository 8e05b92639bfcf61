//! A latency heatmap with one column per time interval and one row per latency range. It shows
//! patterns that percentiles hide, such as a bimodal distribution.

use super::chart::TimeAxis;
use super::pane::inset;
use crate::state::{Slices, Window};
use crate::view::context::RenderContext;
use crate::view::number::latency;
use crate::view::theme::Hue;
use proto::histogram::lower_bound;
use ratatui::buffer::Buffer;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::Stylize;
use ratatui::text::Span;
use ratatui::widgets::Widget;

/// Width of the latency axis labels.
const AXIS_WIDTH: u16 = 7;

/// The heatmap of get latency, or of put latency if `of_puts` is set.
pub(crate) struct Heatmap<'a> {
    pub(crate) context: &'a RenderContext<'a>,
    pub(crate) of_puts: bool,
}

impl Widget for Heatmap<'_> {
    fn render(self, area: Rect, buf: &mut Buffer) {
        let Self { context, of_puts } = self;
        let [area, _time_axis] = Layout::vertical([Fill(1), Length(1)]).areas(area);
        let plot = Rect {
            x: area.x + AXIS_WIDTH,
            width: area.width.saturating_sub(AXIS_WIDTH + 1),
            ..area
        };
        if plot.is_empty() {
            return;
        }
        let axis = TimeAxis::new(context);
        axis.render_below(context, plot, buf);

        let Window { end, span } = axis.window;
        let slices = Slices { end, span, columns: plot.width.into() };
        let histograms = context.cluster.history.histograms(slices, of_puts);
        let is_used = |bucket: &usize| histograms.iter().any(|counts| counts[*bucket] > 0);
        let buckets = 0..histograms.first().map_or(0, |counts| counts.len());
        let (Some(first), Some(last)) =
            (buckets.clone().find(is_used), buckets.rev().find(is_used))
        else {
            return "no requests in this period".dim().render(inset(area), buf);
        };

        // Each row covers whole buckets. Any unused rows are above the slowest requests.
        let buckets_per_row = (last + 1 - first).div_ceil(area.height.into());
        let style = context.theme.text(if of_puts { Hue::Violet } else { Hue::Blue });
        for (from, row) in (first..=last).step_by(buckets_per_row).zip(area.rows().rev()) {
            let label = format!("{:>1$} ", latency(lower_bound(from)), usize::from(AXIS_WIDTH - 1));
            let shades = histograms.iter().map(|counts| {
                select_shade(
                    sum(counts.iter().skip(from).take(buckets_per_row)),
                    sum(counts.iter()),
                )
            });
            (label.dim() + Span::styled(String::from_iter(shades), style)).render(row, buf);
        }
    }
}

fn sum<'a>(counts: impl Iterator<Item = &'a u64>) -> u64 {
    counts.copied().fold(0, u64::saturating_add)
}

/// Returns the character that shows which fraction of `total` requests a cell represents.
fn select_shade(requests: u64, total: u64) -> char {
    match requests as f64 / total as f64 {
        _ if requests == 0 => ' ',
        0.5.. => '█',
        0.2.. => '▓',
        0.05.. => '▒',
        _ => '░',
    }
}
