//! Hint counts for each target node and arc (a token range of the ring). The counts show in which
//! token ranges a node is missing writes, and for how long.
//!
//! Hints that existed at startup are counted by an incremental scan. While the scan runs, a change
//! to a hint updates the counts only if the scan has already passed that hint. Otherwise, the scan
//! counts the hint when it reaches it. The writer thread performs both the scan and the updates, so
//! every hint is counted exactly once.

use super::hint_totals::{HintTotals, parse_hint_key};
use crate::record;
use crate::scan_chunk::ScanChunk;
use bytes::Bytes;
use kvd_core::health::arc::ARC_BITS;
use kvd_core::health::lag::HintStats;
use kvd_core::id::Uid;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// The maximum number of (target node, token range) entries in the hint counts, equivalent to about
/// 3 MiB of memory. If a new entry would exceed the limit, all entries for its target node are
/// discarded. That node is not tracked again until it has no hints left.
const ARCS_MAX: usize = 64 * 1024;

/// Hint counts by target node and arc (token range).
#[derive(Clone, Default, Debug)]
pub(super) struct ArcCounts {
    counted: BTreeMap<Uid, BTreeMap<u16, HintStats>>,
    /// The total number of arcs in `counted`.
    len: usize,
    /// The target nodes that have no per-arc counts because tracking them would exceed
    /// [`ARCS_MAX`].
    untracked: BTreeSet<Uid>,
    progress: ScanProgress,
}

/// The progress of the scan that counts the hints that existed at startup.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
enum ScanProgress {
    /// The scan is in progress and has counted every hint up to and including this target node and
    /// hint key.
    Through(Uid, Bytes),
    /// The scan is complete.
    #[default]
    Done,
}

/// The addition, removal or resizing of one hint.
#[derive(Clone, Debug)]
pub(super) struct HintChange {
    pub(super) hint_key: Bytes,
    pub(super) keys: i64,
    pub(super) bytes: i64,
    pub(super) now_ms: u64,
}

impl ArcCounts {
    /// Creates empty hint counts. If `totals` shows that hints already exist, schedules a scan to
    /// count them.
    pub(super) fn from_totals(totals: &BTreeMap<Uid, HintTotals>) -> Self {
        let has_hints = totals.values().any(|totals| totals.keys > 0);
        let progress = has_hints.then(|| ScanProgress::at_next_target(totals, Bound::Unbounded));
        Self { progress: progress.unwrap_or_default(), ..Self::default() }
    }

    /// Updates the counts for a committed hint change. Ignores the change if the startup scan has
    /// not reached that hint yet, because the scan will count it.
    pub(super) fn apply(&mut self, change: &HintChange) {
        // Hint keys begin with the target's UID, so the hints of later targets also compare
        // greater.
        let beyond = |through: &Bytes| change.hint_key > *through;
        if matches!(&self.progress, ScanProgress::Through(_, through) if beyond(through)) {
            return;
        }
        self.add(change);
    }

    fn add(&mut self, change: &HintChange) {
        let Some((target, token)) = parse_hint_key(&change.hint_key) else { return };
        if self.untracked.contains(&target) {
            return;
        }
        let arcs = self.counted.entry(target).or_default();
        let arc = token.partition(ARC_BITS) as u16;
        if !arcs.contains_key(&arc) {
            if change.keys <= 0 {
                return;
            }
            if self.len >= ARCS_MAX {
                self.len -= arcs.len();
                self.counted.remove(&target);
                self.untracked.insert(target);
                return;
            }
            self.len += 1;
            arcs.insert(arc, HintStats { since_ms: change.now_ms, ..HintStats::default() });
        }
        let kept = arcs.get_mut(&arc).expect("the arc exists or was just inserted");
        kept.keys = kept.keys.saturating_add_signed(change.keys);
        kept.bytes = kept.bytes.saturating_add_signed(change.bytes);
        if kept.keys == 0 {
            arcs.remove(&arc);
            self.len -= 1;
        }
    }

    /// Returns the target node and the hint key after which the startup scan resumes, or `None` if
    /// the scan is complete.
    pub(super) fn scan_position(&self) -> Option<(Uid, Bytes)> {
        match &self.progress {
            ScanProgress::Through(target, through) => Some((*target, through.clone())),
            ScanProgress::Done => None,
        }
    }

    /// Counts the next chunk of hints for `target`. Returns whether the scan has more hints to
    /// count.
    pub(super) fn count_chunk(
        &mut self,
        target: Uid,
        found: ScanChunk,
        totals: &BTreeMap<Uid, HintTotals>,
    ) -> bool {
        for (hint_key, value) in found.records.iter().filter(|(_, value)| !value.is_empty()) {
            self.add(&HintChange {
                keys: 1,
                bytes: (hint_key.len() + record::full_record_length(hint_key, value)) as i64,
                // Hints have no timestamp, so use the target's `since_ms` as a lower bound.
                now_ms: totals.get(&target).map_or(0, |totals| totals.since_ms),
                hint_key: hint_key.clone(),
            });
        }
        self.progress = match found.through {
            Some(last) => ScanProgress::Through(target, last),
            None => ScanProgress::at_next_target(totals, Bound::Excluded(target)),
        };
        self.progress != ScanProgress::Done
    }

