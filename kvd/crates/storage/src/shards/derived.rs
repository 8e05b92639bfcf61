//! Reads from the tables that are derived from records: the Merkle leaves, the tombstone index and
//! the expiry index. These tables do not reflect records that are still in sorted runs.

use super::runs::{self, RUNS};
use super::{DatabaseError, Shards, catch_redb_panic, shard_index, tables};
use crate::scan_chunk::ScanFilter;
use crate::wal::Namespace;
use bytes::Bytes;
use kvd_core::id::KeyspaceId;
use kvd_core::repair::merkle::{LEAVES, Leaf, Span};
use redb::{ReadableDatabase, ReadableTableMetadata};
use std::collections::BTreeSet;
use std::ops::Bound;

impl Shards {
    /// Returns the first Merkle leaf at or after `first` that may contain records of a keyspace, as
    /// of the last checkpoint. Returns `None` if there is no such leaf.
    pub fn next_leaf(&self, keyspace: u64, first: u32) -> Result<Option<u32>, DatabaseError> {
        catch_redb_panic(|| {
            let rest = Span { first, leaves: LEAVES - first };
            for database in self
                .all_shards()
                .skip(shard_index(Namespace::Records, &rest.first_token().to_bytes()))
            {
                let tree = database.begin_read()?.open_table(tables::TREE)?;
                if let Some(leaf) = tables::find_next_leaf(&tree, keyspace, rest)? {
                    return Ok(Some(leaf));
                }
            }
            Ok(None)
        })
    }

    /// Returns a lower bound on the first key of `keyspace` at or after `start` in the sorted runs,
    /// or `None` if there is no such key. Use this together with [`Shards::next_leaf`], which does
    /// not see records in sorted runs.
    pub fn next_key_in_runs(
        &self,
        keyspace: KeyspaceId,
        start: &[u8],
    ) -> Result<Option<Bytes>, DatabaseError> {
        catch_redb_panic(|| {
            for shard in self.all_shards().skip(shard_index(Namespace::Records, start)) {
                let runs = shard.runs();
                if !runs.is_empty() {
                    let blocks = shard.begin_read()?.open_table(RUNS)?;
                    let range = (Bound::Included(start), Bound::Unbounded);
                    let next = runs::find_next_candidate_key(
                        &runs,
                        &blocks,
                        range,
                        ScanFilter::Prefix(keyspace, b""),
                    )?;
                    if next.is_some() {
                        return Ok(next);
                    }
                }
            }
            Ok(None)
        })
    }

    /// Returns a keyspace's non-empty Merkle leaves in `span`, in ascending order, as of the last
    /// checkpoint.
    pub fn leaves(&self, keyspace: u64, span: Span) -> Result<Vec<(u32, Leaf)>, DatabaseError> {
        catch_redb_panic(|| {
            let start = tables::TreeKey::new(span.first, 0);
            let last = tables::TreeKey::new(span.end() - 1, u64::MAX);
            let mut leaves = Vec::new();
            for database in self.all_shards().skip(shard_index(Namespace::Records, &start.0)) {
                let tree = database.begin_read()?.open_table(tables::TREE)?;
                for entry in tree.range(&start.0[..]..=&last.0[..])? {
                    let (key, value) = entry?;
                    let leaf_index = tables::TreeKey::parse(key.value());
                    let leaf_index = leaf_index
                        .filter(|(_, of)| *of == keyspace)
                        .map(|(leaf_index, _)| leaf_index);
                    leaves.extend(leaf_index.zip(tables::parse_leaf(value.value())));
                }
            }
            Ok(leaves)
        })
    }

    /// Rebuilds the given Merkle leaves of a keyspace from their records. Returns the number of
    /// leaves that were corrected.
    pub fn rebuild_leaves(
        &self,
        keyspace: u64,
        leaf_indexes: &[u32],
    ) -> Result<u64, DatabaseError> {
        let keys =
            leaf_indexes.iter().map(|leaf_index| tables::TreeKey::new(*leaf_index, keyspace));
        let keys: BTreeSet<tables::TreeKey> = keys.collect();
        catch_redb_panic(|| {
            let mut corrected = 0;
            for (index, database) in self.all_shards().enumerate() {
                let is_in_shard =
                    |key: &&tables::TreeKey| shard_index(Namespace::Records, &key.0) == index;
                let keys: BTreeSet<_> = keys.iter().filter(is_in_shard).copied().collect();
                if keys.is_empty() {
                    continue;
                }
                let mut transaction = database.begin_write()?;
                transaction.set_quick_repair(true);
                corrected += tables::rebuild_leaves(&transaction, &keys)?;
                database.commit(transaction, None)?;
            }
            Ok(corrected)
        })
    }

    /// Returns the stored keys of up to `limit` tombstones in ascending order, beginning at
    /// `start`, as of the last checkpoint.
    pub fn tombstones(&self, start: &[u8], limit: usize) -> Result<Vec<Bytes>, DatabaseError> {
        catch_redb_panic(|| {
            let mut found = Vec::new();
            for database in self.all_shards().skip(shard_index(Namespace::Records, start)) {
                let table = database.begin_read()?.open_table(tables::TOMBSTONES)?;
                for entry in table.range(start..)?.take(limit - found.len()) {
                    found.push(Bytes::copy_from_slice(entry?.0.value()));
                }
            }
            Ok(found)
        })
    }

    /// Returns the expiry times and stored keys of up to `limit` records that have expired by
    /// `now_ms`, as of the last checkpoint. The results are ordered by expiry time and start after
    /// `after`.
    pub fn expired_keys(
        &self,
        after: Option<(u64, Vec<u8>)>,
        now_ms: u64,
        limit: usize,
    ) -> Result<Vec<(u64, Bytes)>, DatabaseError> {
        let after = after.map(|(expiry_ms, key)| tables::encode_expiry_key(expiry_ms, &key));
        let start = after.as_ref().map_or(Bound::Unbounded, |after| Bound::Excluded(&after[..]));
        let end = tables::encode_expiry_key(now_ms.saturating_add(1), &[]);
        catch_redb_panic(|| {
            let mut found = Vec::new();
            for database in self.all_shards() {
                let table = database.begin_read()?.open_table(tables::EXPIRIES)?;
                for entry in table.range::<&[u8]>((start, Bound::Excluded(&end[..])))?.take(limit) {
                    found.extend(tables::parse_expiry_key(entry?.0.value()));
                }
            }
            found.sort_unstable();
            found.truncate(limit);
            Ok(found)
        })
    }

    /// Returns the total number of tombstones in all shards.
    pub fn tombstone_count(&self) -> Result<u64, DatabaseError> {
        catch_redb_panic(|| {
            let mut sum = 0;
            for database in self.all_shards() {
                sum += database.begin_read()?.open_table(tables::TOMBSTONES)?.len()?;
            }
            Ok(sum)
        })
    }
}
