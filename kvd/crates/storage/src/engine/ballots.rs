//! Node-wide bounds on Paxos ballots for linearizable keyspaces. The ceiling is an upper bound on
//! every ballot that this node has promised. The floor is a lower bound: promises for ballots at or
//! below it may have been discarded.

use bytes::{Buf, BufMut, Bytes};
use kvd_core::key::Key;
use kvd_core::version::hlc::Counter;
use std::collections::BTreeMap;

/// The name of the node metadata entry that persists [`BallotBounds`]. The entry contains the
/// `ceiling`, `floor` and `collected` fields, 8 bytes each.
pub(super) const BALLOTS_ENTRY: &str = "ballots";

/// Headroom added when the persisted ballot ceiling is raised, in milliseconds. The ceiling is set
/// this far above the promised ballot so that it does not have to be rewritten for every promise.
const CEILING_STEP_MS: u64 = 1_000;

/// The number of hash buckets used to track which keys have had a tombstone collected. After a
/// collection, a retry for any key in the same bucket has the outcome `unknown`, unless the request
/// is in the key's history. After a restart, all keys share one bucket.
const COLLECTED_BUCKETS: u32 = 65_536;

/// Node-wide bounds on the timestamps of Paxos ballots.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct BallotBounds {
    /// An upper bound on the timestamp of every ballot that this node has promised.
    pub(super) max_promised: u64,
    /// The ballot ceiling: an upper bound on promised ballot timestamps that is persisted across
    /// restarts.
    ceiling: u64,
    /// The ballot floor. Ballots with a timestamp at or below the floor are rejected for every key,
    /// so promises for those ballots can be discarded.
    pub(super) floor: u64,
    /// The highest ballot timestamp of any garbage-collected tombstone.
    collected: u64,
    /// The highest ballot timestamp of any tombstone that was garbage-collected before this process
    /// started. This bound applies to every key, because `collected_by_bucket` is not persisted.
    collected_before_start: u64,
    /// The highest ballot timestamp of any garbage-collected tombstone, by key hash bucket.
    collected_by_bucket: BTreeMap<u32, u64>,
}

impl BallotBounds {
    /// Restores the bounds from their persisted node metadata entry. All bounds are zero if there
    /// is no entry.
    pub(super) fn from_entry(entry: Option<Bytes>) -> Self {
        let mut entry = entry.unwrap_or_default();
        let ceiling = entry.try_get_u64().unwrap_or_default();
        let floor = entry.try_get_u64().unwrap_or_default();
        let collected = entry.try_get_u64().unwrap_or_default();
        let (collected_before_start, collected_by_bucket) = (collected, BTreeMap::new());
        Self {
            max_promised: ceiling,
            ceiling,
            floor,
            collected,
            collected_before_start,
            collected_by_bucket,
        }
    }

    fn to_entry(&self) -> Bytes {
        let mut entry = Vec::with_capacity(24);
        entry.put_u64(self.ceiling);
        entry.put_u64(self.floor);
        entry.put_u64(self.collected);
        entry.into()
    }

    /// Records a promise for a ballot with timestamp `time`. If the ballot ceiling has to be
    /// raised, returns a node metadata entry that the caller must persist together with the
    /// promise.
    pub(super) fn record_promise(&mut self, time: u64) -> Option<Bytes> {
        self.max_promised = self.max_promised.max(time);
        if self.max_promised <= self.ceiling {
            return None;
        }
        self.ceiling = self.max_promised.saturating_add(Counter::at_ms(CEILING_STEP_MS).0);
        Some(self.to_entry())
    }

    /// Raises the ballot floor to `time`. Returns the node metadata entry to persist, or `None` if
    /// the floor did not change.
    pub(super) fn raise_floor(&mut self, time: u64) -> Option<Bytes> {
        if time <= self.floor {
            return None;
        }
        self.floor = time;
        Some(self.to_entry())
    }

    /// Records that the tombstone of `key` was garbage-collected, which also discards the key's
    /// request history. `time` is the tombstone's ballot timestamp. Returns the node metadata entry
    /// to persist.
    pub(super) fn record_collected_tombstone(&mut self, key: &Key, time: u64) -> Bytes {
        let newest = self.collected_by_bucket.entry(bucket_index(key)).or_default();
        *newest = time.max(*newest);
        self.collected = time.max(self.collected);
        self.to_entry()
    }

    pub(super) fn max_collected_time(&self, key: &Key) -> u64 {
        let in_bucket =
            self.collected_by_bucket.get(&bucket_index(key)).copied().unwrap_or_default();
        in_bucket.max(self.collected_before_start)
    }
}

/// Returns the hash bucket of a key. The bucket is derived from the key's bytes instead of its
/// token, because all keys in a key group share one token.
fn bucket_index(key: &Key) -> u32 {
    (crc32fast::hash(key.bytes()) ^ (key.keyspace().0 >> 32) as u32) % COLLECTED_BUCKETS
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ballot_bounds_survive_a_restart() {
        let mut ballots = BallotBounds::default();
        let written = ballots.record_promise(Counter::at_ms(500).0).unwrap();
        assert_eq!(
            ballots.record_promise(Counter::at_ms(1_500).0),
            None,
            "a ballot below the ceiling needs no write"
        );
        let resumed = BallotBounds::from_entry(Some(written));
        assert!(resumed.max_promised >= ballots.max_promised);
        let written = ballots.raise_floor(7).unwrap();
        assert_eq!(
            (BallotBounds::from_entry(Some(written)).floor, ballots.raise_floor(6)),
            (7, None)
        );
        assert_eq!(BallotBounds::from_entry(None), BallotBounds::default());
    }

    #[test]
    fn collected_tombstone_time_survives_a_restart() {
        let keyspace = kvd_core::id::KeyspaceId::from_name("locks");
        let [collected, other] = ["a", "b"].map(|key| Key::new(keyspace, key.into()).unwrap());
        let mut ballots = BallotBounds::default();
        let stored = ballots.record_collected_tombstone(&collected, 9);
        assert_eq!(
            (ballots.max_collected_time(&collected), ballots.max_collected_time(&other)),
            (9, 0)
        );
        assert_eq!(BallotBounds::from_entry(Some(stored)).max_collected_time(&collected), 9);
    }
}
