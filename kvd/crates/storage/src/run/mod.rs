//! The byte format of a sorted run: blocks of entries in key order, followed by a header that maps
//! a key to its block. This module performs no I/O, and `shards` stores the runs.
//!
//! ```text
//! block:  crc32 u32 · entry count u32 · per entry: key end u32, value end u32 · keys · values
//! header: crc32 u32 · tier u8 · entry count u64 · removal count u64 · filter line count u32 ·
//!         filter lines (64 B each) · block count u32 · per block: end offset u64, separator end u32 ·
//!         separators
//! ```
//!
//! Key ends are relative to the first key, and value ends to the first value. A block's checksum
//! covers its offsets and keys, and records have their own checksums. An empty value marks a
//! removal. A block's separator is the shortest prefix of its first key that is greater than all
//! earlier keys.

mod filter;
pub mod policy;

pub use filter::{SharedFilter, hash_key};

use bytes::{Buf, BufMut};
use filter::Filter;
use std::ops::Range;

/// The maximum size of a block, in bytes. Only a block that holds a single entry may be larger.
pub(crate) const BLOCK_BYTES_MAX: usize = 4096;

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

    /// Appends the encoded block to `out` and starts a new block. Returns the size of the block.
    fn drain_into(&mut self, out: &mut Vec<u8>) -> usize {
        let start = out.len();
        out.put_u32(0); // placeholder for the checksum
        out.put_u32((self.ends.len() / OFFSETS_BYTES) as u32);
        out.append(&mut self.ends);
        out.append(&mut self.keys);
        let checksum = crc32fast::hash(&out[start + 4..]);
        out[start..][..4].copy_from_slice(&checksum.to_be_bytes());
        out.append(&mut self.values);
        out.len() - start
    }
}

/// A parsed block whose offsets are in bounds.
pub struct Block<'a> {
    ends: &'a [u8],
    keys: &'a [u8],
    values: &'a [u8],
}

impl<'a> Block<'a> {
    /// Parses and verifies a block. Returns `None` if it is corrupt.
    pub fn parse(bytes: &'a [u8]) -> Option<Self> {
        let block = Self::parse_unverified(bytes)?;
        let checksummed = &bytes[4..bytes.len() - block.values.len()];
        (crc32fast::hash(checksummed) as usize == read_u32_at(bytes, 0)).then_some(block)
    }

    /// Parses a block whose keys may be corrupt.
    pub(crate) fn parse_unverified(bytes: &'a [u8]) -> Option<Self> {
        let (ends, rest) = Self::split_ends(bytes)?;
        let keys_end = ends.last_chunk::<OFFSETS_BYTES>().map_or(0, |last| read_u32_at(last, 0));
        let (keys, values) = rest.split_at_checked(keys_end)?;
        Some(Self { ends, keys, values }).filter(Self::has_valid_offsets)
    }

    /// Returns the length that the block at the start of `bytes` claims to have.
    pub(crate) fn measure(bytes: &[u8]) -> Option<u64> {
        let (ends, _) = Self::split_ends(bytes)?;
        let last = ends.last_chunk::<OFFSETS_BYTES>()?;
        Some((BLOCK_HEADER_BYTES + ends.len() + read_u32_at(last, 0) + read_u32_at(last, 4)) as u64)
    }

    /// Returns the offsets of a block's entries, and the bytes that follow them.
    fn split_ends(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
        let (header, rest) = bytes.split_at_checked(BLOCK_HEADER_BYTES)?;
        rest.split_at_checked(read_u32_at(header, 4) * OFFSETS_BYTES)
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

/// The header of a sorted run, which contains its Bloom filter and its block index.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct RunHeader {
    /// The number of merges that the run's oldest entries have been through.
    pub tier: u8,
    /// The number of entries, including removals.
    pub entries: u64,
    /// The number of entries that mark a removal.
    pub removals: u64,
    filter: Filter,
    /// The file offset at which each block ends.
    block_ends: Vec<u64>,
    /// The offset in `separators` at which each block's separator ends.
    separator_ends: Vec<u32>,
    separators: Vec<u8>,
}

impl RunHeader {
    /// Returns the number of blocks in the sorted run.
    pub fn block_count(&self) -> usize {
        self.block_ends.len()
    }

    /// Returns the file offsets of a range of blocks.
    pub fn locate(&self, blocks: Range<usize>) -> Range<u64> {
        let start_of = |block: usize| block.checked_sub(1).map_or(0, |it| self.block_ends[it]);
        start_of(blocks.start)..start_of(blocks.end)
    }

    /// Returns the total size of the blocks, which is also the file offset of the header.
    pub fn data_bytes(&self) -> u64 {
        self.block_ends.last().copied().unwrap_or(0)
    }

    /// Returns whether the sorted run may contain a key, according to its Bloom filter. `hash` must
    /// be computed by [`hash_key`].
    pub fn may_contain(&self, hash: u64) -> bool {
        self.filter.may_contain(hash)
    }

