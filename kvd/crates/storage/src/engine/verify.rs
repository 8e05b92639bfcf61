//! The checks that a scrub performs on the store. Damage that they cannot attribute to one key stops
//! the store, so that the next start rebuilds the shard.

use super::store::Store;
use crate::damage::DamageLog;
use crate::error::StoreError;
use crate::record;
use crate::scan_chunk::{EXAMINED_RECORDS_MAX, ScanDetail, ScanFilter};
use crate::shards::{DatabaseError, FilePosition, Shards, VerifiedSpan};
use crate::wal::segment_file_name;
use bytes::Bytes;
use kvd_core::id::KeyspaceId;
use kvd_core::repair::merkle::Span;
use kvd_runtime::panics::enter_fail_stop;
use proto_base::token::Token;
use std::collections::BTreeSet;
use std::io::ErrorKind;
use std::sync::Arc;

/// The result of verifying the checksums of one page of records.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct VerifiedPage {
    /// The number of records verified.
    pub records: u64,
    /// The total size of the verified records, in bytes.
    pub bytes: u64,
    /// The stored keys of the records that are corrupt or partial.
    pub corrupt_keys: Vec<Bytes>,
    /// The stored key at which the next page starts, or `None` if this is the last page.
    pub next: Option<Vec<u8>>,
}

impl Store {
    /// Returns the damage that has been found in the store.
    pub fn damage(&self) -> &Arc<DamageLog> {
        self.inner.shards.damage()
    }

    /// Verifies the checksums of one page of records, from the stored key `from` up to and
    /// including the token `through`.
    pub fn verify_checksums(
        &self,
        from: &[u8],
        through: Token,
    ) -> Result<VerifiedPage, StoreError> {
        let _fail_stop = enter_fail_stop();
        self.inner.check_running()?;
        let find = || self.inner.scan_stored(from, through, ScanFilter::All, EXAMINED_RECORDS_MAX);
        let found = self.inner.resolve_scan(find, ScanDetail::Full);
        let found = found.map_err(|error| self.inner.stop(&error))?;
        let mut verified = VerifiedPage { next: found.next_start(), ..VerifiedPage::default() };
        for (stored_key, bytes) in found.records {
            if bytes.is_empty() {
                continue; // the key was removed
            }
            verified.records += 1;
            verified.bytes += bytes.len() as u64;
            match record::verify(&stored_key, bytes) {
                Ok(opened) if !opened.is_partial => {}
                Ok(_) => verified.corrupt_keys.push(stored_key.clone()),
                Err(why) => {
                    self.inner.report_corrupt_record(&stored_key, &why);
                    verified.corrupt_keys.push(stored_key.clone());
                }
            }
        }
        self.inner.check_running().map(|()| verified)
    }

    /// Verifies the database files that hold the records at the start of `span`, and compares the
    /// Merkle leaves and the indexes with those records.
    pub fn verify_span(&self, span: Span) -> Result<VerifiedSpan, StoreError> {
        self.verify(|shards| shards.verify_span(span))
    }

    /// Compares the given Merkle leaves of a keyspace with their records. Returns the number of leaves
    /// that were corrected.
    pub fn verify_leaves(
        &self,
        keyspace: KeyspaceId,
        leaf_indexes: &[u32],
    ) -> Result<u64, StoreError> {
        self.verify(|shards| shards.verify_leaves(keyspace.0, leaf_indexes))
    }

    /// Verifies the next part of the database that [`Self::verify_span`] does not cover. Returns the
    /// number of bytes verified and the next position, if any.
    pub fn verify_files(
        &self,
        from: FilePosition,
    ) -> Result<(u64, Option<FilePosition>), StoreError> {
        self.verify(|shards| shards.verify_files(from))
    }

    /// Returns a file that the store uses although it has been deleted. Its data is readable only until
    /// the node stops.
    pub fn find_deleted_file(&self) -> Result<Option<String>, StoreError> {
        self.verify(|shards| {
            let list_used = || -> Result<BTreeSet<String>, DatabaseError> {
                let segments = self.inner.segments.written_bytes(u64::MAX).0.into_keys();
                Ok(shards
                    .file_names()?
                    .into_iter()
                    .chain(segments.map(segment_file_name))
                    .collect())
            };
            // Files come and go, so a file must be in use both before and after the directory is read.
            let before = list_used()?;
            // The listing only saves a lookup per file. It fails if no file descriptor is free, which must
            // not stop the node.
            let existing = BTreeSet::from_iter(self.inner.disk.list().unwrap_or_default());
            let after = list_used()?;
            let is_deleted = |name: &&String| {
                !existing.contains(*name)
                    && self
                        .inner
                        .disk
                        .len(name)
                        .is_err_and(|error| error.kind() == ErrorKind::NotFound)
            };
            let deleted = before.intersection(&after).find(is_deleted).cloned();
            self.damage().set_uses_deleted_file(deleted.is_some());
            Ok(deleted)
        })
    }

    fn verify<T>(
        &self,
        check: impl FnOnce(&Shards) -> Result<T, DatabaseError>,
    ) -> Result<T, StoreError> {
        let _fail_stop = enter_fail_stop();
        self.inner.check_running()?;
        check(&self.inner.shards).map_err(|error| self.inner.stop(&error))
    }
}
