//! Text helpers for drawing, measuring, truncating, wrapping and dimming.

use super::canvas::Canvas;
use ratatui_core::layout::Rect;
use ratatui_core::style::{Modifier, Style};
use unicode_width::UnicodeWidthStr;

/// Draws `text` at (`x`, `y`), clipped to `area`. A figure that does not fit is replaced with `…`.
/// Returns the x position just past the end of the text.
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
    let max_width = usize::from(area.right() - x);
    let fitting = take_columns(text, max_width);
    let splits_word = text[fitting.len()..].starts_with(|next| next != ' ');
    match splits_word.then(|| find_last_figure(fitting)).flatten() {
        Some(start) => buf.set_stringn(x, y, format!("{}…", &text[..start]), max_width, style).0,
        None => buf.set_stringn(x, y, text, max_width, style).0,
    }
}

/// Returns the longest prefix of `text` that fits in `max_width` columns.
fn take_columns(text: &str, max_width: usize) -> &str {
    if width(text) <= max_width {
        return text;
    }
    // The widths of single characters do not add up for emoji sequences and control characters.
    let prefixes = text.char_indices().map(|(end, _)| &text[..end]);
    prefixes.take_while(|prefix| width(prefix) <= max_width).last().unwrap_or_default()
}

/// Returns the offset of the last word if it is a figure. Part of a figure would be misleading, because
/// `11/128` would become `11/12`.
fn find_last_figure(text: &str) -> Option<usize> {
    let start = text.rfind(' ').map_or(0, |space| space + 1);
    let word = text[start..].trim_start_matches(['+', '-', '(']);
    word.starts_with(|first: char| first.is_ascii_digit()).then_some(start)
}

/// Returns the display width of `text` in columns.
pub(super) fn width(text: &str) -> usize {
    text.width()
}

/// Truncates `text` to `max_width` columns, ending it with `…` if anything was removed. Only the
/// first word can end within a figure, because it may be a name or an address.
pub(super) fn truncate_to_width(text: &str, max_width: usize) -> String {
    if width(text) <= max_width {
        return text.to_owned();
    }
    let Some(kept) = max_width.checked_sub(1) else { return String::new() };
    let fitting = take_columns(text, kept);
    let end = find_last_figure(fitting).filter(|start| *start > 0).unwrap_or(fitting.len());
    format!("{}…", &text[..end])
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

/// Returns `area` without a margin of one column on each side.
pub(super) fn inset(area: Rect) -> Rect {
    Rect { x: area.x + area.width.min(1), width: area.width.saturating_sub(2), ..area }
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
