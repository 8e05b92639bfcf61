//! The clickable regions of a frame, which ratatui does not track.

use crate::event::ClickTarget;
use ratatui::layout::{Position, Rect};

/// The clickable regions of a frame.
#[derive(Clone, Debug, Default)]
pub struct ClickMap(Vec<(Rect, ClickTarget)>);

impl ClickMap {
    /// Registers a clickable region. If regions overlap, the one registered last takes precedence.
    pub(super) fn add(&mut self, area: Rect, target: ClickTarget) {
        self.0.push((area, target));
    }

    /// Returns the click target at the given position, if any.
    pub fn target_at(&self, column: u16, row: u16) -> Option<&ClickTarget> {
        let here = Position { x: column, y: row };
        self.0.iter().rev().find(|(area, _)| area.contains(here)).map(|(_, target)| target)
    }
}
