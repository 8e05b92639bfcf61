//! Computes the result of merging a copy from another replica into a local record. Either the submitting
//! thread or the writer can do this.

use super::early_read::EarlyRead;
use super::retirement_candidates::find_candidate;
use crate::record::{self, LogRecord, PointerRecord};
use bytes::Bytes;
use kvd_core::key::Key;
use kvd_core::paxos::Register;
use kvd_core::version::object::Object;

/// A copy from another replica, with the outcome of its merge if the submitter could compute that.
pub(super) struct Merge {
    pub(super) key: Key,
    pub(super) object: Object,
    pub(super) early: EarlyRead<Outcome>,
}

/// The effect of a merge on the local record.
pub(super) enum Outcome {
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
    /// Returns the size of the record that has been encoded in advance.
    pub(super) fn prepared_bytes(&self) -> usize {
        match self.early.peek() {
            Some(Outcome::Stored { record, .. }) => record.bytes().len(),
            _ => 0,
        }
    }
}

/// Computes the outcome from the key's entry alone. Returns `None` if the local values would have to be
/// read, or if the local record is corrupt.
pub(super) fn try_compute_outcome(
    key: &Key,
    stored_key: &Bytes,
    entry: Option<&Bytes>,
    object: &Object,
) -> Option<Outcome> {
    let local = match entry {
        None => None,
        Some(entry) => Some(match record::decode_pointer_record(stored_key, entry) {
            Some(pointer_record) => build_base(key, object, &pointer_record)?,
            None => record::decode(stored_key, entry.clone()).ok()?,
        }),
    };
    Some(compute_outcome(key, stored_key, entry, local, object))
}

/// Builds the object that `object` is merged into, if that does not require the local values.
pub(super) fn build_base(
    key: &Key,
    object: &Object,
    pointer_record: &PointerRecord,
) -> Option<Object> {
    // A register that is merely being marked partial is read in full, because it is rewritten and
    // its outline lacks the request history.
    let needs_record = object.is_partial() && key.keyspace().is_linearizable();
    pointer_record.base_for_merge(object).filter(|_| !needs_record)
}

/// Merges `object` into `local`, which was decoded from `entry`. A partial record remains partial.
pub(super) fn compute_outcome(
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
        retirement_candidate: find_candidate(key, &copy).map(Box::new),
    }
}
