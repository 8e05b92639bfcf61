//! The byte format of a sorted run: blocks of records in key order, and a header that maps a key to
//! its block. This module performs no I/O, and `shards` stores the runs.
//!
//! ```text
//! block:  crc32 u32 · record count u32 · per record: key end u32, value end u32 · keys · values
//! header: crc32 u32 · record count u64 · filter line count u32 · filter lines (64 B each) ·
//!         block count u32 · per block: first key length u32, first key
//! ```
//!
//! Key ends are relative to the first key, and value ends to the first value. A block's checksum
//! covers its offsets and keys. The values are records, which have their own checksums.

mod filter;

pub use filter::{SharedFilter, hash_key};

use super::sorted_map::key_prefix;
use bytes::{Buf, BufMut, Bytes};
use filter::Filter;

/// The maximum size of a sorted-run block, in bytes. Only a block that holds a single record may be
/// larger. The size is chosen so that a block plus the database's overhead fills two database
/// pages.
const BLOCK_BYTES_MAX: usize = 8 * 1024 - 64;

const BLOCK_HEADER_BYTES: usize = 4 + 4;
const OFFSETS_BYTES: usize = 4 + 4;

/// A builder for one block of a sorted run.
#[derive(Default)]
struct BlockBuilder {
    ends: Vec<u8>,
    keys: Vec<u8>,
    values: Vec<u8>,
}

impl BlockBuilder {
    fn can_fit(&self, key: &[u8], value: &[u8]) -> bool {
        let more = OFFSETS_BYTES + key.len() + value.len();
        let bytes =
            BLOCK_HEADER_BYTES + self.ends.len() + self.keys.len() + self.values.len() + more;
        self.ends.is_empty() || bytes <= BLOCK_BYTES_MAX
    }

    fn push(&mut self, key: &[u8], value: &[u8]) {
        self.keys.put_slice(key);
        self.values.put_slice(value);
        self.ends.put_u32(self.keys.len() as u32);
        self.ends.put_u32(self.values.len() as u32);
    }

    fn take(&mut self) -> Vec<u8> {
        let Self { ends, keys, values } = std::mem::take(self);
        let mut block =
            Vec::with_capacity(BLOCK_HEADER_BYTES + ends.len() + keys.len() + values.len());
        block.put_u32(0); // placeholder for the checksum
        block.put_u32((ends.len() / OFFSETS_BYTES) as u32);
        block.put_slice(&ends);
        block.put_slice(&keys);
        let checksum = crc32fast::hash(&block[4..]);
        block[..4].copy_from_slice(&checksum.to_be_bytes());
        block.put_slice(&values);
        block
    }
}

/// A parsed block whose offsets and keys have been verified.
pub struct Block<'a> {
    ends: &'a [u8],
    keys: &'a [u8],
    values: &'a [u8],
}

impl<'a> Block<'a> {
    /// Parses and verifies a block. Returns `None` if it is corrupt.
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let (mut header, rest) = bytes.split_at_checked(BLOCK_HEADER_BYTES)?;
        let (expected, records) = (header.get_u32(), header.get_u32());
        let (ends, rest) = rest.split_at_checked(records as usize * OFFSETS_BYTES)?;
        let keys_end = ends.last_chunk::<OFFSETS_BYTES>().map_or(0, |last| read_u32_at(last, 0));
        let (keys, values) = rest.split_at_checked(keys_end)?;
        let checksummed_len = BLOCK_HEADER_BYTES + ends.len() + keys.len();
        let block = Self { ends, keys, values };
        (crc32fast::hash(&bytes[4..checksummed_len]) == expected && block.has_valid_offsets())
            .then_some(block)
    }

    /// Returns whether the block's record offsets are valid, which guarantees that every record is
    /// in bounds. The offsets must be non-decreasing, and the final key and value offsets must
    /// equal the lengths of the key and value sections.
    fn has_valid_offsets(&self) -> bool {
        let mut offsets = self.ends.as_chunks::<OFFSETS_BYTES>().0.iter();
        let last = offsets.try_fold((0, 0), |(key_start, value_start), ends| {
            let (key_end, value_end) = (read_u32_at(ends, 0), read_u32_at(ends, 4));
            (key_start <= key_end && value_start <= value_end).then_some((key_end, value_end))
        });
        last == Some((self.keys.len(), self.values.len()))
    }

    fn len(&self) -> usize {
        self.ends.len() / OFFSETS_BYTES
    }

    /// Returns the key and value of the record at index `at`.
    fn record(&self, at: usize) -> (&'a [u8], &'a [u8]) {
        let ends = |at: usize| {
            let ends = &self.ends[at * OFFSETS_BYTES..][..OFFSETS_BYTES];
            (read_u32_at(ends, 0), read_u32_at(ends, 4))
        };
        let (key, value) = at.checked_sub(1).map_or((0, 0), ends);
        let (key_end, value_end) = ends(at);
        (&self.keys[key..key_end], &self.values[value..value_end])
    }

    /// Iterates over the block's records in key order.
    pub fn records(&self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        (0..self.len()).map(|at| self.record(at))
    }

    /// Looks up the value of `key` by binary search.
    pub fn get(&self, key: &[u8]) -> Option<&'a [u8]> {
        let (mut low, mut high) = (0, self.len());
        while low < high {
            let middle = usize::midpoint(low, high);
            let (found, value) = self.record(middle);
            match found.cmp(key) {
                std::cmp::Ordering::Less => low = middle + 1,
                std::cmp::Ordering::Greater => high = middle,
                std::cmp::Ordering::Equal => return Some(value),
            }
        }
        None
    }
}

