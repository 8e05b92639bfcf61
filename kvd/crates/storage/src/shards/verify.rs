//! Verifies an open database against its files, and its derived columns against its records.
//!
//! Reads verify a page only when it enters the cache, so these checks read the files directly.

use super::backend::describe_corruption;
use super::entries::{Chunk, Entry, KeyRange, range_after};
use super::file::Shard;
use super::runs::run_file_name;
use super::tables::{self, Column, LeafId, LeafOrder};
use super::view::ShardView;
use super::walk::{ALL_KEYS, PageReader};
use super::{DatabaseError, SHARDS, Shards, UID_BYTES, catch_redb_panic, derived, shard_file_name};
use crate::page::PageRef;
use crate::record;
use crate::scan_chunk::EXAMINED_RECORDS_MAX;
use bytes::Bytes;
use kvd_core::quorum::scan::Order;
use kvd_core::repair::merkle::{LEAVES, Leaf, Span};
use redb::ReadableDatabase;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

/// The size of the entries after which a step ends.
const STEP_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// The result of verifying the start of a span.
#[derive(Clone, Copy, Debug)]
pub struct VerifiedSpan {
    /// The part of the span that was verified.
    pub span: Span,
    /// The number of incorrect Merkle leaves that were rewritten.
    pub corrected_leaves: u64,
}

/// A position in the verification of everything but the records. The default is the start.
#[derive(Clone, Default, Debug)]
pub struct FilePosition {
    shard: usize,
    /// The index into [`OTHER_COLUMNS`].
    column: usize,
    after: Option<Vec<u8>>,
}

const OTHER_COLUMNS: [Column; 4] =
    [Column::Hints, Column::Leaves, Column::Tombstones, Column::Expiries];

/// What the records in a span imply for the derived columns.
#[derive(Default)]
struct Tally {
    leaves: BTreeMap<LeafId, Leaf>,
    /// The number of records that may be in the tombstone index.
    tombstones: usize,
    bytes: u64,
}

impl Shards {
    /// Verifies the records at the start of `span`, and compares the derived columns with them. Values
    /// in the log are not read.
    pub fn verify_span(&self, span: Span) -> Result<VerifiedSpan, DatabaseError> {
        let index = derived::shard_of_leaf(span.first);
        let shard_end = (index as u32 + 1) * (LEAVES / SHARDS as u32);
        let span = Span { first: span.first, leaves: span.end().min(shard_end) - span.first };
        let (span, wrong) = catch_redb_panic(|| {
            let shard = self.shard(index);
            let view = shard.view()?;
            let (span, tally) = tally_records(&shard, &view, span)?;

            let bounds = KeyBounds::of(span);
            verify_table(&shard, Column::Records, bounds.range())?;
            let mut listed = 0;
            for entry in view.entries(
                Column::Tombstones,
                bounds.range(),
                Order::Ascending,
                tally.tombstones,
            )? {
                listed += usize::from(!entry?.1.is_empty());
            }
            if listed > tally.tombstones {
                return Err(shard.report("has a tombstone index that does not match its records"));
            }
            Ok((span, find_wrong_leaves(&view, span, tally.leaves)?))
        })?;
        Ok(VerifiedSpan { span, corrected_leaves: self.correct_leaves(index, wrong)? })
    }

    /// Verifies the next part of the hints, the derived columns and the metadata. Returns the number of
    /// bytes verified and the next position, if any.
    pub fn verify_files(
        &self,
        FilePosition { shard: index, column, after }: FilePosition,
    ) -> Result<(u64, Option<FilePosition>), DatabaseError> {
        let shard = self.shard(index);
        let Some(&current) = OTHER_COLUMNS.get(column) else {
            catch_redb_panic(|| verify_metadata(&shard))?;
            let next = FilePosition { shard: index + 1, ..FilePosition::default() };
            return Ok((0, (next.shard < SHARDS).then_some(next)));
        };
        let chunk = catch_redb_panic(|| verify_chunk(&shard, current, after.as_deref()))?;
        let next = if chunk.is_last {
            FilePosition { shard: index, column: column + 1, after: None }
        } else {
            FilePosition { shard: index, column, after: chunk.last_key() }
        };
        Ok((chunk.bytes, Some(next)))
    }

