//! Reads from the columns that are derived from records: the Merkle leaves, the tombstone index and
//! the expiry index. They reflect the last checkpoint.

use super::changes::Changes;
use super::entries::KeyRange;
use super::file::Placement;
use super::tables::{self, Column, LeafId};
use super::view::ShardView;
use super::{DatabaseError, Shards, catch_redb_panic, shard_index};
use crate::scan_chunk::EXAMINED_RECORDS_MAX;
use crate::wal::Namespace;
use bytes::Bytes;
use kvd_core::quorum::scan::Order;
use kvd_core::repair::merkle::{Leaf, Span};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

pub(super) fn shard_of_leaf(first: u32) -> usize {
    shard_index(Namespace::Records, &Span { first, leaves: 1 }.first_token().to_bytes())
}

/// Returns the first `limit` keys in a range of an index.
fn list_index(
    view: &ShardView,
    column: Column,
    range: KeyRange<'_>,
    limit: usize,
) -> Result<Vec<Bytes>, DatabaseError> {
    let entries = view.entries(column, range, Order::Ascending, limit)?;
    let listed = entries.filter(|entry| !matches!(entry, Ok((_, value)) if value.is_empty()));
    listed.take(limit).map(|entry| Ok(Bytes::copy_from_slice(&entry?.0))).collect()
}

impl Shards {
    /// Returns the first Merkle leaf at or after `first` that may contain records of a keyspace, or
    /// `None` if there is no such leaf.
    pub fn next_leaf(&self, keyspace: u64, first: u32) -> Result<Option<u32>, DatabaseError> {
        catch_redb_panic(|| {
            let mut shards = self.all_shards().skip(shard_of_leaf(first));
            let next =
                |shard: std::sync::Arc<super::Shard>| shard.view()?.next_leaf(keyspace, first);
            shards.find_map(|shard| next(shard).transpose()).transpose()
        })
    }

    /// Returns a keyspace's non-empty Merkle leaves in `span`, as they will be once the sorted
    /// records in `recent` have been flushed. Those records must belong to the keyspace and the
    /// span.
    pub fn leaves(
        &self,
        keyspace: u64,
        span: Span,
        recent: &[(Bytes, Bytes)],
    ) -> Result<BTreeMap<u32, Leaf>, DatabaseError> {
        catch_redb_panic(|| {
            let mut leaves = Vec::new();
            for index in shard_of_leaf(span.first)..=shard_of_leaf(span.end() - 1) {
                let shard = self.shard(index);
                let view = shard.view()?;
                view.visit_leaves(keyspace, span, span.leaves as usize, &mut |id, leaf| {
                    leaves.extend((id.keyspace == keyspace).then_some((id.index, leaf)));
                    true
                })?;
                let recent =
                    recent.iter().filter(|(key, _)| shard_index(Namespace::Records, key) == index);
                let changes = Changes::derive(&view, recent.cloned().collect(), Vec::new())?;
                for (key, value) in &changes.entries[Column::Leaves] {
                    let leaf = tables::parse_leaf(value).unwrap_or_default();
                    leaves.extend(LeafId::parse(key, view.leaf_order()).map(|id| (id.index, leaf)));
                }
            }
            let mut leaves = BTreeMap::from_iter(leaves); // keeps the last of equal keys
            leaves.retain(|_, leaf| !leaf.is_empty());
            Ok(leaves)
        })
    }

    /// Compares the given Merkle leaves of a keyspace with their records. Returns the number of leaves
    /// that were corrected.
    pub fn verify_leaves(&self, keyspace: u64, leaf_indexes: &[u32]) -> Result<u64, DatabaseError> {
        let verify = |shard| {
            let indexes = leaf_indexes.iter().filter(|index| shard_of_leaf(**index) == shard);
            self.correct_leaves(shard, indexes.map(|&index| LeafId { keyspace, index }).collect())
        };
        (0..super::SHARDS).map(verify).sum()
    }

    /// Rewrites those of the given leaves that are outdated, and returns their number. A leaf whose
    /// records are wrong is left unchanged, and the shard is reported as damaged.
    pub(super) fn correct_leaves(
        &self,
        index: usize,
        ids: BTreeSet<LeafId>,
    ) -> Result<u64, DatabaseError> {
        if ids.is_empty() {
            return Ok(0);
        }
        catch_redb_panic(|| {
            let shard = self.shard(index);
            let writer = shard.lock();
            let changes = Changes::correct_leaves(&*shard.view()?, ids)?;
            let changes = changes
                .ok_or_else(|| shard.report("has records that do not match their Merkle leaf"))?;
            let corrected = changes.entries[Column::Leaves].len() as u64;
            if corrected > 0 {
                let (transaction, manifest) = writer.stage(&changes, Placement::Cheapest)?;
                writer.commit(transaction, manifest)?;
            }
            Ok(corrected)
        })
    }

    /// Returns the stored keys of up to `limit` tombstones in ascending order, beginning at
    /// `start`.
    pub fn tombstones(&self, start: &[u8], limit: usize) -> Result<Vec<Bytes>, DatabaseError> {
        catch_redb_panic(|| {
            let (range, mut found) = ((Bound::Included(start), Bound::Unbounded), Vec::new());
            for shard in self.all_shards().skip(shard_index(Namespace::Records, start)) {
                found.extend(list_index(
                    &*shard.view()?,
                    Column::Tombstones,
                    range,
                    limit - found.len(),
                )?);
            }
            Ok(found)
        })
    }

    /// Returns the expiry times and stored keys of up to `limit` records that have expired by
    /// `now_ms`. The results are ordered by expiry time and start after `after`.
    pub fn expired_keys(
        &self,
        after: Option<(u64, Vec<u8>)>,
        now_ms: u64,
        limit: usize,
    ) -> Result<Vec<(u64, Bytes)>, DatabaseError> {
        let after = after.map(|(expiry_ms, key)| tables::encode_expiry_key(expiry_ms, &key));
        let start = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
        let end = tables::encode_expiry_key(now_ms.saturating_add(1), &[]);
        catch_redb_panic(|| {
            let (range, mut found) = ((start, Bound::Excluded(&end[..])), Vec::new());
            for shard in self.all_shards() {
                let keys = list_index(&*shard.view()?, Column::Expiries, range, limit)?;
                found.extend(keys.iter().filter_map(|key| tables::parse_expiry_key(key)));
            }
            found.sort_unstable();
            found.truncate(limit);
            Ok(found)
        })
    }

    /// Returns the number of records that have expired by `now_ms`.
    pub fn expired_count(&self, now_ms: u64) -> Result<u64, DatabaseError> {
        let end = tables::encode_expiry_key(now_ms.saturating_add(1), &[]);
        catch_redb_panic(|| {
            let (range, mut count) = ((Bound::Unbounded, Bound::Excluded(&end[..])), 0);
            for shard in self.all_shards() {
                let view = shard.view()?;
                for entry in
                    view.entries(Column::Expiries, range, Order::Ascending, EXAMINED_RECORDS_MAX)?
                {
                    count += u64::from(!entry?.1.is_empty());
                }
            }
            Ok(count)
        })
    }

    /// Returns the total number of tombstones in all shards.
    pub fn tombstone_count(&self) -> Result<u64, DatabaseError> {
        self.all_shards().map(|shard| Ok(shard.view()?.manifest.counts[Column::Tombstones])).sum()
    }
}
