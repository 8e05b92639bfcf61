//! The keys that are queued for actor retirement because their version vectors contain more actors than
//! necessary.

use bytes::Bytes;
use kvd_core::key::Key;
use kvd_core::version::object::Object;
use kvd_runtime::sync::Mutex;
use std::collections::BTreeSet;

/// The maximum number of keys that can be queued for actor retirement. If the queue is full, a key
/// is skipped until it is next written. Skipping is safe because a key's version vector grows only
/// on a write.
const CANDIDATES_MAX: usize = 4096;

#[derive(Default)]
pub(super) struct RetirementCandidates(Mutex<BTreeSet<Key>>);

impl RetirementCandidates {
    /// Queues keys. Their records must be visible to reads, because a collection pass drops a candidate
    /// whose stored copy does not need retirement.
    pub(super) fn add(&self, keys: impl IntoIterator<Item = Key>) {
        for key in keys {
            let mut candidates = self.0.lock();
            if candidates.len() < CANDIDATES_MAX {
                candidates.insert(key);
            }
        }
    }

    pub(super) fn take(&self) -> Vec<Key> {
        std::mem::take(&mut *self.0.lock()).into_iter().collect()
    }
}

/// Returns `key` if its copy needs retirement.
pub(super) fn find_candidate(key: &Key, copy: &Object) -> Option<Key> {
    if !copy.needs_retirement() || key.keyspace().is_linearizable() {
        return None;
    }
    // Copy the key, because it may share the buffer of a large message.
    Key::new(key.keyspace(), Bytes::copy_from_slice(key.bytes())).ok()
}
