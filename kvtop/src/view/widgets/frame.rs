//! Draws grids of titled panes in which adjacent panes share a border, such as `├─ Title ──┬─ Title
//! ──┤`.

use crate::view::canvas::Canvas;
use crate::view::text::{draw_text, truncate_to_width};
use crate::view::theme::Theme;
use ratatui_core::layout::Rect;
use ratatui_core::style::Style;

/// A row of panes, with their titles and inner height.
#[derive(Debug)]
pub(crate) struct PaneRow {
    pub(crate) titles: Vec<String>,
    pub(crate) height: u16,
    /// The inner width of the left pane in a row of two. Defaults to half of the total width.
    left: Option<u16>,
}

impl PaneRow {
    pub(crate) fn single(title: impl Into<String>, height: u16) -> Self {
        Self { titles: vec![title.into()], height, left: None }
    }

    /// Creates a row of panes of equal width.
    pub(crate) fn with_equal_widths(titles: Vec<String>, height: u16) -> Self {
        Self { titles, height, left: None }
    }

    pub(crate) fn pair(left: impl Into<String>, right: impl Into<String>, height: u16) -> Self {
        Self { titles: vec![left.into(), right.into()], height, left: None }
    }

    /// Sets the inner width of the left pane.
    pub(crate) fn with_left_width(self, columns: u16) -> Self {
        Self { left: Some(columns), ..self }
    }

    /// Returns the x positions of the borders between the panes.
    fn divider_positions(&self, area: Rect) -> Vec<u16> {
        let boxes = self.titles.len().max(1) as u16;
        let middle = |at: u16| match self.left {
            Some(columns) if boxes == 2 => columns.saturating_add(1),
            _ => (u32::from(area.width) * u32::from(at) / u32::from(boxes)) as u16,
        };
        (1..boxes).map(|at| area.x.saturating_add(middle(at))).collect()
    }
}

/// Returns the total height of the given pane rows, including borders.
pub(crate) fn total_height(pane_rows: &[PaneRow]) -> u16 {
    pane_rows.iter().map(|pane_row| pane_row.height + 1).sum::<u16>() + 1
}

/// Draws the borders and titles of the panes, with `footer` in the bottom border. Returns the inner
/// area of each pane, ordered from left to right and top to bottom.
pub(crate) fn draw(
    area: Rect,
    pane_rows: &[PaneRow],
    footer: &str,
    theme: &Theme,
    buf: &mut Canvas<'_>,
) -> Vec<Rect> {
    let mut inside = Vec::new();
    let mut y = area.y;
    let mut above: Option<&PaneRow> = None;
    for pane_row in pane_rows {
        draw_horizontal_border(area, y, above, Some(pane_row), theme, buf);
        draw_titles(
            area,
            y,
            &pane_row.titles,
            &pane_row.divider_positions(area),
            theme.bold(),
            buf,
        );
        draw_vertical_borders(area, y + 1, pane_row, theme, buf);
        inside.extend(compute_inner_areas(area, y + 1, pane_row));
        y += pane_row.height + 1;
        above = Some(pane_row);
    }
    draw_horizontal_border(area, y, above, None, theme, buf);
    draw_titles(area, y, &[footer.to_owned()], &[], theme.dim(), buf);
    inside
}

fn compute_inner_areas(area: Rect, y: u16, pane_row: &PaneRow) -> Vec<Rect> {
    let boxed = |from: u16, to: u16| {
        Rect::new(from, y, to.saturating_sub(from), pane_row.height).intersection(area)
    };
    let dividers = pane_row.divider_positions(area);
    let starts = [area.x].into_iter().chain(dividers.iter().copied());
    let ends = dividers.iter().copied().chain([area.right().saturating_sub(1)]);
    starts.zip(ends).map(|(from, to)| boxed(from + 1, to)).collect()
}

fn draw_vertical_borders(
    area: Rect,
    y: u16,
    pane_row: &PaneRow,
    theme: &Theme,
    buf: &mut Canvas<'_>,
) {
    for y in y..y + pane_row.height {
        draw_text(buf, area, area.x, y, "│", theme.dim());
        draw_text(buf, area, area.right().saturating_sub(1), y, "│", theme.dim());
        for middle in pane_row.divider_positions(area) {
            draw_text(buf, area, middle, y, "│", theme.dim());
        }
    }
}

fn draw_horizontal_border(
    area: Rect,
    y: u16,
    above: Option<&PaneRow>,
    below: Option<&PaneRow>,
    theme: &Theme,
    buf: &mut Canvas<'_>,
) {
    let (left, right) = match (above, below) {
        (None, _) => ("┌", "┐"),
        (_, None) => ("└", "┘"),
        _ => ("├", "┤"),
    };
    draw_text(buf, area, area.x, y, &"─".repeat(usize::from(area.width)), theme.dim());
    draw_text(buf, area, area.x, y, left, theme.dim());
    let dividers = |pane_row: Option<&PaneRow>| {
        pane_row.map(|pane_row| pane_row.divider_positions(area)).unwrap_or_default()
    };
    let (above, below) = (dividers(above), dividers(below));
    for x in above.iter().chain(&below) {
        let joint = match (above.contains(x), below.contains(x)) {
            (true, true) => "┼",
            (true, false) => "┴",
            _ => "┬",
        };
        draw_text(buf, area, *x, y, joint, theme.dim());
    }
    draw_text(buf, area, area.right().saturating_sub(1), y, right, theme.dim());
}

fn draw_titles(
    area: Rect,
    y: u16,
    titles: &[String],
    dividers: &[u16],
    style: Style,
    buf: &mut Canvas<'_>,
) {
    let right = area.right().saturating_sub(1);
    let starts = [area.x].into_iter().chain(dividers.iter().copied());
    let ends = dividers.iter().copied().chain([right]);
    for ((title, start), to) in titles.iter().zip(starts).zip(ends) {
        let from = start + 2;
        let room = Rect::new(from, y, to.saturating_sub(from), 1).intersection(area);
        if !title.is_empty() {
            let title = truncate_to_width(&format!(" {title} "), usize::from(room.width));
            draw_text(buf, room, from, y, &title, style);
        }
    }
}
