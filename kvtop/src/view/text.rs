//! Text helpers for drawing, measuring, truncating, wrapping and dimming.

use super::canvas::Canvas;
use ratatui_core::layout::Rect;
use ratatui_core::style::{Modifier, Style};
use unicode_width::UnicodeWidthStr;

/// Draws `text` at (`x`, `y`), clipped to `area`. Returns the x position just past the end of the
/// text.
pub(super) fn draw_text(
    buf: &mut Canvas<'_>,
    area: Rect,
    x: u16,
    y: u16,
    text: &str,
    style: Style,
) -> u16 {
    let area = area.intersection(buf.area);
    if x < area.x || x >= area.right() || y < area.y || y >= area.bottom() {
        return x;
    }
    buf.set_stringn(x, y, text, usize::from(area.right() - x), style).0
}

/// Returns the display width of `text` in columns.
pub(super) fn width(text: &str) -> usize {
    text.width()
}

/// Truncates `text` to `max_width` columns, ending it with `…` if anything was removed. Do not use
/// this function for numbers, because a truncated number would be misleading.
pub(super) fn truncate_to_width(text: &str, max_width: usize) -> String {
    if width(text) <= max_width {
        return text.to_owned();
    }
    let mut cut = String::new();
    for c in text.chars() {
        let longer = format!("{cut}{c}…");
        if width(&longer) > max_width {
            break;
        }
        cut.push(c);
    }
    if max_width > 0 { cut + "…" } else { cut }
}

/// Wraps `text` at word boundaries into at most `lines` lines of at most `max_width` columns each.
pub(super) fn wrap(text: &str, max_width: usize, lines: usize) -> Vec<String> {
    let mut wrapped: Vec<String> = Vec::new();
    // Preserve double spaces, which separate fields.
    let mut words = text.trim().split(' ').peekable();
    if text.trim().is_empty() {
        return wrapped;
    }
    while wrapped.len() < lines && words.peek().is_some() {
        let mut line = String::new();
        let last = wrapped.len() + 1 == lines;
        while let Some(word) = words.peek() {
            let joined =
                if line.is_empty() { (*word).to_owned() } else { format!("{line} {word}") };
            if width(&joined) > max_width && !line.is_empty() && !last {
                break;
            }
            line = joined;
            words.next();
        }
        wrapped.push(truncate_to_width(&line, max_width));
    }
    wrapped
}

/// Dims `area` to mark its contents as stale.
pub(super) fn dim_area(area: Rect, buf: &mut Canvas<'_>) {
    let area = area.intersection(buf.area);
    buf.set_style(area, Style::new().add_modifier(Modifier::DIM));
}

/// Returns `area` without its first `lines` lines.
pub(super) fn area_below(area: Rect, lines: u16) -> Rect {
    let lines = lines.min(area.height);
    Rect { y: area.y + lines, height: area.height - lines, ..area }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_wraps_at_word_boundaries_and_overflow_is_truncated() {
        assert_eq!(wrap("one two three four", 9, 3), ["one two", "three", "four"]);
        assert_eq!(wrap("one two three four", 9, 2), ["one two", "three fo…"]);
        assert_eq!(wrap("unbreakable", 5, 2), ["unbr…"]);
        assert_eq!(wrap("", 5, 2), Vec::<String>::new());
        assert_eq!(truncate_to_width("abc", 0), "");
    }
}
