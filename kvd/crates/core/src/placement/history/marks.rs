//! Progress records ("marks") for layout transitions. They list the partitions that each node has
//! synced and the partitions that it has closed for reads.

use crate::id::{KeyspaceId, LayoutId, Uid};
use std::collections::BTreeMap;

/// A set of partitions, stored as a bitmap over a ring with 2^`bits` partitions. No bitmap is
/// allocated for the empty set.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct PartitionSet {
    bits: u32,
    bytes: Vec<u8>,
}

impl PartitionSet {
    /// Decodes a stored or received bitmap. Returns `None` if it is not a valid set of 2^`bits`
    /// partitions.
    pub fn from_bytes(bits: u32, bytes: &[u8]) -> Option<Self> {
        if bytes.is_empty() {
            return Some(Self::default());
        }
        let fits = (3..=20).contains(&bits) && bytes.len() == 1 << (bits - 3);
        fits.then(|| Self { bits, bytes: bytes.to_vec() })
    }

    /// Returns the bitmap, with one bit per partition and the lowest partition first.
    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns whether the set contains no partitions.
    pub fn is_empty(&self) -> bool {
        self.bytes.iter().all(|byte| *byte == 0)
    }

    /// Returns whether the set covers the whole token range of `partition`. The partition number
    /// refers to a ring with 2^`bits` partitions.
    pub fn contains(&self, bits: u32, partition: u32) -> bool {
        if self.bytes.is_empty() {
            return false;
        }
        if bits >= self.bits {
            return self.bit(partition >> (bits - self.bits));
        }
        let parts = 1 << (self.bits - bits);
        (partition * parts..(partition + 1) * parts).all(|part| self.bit(part))
    }

    fn bit(&self, partition: u32) -> bool {
        self.bytes[partition as usize / 8] >> (partition % 8) & 1 == 1
    }

    /// Adds `partition` to the set and returns whether the set changed. The partition number refers
    /// to a ring with 2^`bits` partitions.
    pub fn insert(&mut self, bits: u32, partition: u32) -> bool {
        if self.contains(bits, partition) {
            return false;
        }
        self.refine(bits);
        let parts = 1 << (self.bits - bits);
        for part in partition * parts..(partition + 1) * parts {
            self.bytes[part as usize / 8] |= 1 << (part % 8);
        }
        true
    }

    /// Returns an equivalent set on a ring with at least 2^`bits` partitions. The empty set is
    /// returned unchanged.
    pub fn refined(&self, bits: u32) -> Self {
        let mut fine = self.clone();
        if !fine.bytes.is_empty() && bits > 0 {
            fine.refine(bits);
        }
        fine
    }

    /// Splits the set's partitions until the ring has at least 2^`bits` partitions.
    fn refine(&mut self, bits: u32) {
        assert!((3..=20).contains(&bits), "a ring must have between 2^3 and 2^20 partitions");
        if self.bytes.is_empty() {
            (self.bits, self.bytes) = (bits, vec![0; 1 << (bits - 3)]);
        }
        while self.bits < bits {
            let coarse = std::mem::take(self);
            (self.bits, self.bytes) = (coarse.bits + 1, vec![0; coarse.bytes.len() * 2]);
            for partition in (0..1 << coarse.bits).filter(|partition| coarse.bit(*partition)) {
                for part in [2 * partition, 2 * partition + 1] {
                    self.bytes[part as usize / 8] |= 1 << (part % 8);
                }
            }
        }
    }

    fn merge(&mut self, other: &Self) {
        if other.bytes.is_empty() {
            return;
        }
        self.refine(other.bits);
        let mut other = other.clone();
        other.refine(self.bits);
        self.bytes.iter_mut().zip(&other.bytes).for_each(|(ours, theirs)| *ours |= theirs);
    }

    /// Returns the base-2 logarithm of the number of partitions in the set's ring.
    pub fn bits(&self) -> u32 {
        self.bits
    }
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
    /// Returns the partitions that are synced or closed, out of 2^`bits`. `bits` must be at least
    /// the number of partition bits of both sets.
    pub(super) fn marked_partitions(&self, bits: u32) -> impl Iterator<Item = u32> + use<> {
        let mut union = self.synced.refined(bits);
        union.merge(&self.closed.refined(bits));
        let bytes = (0..).zip(union.bytes).filter(|(_, byte)| *byte != 0);
        bytes.flat_map(|(index, byte): (u32, u8)| {
            (0..8).filter(move |bit| byte >> bit & 1 == 1).map(move |bit| index * 8 + bit)
        })
    }
}

/// The key of a transition progress record, as `(layout, keyspace, node)`. The layout is the one
/// that introduced the replica configuration.
type MarkKey = (LayoutId, KeyspaceId, Uid);

/// The known layout transition progress of all nodes. Progress is only ever added, never revoked.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct TransitionMarks {
    all: BTreeMap<MarkKey, TransitionMark>,
}

impl TransitionMarks {
    /// Iterates over all transition progress records and their keys.
    pub fn iter(&self) -> impl Iterator<Item = (&MarkKey, &TransitionMark)> {
        self.all.iter()
    }

    /// Returns whether no transition progress has been recorded.
    pub fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    /// Merges the transition progress in `mark` into the record stored for `key`.
    pub fn merge_mark(&mut self, key: (LayoutId, KeyspaceId, Uid), mark: &TransitionMark) {
        let ours = self.all.entry(key).or_default();
        ours.synced.merge(&mark.synced);
        ours.closed.merge(&mark.closed);
    }

    /// Returns the transition progress record stored for `key`.
    pub(super) fn get(&self, key: MarkKey) -> Option<&TransitionMark> {
        self.all.get(&key)
    }

    pub(super) fn mark_synced(
        &mut self,
        key: (LayoutId, KeyspaceId, Uid),
        bits: u32,
        partition: u32,
    ) -> bool {
        self.all.entry(key).or_default().synced.insert(bits, partition)
    }

    pub(super) fn mark_closed(
        &mut self,
        key: (LayoutId, KeyspaceId, Uid),
        bits: u32,
        partition: u32,
    ) -> bool {
        self.all.entry(key).or_default().closed.insert(bits, partition)
    }

    pub(super) fn merge(&mut self, other: &Self) {
        other.all.iter().for_each(|(key, mark)| self.merge_mark(*key, mark));
    }
}
