//! The widget that lists cluster events, newest first.

use super::frame;
use crate::state::{Cluster, LogEntry};
use crate::view::canvas::Canvas;
use crate::view::number::clock;
use crate::view::text::{draw_text, truncate_to_width, width};
use crate::view::theme::{Theme, severity_symbol};
use ratatui_core::layout::Rect;

/// Maximum number of reporting nodes to list by name. If more nodes reported an event, only their
/// count is shown.
const NAMES_MAX: usize = 4;

/// Draws a titled pane with as many log entries as fit, newest first.
pub(crate) fn render(cluster: &Cluster, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    frame::draw_title(area, "Events", theme, buf);
    if cluster.log.newest_first().next().is_none() {
        draw_text(buf, area, area.x + 1, area.y, "no events", theme.dim());
    }
    for (y, entry) in (area.y..area.bottom()).zip(cluster.log.newest_first()) {
        draw_entry(entry, &clock(entry.at_ms), theme, Rect { y, height: 1, ..area }, buf);
    }
}

/// Draws one log entry, prefixed with its `time`. Appends the names of the reporting nodes if they fit,
/// because many events describe something that happened on the reporting node itself.
pub(crate) fn draw_entry(
    entry: &LogEntry,
    time: &str,
    theme: &Theme,
    area: Rect,
    buf: &mut Canvas<'_>,
) {
    let x = draw_text(buf, area, area.x + 1, area.y, time, theme.dim()) + 2;
    draw_text(
        buf,
        area,
        x,
        area.y,
        severity_symbol(entry.severity),
        theme.status_style(entry.severity),
    );
    let (x, text) = (x + 2, &entry.text);
    let max_width = usize::from(area.right().saturating_sub(x + 1));
    let end = draw_text(
        buf,
        area,
        x,
        area.y,
        &truncate_to_width(text, max_width),
        theme.severity_style(entry.severity),
    );
    let seen_by = match entry.seen_by.as_slice() {
        [] => String::new(),
        few if few.len() <= NAMES_MAX => format!("({})", few.join(" ")),
        many => format!("({} nodes)", many.len()),
    };
    if width(text) + width(&seen_by) + 2 <= max_width {
        draw_text(buf, area, end + 2, area.y, &seen_by, theme.dim());
    }
}
