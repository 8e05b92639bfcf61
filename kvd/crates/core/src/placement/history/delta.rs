//! Differences between histories. In a large cluster, a history holds the progress of thousands of
//! nodes, of which only a small part changes between two exchanges.

use super::{History, RebalanceControl, TransitionMarks};
use crate::id::{LayoutId, Uid};
use crate::placement::hashing::{hash_uid, splitmix64};
use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};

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
        self.ids().eq(other.ids())
            && self.settled == other.settled
            && self.undecided == other.undecided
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
        Self {
            layouts: self.layouts.clone(),
            predecessors: self.predecessors.clone(),
            head: self.head,
            settled: self.settled.clone(),
            undecided: Arc::clone(&self.undecided),
            provisional_quorums: self.provisional_quorums.clone(),
            index: Arc::clone(&self.index),
            marks,
            acknowledged,
            handed_off,
            control,
        }
    }

    /// Returns a hash of everything that [`Self::without_progress`] omits. It is much cheaper than
    /// hashing the encoded history.
    pub fn progress_digest(&self) -> u64 {
        let chain = |hash: u64, value: u64| splitmix64(hash ^ value);
        let RebalanceControl { stamp, paused, bytes_per_second: rate } = self.control;
        let control = [stamp, paused.into(), rate.is_some().into(), rate.unwrap_or(0)];
        let marks = self.marks.iter().map(|((layout, keyspace, uid), mark)| {
            let fields = [keyspace.0, mark.synced.digest(), mark.closed.digest()];
            fields.into_iter().fold(hash_uid(*uid, layout.0 as u64), chain)
        });
        let reports = [&self.acknowledged, &self.handed_off].map(|reports| {
            reports.iter().map(|(uid, layout)| hash_uid(*uid, layout.0 as u64)).fold(0, chain)
        });
        control.into_iter().chain(marks).chain(reports).fold(0, chain)
    }

    /// Returns whether this history adds nothing to `base` except the progress of nodes other than
    /// `me`. Those nodes have persisted it, so losing it in a crash is equivalent to receiving it late.
    pub fn adds_only_progress_of_others(&self, base: &Self, me: Uid) -> bool {
        let keyspaces = self.keyspaces();
        let mut own = self.ids().flat_map(|id| keyspaces.iter().map(move |it| (id, *it, me)));
        self.has_same_layouts(base)
            && self.control == base.control
            && self.acknowledged.get(&me) == base.acknowledged.get(&me)
            && self.handed_off.get(&me) == base.handed_off.get(&me)
            && own.all(|key| self.marks.get(key) == base.marks.get(key))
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

    /// Returns the newest layout under which each node has handed off the data that it may not hold.
    pub fn handed_off(&self) -> &BTreeMap<Uid, LayoutId> {
        &self.handed_off
    }

    /// Returns the history with additional entries for [`Self::handed_off`].
    pub fn with_handed_off(mut self, entries: &BTreeMap<Uid, LayoutId>) -> Self {
        self.merge_acknowledgements(&BTreeMap::new(), entries);
        self
    }

    /// Merges layout acknowledgements and handoff reports. For each node, keeps the layout that
    /// comes later in the topological order of the active layouts.
    pub(super) fn merge_acknowledgements(
        &mut self,
        acknowledged: &BTreeMap<Uid, LayoutId>,
        handed_off: &BTreeMap<Uid, LayoutId>,
    ) {
        let position = |id: &LayoutId| self.layouts.iter().rposition(|it| it.id() == *id);
        for (ours, theirs) in
            [(&mut self.acknowledged, acknowledged), (&mut self.handed_off, handed_off)]
        {
            for (uid, layout) in theirs {
                if ours.get(uid).and_then(position) < position(layout) {
                    ours.insert(*uid, *layout);
                }
            }
        }
        if self.is_settled() {
            self.drop_stale_progress();
        }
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
            let next = history
                .with_synced(me, &history.transitions().sync_tasks(me))
                .with_closed(me)
                .unwrap();
            let delta = next.progress_since(&history).unwrap();
            assert!(delta.marks.iter().all(|((_, _, author), _)| *author == me));
            assert!(delta.acknowledged.keys().eq([&me]));
            assert_ne!(history.progress_digest(), next.progress_digest());
            history = history.with_progress(&delta);
            assert_eq!(history, next);
            assert_eq!(history.progress_digest(), next.progress_digest());
        }
    }

    #[test]
    fn own_progress_and_operator_commands_change_the_digest_and_must_be_persisted() {
        let first = History::new(sample_layout(&[1; 6], 1));
        let [leaving, me, other] = [0, 1, 2].map(|at| first.members()[at].uid);
        let removal = [Change::Remove { uid: leaving, lost: false }];
        let child = first.head().with_changes(&removal, Vec::new(), None).unwrap();
        let base = first.with_child(child).unwrap();
        assert!(!base.adds_only_progress_of_others(&first, me));
        for (next, is_progress) in [
            (base.with_synced(me, &base.transitions().sync_tasks(me)), true),
            (base.with_closed(me).unwrap(), true),
            (base.clone().with_handed_off(&BTreeMap::from([(me, base.head().id())])), true),
            (base.with_control(Some(true), None), false),
        ] {
            assert_ne!(next.progress_digest(), base.progress_digest());
            assert!(!next.adds_only_progress_of_others(&base, me));
            assert_eq!(next.adds_only_progress_of_others(&base, other), is_progress);
        }
    }
}
