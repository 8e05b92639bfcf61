//! Node-wide Paxos ballot bounds for linearizable keyspaces: the highest ballot promised for any
//! key, and the floor below which promises may have been discarded.

use super::job::{Answer, Decided, Job};
use super::store::Store;
use crate::locks::lock;
use bytes::{Buf, BufMut, Bytes};
use kvd_core::key::Key;
use kvd_core::paxos::Ask;
use kvd_core::version::hlc::Counter;
use std::collections::BTreeMap;
use tokio::sync::oneshot;

/// The name of the node metadata entry that stores `ceiling`, `floor` and `collected`, 8 bytes
/// each.
pub(super) const FACT_BALLOTS: &str = "ballots";

/// The distance between a promised ballot and the new ceiling, in milliseconds. The ceiling is
/// persisted at most once per step.
const CEILING_STEP_MS: u64 = 1_000;

/// Keys are hashed into this many buckets to track which of them had a tombstone collected.
const COLLECTED_BUCKETS: u32 = 65_536;

/// Node-wide bounds on ballot times.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub(super) struct Ballots {
    /// An upper bound on the time of every ballot that this node has promised.
    pub(super) through: u64,
    /// The persisted upper bound on promised ballot times, which survives a restart.
    ceiling: u64,
    /// Ballots at or below this time are rejected for every key, so state about them can be
    /// discarded.
    pub(super) floor: u64,
    /// The newest time in any collected tombstone.
    collected: u64,
    /// The value of `collected` at startup. It applies to every key, because buckets are not stored.
    collected_before_start: u64,
    /// The newest time in a collected tombstone, by bucket.
    collected_by_bucket: BTreeMap<u32, u64>,
}

impl Ballots {
    /// Restores the bounds from the node metadata entry written before the last shutdown.
    pub(super) fn of_fact(fact: Option<Bytes>) -> Self {
        let mut fact = fact.unwrap_or_default();
        let ceiling = fact.try_get_u64().unwrap_or_default();
        let floor = fact.try_get_u64().unwrap_or_default();
        let collected = fact.try_get_u64().unwrap_or_default();
        let (collected_before_start, collected_by_bucket) = (collected, BTreeMap::new());
        Self {
            through: ceiling,
            ceiling,
            floor,
            collected,
            collected_before_start,
            collected_by_bucket,
        }
    }

    fn to_fact(&self) -> Bytes {
        let mut fact = Vec::with_capacity(24);
        fact.put_u64(self.ceiling);
        fact.put_u64(self.floor);
        fact.put_u64(self.collected);
        fact.into()
    }

    /// Records a promise for a ballot with this time. Returns the metadata entry to write with the
    /// promise if the ceiling was raised.
    pub(super) fn promise(&mut self, time: u64) -> Option<Bytes> {
        self.through = self.through.max(time);
        if self.through <= self.ceiling {
            return None;
        }
        self.ceiling = self.through.saturating_add(Counter::at_ms(CEILING_STEP_MS).0);
        Some(self.to_fact())
    }

    /// Raises the floor to `time`. Returns the metadata entry to write if the floor changed.
    pub(super) fn forget(&mut self, time: u64) -> Option<Bytes> {
        if time <= self.floor {
            return None;
        }
        self.floor = time;
        Some(self.to_fact())
    }

    /// Records that a key's tombstone, and with it the request history, was collected. Returns the
    /// metadata entry to store.
    pub(super) fn collect(&mut self, key: &Key, time: u64) -> Bytes {
        let newest = self.collected_by_bucket.entry(bucket(key)).or_default();
        *newest = time.max(*newest);
        self.collected = time.max(self.collected);
        self.to_fact()
    }

    fn collected_of(&self, key: &Key) -> u64 {
        let in_bucket = self.collected_by_bucket.get(&bucket(key)).copied().unwrap_or_default();
        in_bucket.max(self.collected_before_start)
    }
}

/// The keys of a group share a token, so the bucket comes from the key itself.
fn bucket(key: &Key) -> u32 {
    (crc32fast::hash(key.bytes()) ^ (key.keyspace().0 >> 32) as u32) % COLLECTED_BUCKETS
}

impl Store {
    /// Submits a Paxos prepare or accept request to this node's replica of a register.
    ///
    /// The first result is the previous state of the register, or the reason for the rejection. The
    /// second result arrives when the change is durable.
    pub fn decide(&self, key: Key, ask: Ask) -> (Answer<Decided>, Answer<()>) {
        let (decided, when_decided) = oneshot::channel();
        let (synced, when_synced) = oneshot::channel();
        let bytes = match &ask {
            Ask::Promise(_) => 0,
            Ask::Take { register, .. } => register.object().encoded_len(),
        };
        self.inner.submit(Job::Decide { key, ask, decided, synced }, bytes);
        (when_decided, when_synced)
    }

    /// Returns an upper bound on the time of every ballot that this node has promised.
    pub fn ballots_through(&self) -> u64 {
        lock(&self.inner.ballots).through
    }

    /// Returns the newest ballot time of a collected tombstone that may have belonged to this key.
    pub fn collected_through(&self, key: &Key) -> u64 {
        lock(&self.inner.ballots).collected_of(key)
    }

    /// Makes this node reject all future ballots with a time at or below `through`.
    pub fn forget_ballots(&self, through: u64) -> Answer<()> {
        let (synced, when_synced) = oneshot::channel();
        self.inner.submit(Job::ForgetBallots { through, synced }, 0);
        when_synced
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn after_a_restart_no_promise_is_above_what_is_known() {
        let mut ballots = Ballots::default();
        let written = ballots.promise(Counter::at_ms(500).0).unwrap();
        assert_eq!(ballots.promise(Counter::at_ms(1_500).0), None, "a ballot below the ceiling needs no write");
        let resumed = Ballots::of_fact(Some(written));
        assert!(resumed.through >= ballots.through);
        let written = ballots.forget(7).unwrap();
        assert_eq!((Ballots::of_fact(Some(written)).floor, ballots.forget(6)), (7, None));
        assert_eq!(Ballots::of_fact(None), Ballots::default());
    }

    #[test]
    fn a_collected_tombstone_is_remembered_across_a_restart() {
        let keyspace = kvd_core::id::KeyspaceId::of("locks");
        let [collected, other] = ["a", "b"].map(|key| Key::new(keyspace, key.into()).unwrap());
        let mut ballots = Ballots::default();
        let stored = ballots.collect(&collected, 9);
        assert_eq!((ballots.collected_of(&collected), ballots.collected_of(&other)), (9, 0));
        assert_eq!(Ballots::of_fact(Some(stored)).collected_of(&collected), 9);
    }
}
