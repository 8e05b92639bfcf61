//! The redb tables of a database shard, and the formats of their entries.

use super::DatabaseError;
use super::bulk::{self, WriteMethod};
use super::entries::{Entries, Entry, KeyRange};
use crate::record::{self, ValuePointer};
use crate::wal::{self, Namespace};
use bytes::{Buf, Bytes, BytesMut};
use kvd_core::quorum::scan::Order;
use kvd_core::repair::merkle::{LEAF_BITS, Leaf, Span};
use redb::{
    ReadOnlyTable, ReadTransaction, ReadableTable, ReadableTableMetadata, TableDefinition,
    TableHandle, WriteTransaction,
};
use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};

pub(super) type ByteTableDefinition = TableDefinition<'static, &'static [u8], &'static [u8]>;
type IndexDefinition = TableDefinition<'static, &'static [u8], ()>;

pub(super) const RECORDS: ByteTableDefinition = TableDefinition::new("records");
const HINTS: ByteTableDefinition = TableDefinition::new("hints");
pub(super) const TREE: ByteTableDefinition = TableDefinition::new("tree");
pub(super) const TOMBSTONES: IndexDefinition = TableDefinition::new("tombstones");
const EXPIRIES: IndexDefinition = TableDefinition::new("ends");
/// The table that tracks live bytes per WAL segment. It maps a segment number to the total size of
/// the live records and hints in that segment.
pub(super) const SEGMENTS: TableDefinition<'static, u64, u64> = TableDefinition::new("segments");

/// The size of the buffers into which a scan copies table entries.
const SCAN_BUFFER_BYTES: usize = 4096;

/// The value of an index entry in a run or a change set, where an empty value would mark a removal.
pub(super) const INDEX_PLACEHOLDER: Bytes = Bytes::from_static(&[1]);

/// A sorted map that consists of one table and its sorted runs. The manifest depends on the order
/// of the variants.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) enum Column {
    Records,
    /// The hints, which are always written directly to their table.
    Hints,
    /// The Merkle leaves.
    Leaves,
    /// The tombstone index, which lists the keys of records that contain only tombstones.
    Tombstones,
    /// The expiry index. Each key is the time at which a record's last value expires, in Unix
    /// milliseconds, followed by the record's stored key.
    Expiries,
}

enum Definition {
    Values(ByteTableDefinition),
    Index(IndexDefinition),
}

impl Column {
    pub(super) const ALL: [Self; 5] =
        [Self::Records, Self::Hints, Self::Leaves, Self::Tombstones, Self::Expiries];

    fn definition(self) -> Definition {
        match self {
            Self::Records => Definition::Values(RECORDS),
            Self::Hints => Definition::Values(HINTS),
            Self::Leaves => Definition::Values(TREE),
            Self::Tombstones => Definition::Index(TOMBSTONES),
            Self::Expiries => Definition::Index(EXPIRIES),
        }
    }

    /// Returns the name of the column's table.
    pub(super) fn table_name(self) -> String {
        match self.definition() {
            Definition::Values(table) => table.name().into(),
            Definition::Index(table) => table.name().into(),
        }
    }

    /// Writes sorted entries to the column's table. Returns the change in live bytes that results
    /// if no run shadows the table.
    pub(super) fn write(
        self,
        transaction: &WriteTransaction,
        entries: &[Entry],
        method: WriteMethod,
    ) -> Result<LiveBytesDelta, DatabaseError> {
        let mut live = LiveBytesDelta::default();
        match self.definition() {
            Definition::Values(table) => {
                let entries =
                    Vec::from_iter(entries.iter().map(|(key, value)| (&key[..], &value[..])));
                let mut table = transaction.open_table(table)?;
                bulk::write_entries(&mut table, &entries, method, |(key, value), old| {
                    live.record_overwrite(key, old.as_deref(), value);
                    Ok(())
                })?;
            }
            Definition::Index(table) => {
                let mut table = transaction.open_table(table)?;
                for (key, value) in entries {
                    if value.is_empty() {
                        table.remove(&key[..])?
                    } else {
                        table.insert(&key[..], ())?
                    };
                }
            }
        }
        Ok(live)
    }
}

