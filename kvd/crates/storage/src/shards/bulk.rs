//! Bulk writes to a redb table.
//!
//! Inserting entries individually splits pages and leaves them about one third empty. If a batch of
//! entries would modify nearly every page in its key range anyway, the whole range is rewritten
//! into full pages instead. The result has fewer pages to write, store and cache.

use super::DatabaseError;
use bytes::Bytes;
use redb::{Database, ReadableTable, Table, WriteTransaction};
use std::ops::Bound;

const PAGE_BYTES: usize = 4096;

/// The threshold for choosing between a range rewrite and individual inserts. A key range is
/// rewritten only if it holds at most this many bytes of existing data per new entry.
///
/// The threshold corresponds to an average of two new entries per existing page. At that density,
/// individual inserts would modify about six out of seven pages, so rewriting every page costs
/// little more.
const BYTES_PER_ENTRY_MAX: usize = PAGE_BYTES / 2;

/// The minimum number of entries in a batch for its key range to be rewritten. The density of a
/// smaller batch cannot be estimated reliably.
const ENTRIES_MIN: usize = 32;

type ByteTable<'a> = Table<'a, &'static [u8], &'static [u8]>;

/// A key and its value. An empty value removes the key.
pub(super) type Entry<'a> = (&'a [u8], &'a [u8]);

/// The strategy for writing entries to a table.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum WriteMethod {
    /// Rewrites the key range that the entries span, if that is cheaper than inserting them. This
    /// method is valid only inside [`begin_bulk_write`].
    Rewrite,
    /// Inserts the entries one by one.
    Insert,
}

/// Begins a write transaction, runs `work` in it, and returns the uncommitted transaction.
///
/// `work` is first called with [`WriteMethod::Rewrite`]. A corrupt key in a B-tree branch page can
/// direct the rewrite to the wrong page, which is detected only after the rewrite has started. In
/// that case, the transaction is rolled back and `work` is called again in a new transaction with
/// [`WriteMethod::Insert`].
pub(super) fn begin_bulk_write(
    database: &Database,
    mut work: impl FnMut(&WriteTransaction, WriteMethod) -> Result<(), DatabaseError>,
) -> Result<WriteTransaction, DatabaseError> {
    let transaction = database.begin_write()?;
    match work(&transaction, WriteMethod::Rewrite) {
        Err(DatabaseError::UnorderedKey) => transaction.abort()?,
        outcome => return outcome.map(|()| transaction),
    }
    let transaction = database.begin_write()?;
    work(&transaction, WriteMethod::Insert)?;
    Ok(transaction)
}

