//! Differences between histories. In a large cluster, a history holds the progress of thousands of
//! nodes, of which only a small part changes between two exchanges.

use super::{History, RebalanceControl, TransitionMarks};
use crate::id::{LayoutId, Uid};
use std::collections::BTreeMap;
use std::sync::OnceLock;

/// The part of a history that changes while its layouts stay the same.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ProgressDelta {
    /// See [`History::marks`].
    pub marks: TransitionMarks,
    /// See [`History::acknowledged`].
    pub acknowledged: BTreeMap<Uid, LayoutId>,
    /// See [`History::handed_off`].
    pub handed_off: BTreeMap<Uid, LayoutId>,
    /// See [`History::control`].
    pub control: RebalanceControl,
}

impl History {
    /// Returns whether the two histories differ at most in their progress.
    pub fn has_same_layouts(&self, other: &Self) -> bool {
        self.ids().eq(other.ids()) && self.settled == other.settled
    }

    /// Returns the progress that `base` lacks, or `None` if its layouts differ.
    pub fn progress_since(&self, base: &Self) -> Option<ProgressDelta> {
        self.has_same_layouts(base).then(|| ProgressDelta {
            marks: self.marks.changed_since(&base.marks),
            acknowledged: find_changed_entries(&self.acknowledged, &base.acknowledged),
            handed_off: find_changed_entries(&self.handed_off, &base.handed_off),
            control: self.control,
        })
    }

    /// Returns the history with the progress in `delta`, which must come from a history with the
    /// same layouts.
    pub fn with_progress(&self, delta: &ProgressDelta) -> Self {
        let mut next = Self { control: self.control.max(delta.control), ..self.clone() };
        next.marks.merge(&delta.marks);
        next.merge_acknowledgements(&delta.acknowledged, &delta.handed_off);
        next
    }

    /// Returns a history with the same layouts and no progress.
    pub fn without_progress(&self) -> Self {
        let ProgressDelta { marks, acknowledged, handed_off, control } = ProgressDelta::default();
        Self { marks, acknowledged, handed_off, control, ..self.clone() }
    }

    /// Encodes the layout at index `at` as a delta against an active parent, and returns the
    /// parent's ID and the delta. The result is cached, because it is sent to many peers.
    pub fn encode_layout_delta(&self, at: usize) -> Option<(LayoutId, &[u8])> {
        let layout = &self.layouts[at];
        let mut parents = layout.parents().iter().filter_map(|id| self.position(*id));
        let base = &self.layouts[parents.find(|parent| *parent < at)?];
        let deltas = self.index.deltas.get_or_init(|| vec![OnceLock::new(); self.layouts.len()]);
        Some((base.id(), deltas[at].get_or_init(|| layout.encode_delta(base))))
    }
}

/// Returns the entries of `map` that are absent from `base` or have another value there. Walking
/// both maps in order is several times faster than a lookup for each entry.
pub(super) fn find_changed_entries<K: Ord + Copy, V: PartialEq + Clone>(
    map: &BTreeMap<K, V>,
    base: &BTreeMap<K, V>,
) -> BTreeMap<K, V> {
    let (mut base, mut changed) = (base.iter().peekable(), Vec::new());
    for (key, value) in map {
        while base.next_if(|(other, _)| *other < key).is_some() {}
        if base.next_if(|entry| *entry == (key, value)).is_none() {
            changed.push((*key, value.clone()));
        }
    }
    BTreeMap::from_iter(changed)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::placement::layout::Change;
    use crate::placement::layout::samples::sample_layout;

    #[test]
    fn delta_holds_only_new_progress_and_restores_the_history() {
        let first = History::new(sample_layout(&[1; 6], 1));
        let removal = [Change::Remove { uid: first.members()[0].uid, lost: false }];
        let child = first.head().with_changes(&removal, Vec::new(), None).unwrap();
        let mut history = first.with_child(child).unwrap();
        assert_eq!(history.progress_since(&first), None);
        for me in first.members().iter().skip(1).map(|member| member.uid) {
            let next = history.with_synced(me, &history.sync_tasks(me)).with_closed(me).unwrap();
            let delta = next.progress_since(&history).unwrap();
            assert!(delta.marks.iter().all(|((_, _, author), _)| *author == me));
            assert!(delta.acknowledged.keys().eq([&me]));
            history = history.with_progress(&delta);
            assert_eq!(history, next);
        }
    }
}
