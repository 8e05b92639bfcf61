//! Reads that check the size of a record before they load it from the value log.

use super::store::Store;
use crate::error::StoreError;
use crate::record::{self, BadRecord, VerifiedRecord};
use crate::wal::Namespace;
use bytes::Bytes;
use kvd_core::key::Key;
use kvd_core::version::object::Object;
use kvd_runtime::panics::enter_fail_stop;

/// The result of a read with a size limit.
#[derive(Debug)]
pub enum Bounded<T> {
    /// The record, or `None` if the key is absent.
    Within(Option<T>),
    /// The size of a record that exceeds the limit, in bytes.
    Oversized(usize),
}

impl<T> Bounded<T> {
    /// Converts the record, if it was read.
    pub fn map<U>(self, convert: impl FnOnce(T) -> U) -> Bounded<U> {
        match self {
            Self::Within(record) => Bounded::Within(record.map(convert)),
            Self::Oversized(bytes) => Bounded::Oversized(bytes),
        }
    }
}

impl Store {
    /// Like [`Self::read`], but does not load a record that exceeds `bytes_max`.
    pub fn read_within(&self, key: &Key, bytes_max: usize) -> Result<Bounded<Object>, StoreError> {
        self.read_bounded(key, bytes_max, record::decode)
    }

    /// Like [`Self::read_encoded`], but does not load a record that exceeds `bytes_max`.
    pub fn read_encoded_within(
        &self,
        key: &Key,
        bytes_max: usize,
    ) -> Result<Bounded<VerifiedRecord>, StoreError> {
        self.read_bounded(key, bytes_max, record::verify)
    }

    /// Returns the size of a key's record in bytes, or 0 if it is absent or cannot be read.
    pub fn record_size(&self, key: &Key) -> usize {
        let _fail_stop = enter_fail_stop();
        match self.read_encoded_within(key, 0) {
            Ok(Bounded::Oversized(bytes)) => bytes,
            _ => 0,
        }
    }

    fn read_bounded<T>(
        &self,
        key: &Key,
        bytes_max: usize,
        open: impl FnOnce(&[u8], Bytes) -> Result<T, BadRecord>,
    ) -> Result<Bounded<T>, StoreError> {
        let inner = &self.inner;
        inner.check_running()?;
        let _fail_stop = kvd_runtime::panics::enter_fail_stop();
        let stored_key = record::build_stored_key(key);
        let reading = inner.segments.read_guard();
        let stored = inner.stored_entry(Namespace::Records, &stored_key);
        let Some(stored) = stored.map_err(|error| inner.stop(&error))? else {
            return Ok(Bounded::Within(None));
        };
        let bytes = record::full_record_length(&stored_key, &stored);
        if bytes > bytes_max {
            return Ok(Bounded::Oversized(bytes));
        }
        let full = inner.resolve_entry(&stored_key, stored);
        drop(reading);
        let full = full.map_err(|error| inner.stop(&error))?;
        Ok(Bounded::Within(Some(inner.verify_record(&stored_key, full, open)?)))
    }
}
