//! Merkle trees for anti-entropy, which let two replicas find their differences at a cost
//! proportional to the number of differences. The design follows Dynamo (SOSP '07, section 4.7),
//! except that each leaf hash is a sum. A write can therefore update its leaf without reading the
//! leaf's other records.
//!
//! The ring is divided into [`LEAVES`] equal spans, and each keyspace has its own leaves. A leaf is
//! the sum of the digests of its records. The hash of a wider span is the sum of its leaves, each
//! hashed together with its index. No inner nodes are stored, because the hash of any span can be
//! computed in one pass over its leaves.

use crate::version::object::{Metadata, Object, Outline};
use crate::version::vector::{Clock, Dot};
use proto_base::token::Token;
use siphasher::sip128::{Hasher128, SipHasher13};
use std::hash::Hasher;

/// The number of leading token bits that select a Merkle leaf. The value does not depend on the
/// partition count, because two replicas may be using different layouts when they compare trees.
pub const LEAF_BITS: u32 = 18;

// Repair and cleanup work on whole leaves, so a leaf must not span several partitions.
const _: () = assert!(crate::placement::planner::BITS_MAX <= LEAF_BITS);

/// The number of Merkle leaves that the token ring is divided into.
pub const LEAVES: u32 = 1 << LEAF_BITS;

/// The fan-out of the Merkle tree: the number of sub-spans into which a divergent span is split.
pub const FAN_OUT: u32 = 32;

/// The hash of one record, used for anti-entropy. Records with equal digests have equal siblings,
/// clocks and metadata. Values are not hashed, because a dot permanently identifies one value and
/// the scrubber verifies the stored bytes. A partial copy has a different digest from any complete
/// copy, and a corrupt record is hashed as an empty partial copy, so anti-entropy detects both.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Digest(pub u128);

impl Digest {
    /// Computes the digest of the `object` stored under `stored_key`.
    pub fn from_object(stored_key: &[u8], object: &Object) -> Self {
        let siblings = object.siblings().keys();
        Self::from_parts(
            stored_key,
            object.clock(),
            siblings,
            object.metadata(),
            object.is_partial(),
        )
    }

    /// Computes a record's digest from its outline, without reading the values. The result equals
    /// the digest of the full object.
    pub fn from_outline(stored_key: &[u8], outline: &Outline, is_partial: bool) -> Self {
        Self::from_parts(
            stored_key,
            outline.clock(),
            outline.dots(),
            outline.metadata(),
            is_partial,
        )
    }

    fn from_parts<'a>(
        stored_key: &[u8],
        clock: &'a Clock,
        siblings: impl Iterator<Item = &'a Dot>,
        metadata: &Metadata,
        is_partial: bool,
    ) -> Self {
        let mut hasher = SipHasher13::new();
        hasher.write(&(stored_key.len() as u32).to_be_bytes());
        hasher.write(stored_key);
        for dots in [clock.upto().len(), clock.dots().len()] {
            hasher.write(&(dots as u32).to_be_bytes());
        }
        for (actor, counter) in clock.upto() {
            hasher.write(&actor.0.to_be_bytes());
            hasher.write(&counter.0.to_be_bytes());
        }
        for dot in clock.dots().iter().chain(siblings) {
            hasher.write(&dot.actor.0.to_be_bytes());
            hasher.write(&dot.counter.0.to_be_bytes());
        }
        if !metadata.is_empty() {
            hasher.write(&metadata.encode());
        }
        if is_partial {
            hasher.write(b"partial");
        }
        Self(hasher.finish128().as_u128())
    }
}

/// A Merkle tree leaf, which summarizes the records in one token range.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct Leaf {
    /// The sum of the records' digests, modulo 2^128.
    pub sum: u128,
    /// The number of records.
    pub records: u64,
}

impl Leaf {
    /// Adds a record to the leaf.
    pub fn add(&mut self, digest: Digest) {
        self.sum = self.sum.wrapping_add(digest.0);
        self.records = self.records.wrapping_add(1); // in a delta, removals may precede additions
    }

    /// Removes a record from the leaf.
    pub fn remove(&mut self, digest: Digest) {
        self.sum = self.sum.wrapping_sub(digest.0);
        self.records = self.records.wrapping_sub(1);
    }

    /// Returns whether the leaf has no records.
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Compares this stored leaf with the one `computed` from its records. `has_corrupt_records` states
    /// whether any of them is corrupt, and so has lost its original digest.
    pub fn check(self, computed: Self, has_corrupt_records: bool) -> LeafCheck {
        if self == computed {
            return LeafCheck::Matches;
        }
        // Any change to the records alters about half of the bits in the sum.
        let distance = self.sum.wrapping_sub(computed.sum);
        let has_flipped_bit =
            distance.is_power_of_two() || distance.wrapping_neg().is_power_of_two();
        let has_all_keys = self.records == computed.records;
        if distance == 0 || (has_all_keys && (has_flipped_bit || has_corrupt_records)) {
            LeafCheck::Outdated
        } else {
            LeafCheck::RecordsDiffer
        }
    }
}

