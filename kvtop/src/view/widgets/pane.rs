//! Panes are `Block`s whose areas overlap by one cell, so that neighbors share a border.
//!
//! Render a pane after the panes above it, because their bottom borders would cover its title.

use crate::view::text::{truncate_to_width, width};
use crate::view::theme::Theme;
use ratatui::buffer::Buffer;
use ratatui::layout::Constraint::{Fill, Length};
use ratatui::layout::{Direction, Layout, Margin, Rect, Spacing};
use ratatui::style::Style;
use ratatui::symbols::merge::MergeStrategy;
use ratatui::text::Span;
use ratatui::widgets::{Block, BorderType, Widget};
use std::rc::Rc;

/// The part of a title that a badge must leave visible.
const TITLE_WIDTH_MIN: usize = 6;

/// Renders the border and the title of a pane, and returns the area inside it.
pub(crate) fn render(title: &str, theme: &Theme, area: Rect, buf: &mut Buffer) -> Rect {
    render_with_badge(title, Span::default(), theme, area, buf)
}

/// Renders a pane with a key figure at the right of its top border, and returns the area inside it.
/// The figure takes priority over the end of a long title.
pub(crate) fn render_with_badge(
    title: &str,
    badge: Span<'_>,
    theme: &Theme,
    area: Rect,
    buf: &mut Buffer,
) -> Rect {
    let mut block = Block::bordered()
        .border_type(BorderType::Rounded)
        .border_style(theme.border())
        .merge_borders(MergeStrategy::Fuzzy);
    let inside = block.inner(area);
    let label = |text: &str, style: Style| {
        Span::styled(format!(" {text} "), Style::reset().patch(style).patch(theme.bold()))
    };

    let mut available =
        if inside.is_empty() { 0 } else { usize::from(inside.width).saturating_sub(3) };
    if badge.width() > 0 && badge.width() + 3 + width(title).min(TITLE_WIDTH_MIN) <= available {
        block = block.title((label(&badge.content, badge.style) + Span::raw("─")).right_aligned());
        available -= badge.width() + 3;
    }
    if !title.is_empty() && available > 0 {
        block =
            block.title(Span::raw("─") + label(&truncate_to_width(title, available), Style::new()));
    }
    block.render(area, buf);
    inside
}

/// Returns the area inside the border of a pane.
pub(crate) fn inner(area: Rect) -> Rect {
    area.inner(Margin::new(1, 1))
}

/// Returns `area` without a margin of one column on each side.
pub(crate) fn inset(area: Rect) -> Rect {
    area.inner(Margin::new(1, 0))
}

/// Returns the part of a pane's bottom border that holds the key hints.
pub(crate) fn footer(area: Rect) -> Rect {
    let border = area.rows().next_back().unwrap_or_default();
    Rect { x: border.x + 2, width: border.width.saturating_sub(3), ..border }
}

/// Splits `area` into an upper pane with `lines` lines of content, and a lower pane. If no line would
/// remain for the lower pane, it is empty and the upper one fills `area`.
pub(crate) fn split_top(area: Rect, lines: u16) -> [Rect; 2] {
    if lines.saturating_add(3) >= area.height {
        return [area, Rect::ZERO];
    }
    Layout::vertical([Length(lines + 2), Fill(1)]).spacing(Spacing::Overlap(1)).areas(area)
}

/// Splits `area` into a left pane with `columns` columns of content and a right pane, like [`split_top`].
pub(crate) fn split_left(area: Rect, columns: u16) -> [Rect; 2] {
    if columns.saturating_add(3) >= area.width {
        return [area, Rect::ZERO];
    }
    Layout::horizontal([Length(columns + 2), Fill(1)]).spacing(Spacing::Overlap(1)).areas(area)
}

/// Splits `area` into `count` panes of equal size. The last ones receive the remainder.
pub(crate) fn split_evenly(area: Rect, direction: Direction, count: u16) -> Rc<[Rect]> {
    let length = if direction == Direction::Vertical { area.height } else { area.width };
    let content = length.saturating_sub(count + 1);
    let lengths = (0..count).map(|index| Length((content + index) / count + 2));
    Layout::new(direction, lengths).spacing(Spacing::Overlap(1)).split(area)
}
