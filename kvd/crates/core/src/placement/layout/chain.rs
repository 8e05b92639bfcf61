//! A layout's position in the chain of decided layouts.

use super::{Layout, LayoutError};
use crate::id::LayoutId;
use std::collections::BTreeSet;

/// The number of resolved provisional changes that a layout records.
const RESOLUTIONS_MAX: usize = 1024;

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Chain {
    pub(super) is_ordered: bool,
    pub(super) recovered_at: u64,
    pub(super) resolutions: BTreeSet<Resolution>,
}

/// The record of a provisional change that was applied or cancelled.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct Resolution {
    pub(super) epoch: u64,
    pub(super) id: LayoutId,
}

impl Chain {
    pub(super) fn record_resolution(&mut self, id: LayoutId, epoch: u64) {
        self.resolutions.insert(Resolution { epoch, id });
        if self.resolutions.len() > RESOLUTIONS_MAX {
            self.resolutions.pop_first();
        }
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.is_ordered |= other.is_ordered;
        self.recovered_at = self.recovered_at.max(other.recovered_at);
        other.resolutions.iter().for_each(|it| self.record_resolution(it.id, it.epoch));
    }

    pub(super) fn has_resolved(&self, id: LayoutId) -> bool {
        self.resolutions.iter().any(|it| it.id == id)
    }

    /// Returns whether any record from after `epoch` may have been evicted.
    pub(super) fn has_evicted_since(&self, epoch: u64) -> bool {
        self.resolutions.len() == RESOLUTIONS_MAX
            && self.resolutions.iter().all(|it| it.epoch > epoch)
    }
}

impl Layout {
    /// Returns whether a node that has this layout creates further layouts only by consensus.
    pub fn is_ordered(&self) -> bool {
        self.chain.is_ordered
    }

    /// Makes the first layout of a new cluster the start of the chain.
    pub fn into_ordered(mut self) -> Result<Self, LayoutError> {
        self.chain.is_ordered = true;
        self.finalize()
    }

    /// Returns the epoch of the latest forced recovery, or 0 if there was none.
    pub fn recovered_at(&self) -> u64 {
        self.chain.recovered_at
    }

    /// Marks the layout as a forced recovery, which is decided without a majority.
    pub fn into_recovery(mut self) -> Result<Self, LayoutError> {
        self.chain.recovered_at = self.depth;
        self.finalize()
    }
}
