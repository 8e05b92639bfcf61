//! Measures, shortens and wraps text. Unlike ratatui's clipping, these functions never cut a figure.

use textwrap::{Options, WordSeparator, WordSplitter, WrapAlgorithm};
use unicode_width::UnicodeWidthStr;

/// Clips `text` to `max_width` columns. A figure that does not fit is replaced with `…`.
pub(super) fn clip_to_width(text: &str, max_width: usize) -> String {
    let fitting = take_columns(text, max_width);
    let splits_word = text[fitting.len()..].starts_with(|next| next != ' ');
    match find_last_figure(fitting).filter(|_| splits_word) {
        Some(start) => format!("{}…", &text[..start]),
        None => fitting.to_owned(),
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

/// Returns the longest suffix of `text` that fits in `max_width` columns, for a text input.
pub(super) fn keep_end(text: &str, max_width: usize) -> &str {
    let mut suffixes = text.char_indices().map(|(start, _)| &text[start..]);
    suffixes.find(|suffix| width(suffix) <= max_width).unwrap_or_default()
}

/// Wraps `text` at spaces into at most `lines_max` lines of at most `max_width` columns each.
pub(super) fn wrap(text: &str, max_width: usize, lines_max: usize) -> Vec<String> {
    if text.trim().is_empty() || lines_max == 0 {
        return Vec::new();
    }
    // Addresses, flags and node names must stay in one piece.
    let options = Options::new(max_width)
        .word_separator(WordSeparator::AsciiSpace)
        .word_splitter(WordSplitter::NoHyphenation)
        .wrap_algorithm(WrapAlgorithm::FirstFit)
        .break_words(false);
    let mut lines = textwrap::wrap(text.trim(), options);
    if lines.len() > lines_max {
        let overflow = lines.split_off(lines_max - 1).join(" ");
        lines.push(overflow.into());
    }
    lines.iter().map(|line| truncate_to_width(line, max_width)).collect()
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
        assert_eq!(wrap("a  b pass --tls-ca", 12, 3), ["a  b pass", "--tls-ca"]);
        assert_eq!(truncate_to_width("abc", 0), "");
    }

    #[test]
    fn clipping_never_leaves_part_of_a_figure() {
        let clipped = [3, 8, 11].map(|max_width| clip_to_width("live 11/128 now", max_width));
        assert_eq!(clipped, ["liv", "live …", "live 11/128"]);
    }
}