    /// Returns the names of the files that the database has open.
    pub fn file_names(&self) -> Result<Vec<String>, DatabaseError> {
        let mut names = Vec::from_iter((0..SHARDS).map(shard_file_name));
        for shard in self.all_shards() {
            names.extend(shard.view()?.manifest.all_runs().map(|run| run_file_name(run.id)));
        }
        Ok(names)
    }
}

/// The stored keys of a span.
struct KeyBounds([u8; 16], Option<[u8; 16]>);

impl KeyBounds {
    fn of(span: Span) -> Self {
        let (first, last) = span.token_range();
        Self(first.to_bytes(), last.0.checked_add(1).map(u128::to_be_bytes))
    }

    fn range(&self) -> KeyRange<'_> {
        let end = self.1.as_ref().map_or(Bound::Unbounded, |end| Bound::Excluded(&end[..]));
        (Bound::Included(&self.0), end)
    }
}

/// Reads the records of whole leaves from the start of `span`, and checks that the indexes list them.
/// Returns the leaves that were read.
fn tally_records(
    shard: &Shard,
    view: &ShardView,
    span: Span,
) -> Result<(Span, Tally), DatabaseError> {
    let (bounds, mut tally, mut previous) = (KeyBounds::of(span), Tally::default(), span.first);
    for entry in
        view.entries(Column::Records, bounds.range(), Order::Ascending, EXAMINED_RECORDS_MAX)?
    {
        let (key, value) = entry?;
        if value.is_empty() {
            continue;
        }
        let summary = record::summarize(&key, &value);
        let is_key_intact = !summary.is_corrupt || record::parse_consistent_key(&key).is_some();
        let Some(id) = LeafId::for_record(&key).filter(|_| is_key_intact) else {
            return Err(shard.report("has a record with a corrupt key"));
        };
        if id.index > previous && tally.bytes >= STEP_BYTES_MAX {
            return Ok((Span { first: span.first, leaves: id.index - span.first }, tally));
        }
        previous = id.index;

        let expiry_key =
            summary.expiry_ms.map(|expiry_ms| tables::encode_expiry_key(expiry_ms, &key));
        let index_keys = [
            summary.is_tombstone.then_some((Column::Tombstones, &key[..])),
            expiry_key.as_deref().map(|key| (Column::Expiries, key)),
        ];
        for (column, key) in index_keys.into_iter().flatten() {
            if view.get(column, key)?.is_none() {
                return Err(shard.report("has a record that is missing from an index"));
            }
        }
        tally.leaves.entry(id).or_default().add(summary.digest);
        tally.tombstones += usize::from(summary.is_tombstone || summary.is_corrupt);
        tally.bytes += (key.len() + value.len()) as u64;
    }
    Ok((span, tally))
}

/// Returns the leaves in `span` whose stored hash differs from the `computed` one.
fn find_wrong_leaves(
    view: &ShardView,
    span: Span,
    mut computed: BTreeMap<LeafId, Leaf>,
) -> Result<BTreeSet<LeafId>, DatabaseError> {
    let (mut wrong, expected) = (BTreeSet::new(), computed.len());
    let mut compare = |id, stored| {
        if computed.remove(&id).unwrap_or_default() != stored {
            wrong.insert(id);
        }
    };
    let order = view.leaf_order();
    let mut next = Some(LeafId { keyspace: 0, index: span.first });
    // A keyspace that has lost all its records is known only from its leaves, so visit every keyspace.
    while let Some(from) = next.take() {
        let start = from.encode(order);
        let range = (Bound::Included(&start[..]), Bound::Unbounded);
        for entry in view.entries(Column::Leaves, range, Order::Ascending, expected)? {
            let (key, value) = entry?;
            let Some(id) = LeafId::parse(&key, order) else { continue };
            if (span.first..span.end()).contains(&id.index) {
                compare(id, tables::parse_leaf(&value).unwrap_or_default());
                continue;
            }
            if order == LeafOrder::KeyspaceFirst {
                let keyspace = id.keyspace.checked_add((id.index >= span.first).into());
                let following = keyspace.map(|keyspace| LeafId { keyspace, index: span.first });
                next = following.filter(|following| *following > from);
            }
            break;
        }
    }
    wrong.extend(computed.into_keys());
    Ok(wrong)
}

