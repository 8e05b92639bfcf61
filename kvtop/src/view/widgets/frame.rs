//! Draws panes. A screen has one outline, which is split repeatedly, so adjacent panes share a border.
//! A pane is identified by its inner area.

use crate::view::canvas::Canvas;
use crate::view::text::{area_below, draw_text, truncate_to_width, width};
use crate::view::theme::Theme;
use ratatui_core::layout::Rect;
use ratatui_core::style::Style;

/// The directions in which a border glyph has a line.
const UP: u8 = 1;
const DOWN: u8 = 2;
const LEFT: u8 = 4;
const RIGHT: u8 = 8;

const GLYPHS: [(u8, char); 11] = [
    (LEFT | RIGHT, '─'),
    (UP | DOWN, '│'),
    (DOWN | RIGHT, '╭'),
    (DOWN | LEFT, '╮'),
    (UP | RIGHT, '╰'),
    (UP | LEFT, '╯'),
    (UP | DOWN | RIGHT, '├'),
    (UP | DOWN | LEFT, '┤'),
    (LEFT | RIGHT | DOWN, '┬'),
    (LEFT | RIGHT | UP, '┴'),
    (UP | DOWN | LEFT | RIGHT, '┼'),
];

/// A row of one or two panes, with their titles and inner height.
#[derive(Debug)]
pub(crate) struct PaneRow {
    pub(crate) titles: Vec<String>,
    pub(crate) height: u16,
}

impl PaneRow {
    pub(crate) fn single(title: impl Into<String>, height: u16) -> Self {
        Self { titles: vec![title.into()], height }
    }

    pub(crate) fn pair(left: impl Into<String>, right: impl Into<String>, height: u16) -> Self {
        Self { titles: vec![left.into(), right.into()], height }
    }
}

/// Draws rows of panes that fill `area`, with the key hints `footer` in the bottom border. The last row
/// receives any remaining lines. Returns the panes, from left to right and top to bottom.
pub(crate) fn draw(
    area: Rect,
    pane_rows: &[PaneRow],
    footer: &str,
    theme: &Theme,
    buf: &mut Canvas<'_>,
) -> Vec<Rect> {
    let inside = draw_outline(area, footer, theme, buf);
    split_rows(inside, pane_rows, theme, buf)
}

/// Splits a pane into titled rows, like [`draw`].
pub(crate) fn split_rows(
    pane: Rect,
    pane_rows: &[PaneRow],
    theme: &Theme,
    buf: &mut Canvas<'_>,
) -> Vec<Rect> {
    let (mut rest, mut panes) = (pane, Vec::new());
    for (index, pane_row) in pane_rows.iter().enumerate() {
        let mut row = rest;
        if index + 1 < pane_rows.len() {
            (row, rest) = split_top(rest, pane_row.height, theme, buf);
        }
        let columns = split_columns(row, pane_row.titles.len() as u16, theme, buf);
        for (pane, title) in columns.iter().zip(&pane_row.titles) {
            draw_title(*pane, title, theme, buf);
        }
        panes.extend(columns);
    }
    panes
}

/// Draws a border along the edge of `area`, with the key hints `footer`. Returns the pane inside it.
pub(crate) fn draw_outline(area: Rect, footer: &str, theme: &Theme, buf: &mut Canvas<'_>) -> Rect {
    if area.width < 2 || area.height < 2 {
        return Rect { width: 0, height: 0, ..area };
    }
    let (right, bottom) = (area.right() - 1, area.bottom() - 1);
    for y in [area.y, bottom] {
        (area.x..right).for_each(|x| buf.set_cell(x, y, '─', theme.border()));
    }
    for x in [area.x, right] {
        (area.y..bottom).for_each(|y| buf.set_cell(x, y, '│', theme.border()));
    }
    let corners =
        [(area.x, area.y, '╭'), (right, area.y, '╮'), (area.x, bottom, '╰'), (right, bottom, '╯')];
    corners.into_iter().for_each(|(x, y, glyph)| buf.set_cell(x, y, glyph, theme.border()));

    draw_key_hints(
        footer,
        Rect::new(area.x + 2, bottom, area.width.saturating_sub(3), 1),
        theme,
        buf,
    );
    Rect::new(area.x + 1, area.y + 1, area.width - 2, area.height - 2)
}