fn read_u32_at(bytes: &[u8], at: usize) -> usize {
    bytes[at..].first_chunk().map_or(0, |it| u32::from_be_bytes(*it) as usize)
}

/// The header of a sorted run, which contains the record count, the Bloom filter and the block
/// index.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RunHeader {
    /// The number of records in the sorted run.
    pub records: u64,
    filter: Filter,
    /// The first key of each block, paired with its 16-byte prefix. Comparing the prefixes usually
    /// avoids a comparison of the full keys.
    first_keys: Vec<(u128, Bytes)>,
}

impl RunHeader {
    /// Returns the number of blocks in the sorted run.
    pub fn block_count(&self) -> usize {
        self.first_keys.len()
    }

    /// Returns whether the sorted run may contain a key, according to its Bloom filter. `hash` must
    /// be computed by [`hash_key`].
    pub fn may_contain(&self, hash: u64) -> bool {
        self.filter.may_contain(hash)
    }

    /// Returns the index of the only block that can contain `key`, or `None` if `key` sorts before
    /// all keys in the run.
    pub fn find_block(&self, key: &[u8]) -> Option<usize> {
        let target = (key_prefix(key), key);
        self.first_keys
            .partition_point(|(header, first)| (*header, &first[..]) <= target)
            .checked_sub(1)
    }

    /// Encodes the header for storage.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u32(0); // placeholder for the checksum
        out.put_u64(self.records);
        self.filter.encode_into(&mut out);
        out.put_u32(self.first_keys.len() as u32);
        for (_, first) in &self.first_keys {
            out.put_u32(first.len() as u32);
            out.put_slice(first);
        }
        let checksum = crc32fast::hash(&out[4..]);
        out[..4].copy_from_slice(&checksum.to_be_bytes());
        out
    }

    /// Decodes the output of [`RunHeader::encode`]. Returns `None` if it is corrupt.
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        if bytes.try_get_u32().ok()? != crc32fast::hash(bytes) {
            return None;
        }
        let records = bytes.try_get_u64().ok()?;
        let filter = Filter::decode_from(&mut bytes)?;
        let mut first_keys = Vec::new();
        for _ in 0..bytes.try_get_u32().ok()? {
            let length = bytes.try_get_u32().ok()? as usize;
            let (first, rest) = bytes.split_at_checked(length)?;
            first_keys.push((key_prefix(first), Bytes::copy_from_slice(first)));
            bytes = rest;
        }
        bytes.is_empty().then_some(Self { records, filter, first_keys })
    }
}

/// A builder for a sorted run. Records must be added in key order.
#[derive(Default)]
pub struct RunBuilder {
    head: RunHeader,
    hashes: Vec<u64>,
    block: BlockBuilder,
}

impl RunBuilder {
    /// Appends a record. If the record starts a new block, returns the completed previous block.
    pub fn push(&mut self, key: &[u8], value: &[u8]) -> Option<Vec<u8>> {
        let full = if self.block.can_fit(key, value) { None } else { Some(self.block.take()) };
        if self.block.ends.is_empty() {
            self.head.first_keys.push((key_prefix(key), Bytes::copy_from_slice(key)));
        }
        self.block.push(key, value);
        self.hashes.push(hash_key(key));
        self.head.records += 1;
        full
    }

    /// Returns the number of blocks, including the one under construction.
    pub fn block_count(&self) -> usize {
        self.head.block_count()
    }

