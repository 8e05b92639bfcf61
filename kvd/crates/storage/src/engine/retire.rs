//! Storage support for actor retirement, which removes obsolete actors from a key's version vector.

use super::batch::Batch;
use super::job::{Completion, Job};
use super::pending::Change;
use super::retirement_candidates::find_candidate;
use super::state::StoreInner;
use super::store::Store;
use crate::error::StoreError;
use crate::record::{self, LogRecord};
use bytes::Bytes;
use kvd_core::key::Key;
use kvd_core::repair::merkle::Digest;
use kvd_core::version::object::Object;

impl Store {
    /// Removes and returns the keys that have become candidates for actor retirement since the last
    /// call.
    pub fn take_retirement_candidates(&self) -> Vec<Key> {
        self.inner.retirement_candidates.take()
    }

    /// Queues `key` for actor retirement if the version vector of `copy` contains obsolete actors.
    pub fn add_retirement_candidate(&self, key: &Key, copy: &Object) {
        self.inner.retirement_candidates.add(find_candidate(key, copy));
    }

    /// Runs one phase of removing obsolete actors from a key's version vector. If `confirmed` is
    /// `None`, marks the actors for retirement. Otherwise, `confirmed` is the record digest that
    /// all members have confirmed, and the marked actors are removed.
    pub fn retire_actors(&self, key: Key, confirmed: Option<Digest>) -> Completion<()> {
        self.inner.submit(Job::Retire { key, confirmed }, 0)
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
