//! A horizontal bar that shows a fraction.

use crate::view::canvas::Canvas;
use crate::view::theme::{Hue, Theme};
use ratatui_core::layout::Rect;

/// The value and the color of a bar.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Meter {
    /// The filled part, from 0 to 1.
    pub(crate) ratio: f64,
    pub(crate) hue: Hue,
}

impl Meter {
    /// Draws the bar into the first line of `area`. A value above zero fills at least one cell.
    pub(crate) fn draw(self, theme: &Theme, area: Rect, buf: &mut Canvas<'_>) {
        if area.is_empty() {
            return;
        }
        let filled = (self.ratio * f64::from(area.width)).round() as u16;
        let filled = filled.max(u16::from(self.ratio > 0.0));
        for column in 0..area.width {
            let (glyph, style) = if column < filled {
                ('■', theme.text(self.hue))
            } else {
                ('·', theme.border())
            };
            buf.set_cell(area.x + column, area.y, glyph, style);
        }
    }
}
