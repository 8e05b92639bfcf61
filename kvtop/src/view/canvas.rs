//! What a frame is drawn on: its cells, and what a click on them means.

use crate::event::Target;
use crate::state::Uid;
use ratatui_core::buffer::Buffer;
use ratatui_core::layout::{Position, Rect};
use std::ops::{Deref, DerefMut};

/// The cells of a frame, used as the [`Buffer`] they are, and its spots.
pub(super) struct Canvas<'a> {
    buf: &'a mut Buffer,
    spots: Spots,
}

impl<'a> Canvas<'a> {
    pub(super) fn new(buf: &'a mut Buffer) -> Self {
        Self { buf, spots: Spots::default() }
    }

    /// A click into `area` asks for `target`, unless a later spot lies over it.
    pub(super) fn spot(&mut self, area: Rect, target: Target) {
        let area = area.intersection(self.buf.area);
        if !area.is_empty() {
            self.spots.0.push((area, target));
        }
    }

    /// Empties `area`, to draw something else over it; then nothing that was drawn before can be
    /// clicked, also beside it.
    pub(super) fn cover(&mut self, area: Rect) {
        self.spots.0.clear();
        let area = area.intersection(self.buf.area);
        for position in area.positions() {
            self.buf[position].reset();
        }
    }

    /// The nodes that can be clicked within `area`, and where.
    pub(super) fn nodes_in(&self, area: Rect) -> Vec<(Rect, Uid)> {
        let here = self.spots.0.iter().filter(|(spot, _)| area.union(*spot) == area);
        here.filter_map(|(spot, target)| match target {
            Target::Node(uid) => Some((*spot, uid.clone())),
            _ => None,
        })
        .collect()
    }

    pub(super) fn finish(self) -> Spots {
        self.spots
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

/// Where a click on a frame means something.
#[derive(Clone, Debug, Default)]
pub struct Spots(Vec<(Rect, Target)>);

impl Spots {
    /// What a click there asks for.
    pub fn at(&self, column: u16, row: u16) -> Option<&Target> {
        let here = Position { x: column, y: row };
        self.0.iter().rev().find(|(area, _)| area.contains(here)).map(|(_, target)| target)
    }

    /// Every target, and where it is.
    pub fn all(&self) -> impl Iterator<Item = &(Rect, Target)> {
        self.0.iter()
    }
}
