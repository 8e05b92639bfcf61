//! Storage support for actor retirement, which removes obsolete actors from a key's version vector.
//! This module tracks the candidate keys and applies each retirement step.

use super::batch::Batch;
use super::job::{Completion, Job};
use super::pending::Change;
use super::state::StoreInner;
use super::store::Store;
use crate::error::StoreError;
use crate::record::{self, LogRecord};
use bytes::Bytes;
use kvd_core::key::Key;
use kvd_core::repair::merkle::Digest;
use kvd_core::version::object::Object;

/// The maximum number of keys that can be queued for actor retirement. If the queue is full, a key
/// is skipped until it is next written. Skipping is safe because a key's version vector grows only
/// on a write.
const CANDIDATES_MAX: usize = 4096;

impl Store {
    /// Removes and returns the keys that have become candidates for actor retirement since the last
    /// call.
    pub fn take_retirement_candidates(&self) -> Vec<Key> {
        std::mem::take(&mut *self.inner.retirement_candidates.lock()).into_iter().collect()
    }

    /// Queues `key` for actor retirement if the version vector of `copy` contains obsolete actors.
    pub fn add_retirement_candidate(&self, key: &Key, copy: &Object) {
        queue_candidates(&self.inner, find_candidate(key, copy));
    }

    /// Runs one phase of removing obsolete actors from a key's version vector. If `confirmed` is
    /// `None`, marks the actors for retirement. Otherwise, `confirmed` is the record digest that
    /// all members have confirmed, and the marked actors are removed.
    pub fn retire_actors(&self, key: Key, confirmed: Option<Digest>) -> Completion<()> {
        self.inner.submit(Job::Retire { key, confirmed }, 0)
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

/// Queues keys for retirement. Their records must be visible to reads, because a collection pass drops
/// a candidate whose stored copy does not need retirement.
pub(super) fn queue_candidates(store: &StoreInner, keys: impl IntoIterator<Item = Key>) {
    for key in keys {
        let mut candidates = store.retirement_candidates.lock();
        if candidates.len() < CANDIDATES_MAX {
            candidates.insert(key);
        }
    }
}

pub(super) fn advance_retirement(
    store: &StoreInner,
    batch: &mut Batch,
    key: &Key,
    confirmed: Option<Digest>,
) -> Result<(), StoreError> {
    let stored_key = Bytes::from(record::build_stored_key(key));
    let Some(mut copy) = batch.current_object(store, &stored_key)? else { return Ok(()) };
    let has_changed = match confirmed {
        None => copy.mark_for_retirement(),
        Some(digest) => copy.complete_retirement(digest.0),
    };
    if has_changed {
        batch.group.retirement_candidates.extend(find_candidate(key, &copy));
        let record = LogRecord::encode(&stored_key, &copy);
        batch.put_record(stored_key, record, false, Change::Unreported);
    }
    Ok(())
}
