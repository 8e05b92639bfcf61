//! The list of events, newest first.

use crate::state::{Cluster, Entry};
use crate::view::canvas::Canvas;
use crate::view::number::clock;
use crate::view::text::{put, shorten, width};
use crate::view::theme::{Theme, sign};
use ratatui_core::layout::Rect;

/// More nodes are counted.
const NAMES_MAX: usize = 4;

/// Draws as many entries as there are lines.
pub(crate) fn render(cluster: &Cluster, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    for (y, entry) in (area.y..area.bottom()).zip(cluster.log.newest()) {
        let head = format!("{}  {}", clock(entry.at_ms), sign(entry.level));
        line(entry, &head, theme, Rect { y, height: 1, ..area }, buf);
    }
}

/// Draws one behind `head`, and who saw it if both fit: what it says is often about that node.
pub(crate) fn line(entry: &Entry, head: &str, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
    let room = usize::from(area.width).saturating_sub(2);
    let text = format!("{head}  {}", entry.text);
    let end = put(buf, area, area.x + 1, area.y, &shorten(&text, room), theme.level(entry.level));
    let seen_by = match entry.seen_by.as_slice() {
        [] => String::new(),
        few if few.len() <= NAMES_MAX => format!("({})", few.join(" ")),
        many => format!("({} nodes)", many.len()),
    };
    if width(&text) + width(&seen_by) + 2 <= room {
        put(buf, area, end + 2, area.y, &seen_by, theme.dim());
    }
}
