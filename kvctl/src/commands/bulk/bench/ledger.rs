//! Tracks acknowledged puts per key to determine which values a get may return.

use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering::SeqCst};

/// Maximum number of keys that a workload may insert in addition to the initial keys. At the limit,
/// the workload overwrites existing keys instead.
pub(super) const ADDED_MAX: u64 = 1_000_000;

/// The write history of every key in a benchmark run. Each key's puts have sequence numbers that
/// start at 1.
pub(super) struct Ledger {
    keys: Vec<KeyState>,
    /// Number of keys allocated so far.
    allocated: AtomicU64,
}

#[derive(Default)]
struct KeyState {
    tried: AtomicU32,
    acknowledged: AtomicU32,
    /// Whether a client is currently writing the key.
    is_locked: AtomicBool,
}

/// A consistency violation detected by a get.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReadViolation {
    /// The get returned neither the last acknowledged value nor a later one.
    Stale,
    /// The get returned a value that the benchmark never wrote.
    Corrupt,
}

impl Ledger {
    /// Creates a ledger with `initial_keys` keys and capacity for `extra_keys` additional keys.
    pub(super) fn new(initial_keys: u64, extra_keys: u64) -> Self {
        let keys = (0..initial_keys + extra_keys).map(|_| KeyState::default()).collect();
        Self { keys, allocated: AtomicU64::new(initial_keys) }
    }

    /// Returns the number of allocated keys, including keys whose first put has not completed yet.
    pub(super) fn allocated_keys(&self) -> u64 {
        self.allocated.load(SeqCst).min(self.keys.len() as u64)
    }

    /// Allocates a new key, or returns `None` if the ledger is full.
    pub(super) fn allocate_key(&self) -> Option<u64> {
        let number = self.allocated.fetch_add(1, SeqCst);
        (number < self.keys.len() as u64).then_some(number)
    }

    /// Returns the sequence number for the next put of a key.
    pub(super) fn begin_put(&self, key: u64) -> u32 {
        self.keys[key as usize].tried.fetch_add(1, SeqCst) + 1
    }

    /// Returns whether any client has started a put for `key`, regardless of its outcome.
    pub(super) fn was_attempted(&self, key: u64) -> bool {
        self.keys[key as usize].tried.load(SeqCst) > 0
    }

    /// Records that a put was acknowledged.
    pub(super) fn acknowledge(&self, key: u64, put: u32) {
        self.keys[key as usize].acknowledged.fetch_max(put, SeqCst);
    }

    /// Returns the sequence number of the last acknowledged put for `key`, or 0 if no put has been
    /// acknowledged.
    pub(super) fn last_acknowledged_put(&self, key: u64) -> u32 {
        self.keys[key as usize].acknowledged.load(SeqCst)
    }

    /// Locks `key`, or the next unlocked key if `key` is already locked, and returns the locked
    /// key. Locking serializes the puts to each key, so that its latest value is unambiguous.
    pub(super) fn lock(&self, key: u64) -> u64 {
        let given = self.allocated_keys();
        let mut keys = (key..given).chain(0..key).cycle();
        // The search ends because there are at least as many keys as writers, or a writer soon
        // releases one.
        keys.find(|key| !self.keys[*key as usize].is_locked.swap(true, SeqCst)).unwrap_or(key)
    }

    pub(super) fn unlock(&self, key: u64) {
        self.keys[key as usize].is_locked.store(false, SeqCst);
    }
}

/// Checks the result of a get and returns the consistency violation, if any.
///
/// `found` contains the put sequence number of each returned value, or `None` for a value that the
/// benchmark never wrote. `last_acknowledged` is the sequence number of the last put acknowledged
/// before the get began. The get is stale if the highest sequence number in `found` is less than
/// `last_acknowledged`. Additional siblings are allowed, because a put with an unknown outcome may
/// have been stored.
pub(super) fn check_read(last_acknowledged: u32, found: &[Option<u32>]) -> Option<ReadViolation> {
    match found.iter().copied().collect::<Option<Vec<u32>>>() {
        None => Some(ReadViolation::Corrupt),
        Some(puts) => (puts.into_iter().max().unwrap_or(0) < last_acknowledged)
            .then_some(ReadViolation::Stale),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn get_must_return_the_last_acknowledged_put_or_a_later_one() {
        assert_eq!(check_read(0, &[]), None, "nothing was acknowledged");
        assert_eq!(check_read(3, &[]), Some(ReadViolation::Stale));
        assert_eq!(check_read(3, &[Some(2)]), Some(ReadViolation::Stale));
        assert_eq!(check_read(3, &[Some(3)]), None);
        assert_eq!(check_read(3, &[Some(2), Some(4)]), None);
        assert_eq!(check_read(0, &[Some(1), None]), Some(ReadViolation::Corrupt));
    }

    #[test]
    fn ledger_allows_one_writer_per_key_and_limits_the_key_count() {
        let ledger = Ledger::new(3, 1);
        assert_eq!([ledger.lock(1), ledger.lock(1), ledger.lock(1)], [1, 2, 0]);
        ledger.unlock(2);
        assert_eq!(ledger.lock(0), 2);
        assert_eq!([ledger.allocate_key(), ledger.allocate_key()], [Some(3), None]);
        assert_eq!(ledger.allocated_keys(), 4);
        assert_eq!([ledger.begin_put(3), ledger.begin_put(3)], [1, 2]);
        ledger.acknowledge(3, 2);
        ledger.acknowledge(3, 1);
        assert_eq!(ledger.last_acknowledged_put(3), 2);
    }
}