/// The result of comparing a stored Merkle leaf with its records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LeafCheck {
    /// The leaf describes its records.
    Matches,
    /// The leaf is wrong, but no record has been lost unnoticed. It can be rewritten.
    Outdated,
    /// A record is missing or has reverted to an older version. The leaf is the only evidence of this,
    /// so it must not be rewritten until the loss has been recorded.
    RecordsDiffer,
}

/// A contiguous range of Merkle tree leaves.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Span {
    /// The index of the first leaf.
    pub first: u32,
    /// The number of leaves.
    pub leaves: u32,
}

impl Span {
    /// Returns a span consisting of the single leaf that contains `token`.
    pub fn leaf_of(token: Token) -> Self {
        Self { first: (token.0 >> (128 - LEAF_BITS)) as u32, leaves: 1 }
    }

    /// Returns the span of leaves that covers `partition`. `partitions` is the total number of
    /// partitions and must be a power of two. If there are more partitions than leaves, several
    /// partitions share a leaf.
    pub fn for_partition(partition: u32, partitions: u32) -> Self {
        let first = (u64::from(partition) * u64::from(LEAVES) / u64::from(partitions)) as u32;
        Self { first, leaves: (LEAVES / partitions).max(1) }
    }

    /// Creates a span from bounds received in a message. Returns `None` if the span is empty or out
    /// of range.
    pub fn try_new(first: u32, leaves: u32) -> Option<Self> {
        let end = first.checked_add(leaves)?;
        (leaves > 0 && end <= LEAVES).then_some(Self { first, leaves })
    }

    /// Returns the first token of the span.
    pub fn first_token(self) -> Token {
        Token(u128::from(self.first) << (128 - LEAF_BITS))
    }

    /// Returns the index one past the last leaf.
    pub fn end(self) -> u32 {
        self.first + self.leaves
    }

    /// Returns whether the span is a single leaf.
    pub fn is_leaf(self) -> bool {
        self.leaves == 1
    }

    /// Splits the span into [`FAN_OUT`] sub-spans. A span with fewer than [`FAN_OUT`] leaves is
    /// split into single leaves.
    pub fn split(self) -> impl Iterator<Item = Self> {
        let width = self.leaves.div_ceil(FAN_OUT).max(1);
        (self.first..self.end())
            .step_by(width as usize)
            .map(move |first| Self { first, leaves: width.min(self.end() - first) })
    }

    /// Returns the first and last tokens of the span.
    pub fn token_range(self) -> (Token, Token) {
        let start = |leaf: u32| u128::from(leaf) << (128 - LEAF_BITS);
        let last = match self.end() {
            LEAVES => u128::MAX,
            end => start(end) - 1,
        };
        (Token(start(self.first)), Token(last))
    }
}

/// Computes the hash of each span from the non-empty leaves. `spans` and `leaves` must both be in
/// ascending order, and the spans must not overlap.
pub fn compute_span_hashes(
    spans: &[Span],
    leaves: impl IntoIterator<Item = (u32, Leaf)>,
) -> Vec<u128> {
    let mut sums = vec![0_u128; spans.len()];
    for (index, leaf) in leaves {
        let at = spans.partition_point(|span| span.end() <= index);
        if let Some(span) = spans.get(at)
            && span.first <= index
            && !leaf.is_empty()
        {
            sums[at] = sums[at].wrapping_add(hash_leaf(index, leaf));
        }
    }
    sums
}

/// Returns a leaf's contribution to a span hash. The leaf index is included in the hash so that a
/// record missing from one leaf cannot cancel out an extra record in another leaf.
fn hash_leaf(index: u32, leaf: Leaf) -> u128 {
    let mut hasher = SipHasher13::new();
    hasher.write(&index.to_be_bytes());
    hasher.write(&leaf.sum.to_be_bytes());
    hasher.write(&leaf.records.to_be_bytes());
    hasher.finish128().as_u128()
}

