//! Lines that show a property of each partition in token order, with an axis and a legend.

use crate::state::{Cluster, Severity};
use crate::view::text::width;
use crate::view::theme::Theme;
use ratatui::buffer::Buffer;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Layout, Rect};
use ratatui::style::{Style, Stylize};
use ratatui::text::{Line, Span};
use ratatui::widgets::Widget;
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

/// A line with one mark per cell. If its area has a second line, that shows the [`TokenAxis`].
pub(crate) struct TokenStrip<'a> {
    partitions: usize,
    select_mark: Box<dyn Fn(Range<usize>) -> Mark + 'a>,
}

impl<'a> TokenStrip<'a> {
    /// Creates a strip. `select_mark` receives the partitions that a cell covers, of which there is at
    /// least one.
    pub(crate) fn new(partitions: usize, select_mark: impl Fn(Range<usize>) -> Mark + 'a) -> Self {
        Self { partitions, select_mark: Box::new(select_mark) }
    }

    /// Creates a strip that shows the state of the least healthy partition in each cell.
    pub(crate) fn live_replicas(cluster: &'a Cluster, theme: &'a Theme) -> Self {
        let live = &cluster.view.live_copies;
        let (partitions, n) =
            cluster.live_replicas().map_or((0, 0), |replicas| (live.len(), replicas.n));
        let is_uncertain = cluster.has_unlocated_failures();
        Self::new(partitions, move |partitions| {
            let is_failing = partitions.clone().any(|index| cluster.is_partition_failing(index));
            let (glyph, severity, meaning) =
                match live[partitions].iter().copied().min().unwrap_or(0) {
                    0 => ('X', Severity::Critical, "none live"),
                    _ if is_failing => ('F', Severity::Critical, "failing"),
                    _ if is_uncertain => ('?', Severity::Unknown, "may fail"),
                    fewest if usize::from(fewest) < n => ('▃', Severity::Warn, "some down"),
                    _ => ('▆', Severity::Ok, "all live"),
                };
            Mark::for_status(glyph, severity, meaning, theme)
        })
    }
}

impl Widget for TokenStrip<'_> {
    fn render(self, area: Rect, buf: &mut Buffer) {
        let [strip, axis] = Layout::vertical([Length(1), Fill(1)]).areas(area);
        let (cells, mut marks) = (usize::from(strip.width), Vec::new());
        for (cell, position) in strip.positions().enumerate().filter(|_| self.partitions > 0) {
            let first = cell * self.partitions / cells;
            let end = ((cell + 1) * self.partitions / cells).max(first + 1);
            let mark = (self.select_mark)(first..end);
            buf[position].set_char(mark.glyph).set_style(mark.style);
            if !marks.contains(&mark) {
                marks.push(mark);
            }
        }
        TokenAxis { marks }.render(axis, buf);
    }
}

/// The first and the last token. Between them, it explains as many marks as fit, starting with the problems.
#[derive(Default)]
pub(crate) struct TokenAxis {
    marks: Vec<Mark>,
}

impl Widget for TokenAxis {
    fn render(mut self, area: Rect, buf: &mut Buffer) {
        let Some(available) = usize::from(area.width).checked_sub(4) else { return };
        self.marks.sort_by_key(|mark| std::cmp::Reverse(mark.severity));
        let mut legend = Line::default().centered();
        for mark in self.marks {
            if legend.width() + width(mark.meaning) + 4 > available {
                break;
            }
            legend.push_span(Span::styled(format!(" {}", mark.glyph), mark.style));
            legend.push_span(format!(" {} ", mark.meaning).dim());
        }
        "00".dim().render(area, buf);
        legend.render(area, buf);
        Line::from("ff".dim()).right_aligned().render(area, buf);
    }
}