    /// Returns the index of the only block that can contain `key`, or `None` if `key` sorts before
    /// all blocks.
    pub fn find_block(&self, key: &[u8]) -> Option<usize> {
        let (mut low, mut high) = (0, self.block_count());
        while low < high {
            let middle = usize::midpoint(low, high);
            let start = middle.checked_sub(1).map_or(0, |before| self.separator_ends[before]);
            if self.separators[start as usize..self.separator_ends[middle] as usize] <= *key {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low.checked_sub(1)
    }

    /// Encodes the header for storage.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.put_u32(0); // placeholder for the checksum
        out.put_u8(self.tier);
        out.put_u64(self.entries);
        out.put_u64(self.removals);
        self.filter.encode_into(&mut out);
        out.put_u32(self.block_count() as u32);
        for (block_end, separator_end) in self.block_ends.iter().zip(&self.separator_ends) {
            out.put_u64(*block_end);
            out.put_u32(*separator_end);
        }
        out.put_slice(&self.separators);
        let checksum = crc32fast::hash(&out[4..]);
        out[..4].copy_from_slice(&checksum.to_be_bytes());
        out
    }

    /// Decodes the output of [`RunHeader::encode`]. Returns `None` if it is corrupt.
    pub fn decode(mut bytes: &[u8]) -> Option<Self> {
        if bytes.try_get_u32().ok()? != crc32fast::hash(bytes) {
            return None;
        }
        let mut header = Self {
            tier: bytes.try_get_u8().ok()?,
            entries: bytes.try_get_u64().ok()?,
            removals: bytes.try_get_u64().ok()?,
            filter: Filter::decode_from(&mut bytes)?,
            ..Self::default()
        };
        for _ in 0..bytes.try_get_u32().ok()? {
            header.block_ends.push(bytes.try_get_u64().ok()?);
            header.separator_ends.push(bytes.try_get_u32().ok()?);
        }
        header.separators = bytes.to_vec();
        let is_valid = header.block_ends.is_sorted()
            && header.separator_ends.is_sorted()
            && header.separator_ends.last().is_some_and(|end| *end as usize == bytes.len());
        is_valid.then(|| header.shrunk_to_fit())
    }

    fn shrunk_to_fit(mut self) -> Self {
        self.block_ends.shrink_to_fit();
        self.separator_ends.shrink_to_fit();
        self.separators.shrink_to_fit();
        self
    }
}

/// A builder for a sorted run. Entries must be added in key order.
pub struct RunBuilder {
    header: RunHeader,
    block: BlockBuilder,
    last_key: Vec<u8>,
}

impl RunBuilder {
    /// Starts a run whose Bloom filter is sized for `entries_max` entries.
    pub fn new(tier: u8, entries_max: u64) -> Self {
        let filter = Filter::new(entries_max as usize);
        let header = RunHeader { tier, filter, ..RunHeader::default() };
        Self { header, block: BlockBuilder::default(), last_key: Vec::new() }
    }

    /// Adds an entry. If the entry starts a new block, appends the previous block to `out`.
    pub fn push(&mut self, key: &[u8], value: &[u8], out: &mut Vec<u8>) {
        if !self.block.can_fit(key, value) {
            self.finish_block(out);
        }
        let header = &mut self.header;
        if self.block.ends.is_empty() {
            let shared = key.iter().zip(&self.last_key).take_while(|(a, b)| a == b).count();
            header.separators.put_slice(&key[..key.len().min(shared + 1)]);
            header.separator_ends.push(header.separators.len() as u32);
        }
        self.block.push(key, value);
        key.clone_into(&mut self.last_key);
        header.filter.add(hash_key(key));
        header.entries += 1;
        header.removals += u64::from(value.is_empty());
    }

    fn finish_block(&mut self, out: &mut Vec<u8>) {
        let bytes = self.block.drain_into(out);
        self.header.block_ends.push(self.header.data_bytes() + bytes as u64);
    }

    /// Appends the final block and the header to `out`. The run must have at least one entry.
    pub fn finish(mut self, out: &mut Vec<u8>) -> RunHeader {
        self.finish_block(out);
        out.append(&mut self.header.encode());
        self.header.shrunk_to_fit()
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
        let (mut builder, mut file) = (RunBuilder::new(1, records.len() as u64), Vec::new());
        records.iter().for_each(|(key, value)| builder.push(key, value, &mut file));
        let header = builder.finish(&mut file);
        assert_eq!(file[header.data_bytes() as usize..], header.encode());
        let blocks = (0..header.block_count()).map(|block| header.locate(block..block + 1));
        (blocks.map(|at| file[at.start as usize..at.end as usize].to_vec()).collect(), header)
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(by_tier(16, 256)))]

        #[test]
        fn run_contains_exactly_the_written_records(
            records in arbitrary_records(), other in prop::collection::vec(0..4_u8, 0..40)
        ) {
            let (blocks, header) = build_run(&records);
            prop_assert_eq!(RunHeader::decode(&header.encode()), Some(header.clone()));
            prop_assert_eq!((header.block_count(), header.entries), (blocks.len(), records.len() as u64));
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
