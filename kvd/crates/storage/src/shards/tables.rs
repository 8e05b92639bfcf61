//! The tables of a database shard, and the code that updates them in a transaction.
//!
//! The Merkle leaves, the tombstone index and the expiry index are derived from the records. They
//! are updated in the same transaction as the records, based on the difference between the old and
//! the new record. Writing the same record twice therefore changes nothing the second time, which
//! makes WAL replay idempotent.

use super::DatabaseError;
use super::bulk::{self, Entry, WriteMethod};
use super::runs::RUNS;
use crate::record::{self, RecordSummary, ValuePointer};
use crate::scan_chunk::EXAMINED_RECORDS_MAX;
use crate::wal::{self, Namespace};
use bytes::{Buf, Bytes};
use kvd_core::repair::merkle::{LEAF_BITS, Leaf, Span};
use redb::{ReadTransaction, ReadableTable, Table, TableDefinition, TableHandle, WriteTransaction};
use std::collections::{BTreeMap, BTreeSet};

type ByteTableDefinition = TableDefinition<'static, &'static [u8], &'static [u8]>;

pub(super) const RECORDS: ByteTableDefinition = TableDefinition::new("records");
pub(super) const HINTS: ByteTableDefinition = TableDefinition::new("hints");
/// The table that maps a leaf index and a keyspace ID to a Merkle leaf.
pub(super) const TREE: ByteTableDefinition = TableDefinition::new("tree");
/// The tombstone index, which lists the keys of records that contain only tombstones.
pub(super) const TOMBSTONES: TableDefinition<'static, &[u8], ()> =
    TableDefinition::new("tombstones");
/// The expiry index. Each key is the time at which a record's last value expires, in Unix
/// milliseconds, followed by the record's stored key.
pub(super) const EXPIRIES: TableDefinition<'static, &[u8], ()> = TableDefinition::new("ends");
/// The table that tracks live bytes per WAL segment. It maps a segment number to the total size of
/// the live records and hints in that segment.
pub(super) const SEGMENTS: TableDefinition<'static, u64, u64> = TableDefinition::new("segments");

/// Returns the definition of the table that stores a namespace.
pub(super) fn table_definition(space: Namespace) -> ByteTableDefinition {
    match space {
        Namespace::Records => RECORDS,
        Namespace::Hints => HINTS,
    }
}

/// The length in bytes of the leaf index at the start of a Merkle leaf's key. The index is
/// left-aligned, like the top bits of a token, so that a leaf maps to the same shard as its
/// records.
const LEAF_INDEX_BYTES: usize = 4;
const TREE_KEY_BYTES: usize = LEAF_INDEX_BYTES + 8;
const LEAF_INDEX_SHIFT: u32 = 32 - LEAF_BITS;

/// The key of a Merkle leaf in the [`TREE`] table.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct TreeKey(pub(super) [u8; TREE_KEY_BYTES]);

impl TreeKey {
    /// Creates the key for the leaf with the given index in a keyspace.
    pub(super) fn new(position: u32, keyspace: u64) -> Self {
        let mut key = [0; TREE_KEY_BYTES];
        key[..LEAF_INDEX_BYTES].copy_from_slice(&(position << LEAF_INDEX_SHIFT).to_be_bytes());
        key[LEAF_INDEX_BYTES..].copy_from_slice(&keyspace.to_be_bytes());
        Self(key)
    }

    /// Returns the key of the leaf that covers a record.
    fn from_stored_key(stored_key: &[u8]) -> Option<Self> {
        let (token, keyspace, _) = record::parse_key(stored_key)?;
        Some(Self::new(Span::leaf_of(token).first, keyspace.0))
    }

    /// Parses a stored leaf key into its leaf index and keyspace ID.
    pub(super) fn parse(mut key: &[u8]) -> Option<(u32, u64)> {
        let position = key.try_get_u32().ok()? >> LEAF_INDEX_SHIFT;
        Some((position, key.try_get_u64().ok()?))
    }
}

/// Parses the stored value of a Merkle leaf.
pub(super) fn parse_leaf(mut value: &[u8]) -> Option<Leaf> {
    Some(Leaf { sum: value.try_get_u128().ok()?, records: value.try_get_u64().ok()? })
}