    /// Finishes the sorted run and returns its final block and its header.
    pub fn finish(mut self) -> (Vec<u8>, RunHeader) {
        self.head.filter = Filter::from_hashes(&self.hashes);
        (self.block.take(), self.head)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mutation::fuzz_decoder;
    use proptest::prelude::*;
    use std::collections::BTreeMap;
    use test_support::tier::by_tier;

    fn arbitrary_records() -> impl Strategy<Value = BTreeMap<Vec<u8>, Vec<u8>>> {
        let key = prop::collection::vec(0..4_u8, 0..40);
        let value = prop_oneof![
            9 => prop::collection::vec(any::<u8>(), 0..300),
            1 => prop::collection::vec(any::<u8>(), 9000..9100)
        ];
        prop::collection::btree_map(key, value, 1..200)
    }

    fn build_run(records: &BTreeMap<Vec<u8>, Vec<u8>>) -> (Vec<Vec<u8>>, RunHeader) {
        let mut writer = RunBuilder::default();
        let full = records.iter().filter_map(|(key, value)| writer.push(key, value));
        let mut blocks: Vec<Vec<u8>> = full.collect();
        let (last, header) = writer.finish();
        blocks.push(last);
        (blocks, header)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(by_tier(16, 256)))]

        #[test]
        fn run_contains_exactly_the_written_records(
            records in arbitrary_records(), other in prop::collection::vec(0..4_u8, 0..40)
        ) {
            let (blocks, header) = build_run(&records);
            prop_assert_eq!(RunHeader::decode(&header.encode()), Some(header.clone()));
            prop_assert_eq!((header.block_count(), header.records), (blocks.len(), records.len() as u64));
            let opened: Vec<Block<'_>> = blocks.iter().map(|it| Block::parse(it).unwrap()).collect();
            let all = opened.iter().flat_map(Block::records);
            prop_assert!(all.eq(records.iter().map(|(key, value)| (&key[..], &value[..]))));
            for key in records.keys().chain([&other]) {
                let found = header.find_block(key).and_then(|block| opened[block].get(key));
                prop_assert_eq!(found, records.get(key).map(|value| &value[..]));
                prop_assert!(found.is_none() || header.may_contain(hash_key(key)));
            }
        }

        #[test]
        fn corrupt_block_keys_and_corrupt_headers_are_rejected(records in arbitrary_records(), at in any::<prop::sample::Index>()) {
            let (blocks, header) = build_run(&records);
            let mut corrupt = header.encode();
            let offset = at.index(corrupt.len());
            corrupt[offset] ^= 1;
            prop_assert_eq!(RunHeader::decode(&corrupt), None);
            let mut corrupt = blocks[0].clone();
            let keys_end = corrupt.len() - Block::parse(&blocks[0]).unwrap().values.len();
            let offset = at.index(keys_end);
            corrupt[offset] ^= 1;
            prop_assert!(Block::parse(&corrupt).is_none());
        }
    }

    fn build_small_run() -> (Vec<Vec<u8>>, RunHeader) {
        build_run(&(0..6).map(|number| (vec![number; 12], vec![number; number.into()])).collect())
    }

    /// Recomputes the checksum of a mutated block. The checksummed range is taken from the block's
    /// own, possibly mutated, length fields.
    fn recompute_block_checksum(block: &mut [u8]) -> Option<()> {
        let ends = BLOCK_HEADER_BYTES + read_u32_at(block.get(4..)?, 0) * OFFSETS_BYTES;
        let last = block.get(BLOCK_HEADER_BYTES..ends)?.last_chunk::<OFFSETS_BYTES>();
        let keys_end = ends + last.map_or(0, |last| read_u32_at(last, 0));
        let checksum = crc32fast::hash(block.get(4..keys_end)?);
        block[..4].copy_from_slice(&checksum.to_be_bytes());
        Some(())
    }

    #[test]
    fn a_mutated_block_with_a_valid_checksum_is_rejected_or_readable() {
        fuzz_decoder(&build_small_run().0[0], |mut bytes| {
            recompute_block_checksum(&mut bytes);
            let Some(block) = Block::parse(&bytes) else { return false };
            for (key, _) in block.records() {
                block.get(key);
            }
            true
        });
    }

    #[test]
    fn mutated_header_with_a_valid_checksum_is_rejected_or_usable() {
        fuzz_decoder(&build_small_run().1.encode(), |mut bytes| {
            if let Some((checksum, rest)) = bytes.split_first_chunk_mut() {
                *checksum = crc32fast::hash(rest).to_be_bytes();
            }
            let Some(header) = RunHeader::decode(&bytes) else { return false };
            assert_eq!(header.encode(), bytes);
            for key in [&[][..], &[3; 12], &[0xff; 20]] {
                header.may_contain(hash_key(key));
                assert!(header.find_block(key).is_none_or(|block| block < header.block_count()));
            }
            true
        });
    }
}
