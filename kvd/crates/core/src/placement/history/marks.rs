//! Progress records ("marks") for layout transitions. They list the partitions that each node has
//! synced and the partitions that it has closed for reads.

use super::delta::find_changed_entries;
use crate::id::{KeyspaceId, LayoutId, Uid};
use crate::placement::hashing::splitmix64;
use proto_base::token::Token;
use std::collections::BTreeMap;
use std::ops::{Range, RangeInclusive};
use std::sync::Arc;

/// The supported ring sizes, as base-2 logarithms of the number of partitions.
const RING_BITS: RangeInclusive<u32> = 3..=20;

/// A set of partitions of a ring with 2^`bits` partitions. Its size is proportional to the number of
/// partitions in the set, because a node in a large cluster replicates a small part of the ring.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PartitionSet {
    /// 0 if the set is empty.
    bits: u32,
    /// The sum of [`hash_partition`] over the set.
    digest: u64,
    /// Sorted in ascending order.
    partitions: Vec<u32>,
}

impl PartitionSet {
    /// Builds a set from partition numbers in ascending order. Returns `None` if they are out of
    /// order or do not belong to a ring with 2^`bits` partitions.
    pub fn from_sorted(bits: u32, partitions: impl IntoIterator<Item = u32>) -> Option<Self> {
        let mut partitions = Vec::from_iter(partitions);
        partitions.shrink_to_fit();
        let Some(last) = partitions.last() else { return Some(Self::default()) };
        let is_valid = RING_BITS.contains(&bits)
            && *last < 1 << bits
            && partitions.is_sorted_by(|one, next| one < next);
        is_valid.then(|| {
            let hashes = partitions.iter().map(|partition| hash_partition(bits, *partition));
            Self { bits, digest: hashes.fold(0, u64::wrapping_add), partitions }
        })
    }

    /// Returns the partitions in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = u32> {
        self.partitions.iter().copied()
    }

    /// Returns whether the set contains no partitions.
    pub fn is_empty(&self) -> bool {
        self.partitions.is_empty()
    }

    /// Returns the fraction of the ring that the set covers.
    pub fn ring_fraction(&self) -> f64 {
        self.partitions.len() as f64 / f64::from(1_u32 << self.bits)
    }

    /// Returns whether one of the partitions contains `token`.
    pub fn contains_token(&self, token: Token) -> bool {
        !self.is_empty() && self.contains(self.bits, token.partition(self.bits))
    }

    /// Returns the lowest token in the set that is not below `token`.
    pub fn next_token(&self, token: Token) -> Option<Token> {
        let partition = self.partitions.first().map(|_| token.partition(self.bits))?;
        let next = self.partitions.get(self.partitions.partition_point(|own| *own < partition))?;
        Some(Token::range(*next, self.bits).0.max(token))
    }

    /// Returns whether the set covers the whole token range of `partition`. The partition number
    /// refers to a ring with 2^`bits` partitions.
    pub fn contains(&self, bits: u32, partition: u32) -> bool {
        let is_listed = |partition: u32| self.partitions.binary_search(&partition).is_ok();
        match bits.checked_sub(self.bits) {
            Some(shift) => is_listed(partition >> shift),
            None => split(partition, self.bits - bits).all(is_listed),
        }
    }

    /// Adds `partition` to the set and returns whether the set changed. The partition number refers
    /// to a ring with 2^`bits` partitions.
    pub fn insert(&mut self, bits: u32, partition: u32) -> bool {
        if self.contains(bits, partition) {
            return false;
        }
        self.refine(bits);
        for partition in split(partition, self.bits - bits) {
            if let Err(at) = self.partitions.binary_search(&partition) {
                self.partitions.insert(at, partition);
                self.digest = self.digest.wrapping_add(hash_partition(self.bits, partition));
            }
        }
        true
    }

    /// Returns an equivalent set on a ring with at least 2^`bits` partitions. The empty set is
    /// returned unchanged.
    pub fn refined(&self, bits: u32) -> Self {
        let mut fine = self.clone();
        if !fine.is_empty() && bits > 0 {
            fine.refine(bits);
        }
        fine
    }

    /// Splits the set's partitions until the ring has at least 2^`bits` partitions.
    fn refine(&mut self, bits: u32) {
        assert!(RING_BITS.contains(&bits), "a ring must have between 2^3 and 2^20 partitions");
        if bits > self.bits {
            let partitions = self.iter().flat_map(|it| split(it, bits - self.bits)).collect();
            (self.bits, self.partitions) = (bits, partitions);
        }
    }

    /// Returns the set that covers the whole ring.
    pub(super) fn full() -> Self {
        let bits = *RING_BITS.start();
        Self::from_sorted(bits, 0..1 << bits).expect("a whole ring is a valid set")
    }

    pub(super) fn intersection(&self, other: &Self) -> Self {
        let fine = self.refined(other.bits);
        let common = fine.iter().filter(|it| other.contains(fine.bits, *it));
        Self::from_sorted(fine.bits, common).expect("a subset of a valid set is valid")
    }

    pub(super) fn merge(&mut self, other: &Self) {
        if other.is_empty() {
            return;
        }
        if self.is_empty() {
            return self.clone_from(other);
        }
        self.refine(other.bits);
        let mut union = other.refined(self.bits).partitions;
        union.extend(&self.partitions);
        union.sort(); // the stable sort merges two sorted runs in linear time
        union.dedup();
        *self = Self::from_sorted(self.bits, union).expect("the union of valid sets is valid");
    }

    fn is_subset(&self, other: &Self) -> bool {
        let mut rest = other.iter();
        self.is_empty()
            || (self.bits == other.bits
                && self.partitions.len() <= other.partitions.len()
                && self.iter().all(|partition| rest.any(|it| it == partition)))
    }

    /// Returns a hash of the token ranges that the set covers.
    pub(super) fn digest(&self) -> u64 {
        self.digest
    }

    /// Returns the base-2 logarithm of the number of partitions in the set's ring.
    pub fn bits(&self) -> u32 {
        self.bits
    }
}