/// Draws hints such as `q quit  ? help` into the line `area`, and highlights the key of each.
pub(crate) fn draw_key_hints(hints: &str, area: Rect, theme: &Theme, buf: &mut Canvas<'_>) {
    let mut x = area.x;
    for hint in hints.split("  ") {
        let (key, action) = hint.split_once(' ').unwrap_or((hint, ""));
        let columns = width(hint) as u16 + 2;
        if x + columns > area.right() {
            return;
        }
        buf.reset_area(Rect { x, width: columns, ..area });
        let end = draw_text(buf, area, x + 1, area.y, key, theme.note_style().patch(theme.bold()));
        draw_text(buf, area, end + 1, area.y, action, theme.dim());
        x += columns;
    }
}

/// Splits a pane after `height` lines. Returns the upper and the lower pane. The lower one is empty if
/// there is no space for it.
pub(crate) fn split_top(
    pane: Rect,
    height: u16,
    theme: &Theme,
    buf: &mut Canvas<'_>,
) -> (Rect, Rect) {
    if pane.is_empty() || height.saturating_add(1) >= pane.height {
        return (pane, area_below(pane, pane.height));
    }
    let y = pane.y + height;
    (pane.x..pane.right()).for_each(|x| buf.set_cell(x, y, '─', theme.border()));
    add_branch(pane.x - 1, y, RIGHT, buf);
    add_branch(pane.right(), y, LEFT, buf);
    (Rect { height, ..pane }, area_below(pane, height + 1))
}

/// Splits a pane after `columns` columns. Returns the left and the right pane.
pub(crate) fn split_left(
    pane: Rect,
    columns: u16,
    theme: &Theme,
    buf: &mut Canvas<'_>,
) -> (Rect, Rect) {
    if pane.is_empty() || columns.saturating_add(1) >= pane.width {
        return (pane, Rect { x: pane.right(), width: 0, ..pane });
    }
    let x = pane.x + columns;
    (pane.y..pane.bottom()).for_each(|y| buf.set_cell(x, y, '│', theme.border()));
    add_branch(x, pane.y - 1, DOWN, buf);
    add_branch(x, pane.bottom(), UP, buf);
    (Rect { width: columns, ..pane }, Rect { x: x + 1, width: pane.width - columns - 1, ..pane })
}

/// Splits a pane into `count` panes of equal width.
pub(crate) fn split_columns(
    pane: Rect,
    count: u16,
    theme: &Theme,
    buf: &mut Canvas<'_>,
) -> Vec<Rect> {
    let (mut rest, mut panes) = (pane, Vec::new());
    for remaining in (1..=count).rev() {
        let (left, right) =
            split_left(rest, (rest.width + 1 - remaining.min(rest.width)) / remaining, theme, buf);
        panes.push(left);
        rest = right;
    }
    panes
}

/// Adds a line to the border glyph at a position. A title or a key hint there is left alone.
fn add_branch(x: u16, y: u16, direction: u8, buf: &mut Canvas<'_>) {
    let Some(cell) = buf.cell_mut((x, y)) else { return };
    let Some((lines, _)) = GLYPHS.iter().find(|(_, glyph)| cell.symbol().starts_with(*glyph))
    else {
        return;
    };
    if let Some((_, glyph)) = GLYPHS.iter().find(|(other, _)| *other == lines | direction) {
        cell.set_char(*glyph);
    }
}

/// Draws a title at the left of a pane's top border.
pub(crate) fn draw_title(pane: Rect, title: &str, theme: &Theme, buf: &mut Canvas<'_>) {
    draw_title_and_badge(pane, title, ("", Style::new()), theme, buf);
}

/// Draws a title, and a pane's key figure at the right of its top border. The figure takes priority over
/// the end of a long title.
pub(crate) fn draw_title_and_badge(
    pane: Rect,
    title: &str,
    (badge, style): (&str, Style),
    theme: &Theme,
    buf: &mut Canvas<'_>,
) {
    const TITLE_WIDTH_MIN: usize = 6;
    if pane.is_empty() {
        return;
    }
    let mut available = usize::from(pane.width).saturating_sub(3);
    if !badge.is_empty() && width(badge) + 3 + width(title).min(TITLE_WIDTH_MIN) <= available {
        let x = pane.right() - width(badge) as u16 - 3;
        draw_label(x, pane.y - 1, badge, style.patch(theme.bold()), buf);
        available -= width(badge) + 3;
    }
    if !title.is_empty() && available > 0 {
        draw_label(pane.x + 1, pane.y - 1, &truncate_to_width(title, available), theme.bold(), buf);
    }
}

/// Replaces a part of a border with `text` and a space on each side.
fn draw_label(x: u16, y: u16, text: &str, style: Style, buf: &mut Canvas<'_>) {
    let area = Rect::new(x, y, width(text) as u16 + 2, 1);
    buf.reset_area(area);
    draw_text(buf, area, x + 1, y, text, style);
}