/// Verifies the entries of a column that follow the key `after`, in the runs and in the table.
fn verify_chunk(
    shard: &Shard,
    column: Column,
    after: Option<&[u8]>,
) -> Result<Chunk, DatabaseError> {
    let (view, range) = (shard.view()?, range_after(after));
    let mut entries = view.entries(column, range, Order::Ascending, EXAMINED_RECORDS_MAX)?;
    let chunk = Chunk::read(&mut entries, EXAMINED_RECORDS_MAX, STEP_BYTES_MAX)?;

    let has_corrupt_key = |(key, value): &Entry| {
        !record::has_valid_checksum(key, value)
            && key.get(UID_BYTES..).and_then(record::parse_consistent_key).is_none()
    };
    if column == Column::Hints && chunk.entries.iter().any(has_corrupt_key) {
        return Err(shard.report("has a hint with a corrupt key"));
    }
    let last = chunk.last_key().filter(|_| !chunk.is_last);
    verify_table(
        shard,
        column,
        (range.0, last.as_deref().map_or(Bound::Unbounded, Bound::Included)),
    )?;
    Ok(chunk)
}

/// Verifies the pages of a column's table that hold the keys in `range`.
fn verify_table(shard: &Shard, column: Column, range: KeyRange<'_>) -> Result<(), DatabaseError> {
    let name = shard_file_name(shard.damage.shard);
    let reader = PageReader::new(&*shard.file, &name, &shard.damage);
    // The snapshot keeps redb from reusing the pages of this commit.
    let (_snapshot, commit) = {
        let _writer = shard.lock();
        (shard.begin_read()?, reader.read_commit()?)
    };
    let commit = commit.ok_or_else(|| shard.report("has a corrupt header"))?;
    let root = read_catalog(shard, &reader, commit.tables)?.remove(column.table_name().as_bytes());
    for leaf in reader.leaves(root.flatten(), range) {
        let leaf = leaf?;
        if !leaf.is_intact || !leaf.is_ordered {
            return Err(shard.damage.report(describe_corruption(reader.place(leaf.offset))).into());
        }
    }
    Ok(())
}

/// Verifies the tables that are not columns, including redb's own, and the headers of the runs.
fn verify_metadata(shard: &Shard) -> Result<(), DatabaseError> {
    let name = shard_file_name(shard.damage.shard);
    let reader = PageReader::new(&*shard.file, &name, &shard.damage);
    let writer = shard.lock(); // a snapshot does not protect redb's own tables
    let commit = reader.read_commit()?.ok_or_else(|| shard.report("has a corrupt header"))?;
    for catalog in commit.roots() {
        let mut tables = read_catalog(shard, &reader, Some(catalog))?;
        Column::ALL.iter().for_each(|column| _ = tables.remove(column.table_name().as_bytes()));
        for leaf in tables.into_values().flat_map(|root| reader.leaves(root, ALL_KEYS)) {
            let leaf = leaf?;
            if !leaf.is_intact {
                return Err(shard
                    .damage
                    .report(describe_corruption(reader.place(leaf.offset)))
                    .into());
            }
        }
    }
    drop(writer);
    shard.view()?.manifest.all_runs().try_for_each(|run| run.verify_header())
}

fn read_catalog(
    shard: &Shard,
    reader: &PageReader<'_>,
    root: Option<PageRef>,
) -> Result<BTreeMap<Bytes, Option<PageRef>>, DatabaseError> {
    reader.read_catalog(root)?.ok_or_else(|| shard.report("has a corrupt list of tables"))
}