/// Hashes a partition as the difference between the hashes of its boundaries. The hashes of its halves
/// therefore add up to its own hash, and the digest of a set does not depend on the ring size.
fn hash_partition(bits: u32, partition: u32) -> u64 {
    let Range { start, end } = split(partition, RING_BITS.end() - bits);
    splitmix64(end.into()).wrapping_sub(splitmix64(start.into()))
}

/// Returns the partitions that replace `partition` when the ring grows by a factor of 2^`shift`.
fn split(partition: u32, shift: u32) -> Range<u32> {
    partition << shift..(partition + 1) << shift
}

/// One node's layout transition progress for one layout and keyspace. Lists the partitions that the
/// node has synced and those that it has closed for reads.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TransitionMark {
    /// The partitions for which the node holds all writes made under earlier replica
    /// configurations.
    pub synced: PartitionSet,
    /// The partitions for which the node no longer serves reads under this replica configuration.
    pub closed: PartitionSet,
}

impl TransitionMark {
    /// Returns whether merging `other` is known to change nothing.
    fn includes(&self, other: &Self) -> bool {
        other.synced.is_subset(&self.synced) && other.closed.is_subset(&self.closed)
    }

    /// Returns the partitions that are synced or closed, out of 2^`bits`. `bits` must be at least
    /// the number of partition bits of both sets.
    pub(super) fn marked_partitions(&self, bits: u32) -> impl Iterator<Item = u32> + use<> {
        let mut union = self.synced.refined(bits);
        union.merge(&self.closed.refined(bits));
        union.partitions.into_iter()
    }
}

/// The key of a transition progress record, as `(layout, keyspace, node)`. The layout is the one
/// that introduced the replica configuration.
type MarkKey = (LayoutId, KeyspaceId, Uid);

/// The known layout transition progress of all nodes. Progress is only ever added, never revoked.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TransitionMarks {
    /// Successive histories share the records, which makes copying and comparing them cheap.
    all: BTreeMap<MarkKey, Arc<TransitionMark>>,
}

impl TransitionMarks {
    /// Records under `key` the progress that `mark` has for one partition.
    pub(super) fn copy_partition(
        &mut self,
        key: MarkKey,
        mark: &TransitionMark,
        bits: u32,
        partition: u32,
    ) {
        if mark.synced.contains(bits, partition) {
            self.mark_synced(key, bits, partition);
        }
        if mark.closed.contains(bits, partition) {
            self.mark_closed(key, bits, partition);
        }
    }

    /// Iterates over all transition progress records and their keys.
    pub fn iter(&self) -> impl Iterator<Item = (&MarkKey, &TransitionMark)> {
        self.all.iter().map(|(key, mark)| (key, &**mark))
    }

    /// Returns whether no transition progress has been recorded.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Merges the transition progress in `mark` into the record stored for `key`.
    pub fn merge_mark(&mut self, key: MarkKey, mark: &TransitionMark) {
        let ours = Arc::make_mut(self.all.entry(key).or_default());
        ours.synced.merge(&mark.synced);
        ours.closed.merge(&mark.closed);
    }

    /// Returns the transition progress record stored for `key`.
    pub(super) fn get(&self, key: MarkKey) -> Option<&TransitionMark> {
        self.all.get(&key).map(Arc::as_ref)
    }

    pub(super) fn mark_synced(&mut self, key: MarkKey, bits: u32, partition: u32) -> bool {
        Arc::make_mut(self.all.entry(key).or_default()).synced.insert(bits, partition)
    }

    pub(super) fn mark_closed(&mut self, key: MarkKey, bits: u32, partition: u32) -> bool {
        Arc::make_mut(self.all.entry(key).or_default()).closed.insert(bits, partition)
    }

    pub(super) fn merge(&mut self, other: &Self) {
        for (key, theirs) in &other.all {
            match self.all.get(key) {
                Some(ours) if ours.includes(theirs) => {}
                Some(ours) if !theirs.includes(ours) => self.merge_mark(*key, theirs),
                _ => _ = self.all.insert(*key, Arc::clone(theirs)),
            }
        }
    }

    /// Replaces each record with a reference to the equal record in `other`, if there is one.
    pub fn share_records_with(&mut self, other: &Self) {
        for (key, ours) in &mut self.all {
            if let Some(theirs) = other.all.get(key).filter(|theirs| *theirs == ours) {
                *ours = Arc::clone(theirs);
            }
        }
    }

    pub(super) fn changed_since(&self, base: &Self) -> Self {
        Self { all: find_changed_entries(&self.all, &base.all) }
    }
}
