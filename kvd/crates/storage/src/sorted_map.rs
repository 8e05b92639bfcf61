//! The in-memory sorted map that backs a memtable.
//!
//! Insertion time is dominated by cache misses, so the tree's nodes hold only a pointer and
//! the first 8 bytes of each key. These bytes are usually part of the key's ring token, so most
//! comparisons finish without following the pointer. A bitmap filter rejects most lookups of absent keys.
//!
//! New keys with small records are packed into shared chunks, which are much cheaper to flush and free
//! than two allocations for each key.

use bytes::{Bytes, BytesMut};
use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::ops::Bound;

/// The approximate memory overhead of one item, in addition to its key and record.
pub const ITEM_OVERHEAD_BYTES: usize = 160;

/// The maximum total size of a key and a record that are packed.
const PACKED_BYTES_MAX: usize = 384;

/// The size of a full chunk. The first chunks are smaller, because many maps have few keys.
const CHUNK_BYTES: usize = 8 * 1024;

/// A key and its record. Items are compared by key.
#[derive(Debug)]
struct Item {
    prefix: u64,
    pair: Box<Pair>,
}

#[derive(Debug)]
struct Pair {
    key: Bytes,
    record: Bytes,
    /// Whether the bytes are part of a chunk, so that replacing them frees no memory.
    is_packed: bool,
}

/// Returns the first 8 bytes of a key as a zero-padded integer. The encoding preserves order: a smaller
/// prefix implies a smaller key.
pub fn key_prefix(key: &[u8]) -> u64 {
    let mut prefix = [0; 8];
    let length = key.len().min(prefix.len());
    prefix[..length].copy_from_slice(&key[..length]);
    u64::from_be_bytes(prefix)
}

/// Provides access to a key's prefix and bytes, so that the map can be queried with a borrowed key.
trait KeyParts {
    fn prefix(&self) -> u64;
    fn key(&self) -> &[u8];
}

fn compare<K: KeyParts + ?Sized>(one: &K, other: &K) -> Ordering {
    one.prefix().cmp(&other.prefix()).then_with(|| one.key().cmp(other.key()))
}

impl KeyParts for Item {
    fn prefix(&self) -> u64 {
        self.prefix
    }

    fn key(&self) -> &[u8] {
        &self.pair.key
    }
}

impl KeyParts for (u64, &[u8]) {
    fn prefix(&self) -> u64 {
        self.0
    }

    fn key(&self) -> &[u8] {
        self.1
    }
}

impl<'a> Borrow<dyn KeyParts + 'a> for Item {
    fn borrow(&self) -> &(dyn KeyParts + 'a) {
        self
    }
}

macro_rules! order_by_key {
    ($type:ty) => {
        impl Ord for $type {
            fn cmp(&self, other: &Self) -> Ordering {
                compare(self, other)
            }
        }

        impl PartialOrd for $type {
            fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
                Some(self.cmp(other))
            }
        }

        impl PartialEq for $type {
            fn eq(&self, other: &Self) -> bool {
                self.cmp(other).is_eq()
            }
        }

        impl Eq for $type {}
    };
}

