//! Tracks the keys of a last-write-wins keyspace whose batch got no response. The node may still
//! apply that batch, which would replace any later value.

use parking_lot::Mutex;
use std::collections::HashSet;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Memory budget of the set.
const BYTES_MAX: usize = 64 << 20;

/// Estimated size of a key's hash table entry and allocation header.
const ENTRY_BYTES: usize = 64;

/// The keys that must not be written again.
///
/// Evicting a key would break the order of its writes. Instead, the load stops reading its source
/// when the set is full, so only keys that are already in flight can exceed the budget.
#[derive(Default)]
pub(super) struct UnsettledKeys {
    keys: Mutex<HashSet<Box<[u8]>>>,
    bytes: AtomicUsize,
}

impl UnsettledKeys {
    /// Adds a copy of `key`, so that the set does not retain the buffers of the source.
    pub(super) fn insert(&self, key: &[u8]) {
        if self.keys.lock().insert(key.into()) {
            self.bytes.fetch_add(key.len() + ENTRY_BYTES, Ordering::Relaxed);
        }
    }

    pub(super) fn contains(&self, key: &[u8]) -> bool {
        self.keys.lock().contains(key)
    }

    pub(super) fn is_full(&self) -> bool {
        self.bytes.load(Ordering::Relaxed) >= BYTES_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn set_becomes_full_at_its_budget_and_never_evicts_a_key() {
        let key = |index: u8| vec![index; BYTES_MAX / 16 - ENTRY_BYTES];
        let unsettled = UnsettledKeys::default();
        unsettled.insert(b"first");
        (0..15).chain([0]).for_each(|index| unsettled.insert(&key(index)));
        assert!(!unsettled.is_full(), "a repeated key must count only once");
        unsettled.insert(&key(15));
        assert!(unsettled.is_full());
        unsettled.insert(b"in flight");
        assert!(unsettled.contains(b"first") && unsettled.contains(b"in flight"));
        assert!(!unsettled.contains(b"other"));
    }
}