/// Writes `entries` to a redb table. For each entry, calls `replaced` with the entry and the value
/// previously stored under its key.
pub(super) fn write_entries(
    table: &mut ByteTable<'_>,
    entries: &[Entry<'_>],
    method: WriteMethod,
    mut replaced: impl FnMut(Entry<'_>, Option<Bytes>) -> Result<(), DatabaseError>,
) -> Result<(), DatabaseError> {
    if method == WriteMethod::Rewrite
        && let Some(range) = RangeCopy::copy_if_worth_rewriting(table, entries)?
    {
        return range.rewrite(table, entries, replaced);
    }
    for &(key, value) in entries {
        let old = if value.is_empty() { table.remove(key)? } else { table.insert(key, value)? };
        replaced((key, value), old.map(|old| Bytes::copy_from_slice(old.value())))?;
    }
    Ok(())
}

/// An in-memory copy of a table's entries between two keys, inclusive.
struct RangeCopy<'a> {
    first: &'a [u8],
    last: &'a [u8],
    bytes: Vec<u8>,
    /// For each entry, the offsets in `bytes` of the key start, the value start and the value end.
    offsets: Vec<[usize; 3]>,
}

impl<'a> RangeCopy<'a> {
    /// Copies the table's existing entries in the key range spanned by `entries`, in preparation
    /// for rewriting that range.
    ///
    /// Returns `None` if `entries` is too sparse for a rewrite to pay off, or if corruption has
    /// left a key out of order in or near the range. An out-of-order key would position the cursor
    /// incorrectly and spread the corruption from one page to the whole range.
    fn copy_if_worth_rewriting(
        table: &ByteTable<'_>,
        entries: &[Entry<'a>],
    ) -> Result<Option<Self>, DatabaseError> {
        if entries.len() < ENTRIES_MIN || !entries.is_sorted_by(|a, b| a.0 < b.0) {
            return Ok(None);
        }
        let (first, last) = (entries[0].0, entries[entries.len() - 1].0);
        let mut range = Self { first, last, bytes: Vec::new(), offsets: Vec::new() };
        let (mut cursor, mut passed) = (table.lower_bound(Bound::Included(first))?, 0);
        let mut margin = MarginCounter::default();
        while let Some((key, value)) = cursor.next()? {
            let (key, value) = (key.value(), value.value());
            if key > last {
                if margin.advance(key, value) {
                    break;
                }
                continue;
            }
            passed += entries[passed..].iter().take_while(|entry| entry.0 <= key).count();
            let bytes_max = BYTES_PER_ENTRY_MAX * (passed + ENTRIES_MIN).min(entries.len());
            let is_sparse = range.bytes.len() + key.len() + value.len() > bytes_max;
            if is_sparse || margin.entries > 0 || !range.push(key, value) {
                return Ok(None);
            }
        }
        let (mut cursor, mut margin) =
            (table.lower_bound(Bound::Included(first))?, MarginCounter::default());
        while let Some((key, value)) = cursor.prev()? {
            if key.value() >= first {
                return Ok(None);
            }
            if margin.advance(key.value(), value.value()) {
                break;
            }
        }
        Ok(Some(range))
    }

    /// Appends an entry, and returns `false` if its key is out of order.
    fn push(&mut self, key: &[u8], value: &[u8]) -> bool {
        let is_in_order = match self.offsets.last() {
            Some(&[key_at, value_at, _]) => self.bytes[key_at..value_at] < *key,
            None => self.first <= key,
        };
        let at = self.bytes.len();
        self.bytes.extend_from_slice(key);
        self.bytes.extend_from_slice(value);
        self.offsets.push([at, at + key.len(), self.bytes.len()]);
        is_in_order
    }

    fn rewrite(
        self,
        table: &mut ByteTable<'_>,
        entries: &[Entry<'_>],
        mut replaced: impl FnMut(Entry<'_>, Option<Bytes>) -> Result<(), DatabaseError>,
    ) -> Result<(), DatabaseError> {
        let bytes = Bytes::from(self.bytes);
        let entry = |&[key, value, end]: &[usize; 3]| (&bytes[key..value], &bytes[value..end]);
        let mut old_entries = self.offsets.iter().map(entry).peekable();
        // redb seeks again during removal and trusts the result. Ensure that only copied entries
        // are removed.
        let (mut copied, mut is_misdirected) = (old_entries.clone(), false);
        table.retain_in(self.first..=self.last, |key, _| {
            is_misdirected |= copied.next().is_none_or(|old| old.0 != key);
            is_misdirected
        })?;
        if is_misdirected || copied.next().is_some() {
            return Err(DatabaseError::UnorderedKey);
        }
        let mut cursor = table.lower_bound_mut(Bound::Included(self.first))?;
        for &(key, value) in entries {
            while let Some((key, value)) = old_entries.next_if(|old| old.0 < key) {
                cursor.insert_before(key, value)?;
            }
            if !value.is_empty() {
                cursor.insert_before(key, value)?;
            }
            let old = old_entries.next_if(|old| old.0 == key);
            replaced((key, value), old.map(|old| bytes.slice_ref(old.1)))?;
        }
        Ok(cursor.close()?)
    }
}

/// Tracks how much data beyond the edge of a key range has been checked for out-of-order keys. The
/// check must cover the page in which the range ends and the adjacent page, because redb may merge
/// the two pages.
#[derive(Default)]
struct MarginCounter {
    entries: usize,
    bytes: usize,
}

impl MarginCounter {
    fn advance(&mut self, key: &[u8], value: &[u8]) -> bool {
        self.entries += 1;
        self.bytes += key.len() + value.len();
        self.entries > 1 && self.bytes > 2 * PAGE_BYTES
    }
}

#[cfg(test)]
mod tests {
    use super::super::tables::RECORDS;
    use super::*;
    use proptest::prelude::*;
    use redb::backends::InMemoryBackend;
    use redb::{ReadableTableMetadata, StorageBackend};
    use std::collections::{BTreeMap, BTreeSet};
    use test_support::tier::by_tier;

    type Map = BTreeMap<Vec<u8>, Vec<u8>>;

    fn create_in_memory_database() -> Database {
        Database::builder().create_with_backend(InMemoryBackend::new()).unwrap()
    }

    fn make_key(number: usize) -> Vec<u8> {
        format!("key-{number:05}").into()
    }

    fn make_numbered_entries(numbers: impl Iterator<Item = usize>) -> Map {
        numbers.map(|number| (make_key(number), vec![7; 150])).collect()
    }

    fn to_entries(map: &Map) -> Vec<Entry<'_>> {
        map.iter().map(|(key, value)| (&key[..], &value[..])).collect()
    }

    /// Writes and commits the entries, and returns their previous values.
    fn commit(database: &Database, map: &Map) -> Vec<Option<Vec<u8>>> {
        let mut old_entries = Vec::new();
        let written = begin_bulk_write(database, |transaction, method| {
            old_entries.clear();
            write_entries(
                &mut transaction.open_table(RECORDS)?,
                &to_entries(map),
                method,
                |_, old| {
                    old_entries.push(old.map(Vec::from));
                    Ok(())
                },
            )?;
            Ok(())
        });
        written.unwrap().commit().unwrap();
        old_entries
    }

    fn with_table<T>(database: &Database, at: impl FnOnce(&ByteTable<'_>) -> T) -> T {
        at(&database.begin_write().unwrap().open_table(RECORDS).unwrap())
    }

    fn would_rewrite_range(database: &Database, map: &Map) -> bool {
        with_table(database, |table| {
            RangeCopy::copy_if_worth_rewriting(table, &to_entries(map)).unwrap().is_some()
        })
    }

    #[test]
    fn pages_stay_full_as_a_table_grows() {
        let database = create_in_memory_database();
        for first in 0..3 {
            commit(&database, &make_numbered_entries((first..6000).step_by(3)));
        }
        let stats = with_table(&database, |table| table.stats().unwrap());
        let percent = 100 * stats.stored_bytes() / (stats.leaf_pages() * PAGE_BYTES as u64);
        assert!(percent >= 90, "the leaf pages are only {percent}% full");
    }

    #[test]
    fn sparse_entries_do_not_trigger_a_rewrite() {
        let database = create_in_memory_database();
        commit(&database, &make_numbered_entries(0..6000));
        assert!(would_rewrite_range(&database, &make_numbered_entries((0..6000).step_by(10))));
        assert!(!would_rewrite_range(&database, &make_numbered_entries((0..6000).step_by(30))));
    }

    /// Returns the contents of a database file whose table has `keys` keys.
    fn build_database_file(keys: usize) -> Vec<u8> {
        let file = tempfile::NamedTempFile::new().unwrap();
        commit(&Database::create(&file).unwrap(), &make_numbered_entries(0..keys));
        std::fs::read(file).unwrap()
    }

    /// Returns two corrupted copies of a database file. In the first copy, the key at offset `at`
    /// is changed to sort before all other keys. In the second, it sorts after them.
    fn make_corrupted_copies(file: &[u8], at: usize) -> [Database; 2] {
        [b"c", b"o"].map(|byte| {
            let memory = InMemoryBackend::new();
            memory.set_len(file.len() as u64).unwrap();
            memory.write(0, file).unwrap();
            memory.write(at as u64, byte).unwrap();
            Database::builder().create_with_backend(memory).unwrap()
        })
    }

    #[test]
    fn range_with_an_out_of_order_key_is_not_rewritten() {
        let file = build_database_file(400);
        for number in [102, 150, 197] {
            let in_leaf = [make_key(number), make_key(number + 1)].concat();
            let at = file.windows(in_leaf.len()).position(|it| it == in_leaf).unwrap();
            for database in make_corrupted_copies(&file, at) {
                assert!(
                    !would_rewrite_range(&database, &make_numbered_entries(100..200)),
                    "key {number}"
                );
            }
        }
    }

    #[test]
    fn corrupt_branch_page_loses_no_entries() {
        const BRANCH: u8 = 2;
        let file = build_database_file(400);
        let is_in_branch = |at: &usize| {
            file[at / PAGE_BYTES * PAGE_BYTES] == BRANCH && file[*at..].starts_with(b"key-")
        };
        let separators: Vec<usize> = (0..file.len()).filter(is_in_branch).collect();
        assert!(separators.len() > 10);
        for (at, first) in separators.into_iter().flat_map(|at| [(at, 10), (at, 290)]) {
            for database in make_corrupted_copies(&file, at) {
                let more = make_numbered_entries(first..first + 110);
                if !would_rewrite_range(&database, &more) {
                    continue; // the first seek detected the corruption
                }
                commit(&database, &more);
                let left = with_table(&database, |table| -> BTreeSet<Vec<u8>> {
                    table.iter().unwrap().map(|it| it.unwrap().0.value().to_vec()).collect()
                });
                assert_eq!(left.len(), 400, "byte {at}, from key {first}");
            }
        }
    }

    fn arbitrary_writes() -> impl Strategy<Value = Map> {
        let length = prop_oneof![20 => 1..300_usize, 8 => Just(0), 1 => 4000..9000_usize];
        let value = (any::<u8>(), length).prop_map(|(byte, length)| vec![byte; length]);
        (0..300_usize).prop_flat_map(move |from| {
            prop::collection::btree_map(
                (from..from + 400).prop_map(make_key),
                value.clone(),
                0..200,
            )
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(by_tier(8, 48)))]

        #[test]
        fn bulk_write_is_equivalent_to_individual_inserts(all in prop::collection::vec(arbitrary_writes(), 1..8)) {
            let (database, mut model) = (create_in_memory_database(), Map::new());
            for writes in all {
                let old_entries: Vec<_> = writes.keys().map(|key| model.get(key).cloned()).collect();
                prop_assert_eq!(commit(&database, &writes), old_entries);
                model.extend(writes);
                model.retain(|_, value| !value.is_empty());
                let found = with_table(&database, |table| -> Map {
                    assert_eq!(table.len().unwrap(), model.len() as u64);
                    let get = |key: Vec<u8>| Some((key.clone(), table.get(&key[..]).unwrap()?.value().to_vec()));
                    (0..700).map(make_key).filter_map(get).collect()
                });
                prop_assert_eq!(&found, &model);
            }
        }
    }
}