order_by_key!(Item);
order_by_key!(dyn KeyParts + '_);

/// The minimum number of bitmap bits per key, which limits the false positive rate to 1/16.
const BITS_PER_KEY: usize = 16;

/// A membership filter that sets one bit per key. The low bits of the key's prefix select the bit.
/// They are effectively random, because the prefix is usually a ring token.
#[derive(Default, Debug)]
struct KeyBitmap(Vec<u64>);

impl KeyBitmap {
    fn from_prefixes(prefixes: impl ExactSizeIterator<Item = u64>) -> Self {
        let bits = (2 * BITS_PER_KEY * prefixes.len()).next_power_of_two().max(64);
        let mut bitmap = Self(vec![0; bits / 64]);
        prefixes.for_each(|prefix| bitmap.add(prefix));
        bitmap
    }

    fn bit_position(&self, prefix: u64) -> (usize, u64) {
        let bit = prefix as usize & (self.0.len() * 64 - 1);
        (bit / 64, 1 << (bit % 64))
    }

    fn add(&mut self, prefix: u64) {
        let (word, bit) = self.bit_position(prefix);
        self.0[word] |= bit;
    }

    fn may_contain(&self, prefix: u64) -> bool {
        if self.0.is_empty() {
            return false;
        }
        let (word, bit) = self.bit_position(prefix);
        self.0[word] & bit != 0
    }
}

/// A map from keys to records, sorted by key bytes.
#[derive(Default, Debug)]
pub struct SortedMap {
    items: BTreeSet<Item>,
    bitmap: KeyBitmap,
    /// The unused part of the current chunk.
    chunk: BytesMut,
}

impl SortedMap {
    /// Inserts or replaces a record, and returns the approximate change in memory usage.
    pub fn insert(&mut self, key: &Bytes, record: Bytes) -> isize {
        let (prefix, length) = (key_prefix(key), key.len() + record.len());
        let pair = if length <= PACKED_BYTES_MAX && !self.bitmap.may_contain(prefix) {
            self.pack(key, &record)
        } else {
            Pair { key: key.clone(), record, is_packed: false }
        };
        let replaced = self.items.replace(Item { prefix, pair: Box::new(pair) });

        if self.items.len() * BITS_PER_KEY > self.bitmap.0.len() * 64 {
            self.bitmap = KeyBitmap::from_prefixes(self.items.iter().map(|item| item.prefix));
        } else {
            self.bitmap.add(prefix);
        }
        match replaced.map(|item| item.pair) {
            None => (ITEM_OVERHEAD_BYTES + length) as isize,
            Some(older) if older.is_packed => length as isize,
            Some(older) => length as isize - (older.key.len() + older.record.len()) as isize,
        }
    }

    fn pack(&mut self, key: &[u8], record: &[u8]) -> Pair {
        let length = key.len() + record.len();
        if self.chunk.capacity() < length {
            let capacity = (self.items.len() + 1) * PACKED_BYTES_MAX / 4;
            self.chunk = BytesMut::with_capacity(capacity.clamp(length, CHUNK_BYTES));
        }
        self.chunk.extend_from_slice(key);
        self.chunk.extend_from_slice(record);

        let mut record = self.chunk.split().freeze();
        Pair { key: record.split_to(key.len()), record, is_packed: true }
    }

    /// Returns the record stored under `key`, if any.
    pub fn get(&self, key: &[u8]) -> Option<&Bytes> {
        let prefix = key_prefix(key);
        if !self.bitmap.may_contain(prefix) {
            return None;
        }
        self.items.get(&(prefix, key) as &dyn KeyParts).map(|item| &item.pair.record)
    }

    /// Returns whether the map has no keys.
    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    /// Iterates in key order from `start` (inclusive) to `end`. `end` must not be before `start`.
    pub fn range(
        &self,
        start: &[u8],
        end: Bound<&[u8]>,
    ) -> impl DoubleEndedIterator<Item = (&Bytes, &Bytes)> + use<'_> {
        let (start, end) = ((key_prefix(start), start), end.map(|end| (key_prefix(end), end)));
        let range = (Bound::Included(&start as &dyn KeyParts), end.as_ref().map(|end| end as _));
        self.items.range::<dyn KeyParts, _>(range).map(|item| (&item.pair.key, &item.pair.record))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use std::collections::BTreeMap;

    /// Generates short and long keys, including keys with trailing zeros and keys with a common
    /// prefix.
    fn arbitrary_key() -> impl Strategy<Value = Bytes> {
        let prefix = prop::sample::select(vec![0_usize, 1, 7, 8, 9]);
        let tail = prop::collection::vec(0..3_u8, 0..4);
        (prefix, tail).prop_map(|(prefix, tail)| [vec![1; prefix], tail].concat().into())
    }

    proptest! {
        #[test]
        fn sorted_map_behaves_like_a_btree_map(
            keys in prop::collection::vec(arbitrary_key(), 0..40), start in arbitrary_key(), end in arbitrary_key()
        ) {
            let (mut sorted, mut plain) = (SortedMap::default(), BTreeMap::<Bytes, Bytes>::new());
            for (number, key) in keys.into_iter().enumerate() {
                let record = Bytes::from(number.to_string());
                sorted.insert(&key, record.clone());
                plain.insert(key, record);
            }
            prop_assert!(sorted.range(b"", Bound::Unbounded).eq(&plain));
            prop_assert_eq!(sorted.get(&start), plain.get(&start));
            let (start, end) = (start.clone().min(end.clone()), start.max(end));
            for end in [Bound::Unbounded, Bound::Included(&end[..])] {
                let expected = plain.range::<[u8], _>((Bound::Included(&start[..]), end));
                prop_assert!(sorted.range(&start, end).eq(expected));
            }
        }
    }
}
