//! The in-memory sorted map that backs a memtable.
//!
//! The map stores the first 16 bytes of each key inline. These bytes are usually the key's ring
//! token, so most comparisons finish without following a pointer. A bitmap filter rejects most
//! lookups of absent keys.

use bytes::Bytes;
use std::borrow::Borrow;
use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Bound;

/// A key with its first 16 bytes stored inline.
#[derive(Clone, PartialEq, Eq, Debug)]
struct PrefixedKey {
    /// The first 16 bytes of the key, padded with zeros. Full keys are compared only if their
    /// prefixes are equal.
    prefix: u128,
    key: Bytes,
}

/// Returns the first 16 bytes of a key as a zero-padded integer. The encoding preserves order: a
/// smaller prefix implies a smaller key.
pub fn key_prefix(key: &[u8]) -> u128 {
    let mut prefix = [0; 16];
    let length = key.len().min(prefix.len());
    prefix[..length].copy_from_slice(&key[..length]);
    u128::from_be_bytes(prefix)
}

impl PrefixedKey {
    fn new(key: Bytes) -> Self {
        Self { prefix: key_prefix(&key), key }
    }

    fn from_slice(key: &[u8]) -> Self {
        Self::new(Bytes::copy_from_slice(key))
    }
}

impl Ord for PrefixedKey {
    fn cmp(&self, other: &Self) -> Ordering {
        self.parts().cmp(&other.parts())
    }
}

impl PartialOrd for PrefixedKey {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Provides access to a key's prefix and bytes, so that the map can be queried with a borrowed key.
trait KeyParts {
    fn parts(&self) -> (u128, &[u8]);
}

impl KeyParts for PrefixedKey {
    fn parts(&self) -> (u128, &[u8]) {
        (self.prefix, &self.key)
    }
}

impl KeyParts for (u128, &[u8]) {
    fn parts(&self) -> (u128, &[u8]) {
        *self
    }
}

impl<'a> Borrow<dyn KeyParts + 'a> for PrefixedKey {
    fn borrow(&self) -> &(dyn KeyParts + 'a) {
        self
    }
}

impl Ord for dyn KeyParts + '_ {
    fn cmp(&self, other: &Self) -> Ordering {
        self.parts().cmp(&other.parts())
    }
}

impl PartialOrd for dyn KeyParts + '_ {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for dyn KeyParts + '_ {
    fn eq(&self, other: &Self) -> bool {
        self.parts() == other.parts()
    }
}

impl Eq for dyn KeyParts + '_ {}

/// The minimum number of bitmap bits per key, which limits the false positive rate to 1/16.
const BITS_PER_KEY: usize = 16;

/// A membership filter that sets one bit per key. The low bits of the key's prefix select the bit.
/// They are effectively random, because the prefix is usually a ring token.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
struct KeyBitmap(Vec<u64>);

impl KeyBitmap {
    fn from_prefixes(prefixes: impl ExactSizeIterator<Item = u128>) -> Self {
        let bits = (2 * BITS_PER_KEY * prefixes.len()).next_power_of_two().max(64);
        let mut bitmap = Self(vec![0; bits / 64]);
        prefixes.for_each(|prefix| bitmap.add(prefix));
        bitmap
    }

    fn bit_position(&self, prefix: u128) -> (usize, u64) {
        let bit = prefix as usize & (self.0.len() * 64 - 1);
        (bit / 64, 1 << (bit % 64))
    }

    fn add(&mut self, prefix: u128) {
        let (word, bit) = self.bit_position(prefix);
        self.0[word] |= bit;
    }

    fn may_contain(&self, prefix: u128) -> bool {
        let (word, bit) = self.bit_position(prefix);
        self.0[word] & bit != 0
    }
}

/// A map from keys to records, sorted by key bytes.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct SortedMap {
    records: BTreeMap<PrefixedKey, Bytes>,
    bitmap: KeyBitmap,
}

impl SortedMap {
    /// Inserts a record, and returns the previous record of the key.
    pub fn insert(&mut self, key: Bytes, record: Bytes) -> Option<Bytes> {
        let key = PrefixedKey::new(key);
        let prefix = key.prefix;
        let before = self.records.insert(key, record);
        match self.records.len() * BITS_PER_KEY > self.bitmap.0.len() * 64 {
            true => {
                self.bitmap = KeyBitmap::from_prefixes(self.records.keys().map(|key| key.prefix))
            }
            false => self.bitmap.add(prefix),
        }
        before
    }

    /// Returns the record stored under `key`, if any.
    pub fn get(&self, key: &[u8]) -> Option<&Bytes> {
        let prefix = key_prefix(key);
        if self.records.is_empty() || !self.bitmap.may_contain(prefix) {
            return None;
        }
        self.records.get(&(prefix, key) as &dyn KeyParts)
    }

    /// Returns whether the map contains `key`.
    pub fn contains_key(&self, key: &[u8]) -> bool {
        self.get(key).is_some()
    }

    /// Returns the number of keys in the map.
    pub fn len(&self) -> usize {
        self.records.len()
    }

    /// Returns whether the map has no keys.
    pub fn is_empty(&self) -> bool {
        self.records.is_empty()
    }

    /// Iterates over all keys and records in key order.
    pub fn iter(&self) -> impl Iterator<Item = (&Bytes, &Bytes)> {
        self.records.iter().map(|(prefixed, record)| (&prefixed.key, record))
    }

    /// Iterates in key order from `start` (inclusive) to `end`. `end` must not be before `start`.
    pub fn range(
        &self,
        start: &[u8],
        end: Bound<&[u8]>,
    ) -> impl DoubleEndedIterator<Item = (&Bytes, &Bytes)> + use<'_> {
        let range =
            (Bound::Included(PrefixedKey::from_slice(start)), end.map(PrefixedKey::from_slice));
        self.records.range(range).map(|(prefixed, record)| (&prefixed.key, record))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    /// Generates short and long keys, including keys with trailing zeros and keys with a common
    /// prefix.
    fn arbitrary_key() -> impl Strategy<Value = Bytes> {
        let prefix = prop::sample::select(vec![0_usize, 1, 15, 16, 17]);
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
                let before = sorted.insert(key.clone(), record.clone());
                prop_assert_eq!(before, plain.insert(key, record));
            }
            prop_assert!(sorted.iter().eq(&plain));
            prop_assert_eq!(sorted.get(&start), plain.get(&start));
            let (start, end) = (start.clone().min(end.clone()), start.max(end));
            for end in [Bound::Unbounded, Bound::Included(&end[..])] {
                let expected = plain.range::<[u8], _>((Bound::Included(&start[..]), end));
                prop_assert!(sorted.range(&start, end).eq(expected));
            }
        }
    }
}