impl From<Namespace> for Column {
    fn from(space: Namespace) -> Self {
        match space {
            Namespace::Records => Self::Records,
            Namespace::Hints => Self::Hints,
        }
    }
}

/// One value for each column.
#[derive(Clone, Default)]
pub(super) struct PerColumn<T>(pub(super) [T; Column::ALL.len()]);

impl<T> Index<Column> for PerColumn<T> {
    type Output = T;

    fn index(&self, column: Column) -> &T {
        &self.0[column as usize]
    }
}

impl<T> IndexMut<Column> for PerColumn<T> {
    fn index_mut(&mut self, column: Column) -> &mut T {
        &mut self.0[column as usize]
    }
}

/// A snapshot of a column's table.
pub(super) enum OpenTable {
    Values(ReadOnlyTable<&'static [u8], &'static [u8]>),
    Index(ReadOnlyTable<&'static [u8], ()>),
}

impl OpenTable {
    pub(super) fn open(
        transaction: &ReadTransaction,
        column: Column,
    ) -> Result<Self, DatabaseError> {
        Ok(match column.definition() {
            Definition::Values(table) => Self::Values(transaction.open_table(table)?),
            Definition::Index(table) => Self::Index(transaction.open_table(table)?),
        })
    }

    pub(super) fn count(&self) -> Result<u64, DatabaseError> {
        Ok(match self {
            Self::Values(table) => table.len()?,
            Self::Index(table) => table.len()?,
        })
    }

    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, DatabaseError> {
        Ok(match self {
            Self::Values(table) => {
                table.get(key)?.map(|found| Bytes::copy_from_slice(found.value()))
            }
            Self::Index(table) => table.get(key)?.map(|_| INDEX_PLACEHOLDER),
        })
    }

    pub(super) fn entries(
        &self,
        range: KeyRange<'_>,
        order: Order,
    ) -> Result<Entries<'_>, DatabaseError> {
        fn in_order<'a>(
            entries: impl DoubleEndedIterator<Item = Result<Entry, DatabaseError>> + 'a,
            order: Order,
        ) -> Entries<'a> {
            match order {
                Order::Ascending => Box::new(entries),
                Order::Descending => Box::new(entries.rev()),
            }
        }
        // Entries share buffers, because an allocation for each one would dominate the cost of a
        // scan.
        let mut buffer = BytesMut::new();
        let mut copy = move |bytes: &[u8]| {
            if buffer.capacity() < bytes.len() {
                buffer = BytesMut::with_capacity(bytes.len().max(SCAN_BUFFER_BYTES));
            }
            buffer.extend_from_slice(bytes);
            buffer.split().freeze()
        };
        Ok(match self {
            Self::Values(table) => {
                let entries = table.range(range)?.map(move |entry| {
                    let (key, value) = entry?;
                    Ok((copy(key.value()), copy(value.value())))
                });
                in_order(entries, order)
            }
            Self::Index(table) => {
                let entries = table.range(range)?;
                in_order(
                    entries.map(move |entry| Ok((copy(entry?.0.value()), INDEX_PLACEHOLDER))),
                    order,
                )
            }
        })
    }
}

/// Creates all tables, so that read transactions can open them.
pub(super) fn create_tables(transaction: &WriteTransaction) -> Result<(), DatabaseError> {
    for column in Column::ALL {
        column.write(transaction, &[], WriteMethod::Insert)?.write(transaction)?;
    }
    Ok(())
}

/// The identity of a Merkle leaf.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(super) struct LeafId {
    pub(super) keyspace: u64,
    pub(super) index: u32,
}

/// The order of the fields in the stored key of a Merkle leaf.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum LeafOrder {
    /// The order below protocol level 11, which interleaves the leaves of all keyspaces.
    IndexFirst,
    KeyspaceFirst,
}

