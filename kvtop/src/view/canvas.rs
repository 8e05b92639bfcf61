//! The drawing surface: a cell buffer together with its clickable regions.

use crate::event::ClickTarget;
use ratatui_core::buffer::Buffer;
use ratatui_core::layout::{Position, Rect};
use ratatui_core::style::Style;
use std::ops::{Deref, DerefMut};

/// A frame's [`Buffer`] together with its clickable regions.
pub(super) struct Canvas<'a> {
    buf: &'a mut Buffer,
    click_map: ClickMap,
}

impl<'a> Canvas<'a> {
    pub(super) fn new(buf: &'a mut Buffer) -> Self {
        Self { buf, click_map: ClickMap::default() }
    }

    /// Registers `area` as a clickable region. If regions overlap, the one registered last takes
    /// precedence.
    pub(super) fn add_click_region(&mut self, area: Rect, target: ClickTarget) {
        let area = area.intersection(self.buf.area);
        if !area.is_empty() {
            self.click_map.0.push((area, target));
        }
    }

    /// Clears `area` so that an overlay can be drawn there. Also removes every clickable region on
    /// the screen, including those outside `area`.
    pub(super) fn clear_for_overlay(&mut self, area: Rect) {
        self.click_map.0.clear();
        self.reset_area(area);
    }

    /// Erases the text and the style of `area`.
    pub(super) fn reset_area(&mut self, area: Rect) {
        for position in area.intersection(self.buf.area).positions() {
            self.buf[position].reset();
        }
    }

    /// Sets one cell, unless it is outside the screen. This is much faster than drawing text.
    pub(super) fn set_cell(&mut self, x: u16, y: u16, symbol: char, style: Style) {
        if let Some(cell) = self.buf.cell_mut((x, y)) {
            cell.set_char(symbol).set_style(style);
        }
    }

    pub(super) fn finish(self) -> ClickMap {
        self.click_map
    }
}

impl Deref for Canvas<'_> {
    type Target = Buffer;

    fn deref(&self) -> &Buffer {
        self.buf
    }
}

impl DerefMut for Canvas<'_> {
    fn deref_mut(&mut self) -> &mut Buffer {
        self.buf
    }
}

/// The clickable regions of a frame.
#[derive(Clone, Debug, Default)]
pub struct ClickMap(Vec<(Rect, ClickTarget)>);

impl ClickMap {
    /// Returns the click target at the given position, if any.
    pub fn target_at(&self, column: u16, row: u16) -> Option<&ClickTarget> {
        let here = Position { x: column, y: row };
        self.0.iter().rev().find(|(area, _)| area.contains(here)).map(|(_, target)| target)
    }

    /// Returns all regions with their targets.
    pub fn regions(&self) -> impl Iterator<Item = &(Rect, ClickTarget)> {
        self.0.iter()
    }
}
