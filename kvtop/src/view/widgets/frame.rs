//! Draws grids of titled panes in which adjacent panes share a border, such as `├─ Title ──┬─ Title
//! ──┤`.

use crate::view::canvas::Canvas;
use crate::view::text::{put, shorten};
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
    pub(crate) fn one(title: impl Into<String>, height: u16) -> Self {
        Self { titles: vec![title.into()], height, left: None }
    }

    /// Creates a row of panes of equal width.
    pub(crate) fn row(titles: Vec<String>, height: u16) -> Self {
        Self { titles, height, left: None }
    }

    pub(crate) fn two(left: impl Into<String>, right: impl Into<String>, height: u16) -> Self {
        Self { titles: vec![left.into(), right.into()], height, left: None }
    }

    /// Sets the inner width of the left pane.
    pub(crate) fn with_left_width(self, columns: u16) -> Self {
        Self { left: Some(columns), ..self }
    }

    /// Returns the x positions of the borders between the panes.
    fn dividers(&self, area: Rect) -> Vec<u16> {
        let boxes = self.titles.len().max(1) as u16;
        let middle = |at: u16| match self.left {
            Some(columns) if boxes == 2 => columns.saturating_add(1),
            _ => (u32::from(area.width) * u32::from(at) / u32::from(boxes)) as u16,
        };
        (1..boxes).map(|at| area.x.saturating_add(middle(at))).collect()
    }
}

/// Returns the total height of the given pane rows, including borders.
pub(crate) fn height(bands: &[PaneRow]) -> u16 {
    bands.iter().map(|band| band.height + 1).sum::<u16>() + 1
}

/// Draws the borders and titles of the panes, with `footer` in the bottom border. Returns the inner
/// area of each pane, ordered from left to right and top to bottom.
pub(crate) fn draw(
    area: Rect,
    bands: &[PaneRow],
    foot: &str,
    theme: &Theme,
    buf: &mut Canvas<'_>,
) -> Vec<Rect> {
    let mut inside = Vec::new();
    let mut y = area.y;
    let mut above: Option<&PaneRow> = None;
    for band in bands {
        draw_horizontal_border(area, y, above, Some(band), theme, buf);
        draw_titles(area, y, &band.titles, &band.dividers(area), theme.bold(), buf);
        draw_vertical_borders(area, y + 1, band, theme, buf);
        inside.extend(inner_areas(area, y + 1, band));
        y += band.height + 1;
        above = Some(band);
    }
    draw_horizontal_border(area, y, above, None, theme, buf);
    draw_titles(area, y, &[foot.to_owned()], &[], theme.dim(), buf);
    inside
}

fn inner_areas(area: Rect, y: u16, band: &PaneRow) -> Vec<Rect> {
    let boxed = |from: u16, to: u16| {
        Rect::new(from, y, to.saturating_sub(from), band.height).intersection(area)
    };
    let middles = band.dividers(area);
    let starts = [area.x].into_iter().chain(middles.iter().copied());
    let ends = middles.iter().copied().chain([area.right().saturating_sub(1)]);
    starts.zip(ends).map(|(from, to)| boxed(from + 1, to)).collect()
}

fn draw_vertical_borders(area: Rect, y: u16, band: &PaneRow, theme: &Theme, buf: &mut Canvas<'_>) {
    for y in y..y + band.height {
        put(buf, area, area.x, y, "│", theme.dim());
        put(buf, area, area.right().saturating_sub(1), y, "│", theme.dim());
        for middle in band.dividers(area) {
            put(buf, area, middle, y, "│", theme.dim());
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
    put(buf, area, area.x, y, &"─".repeat(usize::from(area.width)), theme.dim());
    put(buf, area, area.x, y, left, theme.dim());
    let middles = |band: Option<&PaneRow>| band.map(|band| band.dividers(area)).unwrap_or_default();
    let (above, below) = (middles(above), middles(below));
    for x in above.iter().chain(&below) {
        let joint = match (above.contains(x), below.contains(x)) {
            (true, true) => "┼",
            (true, false) => "┴",
            _ => "┬",
        };
        put(buf, area, *x, y, joint, theme.dim());
    }
    put(buf, area, area.right().saturating_sub(1), y, right, theme.dim());
}

fn draw_titles(
    area: Rect,
    y: u16,
    titles: &[String],
    middles: &[u16],
    style: Style,
    buf: &mut Canvas<'_>,
) {
    let right = area.right().saturating_sub(1);
    let starts = [area.x].into_iter().chain(middles.iter().copied());
    let ends = middles.iter().copied().chain([right]);
    for ((title, start), to) in titles.iter().zip(starts).zip(ends) {
        let from = start + 2;
        let room = Rect::new(from, y, to.saturating_sub(from), 1).intersection(area);
        if !title.is_empty() {
            let title = shorten(&format!(" {title} "), usize::from(room.width));
            put(buf, room, from, y, &title, style);
        }
    }
}
