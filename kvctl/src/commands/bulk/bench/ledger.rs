//! Tracks acknowledged puts per key to determine which values a get may return.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::SeqCst};

/// Maximum number of keys that a workload may add to the initial set. After that, it overwrites
/// existing keys.
pub(super) const ADDED_MAX: u64 = 1_000_000;

/// The put history of every key in a run. The puts of a key are numbered from 1.
pub(super) struct Ledger {
    keys: Vec<Row>,
    /// Number of keys allocated so far.
    given: AtomicU64,
}

#[derive(Default)]
struct Row {
    tried: AtomicU32,
    acknowledged: AtomicU32,
    /// Whether a client is currently writing the key.
    taken: AtomicBool,
}

/// A consistency violation detected by a get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// The get returned neither the last acknowledged value nor a later one.
    Old,
    /// The get returned a value that no put wrote.
    Damaged,
}

impl Ledger {
    /// Creates a ledger with `first` keys and capacity for `more` additional keys.
    pub(super) fn new(first: u64, more: u64) -> Self {
        let keys = (0..first + more).map(|_| Row::default()).collect();
        Self { keys, given: AtomicU64::new(first) }
    }

    /// Returns the number of allocated keys, including those whose first put is in flight.
    pub(super) fn given(&self) -> u64 {
        self.given.load(SeqCst).min(self.keys.len() as u64)
    }

    /// Allocates a new key, or returns `None` if the ledger is full.
    pub(super) fn add(&self) -> Option<u64> {
        let number = self.given.fetch_add(1, SeqCst);
        (number < self.keys.len() as u64).then_some(number)
    }

    /// Returns the sequence number for the next put of a key.
    pub(super) fn begin(&self, key: u64) -> u32 {
        self.keys[key as usize].tried.fetch_add(1, SeqCst) + 1
    }

    /// Returns whether a put of the key has been attempted.
    pub(super) fn is_tried(&self, key: u64) -> bool {
        self.keys[key as usize].tried.load(SeqCst) > 0
    }

    /// Records that a put was acknowledged.
    pub(super) fn acknowledge(&self, key: u64, put: u32) {
        self.keys[key as usize].acknowledged.fetch_max(put, SeqCst);
    }

    /// Returns the number of a key's last acknowledged put, or 0 if there is none.
    pub(super) fn acknowledged(&self, key: u64) -> u32 {
        self.keys[key as usize].acknowledged.load(SeqCst)
    }

    /// Locks this key, or the next unlocked key, and returns it. This serializes the puts of a key,
    /// so the last one is known.
    pub(super) fn take(&self, key: u64) -> u64 {
        let given = self.given();
        let mut keys = (key..given).chain(0..key).cycle();
        // The search ends because there are at least as many keys as writers, or a writer soon
        // releases one.
        keys.find(|key| !self.keys[*key as usize].taken.swap(true, SeqCst)).unwrap_or(key)
    }

    /// Unlocks a key.
    pub(super) fn release(&self, key: u64) {
        self.keys[key as usize].taken.store(false, SeqCst);
    }
}

/// Verifies the result of a get. `found` has the put number of each returned value, or `None` if no
/// put wrote it. `before` is the last put acknowledged when the get began. A put with an unknown
/// outcome may appear as a sibling.
pub(super) fn judge(before: u32, found: &[Option<u32>]) -> Option<Fault> {
    match found.iter().copied().collect::<Option<Vec<u32>>>() {
        None => Some(Fault::Damaged),
        Some(puts) => (puts.into_iter().max().unwrap_or(0) < before).then_some(Fault::Old),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_get_has_the_last_acknowledged_put_or_a_later_one() {
        assert_eq!(judge(0, &[]), None, "nothing was acknowledged");
        assert_eq!(judge(3, &[]), Some(Fault::Old));
        assert_eq!(judge(3, &[Some(2)]), Some(Fault::Old));
        assert_eq!(judge(3, &[Some(3)]), None);
        assert_eq!(judge(3, &[Some(2), Some(4)]), None);
        assert_eq!(judge(0, &[Some(1), None]), Some(Fault::Damaged));
    }

    #[test]
    fn a_key_has_one_writer_and_room_has_an_end() {
        let ledger = Ledger::new(3, 1);
        assert_eq!([ledger.take(1), ledger.take(1), ledger.take(1)], [1, 2, 0]);
        ledger.release(2);
        assert_eq!(ledger.take(0), 2);
        assert_eq!([ledger.add(), ledger.add()], [Some(3), None]);
        assert_eq!(ledger.given(), 4);
        assert_eq!([ledger.begin(3), ledger.begin(3)], [1, 2]);
        ledger.acknowledge(3, 2);
        ledger.acknowledge(3, 1);
        assert_eq!(ledger.acknowledged(3), 2);
    }
}
