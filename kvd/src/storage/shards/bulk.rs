//! Writing many entries into a table at once. Inserted one by one they split pages, which are then a third empty.
//! Where they would change nearly every page of their range anyway, the range is rewritten instead, into full pages:
//! fewer to write, to keep and to cache.

use super::DatabaseError;
use bytes::Bytes;
use redb::{ReadableTable, Table};
use std::ops::Bound;

const PAGE_BYTES: usize = 4096;

/// A range is rewritten if it holds no more than this for each entry written: at two entries to a page, six pages in
/// seven would change.
const BYTES_AN_ENTRY: usize = PAGE_BYTES / 2;

/// Fewer entries say too little about how close together they are.
const ENTRIES_MIN: usize = 32;

type Bytewise<'a> = Table<'a, &'static [u8], &'static [u8]>;

/// Key and value; an empty value removes the key.
pub(super) type Entry<'a> = (&'a [u8], &'a [u8]);

/// Writes entries, and tells `replaced` of each with the value that its key had.
pub(super) fn write(
    table: &mut Bytewise<'_>,
    entries: &[Entry<'_>],
    mut replaced: impl FnMut(Entry<'_>, Option<Bytes>) -> Result<(), DatabaseError>,
) -> Result<(), DatabaseError> {
    if let Some(range) = Range::to_rewrite(table, entries)? {
        return range.rewrite(table, entries, replaced);
    }
    for &(key, value) in entries {
        let old = if value.is_empty() { table.remove(key)? } else { table.insert(key, value)? };
        replaced((key, value), old.map(|old| Bytes::copy_from_slice(old.value())))?;
    }
    Ok(())
}

/// A copy of what a table has from one key through another.
struct Range<'a> {
    first: &'a [u8],
    last: &'a [u8],
    bytes: Vec<u8>,
    /// Where in `bytes` each key begins, its value begins, and that ends.
    offsets: Vec<[usize; 3]>,
}

impl<'a> Range<'a> {
    /// The range of these entries; `None`: they are to be inserted one by one.
    ///
    /// So they are where a key in or near it is out of order, by a flipped bit. It would mislead the cursor, and what is
    /// damage to one page would become damage to the whole range.
    fn to_rewrite(
        table: &Bytewise<'_>,
        entries: &[Entry<'a>],
    ) -> Result<Option<Self>, DatabaseError> {
        if entries.len() < ENTRIES_MIN || !entries.is_sorted_by(|a, b| a.0 < b.0) {
            return Ok(None);
        }
        let (first, last) = (entries[0].0, entries[entries.len() - 1].0);
        let mut range = Self { first, last, bytes: Vec::new(), offsets: Vec::new() };
        let (mut cursor, mut passed) = (table.lower_bound(Bound::Included(first))?, 0);
        let mut margin = Margin::default();
        while let Some((key, value)) = cursor.next()? {
            let (key, value) = (key.value(), value.value());
            if key > last {
                if margin.is_passed_with(key, value) {
                    break;
                }
                continue;
            }
            passed += entries[passed..].iter().take_while(|entry| entry.0 <= key).count();
            let bytes_max = BYTES_AN_ENTRY * (passed + ENTRIES_MIN).min(entries.len());
            let is_sparse = range.bytes.len() + key.len() + value.len() > bytes_max;
            if is_sparse || margin.entries > 0 || !range.push(key, value) {
                return Ok(None);
            }
        }
        let (mut cursor, mut margin) =
            (table.lower_bound(Bound::Included(first))?, Margin::default());
        while let Some((key, value)) = cursor.prev()? {
            if key.value() >= first {
                return Ok(None);
            }
            if margin.is_passed_with(key.value(), value.value()) {
                break;
            }
        }
        Ok(Some(range))
    }

    /// Adds an entry; says whether it is in order.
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
        table: &mut Bytewise<'_>,
        entries: &[Entry<'_>],
        mut replaced: impl FnMut(Entry<'_>, Option<Bytes>) -> Result<(), DatabaseError>,
    ) -> Result<(), DatabaseError> {
        let bytes = Bytes::from(self.bytes);
        let entry = |&[key, value, end]: &[usize; 3]| (&bytes[key..value], &bytes[value..end]);
        let mut olds = self.offsets.iter().map(entry).peekable();
        table.retain_in(self.first..=self.last, |_, _| false)?;
        let mut cursor = table.lower_bound_mut(Bound::Included(self.first))?;
        for &(key, value) in entries {
            while let Some((key, value)) = olds.next_if(|old| old.0 < key) {
                cursor.insert_before(key, value)?;
            }
            if !value.is_empty() {
                cursor.insert_before(key, value)?;
            }
            let old = olds.next_if(|old| old.0 == key);
            replaced((key, value), old.map(|old| bytes.slice_ref(old.1)))?;
        }
        Ok(cursor.close()?)
    }
}

/// What was looked at beside a range: it is to cover the page in which the range ends, and the next, with which redb may
/// merge that.
#[derive(Default)]
struct Margin {
    entries: usize,
    bytes: usize,
}

impl Margin {
    fn is_passed_with(&mut self, key: &[u8], value: &[u8]) -> bool {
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
    use redb::{Database, ReadableTableMetadata};
    use std::collections::BTreeMap;

    type Map = BTreeMap<Vec<u8>, Vec<u8>>;

    fn in_memory() -> Database {
        Database::builder().create_with_backend(InMemoryBackend::new()).unwrap()
    }

    fn key(number: usize) -> Vec<u8> {
        format!("key-{number:05}").into()
    }

    fn numbered(numbers: impl Iterator<Item = usize>) -> Map {
        numbers.map(|number| (key(number), vec![7; 150])).collect()
    }

    fn entries(map: &Map) -> Vec<Entry<'_>> {
        map.iter().map(|(key, value)| (&key[..], &value[..])).collect()
    }

    /// Returns what was replaced.
    fn commit(database: &Database, map: &Map) -> Vec<Option<Vec<u8>>> {
        let (transaction, mut olds) = (database.begin_write().unwrap(), Vec::new());
        let written =
            write(&mut transaction.open_table(RECORDS).unwrap(), &entries(map), |_, old| {
                olds.push(old.map(Vec::from));
                Ok(())
            });
        written.unwrap();
        transaction.commit().unwrap();
        olds
    }

    fn look<T>(database: &Database, at: impl FnOnce(&Bytewise<'_>) -> T) -> T {
        at(&database.begin_write().unwrap().open_table(RECORDS).unwrap())
    }

    fn is_rewritten(database: &Database, map: &Map) -> bool {
        look(database, |table| Range::to_rewrite(table, &entries(map)).unwrap().is_some())
    }

    #[test]
    fn pages_stay_full_as_a_table_grows() {
        let database = in_memory();
        for first in 0..3 {
            commit(&database, &numbered((first..6000).step_by(3)));
        }
        let stats = look(&database, |table| table.stats().unwrap());
        let percent = 100 * stats.stored_bytes() / (stats.leaf_pages() * PAGE_BYTES as u64);
        assert!(percent >= 90, "{percent} % full");
    }

    #[test]
    fn entries_far_apart_leave_the_pages_between_them_alone() {
        let database = in_memory();
        commit(&database, &numbered(0..6000));
        assert!(is_rewritten(&database, &numbered((0..6000).step_by(10))));
        assert!(!is_rewritten(&database, &numbered((0..6000).step_by(30))));
    }

    #[test]
    fn a_key_that_is_out_of_order_hides_no_more_than_its_page() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("file");
        commit(&Database::create(&path).unwrap(), &numbered((0..2000).step_by(2)));
        let sound = std::fs::read(&path).unwrap();
        let more = numbered((501..1500).step_by(2));
        for (number, byte) in [490, 500, 502, 1000, 1498, 1500, 1510]
            .into_iter()
            .flat_map(|it| [(it, b'c'), (it, b'o')])
        {
            // Beside the next key: there it is in a leaf.
            let (pair, mut damaged) = ([key(number), key(number + 2)].concat(), sound.clone());
            damaged[sound.windows(pair.len()).position(|it| it == pair).unwrap()] = byte;
            std::fs::write(&path, damaged).unwrap();
            let database = Database::open(&path).unwrap();
            commit(&database, &more);
            let hidden = look(&database, |table| {
                let all = (0..2000).step_by(2).chain((501..1500).step_by(2));
                all.filter(|it| table.get(&key(*it)[..]).unwrap().is_none()).count()
            });
            assert!((1..=50).contains(&hidden), "key {number} hides {hidden}");
        }
    }

    fn writes() -> impl Strategy<Value = Map> {
        let length = prop_oneof![20 => 1..300_usize, 8 => Just(0), 1 => 4000..9000_usize];
        let value = (any::<u8>(), length).prop_map(|(byte, length)| vec![byte; length]);
        (0..300_usize).prop_flat_map(move |from| {
            prop::collection::btree_map((from..from + 400).prop_map(key), value.clone(), 0..200)
        })
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(48))]

        #[test]
        fn the_table_is_as_if_each_were_inserted(all in prop::collection::vec(writes(), 1..8)) {
            let (database, mut model) = (in_memory(), Map::new());
            for writes in all {
                let olds: Vec<_> = writes.keys().map(|key| model.get(key).cloned()).collect();
                prop_assert_eq!(commit(&database, &writes), olds);
                model.extend(writes);
                model.retain(|_, value| !value.is_empty());
                let found = look(&database, |table| -> Map {
                    assert_eq!(table.len().unwrap(), model.len() as u64);
                    let get = |key: Vec<u8>| Some((key.clone(), table.get(&key[..]).unwrap()?.value().to_vec()));
                    (0..700).map(key).filter_map(get).collect()
                });
                prop_assert_eq!(&found, &model);
            }
        }
    }
}