/// A stored leaf index is left-aligned, like the top bits of a token.
const LEAF_INDEX_SHIFT: u32 = 32 - LEAF_BITS;

impl LeafId {
    /// Returns the leaf that covers a record.
    pub(super) fn for_record(stored_key: &[u8]) -> Option<Self> {
        let (token, keyspace, _) = record::parse_key(stored_key)?;
        Some(Self { keyspace: keyspace.0, index: Span::leaf_of(token).first })
    }

    pub(super) fn encode(self, order: LeafOrder) -> Bytes {
        let (keyspace, index) =
            (self.keyspace.to_be_bytes(), (self.index << LEAF_INDEX_SHIFT).to_be_bytes());
        match order {
            LeafOrder::IndexFirst => [&index[..], &keyspace].concat().into(),
            LeafOrder::KeyspaceFirst => [&keyspace[..], &index].concat().into(),
        }
    }

    pub(super) fn parse(key: &[u8], order: LeafOrder) -> Option<Self> {
        let (mut keyspace, mut index) = match order {
            LeafOrder::IndexFirst => (key.get(4..)?, key),
            LeafOrder::KeyspaceFirst => (key, key.get(8..)?),
        };
        let index = index.try_get_u32().ok()? >> LEAF_INDEX_SHIFT;
        Some(Self { keyspace: keyspace.try_get_u64().ok()?, index })
    }
}

/// Parses the stored value of a Merkle leaf.
pub(super) fn parse_leaf(mut value: &[u8]) -> Option<Leaf> {
    Some(Leaf { sum: value.try_get_u128().ok()?, records: value.try_get_u64().ok()? })
}

/// Encodes a Merkle leaf. An empty leaf is encoded as a removal.
pub(super) fn encode_leaf(leaf: Leaf) -> Bytes {
    if leaf.is_empty() {
        return Bytes::new();
    }
    [&leaf.sum.to_be_bytes()[..], &leaf.records.to_be_bytes()].concat().into()
}

/// Builds a key of the expiry index.
pub(super) fn encode_expiry_key(expiry_ms: u64, stored_key: &[u8]) -> Vec<u8> {
    [&expiry_ms.to_be_bytes()[..], stored_key].concat()
}

/// Parses a key built by [`encode_expiry_key`].
pub(super) fn parse_expiry_key(mut key: &[u8]) -> Option<(u64, Bytes)> {
    let expiry_ms = key.try_get_u64().ok()?;
    Some((expiry_ms, Bytes::copy_from_slice(key)))
}

/// The change in live bytes for each WAL segment. The sizes include the keys and headers of the log
/// entries.
#[derive(Default)]
#[must_use = "a segment whose live bytes are not recorded will be recycled"]
pub(super) struct LiveBytesDelta(BTreeMap<u64, i64>);

impl LiveBytesDelta {
    /// Updates the counts for a key whose stored entry changed from `old` to `new`.
    pub(super) fn record_overwrite(&mut self, key: &[u8], old: Option<&[u8]>, new: &[u8]) {
        for (stored, sign) in [(old.unwrap_or_default(), -1), (new, 1)] {
            if let Some(ValuePointer { segment, full_length, .. }) =
                record::parse_value_pointer(key, stored)
            {
                let bytes = wal::encoded_entry_size(key.len(), full_length) as i64;
                *self.0.entry(segment).or_default() += sign * bytes;
            }
        }
    }

    /// Applies the changes to the [`SEGMENTS`] table. Must be called in the transaction that
    /// changes the records.
    pub(super) fn write(&self, transaction: &WriteTransaction) -> Result<(), DatabaseError> {
        let mut segments = transaction.open_table(SEGMENTS)?;
        for (&segment, &delta) in self.0.iter().filter(|(_, delta)| **delta != 0) {
            let before = segments.get(segment)?.map_or(0, |bytes| bytes.value());
            match before.saturating_add_signed(delta) {
                0 => drop(segments.remove(segment)?),
                bytes => drop(segments.insert(segment, bytes)?),
            }
        }
        Ok(())
    }
}
