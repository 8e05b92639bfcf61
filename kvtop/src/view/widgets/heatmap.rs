//! A latency heatmap with one column per time interval and one row per latency range. It shows
//! patterns that percentiles hide, such as a bimodal distribution.

use super::chart::TimeAxis;
use crate::state::{Cluster, Slices, Window};
use crate::view::canvas::Canvas;
use crate::view::number::latency;
use crate::view::text::{draw_text, width};
use crate::view::theme::{Hue, Theme};
use proto::histogram::lower_bound;
use ratatui_core::layout::Rect;

/// Width of the latency axis labels.
const AXIS_WIDTH: u16 = 7;

/// The shading characters, each with the minimum fraction of requests that it represents.
const SHADES: [(f64, &str); 4] = [(0.5, "█"), (0.2, "▓"), (0.05, "▒"), (0.0, "░")];

/// Draws the heatmap of get latency, or of put latency if `puts` is set.
pub(crate) fn render(
    cluster: &Cluster,
    axis: TimeAxis,
    puts: bool,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let columns = area.width.saturating_sub(AXIS_WIDTH + 1);
    let area = Rect { height: area.height.saturating_sub(1), ..area };
    axis.draw(theme, Rect { x: area.x + AXIS_WIDTH, width: columns, ..area }, buf);
    let Window { end, span } = axis.window;
    let slices = Slices { end, span, columns: usize::from(columns) };
    let counted = cluster.history.histograms(slices, puts);
    let seen = |bucket: &usize| counted.iter().any(|column| column[*bucket] > 0);
    let buckets = 0..counted.first().map_or(0, |column| column.len());
    let (Some(first), Some(last)) = (buckets.clone().find(seen), buckets.rev().find(seen)) else {
        draw_text(buf, area, area.x + 1, area.y, "no requests in this period", theme.dim());
        return;
    };
    let rows = usize::from(area.height).max(1);
    // Each row covers whole buckets. Any unused rows are above the slowest requests.
    let each = (last + 1 - first).div_ceil(rows);
    for (row, y) in (area.y..area.bottom()).rev().enumerate() {
        let from = first + row * each;
        if from > last {
            break;
        }
        let label = latency(lower_bound(from));
        let gap = usize::from(AXIS_WIDTH).saturating_sub(width(&label) + 1);
        draw_text(buf, area, area.x + gap as u16, y, &label, theme.dim());
        for (column, counts) in (0..).zip(&counted) {
            let all: u64 = counts.iter().fold(0, |sum, count| sum.saturating_add(*count));
            let within = counts.iter().skip(from).take(each);
            let here = within.fold(0_u64, |sum, count| sum.saturating_add(*count));
            if here > 0 {
                let part = here as f64 / all as f64;
                let shade = SHADES.iter().find(|(least, _)| part >= *least);
                let sign = shade.map_or("░", |(_, sign)| sign);
                let style = theme.text(if puts { Hue::Violet } else { Hue::Blue });
                draw_text(buf, area, area.x + AXIS_WIDTH + column, y, sign, style);
            }
        }
    }
}
