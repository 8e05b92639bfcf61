//! What the database has that is derived from records: the leaves of Merkle trees, the list of tombstones, and when
//! values end. All of it is as the last merge of runs left it.

use super::runs::{self, RUNS};
use super::{DatabaseError, Shards, guarded, shard_of, tables};
use crate::scan_chunk::ScanFilter;
use crate::wal::Space;
use bytes::Bytes;
use kvd_core::id::KeyspaceId;
use kvd_core::repair::merkle::{LEAVES, Leaf, Span};
use redb::{ReadableDatabase, ReadableTableMetadata};
use std::collections::BTreeSet;
use std::ops::Bound;

impl Shards {
    /// The first leaf of a keyspace's tree from `first` on that may hold something, as the last
    /// checkpoint left it; `None`: none does.
    pub fn next_leaf(&self, keyspace: u64, first: u32) -> Result<Option<u32>, DatabaseError> {
        guarded(|| {
            let rest = Span { first, leaves: LEAVES - first };
            for database in self.all().skip(shard_of(Space::Records, &rest.token().to_bytes())) {
                let tree = database.begin_read()?.open_table(tables::TREE)?;
                if let Some(leaf) = tables::next_leaf(&tree, keyspace, rest)? {
                    return Ok(Some(leaf));
                }
            }
            Ok(None)
        })
    }

    /// The same for runs, whose records are in no tree yet: a stored key from `start` on before which they have
    /// nothing of a keyspace.
    pub fn next_in_runs(
        &self,
        keyspace: KeyspaceId,
        start: &[u8],
    ) -> Result<Option<Bytes>, DatabaseError> {
        guarded(|| {
            for shard in self.all().skip(shard_of(Space::Records, start)) {
                let runs = shard.runs();
                if !runs.is_empty() {
                    let blocks = shard.begin_read()?.open_table(RUNS)?;
                    let range = (Bound::Included(start), Bound::Unbounded);
                    let next =
                        runs::next((&runs, &blocks), range, ScanFilter::Prefix(keyspace, b""))?;
                    if next.is_some() {
                        return Ok(next);
                    }
                }
            }
            Ok(None)
        })
    }

    /// The leaves of a keyspace's tree in `span` that are not empty, ascending, as the last
    /// checkpoint left them.
    pub fn leaves(&self, keyspace: u64, span: Span) -> Result<Vec<(u32, Leaf)>, DatabaseError> {
        guarded(|| {
            let start = tables::TreeKey::new(span.first, 0);
            let last = tables::TreeKey::new(span.end() - 1, u64::MAX);
            let mut leaves = Vec::new();
            for database in self.all().skip(shard_of(Space::Records, &start.0)) {
                let tree = database.begin_read()?.open_table(tables::TREE)?;
                for entry in tree.range(&start.0[..]..=&last.0[..])? {
                    let (key, value) = entry?;
                    let place = tables::TreeKey::parse(key.value());
                    let place = place.filter(|(_, of)| *of == keyspace).map(|(place, _)| place);
                    leaves.extend(place.zip(tables::parse_leaf(value.value())));
                }
            }
            Ok(leaves)
        })
    }

    /// Rebuilds leaves of a keyspace from their records; returns how many were wrong.
    pub fn rebuild_leaves(&self, keyspace: u64, places: &[u32]) -> Result<u64, DatabaseError> {
        let keys = places.iter().map(|place| tables::TreeKey::new(*place, keyspace));
        let keys: BTreeSet<tables::TreeKey> = keys.collect();
        guarded(|| {
            let mut wrong = 0;
            for (index, database) in self.all().enumerate() {
                let here = |key: &&tables::TreeKey| shard_of(Space::Records, &key.0) == index;
                let keys: BTreeSet<_> = keys.iter().filter(here).copied().collect();
                if keys.is_empty() {
                    continue;
                }
                let mut transaction = database.begin_write()?;
                transaction.set_quick_repair(true);
                wrong += tables::rebuild_leaves(&transaction, &keys)?;
                database.commit(transaction, None)?;
            }
            Ok(wrong)
        })
    }

    /// Stored keys of tombstones from `start` on, ascending, up to `limit`, as the last checkpoint
    /// left them.
    pub fn tombstones(&self, start: &[u8], limit: usize) -> Result<Vec<Bytes>, DatabaseError> {
        guarded(|| {
            let mut found = Vec::new();
            for database in self.all().skip(shard_of(Space::Records, start)) {
                let table = database.begin_read()?.open_table(tables::TOMBSTONES)?;
                for entry in table.range(start..)?.take(limit - found.len()) {
                    found.push(Bytes::copy_from_slice(entry?.0.value()));
                }
            }
            Ok(found)
        })
    }

    /// Stored keys whose values' time was over at `now_ms`, and since when: in that order, after `after`, up
    /// to `limit`, as the last checkpoint left them.
    pub fn ended(
        &self,
        after: Option<(u64, Vec<u8>)>,
        now_ms: u64,
        limit: usize,
    ) -> Result<Vec<(u64, Bytes)>, DatabaseError> {
        let after = after.map(|(ended_ms, key)| tables::end_key(ended_ms, &key));
        let start = after.as_ref().map_or(Bound::Unbounded, |after| Bound::Excluded(&after[..]));
        let end = tables::end_key(now_ms.saturating_add(1), &[]);
        guarded(|| {
            let mut found = Vec::new();
            for database in self.all() {
                let table = database.begin_read()?.open_table(tables::ENDS)?;
                for entry in table.range::<&[u8]>((start, Bound::Excluded(&end[..])))?.take(limit) {
                    found.extend(tables::parse_end(entry?.0.value()));
                }
            }
            found.sort_unstable();
            found.truncate(limit);
            Ok(found)
        })
    }

    /// Tombstones in all.
    pub fn tombstone_count(&self) -> Result<u64, DatabaseError> {
        guarded(|| {
            let mut sum = 0;
            for database in self.all() {
                sum += database.begin_read()?.open_table(tables::TOMBSTONES)?.len()?;
            }
            Ok(sum)
        })
    }
}
