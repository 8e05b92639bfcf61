//! A paragraph whose lines are colored by severity.

use crate::state::Severity;
use crate::view::text::{truncate_to_width, width};
use crate::view::theme::Theme;
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::text::Line;
use ratatui::widgets::{Paragraph, Widget};

/// Lines of text, each with the severity that determines its style.
pub(crate) type TextLines = Vec<(String, Severity)>;

/// A paragraph that ends each overlong line with an ellipsis.
pub(crate) struct StatusText<'a> {
    lines: TextLines,
    theme: &'a Theme,
    omits_long_lines: bool,
}

impl<'a> StatusText<'a> {
    pub(crate) fn new(lines: TextLines, theme: &'a Theme) -> Self {
        Self { lines, theme, omits_long_lines: false }
    }

    /// Creates a paragraph for a tiny terminal, which omits overlong lines.
    pub(crate) fn tiny(lines: TextLines, theme: &'a Theme) -> Self {
        Self { lines, theme, omits_long_lines: true }
    }
}

impl Widget for StatusText<'_> {
    fn render(self, area: Rect, buf: &mut Buffer) {
        let max_width = usize::from(area.width);
        let lines = self
            .lines
            .iter()
            .filter(|(text, _)| !self.omits_long_lines || width(text) <= max_width);
        let lines = lines.take(area.height.into()).map(|(text, severity)| {
            Line::styled(truncate_to_width(text, max_width), self.theme.severity_style(*severity))
        });
        Paragraph::new(Vec::from_iter(lines)).render(area, buf);
    }
}
