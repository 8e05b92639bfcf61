//! The widget that lists cluster events, newest first.

use super::pane::{self, inset};
use crate::state::LogEntry;
use crate::view::context::RenderContext;
use crate::view::number::clock;
use crate::view::text::{truncate_to_width, width};
use crate::view::theme::{Theme, severity_symbol};
use ratatui::buffer::Buffer;
use ratatui::layout::Rect;
use ratatui::style::Stylize;
use ratatui::text::{Line, Span};
use ratatui::widgets::{Paragraph, Widget};

/// Maximum number of reporting nodes to list by name. If more nodes reported an event, only their
/// count is shown.
const NAMES_MAX: usize = 4;

/// Renders a pane with as many log entries as fit, newest first.
pub(crate) fn render_pane(context: &RenderContext<'_>, area: Rect, buf: &mut Buffer) {
    let inside = inset(pane::render("Events", context.theme, area, buf));
    let entries = context.cluster.log.newest_first().take(inside.height.into());
    let lines =
        entries.map(|entry| format_entry(entry, clock(entry.at_ms), context.theme, inside.width));
    to_paragraph(lines.collect()).render(inside, buf);
}

/// Returns a paragraph of formatted entries, or a placeholder if there are none.
pub(crate) fn to_paragraph(lines: Vec<Line<'_>>) -> Paragraph<'_> {
    if lines.is_empty() { Paragraph::new("no events".dim()) } else { Paragraph::new(lines) }
}

/// Formats one log entry, prefixed with its `time`. Appends the names of the reporting nodes if they fit,
/// because many events describe something that happened on the reporting node itself.
pub(crate) fn format_entry(
    entry: &LogEntry,
    time: String,
    theme: &Theme,
    max_width: u16,
) -> Line<'static> {
    let symbol = format!("  {} ", severity_symbol(entry.severity));
    let mut line = time.dim() + Span::styled(symbol, theme.status_style(entry.severity));
    let available = usize::from(max_width).saturating_sub(line.width());
    line.push_span(Span::styled(
        truncate_to_width(&entry.text, available),
        theme.severity_style(entry.severity),
    ));

    let seen_by = match entry.seen_by.as_slice() {
        [] => String::new(),
        few if few.len() <= NAMES_MAX => format!("  ({})", few.join(" ")),
        many => format!("  ({} nodes)", many.len()),
    };
    if width(&entry.text) + width(&seen_by) <= available {
        line.push_span(seen_by.dim());
    }
    line
}