/// Returns the spans whose hashes differ.
pub fn find_divergent_spans(spans: &[Span], ours: &[u128], theirs: &[u128]) -> Vec<Span> {
    let sums = ours.iter().zip(theirs);
    spans.iter().zip(sums).filter(|(_, (a, b))| a != b).map(|(span, _)| *span).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::version::hlc::Counter;
    use crate::version::vector::{Actor, Clock, Dot};
    use proptest::prelude::*;
    use std::collections::{BTreeMap, BTreeSet};

    fn make_digest(key: &str, write: u64) -> Digest {
        let mut clock = Clock::new();
        clock.advance(Dot { actor: Actor(1), counter: Counter(write) });
        Digest::from_object(key.as_bytes(), &Object::from_parts(clock, []))
    }

    /// Builds Merkle leaves from records given as `(leaf index, key number, write counter)`.
    fn build_leaves(records: &BTreeSet<(u32, u8, u64)>) -> BTreeMap<u32, Leaf> {
        let mut leaves: BTreeMap<u32, Leaf> = BTreeMap::new();
        for (leaf, key, write) in records {
            leaves.entry(*leaf).or_default().add(make_digest(&format!("{leaf}/{key}"), *write));
        }
        leaves
    }

    /// Descends the Merkle tree from the root. Returns the leaves that differ and the number of
    /// hashes compared.
    fn find_divergent_leaves(
        a: &BTreeMap<u32, Leaf>,
        b: &BTreeMap<u32, Leaf>,
    ) -> (BTreeSet<u32>, usize) {
        let mut spans = vec![Span { first: 0, leaves: LEAVES }];
        let (mut found, mut compared) = (BTreeSet::new(), 0);
        while !spans.is_empty() {
            compared += spans.len();
            let of = |leaves: &BTreeMap<u32, Leaf>| {
                compute_span_hashes(&spans, leaves.iter().map(|(at, leaf)| (*at, *leaf)))
            };
            let differ = find_divergent_spans(&spans, &of(a), &of(b));
            found.extend(differ.iter().filter(|span| span.is_leaf()).map(|span| span.first));
            spans = differ.into_iter().filter(|s| !s.is_leaf()).flat_map(Span::split).collect();
        }
        (found, compared)
    }

    #[test]
    fn digest_depends_on_key_and_clock() {
        assert_eq!(make_digest("k", 1), make_digest("k", 1));
        assert_ne!(make_digest("k", 1), make_digest("l", 1));
        assert_ne!(make_digest("k", 1), make_digest("k", 2));
    }

    #[test]
    fn partition_spans_cover_all_leaves_and_tokens() {
        for partitions in [1, 256, LEAVES] {
            let spans = (0..partitions).map(|p| Span::for_partition(p, partitions));
            let end = spans.fold(0, |end, span| {
                assert_eq!(span.first, end);
                span.end()
            });
            assert_eq!(end, LEAVES);
        }
        assert_eq!(Span { first: 0, leaves: LEAVES }.token_range(), (Token(0), Token(u128::MAX)));
        let third = Span { first: 2, leaves: 1 };
        assert_eq!(Span::leaf_of(third.token_range().0), third);
        assert_eq!(Span::leaf_of(third.token_range().1), third);
        assert_eq!(Span::try_new(LEAVES - 1, 2), None);
        assert_eq!(Span::try_new(5, 0), None);
    }

    #[test]
    fn record_in_a_different_leaf_changes_the_span_hash() {
        let (mut here, mut there) = (Leaf::default(), Leaf::default());
        here.add(make_digest("k", 1));
        there.add(make_digest("k", 1));
        let all = [Span { first: 0, leaves: LEAVES }];
        assert_ne!(compute_span_hashes(&all, [(3, here)]), compute_span_hashes(&all, [(4, there)]));
    }

    proptest! {
        #[test]
        fn comparison_finds_exactly_the_divergent_leaves(
            common in prop::collection::btree_set((0..LEAVES, 0u8..4, 1u64..3), 0..60),
            mine in prop::collection::btree_set((0..LEAVES, 4u8..8, 1u64..3), 0..6),
            theirs in prop::collection::btree_set((0..LEAVES, 8u8..12, 1u64..3), 0..6),
        ) {
            let a = build_leaves(&(&common | &mine));
            let b = build_leaves(&(&common | &theirs));
            let expected: BTreeSet<u32> =
                mine.iter().chain(&theirs).map(|(leaf, ..)| *leaf).collect();
            let (found, compared) = find_divergent_leaves(&a, &b);
            // Each differing leaf costs four levels of at most 32 parts.
            prop_assert!(compared <= 1 + expected.len() * 4 * FAN_OUT as usize);
            prop_assert_eq!(found, expected);
        }

        #[test]
        fn adding_and_removing_a_record_restores_the_leaf(keys in prop::collection::vec(any::<u64>(), 1..20)) {
            let mut leaf = Leaf::default();
            for key in &keys {
                leaf.add(Digest(u128::from(*key).wrapping_mul(u128::MAX / 7)));
            }
            for key in keys.iter().rev() {
                leaf.remove(Digest(u128::from(*key).wrapping_mul(u128::MAX / 7)));
            }
            prop_assert!(leaf.is_empty());
            // A leaf can also represent a delta, in which removals may precede additions.
            let digest = Digest(keys[0].into());
            leaf.remove(digest);
            leaf.add(digest);
            prop_assert!(leaf.is_empty());
        }
    }
}
