//! A horizontal bar that shows a fraction.

use crate::view::theme::{Hue, Theme};
use ratatui::widgets::LineGauge;

/// The value and the color of a bar.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Meter {
    /// The filled part, from 0 to 1.
    pub(crate) ratio: f64,
    pub(crate) hue: Hue,
}

impl Meter {
    /// Returns a gauge for a bar of `columns` cells. Its area must also cover the label, which is empty
    /// by default, and the space that follows the label.
    pub(crate) fn to_gauge(self, columns: u16, theme: &Theme) -> LineGauge<'static> {
        // `LineGauge` rounds down, but a value above zero must fill at least one cell.
        let filled = (self.ratio * f64::from(columns)).round() as u16;
        let filled = filled.max(u16::from(self.ratio > 0.0));
        LineGauge::default()
            .ratio(((f64::from(filled) + 0.5) / f64::from(columns)).min(1.0))
            .label("")
            .filled_symbol("■")
            .filled_style(theme.text(self.hue))
            .unfilled_symbol("·")
            .unfilled_style(theme.border())
    }
}
