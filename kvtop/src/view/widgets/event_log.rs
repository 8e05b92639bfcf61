//! The widget that lists cluster events, newest first.

use crate::state::{Cluster, LogEntry};
use crate::view::canvas::Canvas;
use crate::view::number::clock;
use crate::view::text::{draw_text, truncate_to_width, width};
use crate::view::theme::{Theme, severity_symbol};
use ratatui_core::layout::Rect;

/// Maximum number of reporting nodes to list by name. If more nodes reported an event, only their
/// count is shown.
const NAMES_MAX: usize = 4;

/// Draws as many log entries as fit, newest first.
pub(crate) fn render(cluster: &Cluster, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    for (y, entry) in (area.y..area.bottom()).zip(cluster.log.newest_first()) {
        let head = format!("{}  {}", clock(entry.at_ms), severity_symbol(entry.severity));
        draw_entry(entry, &head, theme, Rect { y, height: 1, ..area }, buf);
    }
}

/// Draws one log entry, prefixed with `head`. Appends the names of the reporting nodes if they fit,
/// because many events describe something that happened on the reporting node itself.
pub(crate) fn draw_entry(
    entry: &LogEntry,
    head: &str,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let max_width = usize::from(area.width).saturating_sub(2);
    let text = format!("{head}  {}", entry.text);
    let end = draw_text(
        buf,
        area,
        area.x + 1,
        area.y,
        &truncate_to_width(&text, max_width),
        theme.severity_style(entry.severity),
    );
    let seen_by = match entry.seen_by.as_slice() {
        [] => String::new(),
        few if few.len() <= NAMES_MAX => format!("({})", few.join(" ")),
        many => format!("({} nodes)", many.len()),
    };
    if width(&text) + width(&seen_by) + 2 <= max_width {
        draw_text(buf, area, end + 2, area.y, &seen_by, theme.dim());
    }
}
