//! The storage backend through which redb accesses a shard file.

use crate::disk::{DiskFile, describe_read_error};
use crate::reserve::Reserve;
use std::io;
use std::sync::{Arc, OnceLock};

/// An adapter from [`DiskFile`] to redb's storage backend interface.
///
/// The adapter saves the first I/O error, because redb returns that error only once. Later calls
/// report only that a previous operation failed.
#[derive(Debug)]
pub(super) struct RedbBackend {
    /// The underlying database file.
    pub(super) file: Box<dyn DiskFile>,
    /// The name of the file, for use in messages.
    pub(super) name: String,
    /// The message of the first I/O error on this file. It is shared so that the storage engine can
    /// report the root cause when it stops.
    pub(super) first_error: Arc<OnceLock<String>>,
    /// The reserve to release if the disk is full. This is `None` for a compaction, which can
    /// abort instead.
    pub(super) reserve: Option<Arc<Reserve>>,
}

impl RedbBackend {
    fn record_error<T>(&self, outcome: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &outcome {
            self.first_error.get_or_init(|| error.to_string());
        }
        outcome
    }
}

impl redb::StorageBackend for RedbBackend {
    fn len(&self) -> io::Result<u64> {
        self.record_error(self.file.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let outcome = self.file.read_at(offset, out);
        if let Err(error) = &outcome {
            self.first_error.get_or_init(|| describe_read_error(&self.name, offset, error));
        }
        outcome
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.record_error(self.file.set_len(len))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.record_error(self.file.sync())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let write = || self.file.write_at(offset, data);
        self.record_error(
            self.reserve.as_ref().map_or_else(write, |reserve| reserve.retry_if_full(write)),
        )
    }
}
