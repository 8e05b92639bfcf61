//! Compares histories whose layouts form a chain.

use super::{History, HistoryError, NOTES_MAX};
use crate::id::LayoutId;

impl History {
    /// Returns whether no member can hold or create a concurrent layout. In an upgraded cluster, this
    /// is true once every member has acknowledged the first ordered layout.
    pub fn is_ordered(&self) -> bool {
        self.layouts[0].is_ordered()
    }

    /// Returns whether this history has decided a layout other than `id` for `epoch`.
    pub fn contradicts(&self, id: LayoutId, epoch: u64) -> bool {
        let past = self.settled.values().filter_map(|it| it.past.first());
        let oldest = past.fold(self.layouts[0].depth(), |oldest, it| oldest.min(it.depth));
        (oldest..=self.head().depth()).contains(&epoch) && !self.contains_layout(id)
    }

    /// Returns the notes of the layouts after `epoch`, or `None` if some may have been discarded.
    pub fn notes_after(&self, epoch: u64) -> Option<Vec<&[u8]>> {
        let past = self.settled.values().flat_map(|settled| &settled.past);
        let past = past.map(|layout| (layout.depth, &layout.note[..]));
        let all = past.chain(self.layouts.iter().map(|layout| (layout.depth(), layout.note())));
        (self.layouts[0].depth() <= epoch + 1 + NOTES_MAX as u64)
            .then(|| all.filter(|(depth, _)| *depth > epoch).map(|(_, note)| note).collect())
    }

    /// Returns the history that replaces the other one, if one of them has settled a layout that the
    /// other has not received.
    pub(super) fn select_snapshot<'a>(
        &'a self,
        other: &'a Self,
    ) -> Result<Option<&'a Self>, HistoryError> {
        let rank = |it: &Self| (it.is_ordered(), it.layouts[0].depth());
        let (newer, older) = if rank(self) >= rank(other) { (self, other) } else { (other, self) };
        if !newer.is_ordered() {
            return Ok(None);
        }
        let overlaps = older.position(newer.layouts[0].id()).is_some();
        if (overlaps || older.is_ordered()) && (newer.excludes(older) || older.excludes(newer)) {
            return Err(HistoryError::Diverged);
        }
        Ok((!overlaps).then_some(newer))
    }

    /// Returns whether the newest layout of `other` should be an ancestor of ours, but is not. The
    /// epoch of the last recovery reveals this even after the ancestors have been forgotten.
    fn excludes(&self, other: &Self) -> bool {
        let (ours, theirs) = (self.head(), other.head());
        self.contradicts(theirs.id(), theirs.depth())
            || ((ours.recovered_at()..=ours.depth()).contains(&theirs.depth())
                && ours.recovered_at() != theirs.recovered_at())
    }
}
