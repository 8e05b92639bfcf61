//! The writes that have been applied but not published. Later writes must see them, and readers must
//! not, because they may not be durable yet.
//!
//! Writes are numbered consecutively. A hash table stores the number of the last write in each
//! bucket, and each write links to its predecessor in the bucket. Publishing a write leaves the table
//! unchanged, so the table also shows whether a key may have changed since any earlier point.

use crate::record::LogRecord;
use crate::wal::Namespace;
use bytes::Bytes;
use kvd_runtime::clock;
use siphasher::sip::SipHasher13;
use std::collections::VecDeque;

/// The number of hash buckets. With a thousand writes in flight, collisions invalidate 3% of the
/// [early reads](super::early_read).
const BUCKETS: usize = if cfg!(test) { 64 } else { 32 * 1024 };

/// The position of a write in the order in which the writer applies them. The first write is 1.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub(super) struct Sequence(pub(super) u64);

/// Whether watches are notified of a write.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Change {
    Reported,
    /// Clients cannot observe the change.
    Unreported,
}

/// The new state of one record or hint.
pub(super) struct Write {
    pub(super) space: Namespace,
    pub(super) key: Bytes,
    pub(super) record: LogRecord,
    /// The offset of the record within its commit group.
    pub(super) offset: u64,
    pub(super) change: Change,
}

pub(super) struct PendingWrites {
    /// The writes after `published`, each with its predecessor in the same bucket.
    writes: VecDeque<(Write, Sequence)>,
    published: Sequence,
    last_in_bucket: Box<[Sequence]>,
    /// The hash has a random key, so that clients cannot choose keys that share a bucket.
    hasher: SipHasher13,
}

impl PendingWrites {
    pub(super) fn new() -> Self {
        Self {
            writes: VecDeque::new(),
            published: Sequence::default(),
            last_in_bucket: vec![Sequence::default(); BUCKETS].into(),
            hasher: SipHasher13::new_with_keys(clock::random_u64(), clock::random_u64()),
        }
    }

    pub(super) fn push(&mut self, write: Write) {
        let sequence = Sequence(self.published.0 + self.writes.len() as u64 + 1);
        let bucket = self.bucket(&write.key);
        let previous = std::mem::replace(&mut self.last_in_bucket[bucket], sequence);
        self.writes.push_back((write, previous));
    }

    /// Returns the record in the last pending write to a key. An empty record marks a removal.
    pub(super) fn get(&self, space: Namespace, key: &[u8]) -> Option<&Bytes> {
        let mut sequence = self.last_in_bucket[self.bucket(key)];
        while sequence > self.published {
            let (write, previous) = &self.writes[(sequence.0 - self.published.0 - 1) as usize];
            if write.space == space && write.key == key {
                return Some(write.record.bytes());
            }
            sequence = *previous;
        }
        None
    }

    /// Returns whether `key` has not been written since `sequence`. A hash collision can cause a false
    /// negative.
    pub(super) fn is_unchanged_since(&self, key: &[u8], sequence: Sequence) -> bool {
        self.last_in_bucket[self.bucket(key)] <= sequence
    }

    /// Returns the last `count` writes, oldest first.
    pub(super) fn newest(&self, count: usize) -> impl Iterator<Item = &Write> {
        self.writes.range(self.writes.len() - count..).map(|(write, _)| write)
    }

    /// Removes the first `count` writes. The caller must publish them before the next lookup.
    pub(super) fn take_oldest(&mut self, count: usize) -> impl Iterator<Item = Write> {
        self.published.0 += count as u64;
        self.writes.drain(..count).map(|(write, _)| write)
    }

    /// Returns the sequence number of the last published write.
    pub(super) fn published(&self) -> Sequence {
        self.published
    }

    fn bucket(&self, key: &[u8]) -> usize {
        self.hasher.hash(key) as usize % BUCKETS
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn lookups_agree_with_a_list_of_all_writes(
            steps in prop::collection::vec((any::<u8>(), 0..40_usize), 1..300),
        ) {
            let (mut pending, mut all, mut published) = (PendingWrites::new(), Vec::new(), 0);
            for (key, action) in steps {
                let (key, value) = (Bytes::from(vec![key]), Bytes::from(all.len().to_string()));
                let (space, record) = (Namespace::Records, LogRecord::from_bytes(&key, value.clone()));
                all.push((key.clone(), value));
                pending.push(Write { space, key, record, offset: 0, change: Change::Reported });
                if action == 0 {
                    published += pending.take_oldest((all.len() - published) / 2).count();
                }
            }

            for key in (0..=u8::MAX).map(|byte| [byte]) {
                let last = all.iter().rposition(|(written, _)| *written == key[..]);
                let expected = last.filter(|index| *index >= published).map(|index| &all[index].1);
                prop_assert_eq!(pending.get(Namespace::Records, &key), expected);
                prop_assert_eq!(pending.get(Namespace::Hints, &key), None);
                prop_assert!(pending.is_unchanged_since(&key, Sequence(all.len() as u64)));
                if let Some(last) = last {
                    prop_assert!(!pending.is_unchanged_since(&key, Sequence(last as u64)));
                }
            }
        }
    }
}
