//! Lines that show a property of each partition in token order, with an axis and a legend.

use crate::state::{Cluster, Severity};
use crate::view::canvas::Canvas;
use crate::view::text::{draw_text, width};
use crate::view::theme::Theme;
use ratatui_core::layout::Rect;
use ratatui_core::style::Style;
use std::ops::Range;

/// The appearance of one cell of a strip, and its meaning for the legend.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) struct Mark {
    pub(crate) glyph: char,
    pub(crate) style: Style,
    pub(crate) severity: Severity,
    pub(crate) meaning: &'static str,
}

impl Mark {
    pub(crate) fn for_status(
        glyph: char,
        severity: Severity,
        meaning: &'static str,
        theme: &Theme,
    ) -> Self {
        Self { glyph, style: theme.status_style(severity), severity, meaning }
    }
}

/// Fills the first line of `area`. `mark` receives the partitions that a cell covers, of which there is at
/// least one. Returns the distinct marks.
pub(crate) fn draw(
    partitions: usize,
    area: Rect,
    buf: &mut Canvas<'_>,
    mark: impl Fn(Range<usize>) -> Mark,
) -> Vec<Mark> {
    let mut used = Vec::new();
    if partitions == 0 || area.is_empty() {
        return used;
    }
    let cells = usize::from(area.width);
    for (cell, x) in (area.x..area.right()).enumerate() {
        let first = cell * partitions / cells;
        let mark = mark(first..((cell + 1) * partitions / cells).max(first + 1));
        buf.set_cell(x, area.y, mark.glyph, mark.style);
        if !used.contains(&mark) {
            used.push(mark);
        }
    }
    used
}

/// Draws the first and the last token into the first line of `area`. Between them, explains as many marks
/// as fit, starting with the problems.
pub(crate) fn draw_axis(marks: &[Mark], theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    if area.width < 4 {
        return;
    }
    draw_text(buf, area, area.x, area.y, "00", theme.dim());
    draw_text(buf, area, area.right() - 2, area.y, "ff", theme.dim());

    let mut marks = marks.to_vec();
    proto::sort::by_key(&mut marks, |mark| std::cmp::Reverse(mark.severity));
    let measure =
        |marks: &[Mark]| marks.iter().map(|mark| width(mark.meaning) as u16 + 4).sum::<u16>();
    while measure(&marks) + 4 > area.width {
        marks.pop();
    }
    let mut x = area.x + (area.width - measure(&marks)) / 2 + 1;
    for mark in marks {
        draw_text(buf, area, x, area.y, &mark.glyph.to_string(), mark.style);
        x = draw_text(buf, area, x + 2, area.y, mark.meaning, theme.dim()) + 2;
    }
}

/// Draws the state of the least healthy partition in each cell, and returns the distinct marks.
pub(crate) fn draw_live_replicas(
    cluster: &Cluster,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) -> Vec<Mark> {
    let Some(replicas) = cluster.live_replicas() else { return Vec::new() };
    let live = &cluster.view.live_copies;
    let is_uncertain = cluster.has_unlocated_failures();
    draw(live.len(), area, buf, |partitions| {
        let is_failing = partitions.clone().any(|index| cluster.is_partition_failing(index));
        let (glyph, severity, meaning) = match live[partitions].iter().copied().min().unwrap_or(0) {
            0 => ('X', Severity::Critical, "none live"),
            _ if is_failing => ('F', Severity::Critical, "failing"),
            _ if is_uncertain => ('?', Severity::Unknown, "may fail"),
            fewest if usize::from(fewest) < replicas.n => ('▃', Severity::Warn, "some down"),
            _ => ('▆', Severity::Ok, "all live"),
        };
        Mark::for_status(glyph, severity, meaning, theme)
    })
}
