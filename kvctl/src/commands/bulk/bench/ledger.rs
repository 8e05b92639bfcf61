//! Tracks acknowledged puts per key to determine which values a get may return.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::SeqCst};

/// Keys that a mix may add to those that were there at first; after that it writes old ones again.
pub(super) const ADDED_MAX: u64 = 1_000_000;

/// A row for each key of a run. Puts of one key are numbered from 1.
pub(super) struct Ledger {
    keys: Vec<Row>,
    /// Keys that were given out.
    given: AtomicU64,
}

#[derive(Default)]
struct Row {
    tried: AtomicU32,
    acknowledged: AtomicU32,
    /// Somebody writes it now.
    taken: AtomicBool,
}

/// What a get shows to be wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fault {
    /// A value that was acknowledged before is not there, nor one that was put later.
    Old,
    /// A value that nobody put there.
    Damaged,
}

impl Ledger {
    /// `first` keys, and room for more.
    pub(super) fn new(first: u64, more: u64) -> Self {
        let keys = (0..first + more).map(|_| Row::default()).collect();
        Self { keys, given: AtomicU64::new(first) }
    }

    /// Keys that there are, or that are on their way.
    pub(super) fn given(&self) -> u64 {
        self.given.load(SeqCst).min(self.keys.len() as u64)
    }

    /// The number of a new key, while there is room.
    pub(super) fn add(&self) -> Option<u64> {
        let number = self.given.fetch_add(1, SeqCst);
        (number < self.keys.len() as u64).then_some(number)
    }

    /// The number of the next put of a key.
    pub(super) fn begin(&self, key: u64) -> u32 {
        self.keys[key as usize].tried.fetch_add(1, SeqCst) + 1
    }

    /// Whether there may be something under a key.
    pub(super) fn is_tried(&self, key: u64) -> bool {
        self.keys[key as usize].tried.load(SeqCst) > 0
    }

    /// A put was acknowledged.
    pub(super) fn acknowledge(&self, key: u64, put: u32) {
        self.keys[key as usize].acknowledged.fetch_max(put, SeqCst);
    }

    /// The last put of a key that was acknowledged; 0: none was.
    pub(super) fn acknowledged(&self, key: u64) -> u32 {
        self.keys[key as usize].acknowledged.load(SeqCst)
    }

    /// Takes this key, or the next that nobody writes: puts of one key are then one after the other,
    /// and the last is known.
    pub(super) fn take(&self, key: u64) -> u64 {
        let given = self.given();
        let mut keys = (key..given).chain(0..key).cycle();
        // There are at least as many keys as writers, or somebody lets go of one soon.
        keys.find(|key| !self.keys[*key as usize].taken.swap(true, SeqCst)).unwrap_or(key)
    }

    /// Lets go of it.
    pub(super) fn release(&self, key: u64) {
        self.keys[key as usize].taken.store(false, SeqCst);
    }
}

/// Judges what a get returned: the put that each value is of, if it is of one. `before` was
/// acknowledged when the get began. One whose outcome was unknown may stand beside it.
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
