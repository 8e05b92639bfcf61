//! The storage backend through which redb accesses a shard file. It verifies every page that redb
//! reads, so redb never acts on damaged keys, pointers or allocator state.

use super::page_checksums::PageChecksums;
use crate::damage::{DamageReporter, FilePlace};
use crate::disk::{DiskFile, describe_read_error, is_bad_block_error};
use crate::page::{self, PAGE_BYTES};
use crate::reserve::Reserve;
use redb::{BackendError, StorageBackend};
use std::borrow::Cow;
use std::io;
use std::sync::{Arc, OnceLock};

/// An adapter from [`DiskFile`] to redb's storage backend interface.
///
/// The adapter saves the first I/O error, because redb returns that error only once. Later calls
/// report only that a previous operation failed.
#[derive(Debug)]
pub(super) struct RedbBackend {
    /// The underlying database file.
    pub(super) file: Arc<dyn DiskFile>,
    /// The name of the file, for use in messages.
    pub(super) name: String,
    /// The message of the first I/O error on this file. It is shared so that the storage engine can
    /// report the root cause when it stops.
    pub(super) first_error: Arc<OnceLock<String>>,
    /// The reserve to release if the disk is full. This is `None` for a compaction, which can
    /// abort instead.
    pub(super) reserve: Option<Arc<Reserve>>,
    /// The checksums of the pages, or `None` if redb itself verifies the whole file.
    pub(super) checksums: Option<PageChecksums>,
    pub(super) damage: DamageReporter,
}

impl RedbBackend {
    fn record_error<T>(&self, outcome: io::Result<T>) -> Result<T, BackendError> {
        if let Err(error) = &outcome {
            self.first_error.get_or_init(|| error.to_string());
        }
        outcome.map_err(BackendError::Io)
    }

    fn read_verified(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let place = FilePlace { file: &*self.file, name: &self.name, offset };
        read_or_report(place, out, &self.damage)?;
        // The header precedes the first page, and has its own checksums.
        let Some(checksums) = self.checksums.as_ref().filter(|_| offset >= PAGE_BYTES) else {
            return Ok(());
        };
        let expected = checksums.expected(offset).filter(|expected| {
            expected.matches(out)
                || self.damage.correct_bit(place, out, |bytes| expected.matches(bytes))
        });
        let expected = expected.ok_or_else(|| self.damage.report(describe_corruption(place)))?;
        checksums.record_read(offset, out, expected);
        Ok(())
    }
}

/// Reads from a file of a shard. A bad block or a truncation is reported as damage.
pub(super) fn read_or_report(
    place: FilePlace<'_>,
    out: &mut [u8],
    damage: &DamageReporter,
) -> io::Result<()> {
    let Err(error) = place.file.read_at(place.offset, out) else { return Ok(()) };
    let reason = describe_read_error(place.name, place.offset, &error);
    Err(if is_damage_error(&error) {
        damage.report(reason)
    } else {
        io::Error::new(error.kind(), reason)
    })
}

/// Returns whether a read failed because the data is gone.
pub(super) fn is_damage_error(error: &io::Error) -> bool {
    is_bad_block_error(error) || error.kind() == io::ErrorKind::UnexpectedEof
}

/// Describes a checksum mismatch.
pub(super) fn describe_corruption(place: FilePlace<'_>) -> String {
    format!("{} is corrupt at offset {}", place.name, place.offset)
}

impl StorageBackend for RedbBackend {
    fn len(&self) -> Result<u64, BackendError> {
        self.record_error(self.file.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        self.record_error(self.read_verified(offset, out))
    }

    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.record_error(self.file.set_len(len))
    }

    fn sync_data(&self) -> Result<(), BackendError> {
        self.record_error(self.file.sync())
    }

    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        if let Some(checksums) = &self.checksums {
            checksums.record_write(offset, data);
        }
        let mut data = Cow::Borrowed(data);
        if offset == 0 {
            page::copy_flags(data.to_mut());
        }
        let write = || self.file.write_at(offset, &data);
        self.record_error(
            self.reserve.as_ref().map_or_else(write, |reserve| reserve.retry_if_full(write)),
        )
    }
}
