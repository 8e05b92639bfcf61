//! Computes the changes to all columns of a shard that result from writing records and hints.
//!
//! The Merkle leaves, the tombstone index and the expiry index are derived from the difference
//! between the old and the new record, and are committed together with the record. Writing the same
//! record twice therefore changes nothing the second time, which makes WAL replay idempotent.

use super::DatabaseError;
use super::entries::Entry;
use super::tables::{self, Column, INDEX_PLACEHOLDER, LeafId, LiveBytesDelta, PerColumn};
use super::view::ShardView;
use crate::record;
use bytes::Bytes;
use kvd_core::quorum::scan::Order;
use kvd_core::repair::merkle::{Leaf, LeafCheck, Span};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// The number of old records that are held in memory at a time.
const LOOKUPS_MAX: usize = 2048;

/// Changes to one shard that must be committed atomically.
#[derive(Default)]
pub struct Changes {
    /// The new entries of each column, in key order.
    pub(super) entries: PerColumn<Vec<Entry>>,
    /// The change in the number of keys in each column.
    pub(super) growth: PerColumn<i64>,
    pub(super) live: LiveBytesDelta,
}

impl Changes {
    /// Computes the changes for sorted records and hints. An empty value removes its key.
    pub(super) fn derive(
        view: &ShardView,
        records: Vec<Entry>,
        hints: Vec<Entry>,
    ) -> Result<Self, DatabaseError> {
        let mut changes = Self::default();
        // The sums use wrapping arithmetic.
        let mut deltas = BTreeMap::<LeafId, Leaf>::new();
        // The stored sum of these leaves includes the unknown digest that a corrupt record once
        // had.
        let mut unknown = BTreeSet::new();
        for records in records.chunks(LOOKUPS_MAX) {
            let replaced = changes.replace(view, Column::Records, records)?;
            for ((key, value), old) in records.iter().zip(replaced) {
                let Some(id) = LeafId::for_record(key) else { continue };
                let old = old.map(|old| record::summarize(key, &old));
                let new = (!value.is_empty()).then(|| record::summarize(key, value));
                let delta = deltas.entry(id).or_default();
                new.iter().for_each(|new| delta.add(new.digest));
                old.iter().for_each(|old| delta.remove(old.digest));
                let was_tombstone = if old.is_some_and(|old| old.is_corrupt) {
                    unknown.insert(id);
                    view.get(Column::Tombstones, key)?.is_some()
                } else {
                    old.is_some_and(|old| old.is_tombstone)
                };
                let tombstones = [was_tombstone, new.is_some_and(|new| new.is_tombstone)];
                changes
                    .update_index(Column::Tombstones, tombstones.map(|it| it.then(|| key.clone())));
                let index_key = |expiry_ms| tables::encode_expiry_key(expiry_ms, key).into();
                changes.update_index(
                    Column::Expiries,
                    [old, new].map(|it| it?.expiry_ms.map(index_key)),
                );
            }
        }
        changes.entries[Column::Expiries].sort_unstable();
        // A record that was only relocated in the log does not change its leaf.
        deltas.retain(|id, delta| !delta.is_empty() || unknown.contains(id));
        changes.update_leaves(view, deltas.keys().copied(), &mut |id, stored| {
            let before = if unknown.contains(&id) { compute_leaf(view, id)?.0 } else { stored };
            Ok(Leaf {
                sum: before.sum.wrapping_add(deltas[&id].sum),
                records: before.records.wrapping_add(deltas[&id].records),
            })
        })?;
        changes.replace(view, Column::Hints, &hints)?;
        changes.entries[Column::Records] = records;
        changes.entries[Column::Hints] = hints;
        Ok(changes)
    }

    /// Computes the changes that correct those of the given leaves that do not match their records.
    /// Returns `None` if a leaf shows that the records are wrong instead.
    pub(super) fn correct_leaves(
        view: &ShardView,
        ids: BTreeSet<LeafId>,
    ) -> Result<Option<Self>, DatabaseError> {
        let (mut changes, mut has_lost_records) = (Self::default(), false);
        changes.update_leaves(view, ids.into_iter(), &mut |id, stored| {
            let (computed, has_corrupt_records) = compute_leaf(view, id)?;
            has_lost_records |=
                stored.check(computed, has_corrupt_records) == LeafCheck::RecordsDiffer;
            Ok(computed)
        })?;
        Ok((!has_lost_records).then_some(changes))
    }

    /// Counts the keys and live bytes that `entries` add or remove, and returns the replaced
    /// values.
    fn replace(
        &mut self,
        view: &ShardView,
        column: Column,
        entries: &[Entry],
    ) -> Result<Vec<Option<Bytes>>, DatabaseError> {
        let replaced =
            view.get_many(column, &Vec::from_iter(entries.iter().map(|(key, _)| &key[..])))?;
        for ((key, value), old) in entries.iter().zip(&replaced) {
            self.live.record_overwrite(key, old.as_deref(), value);
            self.growth[column] += i64::from(!value.is_empty()) - i64::from(old.is_some());
        }
        Ok(replaced)
    }

    fn update_index(&mut self, column: Column, [old, new]: [Option<Bytes>; 2]) {
        if old != new {
            self.growth[column] += i64::from(new.is_some()) - i64::from(old.is_some());
            self.entries[column].extend(old.map(|key| (key, Bytes::new())));
            self.entries[column].extend(new.map(|key| (key, INDEX_PLACEHOLDER)));
        }
    }

    fn update_leaves(
        &mut self,
        view: &ShardView,
        ids: impl Iterator<Item = LeafId>,
        update: &mut dyn FnMut(LeafId, Leaf) -> Result<Leaf, DatabaseError>,
    ) -> Result<(), DatabaseError> {
        let mut leaves = Vec::from_iter(ids.map(|id| (id.encode(view.leaf_order()), id)));
        leaves.sort_unstable();
        let keys = Vec::from_iter(leaves.iter().map(|(key, _)| &key[..]));
        let stored = view.get_many(Column::Leaves, &keys)?;
        for ((key, id), stored) in leaves.into_iter().zip(stored) {
            let old = stored.as_deref().and_then(tables::parse_leaf).unwrap_or_default();
            let new = update(id, old)?;
            if new != old {
                self.growth[Column::Leaves] +=
                    i64::from(!new.is_empty()) - i64::from(stored.is_some());
                self.entries[Column::Leaves].push((key, tables::encode_leaf(new)));
            }
        }
        Ok(())
    }
}

/// Computes a Merkle leaf from its records, and returns whether any of them is corrupt.
fn compute_leaf(view: &ShardView, id: LeafId) -> Result<(Leaf, bool), DatabaseError> {
    let mut has_corrupt_records = false;
    let (first, last) = Span { first: id.index, leaves: 1 }.token_range();
    let (start, mut leaf) = (first.to_bytes(), Leaf::default());
    let range = (Bound::Included(&start[..]), Bound::Unbounded);
    for entry in view.entries(Column::Records, range, Order::Ascending, 1)? {
        let (key, value) = entry?;
        if record::parse_key(&key).is_some_and(|(token, ..)| token > last) {
            break;
        }
        if LeafId::for_record(&key) == Some(id) && !value.is_empty() {
            let summary = record::summarize(&key, &value);
            leaf.add(summary.digest);
            has_corrupt_records |= summary.is_corrupt;
        }
    }
    Ok((leaf, has_corrupt_records))
}
