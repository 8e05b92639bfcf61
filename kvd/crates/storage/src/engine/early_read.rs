//! Lets the thread that submits a write read the key's record, which takes that work off the writer
//! thread. The writer uses the result only if the key has not been written since.

use super::pending::{PendingWrites, Sequence};
use crate::record;
use bytes::Bytes;
use kvd_core::key::Key;

/// The size of the largest entry that is read early. These entries do not count toward the write
/// queue's memory limit.
pub(super) const EARLY_ENTRY_BYTES_MAX: usize = 1024;

/// A key's entry in stored form, or `None` if the key has no record.
pub(super) type StoredEntry = Option<Bytes>;

/// The stored key of a write, and a result that was derived from the key's entry at submission.
pub(super) struct EarlyRead<T = StoredEntry> {
    stored_key: Bytes,
    result: Option<T>,
    /// The read reflects every write up to this one.
    published: Sequence,
}

impl<T> EarlyRead<T> {
    pub(super) fn new(stored_key: Bytes, result: Option<T>, published: Sequence) -> Self {
        Self { stored_key, result, published }
    }

    /// Leaves the read to the writer.
    pub(super) fn skip(key: &Key) -> Self {
        Self::new(record::build_stored_key(key).into(), None, Sequence::default())
    }

    /// Returns the result, which may be outdated.
    pub(super) fn peek(&self) -> Option<&T> {
        self.result.as_ref()
    }

    /// Returns the stored key, and the result if it is still current.
    pub(super) fn validate(self, pending: &PendingWrites) -> (Bytes, Option<T>) {
        let is_current = |_: &T| pending.is_unchanged_since(&self.stored_key, self.published);
        let result = self.result.filter(is_current);
        (self.stored_key, result)
    }
}