    /// Returns the hint counts by target node and arc (token range). The result is empty until the
    /// startup scan of existing hints is complete.
    pub(super) fn counts_by_target(&self) -> BTreeMap<Uid, BTreeMap<u16, HintStats>> {
        match self.progress {
            ScanProgress::Done => self.counted.clone(),
            ScanProgress::Through(..) => BTreeMap::new(),
        }
    }

    /// Removes the counts of target nodes that no longer have any hints.
    pub(super) fn retain_targets(&mut self, totals: &BTreeMap<Uid, HintTotals>) {
        let has_hints = |target: &Uid| totals.get(target).is_some_and(|totals| totals.keys > 0);
        self.untracked.retain(has_hints);
        self.counted.retain(|target, _| has_hints(target));
        self.len = self.counted.values().map(BTreeMap::len).sum();
    }
}

impl ScanProgress {
    /// Returns a scan position that points to the first hint of the next target node in `totals`.
    /// `after` is the lower bound on that node's UID.
    fn at_next_target(totals: &BTreeMap<Uid, HintTotals>, after: Bound<Uid>) -> Self {
        let next = totals.range((after, Bound::Unbounded)).next();
        next.map_or(Self::Done, |(target, _)| {
            Self::Through(*target, target.to_bytes().to_vec().into())
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::hint_totals::encode_hint_key;
    use crate::record::stored_key_from_parts;
    use kvd_core::id::KeyspaceId;
    use proto_base::token::Token;

    fn make_change(target: u128, arc: u128, name: &str, keys: i64, now_ms: u64) -> HintChange {
        let token = Token(arc << (128 - ARC_BITS));
        let stored = stored_key_from_parts(token, KeyspaceId(1), name.as_bytes());
        let hint_key = encode_hint_key(Uid(target), &stored);
        HintChange { hint_key, keys, bytes: keys * 10, now_ms }
    }

    #[test]
    fn arc_timestamp_resets_when_the_arc_becomes_empty() {
        let mut arcs = ArcCounts::default();
        arcs.apply(&make_change(1, 7, "a", 1, 100));
        arcs.apply(&make_change(1, 7, "b", 1, 200));
        arcs.apply(&make_change(1, 8, "c", 1, 300));
        let kept =
            |keys, since_ms| HintStats { keys, bytes: keys * 10, since_ms, ..HintStats::default() };
        assert_eq!(arcs.counted[&Uid(1)], [(7, kept(2, 100)), (8, kept(1, 300))].into());
        arcs.apply(&make_change(1, 7, "a", -1, 0));
        assert_eq!(arcs.counted[&Uid(1)][&7], kept(1, 100));
        arcs.apply(&make_change(1, 7, "b", -1, 0));
        arcs.apply(&make_change(1, 7, "a", 1, 400));
        assert_eq!(arcs.counted[&Uid(1)][&7], kept(1, 400));
        assert_eq!(arcs.len, 2);
    }

    #[test]
    fn changes_beyond_the_scan_position_are_ignored() {
        let mut arcs = ArcCounts {
            progress: ScanProgress::Through(Uid(1), make_change(1, 500, "m", 1, 0).hint_key),
            ..ArcCounts::default()
        };
        arcs.apply(&make_change(1, 400, "a", 1, 5));
        arcs.apply(&make_change(1, 600, "a", 1, 5));
        arcs.apply(&make_change(2, 1, "a", 1, 5));
        assert!(!arcs.counted.contains_key(&Uid(2)));
        assert_eq!(arcs.counted[&Uid(1)].keys().collect::<Vec<_>>(), [&400]);
    }

    #[test]
    fn exceeding_the_arc_limit_stops_tracking_only_that_target() {
        let mut arcs = ArcCounts::default();
        for target in 0..64 {
            (0..1024).for_each(|arc| arcs.apply(&make_change(target, arc, "a", 1, 5)));
        }
        arcs.apply(&make_change(99, 1, "a", 1, 5));
        assert!(arcs.untracked.contains(&Uid(99)) && arcs.len == ARCS_MAX);
        let has_hints = HintTotals { keys: 1, ..HintTotals::default() };
        arcs.retain_targets(&[(Uid(3), has_hints)].into());
        assert_eq!((arcs.len, arcs.untracked.len()), (1024, 0));
        arcs.apply(&make_change(99, 1, "a", 1, 5));
        assert_eq!(arcs.counted[&Uid(99)].len(), 1);
    }
}