/// Returns the index of the first Merkle leaf in `span` that may contain records of `keyspace`.
///
/// The search gives up after examining [`EXAMINED_RECORDS_MAX`] entries of other keyspaces, and
/// returns the leaf index at which it stopped. The result is then only a lower bound.
pub(super) fn find_next_leaf(
    tree: &impl ReadableTable<&'static [u8], &'static [u8]>,
    keyspace: u64,
    span: Span,
) -> Result<Option<u32>, DatabaseError> {
    let (first, last) = (TreeKey::new(span.first, 0), TreeKey::new(span.end() - 1, u64::MAX));
    for (examined, entry) in tree.range(&first.0[..]..=&last.0[..])?.enumerate() {
        let Some((position, leaf_keyspace)) = TreeKey::parse(entry?.0.value()) else { continue };
        if leaf_keyspace == keyspace || examined >= EXAMINED_RECORDS_MAX {
            return Ok(Some(position));
        }
    }
    Ok(None)
}

/// Builds a key for the [`EXPIRIES`] table.
pub(super) fn encode_expiry_key(expiry_ms: u64, stored_key: &[u8]) -> Vec<u8> {
    [&expiry_ms.to_be_bytes()[..], stored_key].concat()
}

/// Parses a key built by [`encode_expiry_key`].
pub(super) fn parse_expiry_key(mut key: &[u8]) -> Option<(u64, Bytes)> {
    let expiry_ms = key.try_get_u64().ok()?;
    Some((expiry_ms, Bytes::copy_from_slice(key)))
}

fn encode_leaf(leaf: Leaf) -> [u8; 24] {
    let mut bytes = [0; 24];
    bytes[..16].copy_from_slice(&leaf.sum.to_be_bytes());
    bytes[16..].copy_from_slice(&leaf.records.to_be_bytes());
    bytes
}

/// Creates all tables, so that read transactions can open them.
pub(super) fn create_tables(transaction: &WriteTransaction) -> Result<(), DatabaseError> {
    transaction.open_table(RECORDS)?;
    transaction.open_table(HINTS)?;
    transaction.open_table(TREE)?;
    transaction.open_table(TOMBSTONES)?;
    transaction.open_table(EXPIRIES)?;
    transaction.open_table(SEGMENTS)?;
    transaction.open_table(RUNS)?;
    Ok(())
}

/// Returns whether the shard file was created by an older release and lacks the tables that are
/// derived from its records.
pub(super) fn needs_upgrade(transaction: &ReadTransaction) -> Result<bool, DatabaseError> {
    Ok(!transaction.list_tables()?.any(|table| table.name() == TREE.name()))
}

/// Upgrades a shard file from an older release by creating the missing tables and populating them
/// from the shard's records.
pub(super) fn upgrade_tables(transaction: &WriteTransaction) -> Result<(), DatabaseError> {
    create_tables(transaction)?;
    let records = transaction.open_table(RECORDS)?;
    let mut tombstones = transaction.open_table(TOMBSTONES)?;
    let mut leaves: BTreeMap<TreeKey, Leaf> = BTreeMap::new();
    for entry in records.iter()? {
        let (key, value) = entry?;
        let Some(leaf) = TreeKey::from_stored_key(key.value()) else { continue };
        let derived = summarize(key.value(), value.value());
        leaves.entry(leaf).or_default().add(derived.digest);
        if derived.is_tombstone {
            tombstones.insert(key.value(), ())?;
        }
    }
    let mut tree = transaction.open_table(TREE)?;
    leaves.into_iter().try_for_each(|(key, leaf)| put_leaf(&mut tree, key, leaf))
}

/// The pending changes to one shard's Merkle leaves.
#[derive(Default)]
struct LeafChanges {
    /// The amount to add to each leaf, using wrapping arithmetic.
    deltas: BTreeMap<TreeKey, Leaf>,
    /// The Merkle leaves that must be rebuilt from their records. A leaf cannot be updated
    /// incrementally if an overwritten record was corrupt, because that record's digest is unknown.
    unknown: BTreeSet<TreeKey>,
}

/// The change in live bytes for each WAL segment. The sizes include the keys and headers of the log
/// entries.
#[derive(Default)]
#[must_use = "a segment whose live bytes are not recorded will be recycled"]
pub(super) struct LiveBytesDelta(BTreeMap<u64, i64>);

impl LiveBytesDelta {
    /// Updates the live-byte counts for a record whose value-log location changed from `old` to
    /// `new`. A location of `None` means that the record is not in the value log.
    pub(super) fn record_move(
        &mut self,
        key: &[u8],
        old: Option<ValuePointer>,
        new: Option<ValuePointer>,
    ) {
        for (position, sign) in [(old, -1), (new, 1)] {
            if let Some(position) = position {
                let bytes = wal::encoded_entry_size(key.len(), position.full_length) as i64;
                *self.0.entry(position.segment).or_default() += sign * bytes;
            }
        }
    }

