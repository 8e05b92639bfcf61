//! Merges copies from other replicas into the local records.

use super::batch::{Batch, load_object};
use super::early_read::{EarlyRead, StoredEntry};
use super::pending::Change;
use super::retire;
use super::state::StoreInner;
use crate::error::StoreError;
use crate::record::{self, LogRecord, PointerRecord};
use crate::wal::Namespace;
use bytes::Bytes;
use kvd_core::admission::SMALL_BYTES_MAX;
use kvd_core::key::Key;
use kvd_core::paxos::Register;
use kvd_core::version::object::{Object, Outline};

/// A copy from another replica, with the outcome of its merge if the submitter could compute that.
pub(super) struct Merge {
    pub(super) key: Key,
    pub(super) object: Object,
    early: EarlyRead<Outcome>,
}

/// The effect of a merge on the local record.
enum Outcome {
    /// The copy is already stored, for example by a concurrent repair.
    Unchanged,
    Removed,
    Stored {
        record: LogRecord,
        is_new: bool,
        retirement_candidate: Option<Box<Key>>,
    },
}

impl Merge {
    /// Prepares the merge on the calling thread, unless the copy is large, the local values would have
    /// to be read, or the local record is corrupt.
    pub(super) fn prepare(store: &StoreInner, key: Key, object: Object) -> Self {
        let compute = |stored_key: &Bytes, entry: StoredEntry| {
            let local = match &entry {
                None => None,
                Some(entry) => Some(match record::decode_pointer_record(stored_key, entry) {
                    Some(pointer_record) => build_base(&key, &object, &pointer_record)?,
                    None => record::decode(stored_key, entry.clone()).ok()?,
                }),
            };
            Some(compute_outcome(&key, stored_key, entry.as_ref(), local, &object))
        };
        let early = if object.encoded_len() <= SMALL_BYTES_MAX {
            EarlyRead::derive(store, &key, compute)
        } else {
            EarlyRead::skip(&key)
        };
        Self { key, object, early }
    }

    /// Creates a merge that the writer computes.
    #[cfg(test)]
    pub(super) fn unprepared(key: Key, object: Object) -> Self {
        Self { early: EarlyRead::skip(&key), key, object }
    }

    /// Returns the size of the record that has been encoded in advance.
    pub(super) fn prepared_bytes(&self) -> usize {
        match self.early.peek() {
            Some(Outcome::Stored { record, .. }) => record.bytes().len(),
            _ => 0,
        }
    }

    pub(super) fn apply(self, store: &StoreInner, batch: &mut Batch) -> Result<(), StoreError> {
        let Self { key, object, early } = self;
        let (stored_key, outcome) = early.validate(&batch.pending);
        let outcome = match outcome {
            Some(outcome) => outcome,
            None => {
                let entry = batch.stored_entry(store, Namespace::Records, &stored_key)?;
                let without_values = |pointer: &PointerRecord| build_base(&key, &object, pointer);
                let local = load_object(store, &stored_key, entry.as_ref(), without_values)?;
                compute_outcome(&key, &stored_key, entry.as_ref(), local, &object)
            }
        };

        match outcome {
            Outcome::Unchanged => {}
            Outcome::Removed => batch.remove_record(stored_key, Change::Reported),
            Outcome::Stored { record, is_new, retirement_candidate } => {
                batch.group.retirement_candidates.extend(retirement_candidate.map(|key| *key));
                batch.put_record(stored_key, record, is_new, Change::Reported);
            }
        }
        Ok(())
    }
}

/// Builds the object that `object` is merged into, if that does not require the local values.
fn build_base(key: &Key, object: &Object, pointer_record: &PointerRecord) -> Option<Object> {
    // A register that is merely being marked partial is read in full, because it is rewritten and
    // its outline lacks the request history.
    let needs_record = object.is_partial() && key.keyspace().is_linearizable();
    pointer_record.base_for_merge(object).filter(|_| !needs_record)
}

/// Merges `object` into `local`, which was decoded from `entry`. A partial record remains partial.
fn compute_outcome(
    key: &Key,
    stored_key: &Bytes,
    entry: Option<&Bytes>,
    local: Option<Object>,
    object: &Object,
) -> Outcome {
    let is_new = local.is_none();
    let was_partial = local.as_ref().is_some_and(Object::is_partial);
    let is_partial = was_partial || object.is_partial();
    let mut copy = local.unwrap_or_default().with_partial(is_partial);
    let has_changed = if key.keyspace().is_linearizable() {
        let mut register = Register::from_object(copy);
        let has_changed = register.adopt_if_newer(&Register::from_object(object.clone()));
        copy = register.into_object();
        has_changed
    } else {
        copy.merge(object)
    };

    if !has_changed && is_partial == was_partial {
        return Outcome::Unchanged;
    }
    if copy.clock().is_empty() && !is_partial {
        return Outcome::Removed;
    }

    // A partial record is rewritten, because its value in the log may be the corrupt one.
    let amendment = LogRecord::amend(stored_key, entry.filter(|_| !was_partial), &copy);
    Outcome::Stored {
        record: amendment.unwrap_or_else(|| LogRecord::encode(stored_key, &copy)),
        is_new,
        retirement_candidate: retire::find_candidate(key, &copy).map(Box::new),
    }
}

/// Merges object metadata received from another replica into a record whose values are stored in
/// the value log. Returns `false` and changes nothing if the merge also needs the other replica's
/// values.
pub(super) fn merge_outline(
    store: &StoreInner,
    batch: &mut Batch,
    key: &Key,
    outline: &Outline,
) -> Result<bool, StoreError> {
    let stored_key = Bytes::from(record::build_stored_key(key));
    let entry = batch.stored_entry(store, Namespace::Records, &stored_key)?;
    let Some(local) = entry.and_then(|entry| record::decode_pointer_record(&stored_key, &entry))
    else {
        return Ok(false);
    };
    let Some(merged) = local.merged_with(outline) else { return Ok(false) };
    if merged != local {
        let record = LogRecord::from_bytes(&stored_key, merged.encode_amended(&stored_key));
        batch.put_record(stored_key, record, false, Change::Reported);
    }
    Ok(true)
}
