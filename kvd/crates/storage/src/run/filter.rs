//! A blocked Bloom filter (Bloom 1970; Putze, Sanders and Singler 2007), which rules out most
//! absent keys. All bits for a key are in the same cache line, so a lookup needs only one memory
//! access.

use bytes::{Buf, BufMut};
use siphasher::sip::SipHasher13;
use std::hash::Hasher;
use std::sync::atomic::{AtomicU64, Ordering};

/// The number of 64-bit words in a filter line (one cache line).
const WORDS: usize = 8;
const LINE_BITS: u64 = 512;

/// The number of keys per cache line of the Bloom filter. This density gives a false positive rate
/// of a few tenths of a percent.
const KEYS_PER_LINE: usize = 36;

/// The number of bits that are set for each key.
const PROBES: usize = 7;
const PROBE_BITS: u32 = LINE_BITS.ilog2();

/// Computes the Bloom filter hash of a key. Filters are stored on disk, so this function must never
/// change.
pub fn hash_key(key: &[u8]) -> u64 {
    let mut hasher = SipHasher13::new();
    hasher.write(key);
    hasher.finish()
}

#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Filter(Vec<[u64; WORDS]>);

/// Computes the bits that a key with the given hash sets within its cache line of the Bloom filter.
fn compute_bit_mask(hash: u64) -> [u64; WORDS] {
    let (mut line, mut rest) = ([0; WORDS], hash.wrapping_mul(0x9e37_79b9_7f4a_7c15));
    for _ in 0..PROBES {
        let bit = rest % LINE_BITS;
        line[(bit / 64) as usize] |= 1 << (bit % 64);
        rest >>= PROBE_BITS;
    }
    line
}

fn compute_line_index(hash: u64, lines: usize) -> usize {
    ((u128::from(hash) * lines as u128) >> 64) as usize
}

impl Filter {
    /// Creates an empty filter that is sized for `keys` keys.
    pub(super) fn new(keys: usize) -> Self {
        Self(vec![[0; WORDS]; keys.div_ceil(KEYS_PER_LINE).max(1)])
    }

    pub(super) fn add(&mut self, hash: u64) {
        let line = compute_line_index(hash, self.0.len());
        self.0[line].iter_mut().zip(compute_bit_mask(hash)).for_each(|(word, bits)| *word |= bits);
    }

    pub(super) fn may_contain(&self, hash: u64) -> bool {
        let line = self.0.get(compute_line_index(hash, self.0.len()));
        line.is_some_and(|line| {
            line.iter().zip(compute_bit_mask(hash)).all(|(word, bits)| word & bits == bits)
        })
    }

    pub(super) fn encode_into(&self, out: &mut Vec<u8>) {
        out.put_u32(self.0.len() as u32);
        self.0.iter().flatten().for_each(|word| out.put_u64(*word));
    }

    pub(super) fn decode_from(bytes: &mut &[u8]) -> Option<Self> {
        let lines = bytes.try_get_u32().ok()? as usize;
        if bytes.len() / (8 * WORDS) < lines {
            return None;
        }
        let line = |_| std::array::from_fn(|_| bytes.get_u64());
        Some(Self((0..lines).map(line).collect()))
    }
}

/// A Bloom filter that supports concurrent insertions and lookups. It uses relaxed memory ordering,
/// so a lookup is guaranteed to see an insertion only if the two threads synchronize through a
/// lock.
#[derive(Debug)]
pub struct SharedFilter(Vec<[AtomicU64; WORDS]>);

impl SharedFilter {
    /// Creates an empty filter that is sized for `keys` keys and uses at most `bytes_max` bytes. If
    /// twice as many keys are added, the false positive rate rises to a few percent.
    pub fn new(keys: usize, bytes_max: usize) -> Self {
        let lines = keys.div_ceil(KEYS_PER_LINE).min(bytes_max / (8 * WORDS)).max(1);
        Self((0..lines).map(|_| Default::default()).collect())
    }

    /// Adds a key by its hash, as computed by [`hash_key`]. Returns `true` if the key was
    /// definitely absent before.
    pub fn add(&self, hash: u64) -> bool {
        let is_new = !self.may_contain(hash);
        if is_new {
            self.words_with_masks(hash)
                .for_each(|(word, bits)| _ = word.fetch_or(bits, Ordering::Relaxed));
        }
        is_new
    }

    /// Returns whether the key with the given hash may have been added.
    pub fn may_contain(&self, hash: u64) -> bool {
        self.words_with_masks(hash).all(|(word, bits)| word.load(Ordering::Relaxed) & bits == bits)
    }

    fn words_with_masks(&self, hash: u64) -> impl Iterator<Item = (&AtomicU64, u64)> {
        self.0[compute_line_index(hash, self.0.len())].iter().zip(compute_bit_mask(hash))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filter_has_no_false_negatives_and_few_false_positives() {
        let hashes = |from: u32| (from..from + 10_000).map(|it| hash_key(&it.to_be_bytes()));
        let mut filter = Filter::new(10_000);
        hashes(0).for_each(|hash| filter.add(hash));
        assert!(hashes(0).all(|hash| filter.may_contain(hash)));
        let wrongly = hashes(10_000).filter(|hash| filter.may_contain(*hash)).count();
        assert!(wrongly < 100, "{wrongly} false positives in 10,000 lookups");
        assert!(!Filter::default().may_contain(hash_key(b"")));
    }

    #[test]
    fn filter_hash_is_stable() {
        assert_eq!(hash_key(b"key"), 16_096_343_404_774_037_440);
    }
}