    /// Applies the changes to the [`SEGMENTS`] table. Must be called in the transaction that
    /// changes the records.
    pub(super) fn write(self, transaction: &WriteTransaction) -> Result<(), DatabaseError> {
        let mut segments = transaction.open_table(SEGMENTS)?;
        for (segment, delta) in self.0.into_iter().filter(|(_, delta)| *delta != 0) {
            let before = segments.get(segment)?.map_or(0, |bytes| bytes.value());
            match before.saturating_add_signed(delta) {
                0 => drop(segments.remove(segment)?),
                bytes => drop(segments.insert(segment, bytes)?),
            }
        }
        Ok(())
    }
}

fn summarize(stored_key: &[u8], stored: &[u8]) -> RecordSummary {
    record::summarize(stored_key, &Bytes::copy_from_slice(stored))
}

/// Writes records to one database shard and updates its Merkle leaves and indexes. Writing an empty
/// record deletes the key. Returns the resulting change in live bytes per WAL segment.
pub(super) fn write_records(
    transaction: &WriteTransaction,
    records: &[Entry<'_>],
    method: WriteMethod,
) -> Result<LiveBytesDelta, DatabaseError> {
    let (mut changes, mut live_delta) = (LeafChanges::default(), LiveBytesDelta::default());
    let mut table = transaction.open_table(RECORDS)?;
    let mut tombstones = transaction.open_table(TOMBSTONES)?;
    let mut expiries = transaction.open_table(EXPIRIES)?;
    bulk::write_entries(&mut table, records, method, |(key, value), old| {
        let position = old.as_ref().and_then(|old| record::parse_value_pointer(key, old));
        live_delta.record_move(key, position, record::parse_value_pointer(key, value));
        let Some(leaf) = TreeKey::from_stored_key(key) else { return Ok(()) };
        let old_summary = old.map(|old| record::summarize(key, &old));
        let new_summary = (!value.is_empty()).then(|| summarize(key, value));
        let delta = changes.deltas.entry(leaf).or_default();
        new_summary.iter().for_each(|new_summary| delta.add(new_summary.digest));
        match &old_summary {
            Some(old_summary) if old_summary.is_corrupt => drop(changes.unknown.insert(leaf)),
            Some(old_summary) => delta.remove(old_summary.digest),
            None => {}
        }
        let end = |it: &Option<RecordSummary>| it.as_ref().and_then(|it| it.expiry_ms);
        if end(&old_summary) != end(&new_summary) {
            if let Some(expiry_ms) = end(&old_summary) {
                expiries.remove(&encode_expiry_key(expiry_ms, key)[..])?;
            }
            if let Some(expiry_ms) = end(&new_summary) {
                expiries.insert(&encode_expiry_key(expiry_ms, key)[..], ())?;
            }
        }
        let was_tombstone = old_summary
            .is_none_or(|old_summary| old_summary.is_tombstone || old_summary.is_corrupt);
        match new_summary.is_some_and(|new_summary| new_summary.is_tombstone) {
            true => drop(tombstones.insert(key, ())?),
            // Skip the lookup for the common case of a record that was not a tombstone.
            false if was_tombstone => drop(tombstones.remove(key)?),
            false => {}
        }
        Ok(())
    })?;
    write_leaves(&mut transaction.open_table(TREE)?, &table, &changes, method)?;
    Ok(live_delta)
}

fn write_leaves(
    tree: &mut Table<'_, &'static [u8], &'static [u8]>,
    records: &impl ReadableTable<&'static [u8], &'static [u8]>,
    changes: &LeafChanges,
    method: WriteMethod,
) -> Result<(), DatabaseError> {
    let mut leaves = Vec::with_capacity(changes.deltas.len());
    // A record that was only relocated in the log does not change its leaf.
    let is_changed = |(key, delta): &(&TreeKey, &Leaf)| {
        **delta != Leaf::default() || changes.unknown.contains(key)
    };
    for (key, delta) in changes.deltas.iter().filter(is_changed) {
        let leaf = match changes.unknown.contains(key) {
            true => build_leaf(records, *key)?,
            false => {
                let before = tree.get(&key.0[..])?.and_then(|leaf| parse_leaf(leaf.value()));
                let before = before.unwrap_or_default();
                Leaf {
                    sum: before.sum.wrapping_add(delta.sum),
                    records: before.records.wrapping_add(delta.records),
                }
            }
        };
        leaves.push((key, (!leaf.is_empty()).then(|| encode_leaf(leaf))));
    }
    let leaves = leaves.iter().map(|(key, leaf)| (&key.0[..], leaf.as_slice().as_flattened()));
    bulk::write_entries(tree, &leaves.collect::<Vec<_>>(), method, |_, _| Ok(()))
}

/// Computes a Merkle leaf from its records.
fn build_leaf(
    records: &impl ReadableTable<&'static [u8], &'static [u8]>,
    key: TreeKey,
) -> Result<Leaf, DatabaseError> {
    let mut leaf = Leaf::default();
    let Some((position, _)) = TreeKey::parse(&key.0) else { return Ok(leaf) };
    let (first, last) = Span { first: position, leaves: 1 }.token_range();
    for entry in records.range(&first.to_bytes()[..]..)? {
        let (stored_key, value) = entry?;
        match record::parse_key(stored_key.value()) {
            Some((token, ..)) if token > last => break,
            _ if TreeKey::from_stored_key(stored_key.value()) != Some(key) => {}
            _ => leaf.add(summarize(stored_key.value(), value.value()).digest),
        }
    }
    Ok(leaf)
}

fn put_leaf(
    tree: &mut Table<'_, &'static [u8], &'static [u8]>,
    key: TreeKey,
    leaf: Leaf,
) -> Result<(), DatabaseError> {
    match leaf.is_empty() {
        true => drop(tree.remove(&key.0[..])?),
        false => drop(tree.insert(&key.0[..], &encode_leaf(leaf)[..])?),
    }
    Ok(())
}

/// Writes hints to one database shard. Writing an empty value deletes the hint.
pub(super) fn write_hints<'a>(
    transaction: &WriteTransaction,
    hints: impl Iterator<Item = (&'a [u8], &'a [u8])>,
) -> Result<(), DatabaseError> {
    let (mut table, mut live_delta) = (transaction.open_table(HINTS)?, LiveBytesDelta::default());
    for (key, value) in hints {
        let old = match value.is_empty() {
            true => table.remove(key)?,
            false => table.insert(key, value)?,
        };
        let position = old.as_ref().and_then(|old| record::parse_value_pointer(key, old.value()));
        live_delta.record_move(key, position, record::parse_value_pointer(key, value));
    }
    live_delta.write(transaction)
}

