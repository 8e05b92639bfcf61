//! Updates the transition marks when layouts are added or pruned.

use super::{BitSet, History, PartitionSet, TransitionMark, TransitionMarks};
use crate::id::{KeyspaceId, LayoutId};
use proto_base::token::Token;
use std::collections::BTreeMap;

impl History {
    /// Returns whether the layout has no active predecessor to synchronize from.
    pub(super) fn is_root(&self, layout: LayoutId) -> bool {
        self.position(layout).is_some_and(|at| self.predecessors[at].is_empty())
    }

    /// Returns a copy of `marks` in which each progress record is re-keyed by the layout that,
    /// according to this history, introduced the record's replica configuration. Records for
    /// inactive layouts are dropped. A history stores its records only in this normalized form.
    pub(super) fn normalize_marks(&self, marks: &TransitionMarks) -> TransitionMarks {
        let mut out = TransitionMarks::default();
        // Cache the origins, because many nodes have marks for the same partitions.
        let mut origins: BTreeMap<(LayoutId, KeyspaceId, u32, u32), Option<LayoutId>> =
            BTreeMap::new();
        for ((layout, keyspace, uid), mark) in marks.iter() {
            if self.position(*layout).is_none() {
                continue;
            }
            if self.is_root(*layout) {
                // The layout has no predecessor, so its sync marks are meaningless.
                let mark =
                    TransitionMark { synced: PartitionSet::default(), closed: mark.closed.clone() };
                if !mark.closed.is_empty() {
                    out.merge_mark((*layout, *keyspace, *uid), &mark);
                }
                continue;
            }
            let bits = self.partition_bits().max(mark.synced.bits()).max(mark.closed.bits());
            for partition in mark.marked_partitions(bits) {
                let origin = origins.entry((*layout, *keyspace, bits, partition));
                let origin = origin.or_insert_with(|| {
                    self.origin_at(*layout, *keyspace, Token::range(partition, bits).0)
                });
                if let Some(origin) = *origin {
                    out.copy_partition((origin, *keyspace, *uid), mark, bits, partition);
                }
            }
        }
        out
    }

    /// Returns the transition progress records that remain after the layouts in `gone` are dropped.
    /// If layout `base` still uses a replica configuration that a dropped layout introduced, the
    /// records for that configuration are reassigned to `base`.
    pub(super) fn rebase_marks(&self, base: usize, gone: &BitSet) -> TransitionMarks {
        let root = self.layouts[base].id();
        let mut out = TransitionMarks::default();
        for ((layout, keyspace, uid), mark) in self.marks.iter() {
            let at = self.position(*layout);
            if at.is_none_or(|at| !gone.contains(at)) {
                out.merge_mark((*layout, *keyspace, *uid), mark);
                continue;
            }
            // Keep a mark only for partitions in which its config survives.
            let bits = self.partition_bits().max(mark.synced.bits()).max(mark.closed.bits());
            for partition in mark.marked_partitions(bits) {
                let token = Token::range(partition, bits).0;
                if self.origin_at(root, *keyspace, token) == Some(*layout) {
                    out.copy_partition((root, *keyspace, *uid), mark, bits, partition);
                }
            }
        }
        out
    }
}
