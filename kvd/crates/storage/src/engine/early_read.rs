//! Lets the thread that submits a write read the key's record, which takes that work off the writer
//! thread. The writer uses the result only if the key has not been written since.

use super::pending::{PendingWrites, Sequence};
use super::state::StoreInner;
use crate::record;
use crate::wal::Namespace;
use bytes::Bytes;
use kvd_core::key::Key;
use std::sync::atomic::Ordering;

/// The size of the largest entry that is read early. These entries do not count toward the write
/// queue's memory limit.
const ENTRY_BYTES_MAX: usize = 1024;

/// A key's entry in stored form, or `None` if the key has no record.
pub(super) type StoredEntry = Option<Bytes>;

/// The stored key of a write, and a result that was derived from the key's entry at submission.
pub(super) struct EarlyRead<T = StoredEntry> {
    stored_key: Bytes,
    result: Option<T>,
    /// The read reflects every write up to this one.
    published: Sequence,
}

impl EarlyRead {
    /// Reads the entry of `key`.
    pub(super) fn new(store: &StoreInner, key: &Key) -> Self {
        Self::derive(store, key, |_, entry| Some(entry))
    }
}

impl<T> EarlyRead<T> {
    /// Reads the entry of `key`, and passes it to `derive` together with the stored key.
    ///
    /// Nothing is read while the disk is slow, because the writer overlaps the reads of many jobs.
    pub(super) fn derive(
        store: &StoreInner,
        key: &Key,
        derive: impl FnOnce(&Bytes, StoredEntry) -> Option<T>,
    ) -> Self {
        let mut read = Self::skip(key);
        if store.activity.may_read_slowly() {
            return read;
        }

        read.published = Sequence(store.progress.published_writes.load(Ordering::Acquire));
        match store.stored_entry(Namespace::Records, &read.stored_key) {
            Ok(Some(entry)) if entry.len() > ENTRY_BYTES_MAX => {}
            Ok(entry) => read.result = derive(&read.stored_key, entry),
            Err(error) => drop(store.stop(&error)), // the job will be rejected
        }
        read
    }

    /// Leaves the read to the writer.
    pub(super) fn skip(key: &Key) -> Self {
        let stored_key = record::build_stored_key(key).into();
        Self { stored_key, result: None, published: Sequence::default() }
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