/// Rebuilds the given Merkle leaves from their records. Returns the number of leaves that were
/// corrected.
pub(super) fn rebuild_leaves(
    transaction: &WriteTransaction,
    keys: &BTreeSet<TreeKey>,
) -> Result<u64, DatabaseError> {
    let records = transaction.open_table(RECORDS)?;
    let mut tree = transaction.open_table(TREE)?;
    let mut incorrect = 0;
    for key in keys {
        let expected = build_leaf(&records, *key)?;
        let stored = tree.get(&key.0[..])?.and_then(|leaf| parse_leaf(leaf.value()));
        if stored.unwrap_or_default() != expected {
            incorrect += 1;
            put_leaf(&mut tree, *key, expected)?;
        }
    }
    Ok(incorrect)
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvd_core::id::KeyspaceId;
    use kvd_core::key::Key;
    use kvd_core::version::object::Object;
    use redb::backends::InMemoryBackend;

    #[test]
    fn incorrect_leaf_is_rebuilt_and_counted() {
        let memory = InMemoryBackend::new();
        let database = redb::Database::builder().create_with_backend(memory).unwrap();
        let transaction = database.begin_write().unwrap();
        create_tables(&transaction).unwrap();
        let key = Key::new(KeyspaceId::from_name("default"), Bytes::from_static(b"k")).unwrap();
        let key = record::build_stored_key(&key);
        let value = record::encode(&key, &Object::default());
        let live_delta =
            write_records(&transaction, &[(&key, &value)], WriteMethod::Insert).unwrap();
        live_delta.write(&transaction).unwrap();
        let position = TreeKey::from_stored_key(&key).unwrap();
        let stored = || {
            let tree = transaction.open_table(TREE).unwrap();
            let leaf = tree.get(&position.0[..]).unwrap().unwrap();
            parse_leaf(leaf.value()).unwrap()
        };
        let expected = stored();
        let incorrect = Leaf { sum: !expected.sum, records: 2 };
        put_leaf(&mut transaction.open_table(TREE).unwrap(), position, incorrect).unwrap();
        assert_eq!(rebuild_leaves(&transaction, &[position].into()).unwrap(), 1);
        assert_eq!(stored(), expected);
        assert_eq!(rebuild_leaves(&transaction, &[position].into()).unwrap(), 0);
    }
}
