//! Finds and reads the records that need repair.

use super::store::Store;
use super::unreadable::{RepairTicket, compute_fingerprint};
use crate::error::StoreError;
use crate::record;
use crate::scan_chunk::{EXAMINED_RECORDS_MAX, ScanFilter};
use crate::wal::Namespace;
use bytes::Bytes;
use kvd_core::key::Key;
use kvd_core::repair::heal::UnreadableVersions;
use kvd_core::version::object::Object;
use kvd_runtime::panics::enter_fail_stop;
use proto_base::token::Token;
use std::time::Duration;

/// The state of a record at the start of its repair.
#[derive(Debug)]
pub struct RepairStart {
    /// The local copy, which is partial if it needs the repair, and empty if there is none.
    pub copy: Object,
    /// The versions that the record is known to have lost.
    pub unreadable: UnreadableVersions,
    /// The time since the latest of those versions was found to be unreadable.
    pub unreadable_for: Duration,
    /// See [`Store::fingerprint`].
    pub fingerprint: Option<u64>,
    /// The ticket to pass to [`Store::repair_copy`].
    pub ticket: RepairTicket,
}

impl Store {
    /// Reads a record in order to repair it. The other replicas must be read after this call.
    pub fn begin_repair(&self, key: &Key) -> Result<RepairStart, StoreError> {
        let _fail_stop = enter_fail_stop();
        let store = &self.inner;
        store.check_running()?;
        let stored_key = Bytes::from(record::build_stored_key(key));
        let _reading = store.segments.read_guard();
        let entry = store.stored_entry(Namespace::Records, &stored_key);
        let entry = entry.map_err(|error| store.stop(&error))?;
        let fingerprint = entry.as_deref().map(compute_fingerprint);
        let mut copy = Object::default();
        if let Some(entry) = entry {
            let found = store.resolve_entry(&stored_key, entry.clone());
            let found = found.map_err(|error| store.stop(&error))?;
            copy = record::decode(&stored_key, found).unwrap_or_else(|_| {
                store.corruption.unreadable.lock().record(&stored_key, &entry);
                Object::corrupt()
            });
        }

        let records = store.corruption.unreadable.lock();
        let (unreadable, unreadable_for) = records.lost_versions(&stored_key);
        let ticket = records.issue_ticket();
        Ok(RepairStart { copy, unreadable, unreadable_for, fingerprint, ticket })
    }

    /// Returns a hash that changes whenever the key is written, or `None` if it has no record. The value
    /// is not read.
    pub fn fingerprint(&self, key: &Key) -> Result<Option<u64>, StoreError> {
        self.inner.check_running()?;
        let entry = self.inner.stored_entry(Namespace::Records, &record::build_stored_key(key));
        Ok(entry.map_err(|error| self.inner.stop(&error))?.as_deref().map(compute_fingerprint))
    }

    /// Examines one page of records from the stored key `from`, without reading the value log. Returns
    /// the keys of which no version is left, and the start of the next page.
    pub fn find_unreadable_keys(
        &self,
        from: &[u8],
    ) -> Result<(Vec<Key>, Option<Vec<u8>>), StoreError> {
        let _fail_stop = enter_fail_stop();
        let store = &self.inner;
        store.check_running()?;
        let page = store.scan_stored(from, Token(u128::MAX), ScanFilter::All, EXAMINED_RECORDS_MAX);
        let page = page.map_err(|error| store.stop(&error))?;
        let next = page.next_start();

        let mut keys = Vec::new();
        for (stored_key, entry) in page.records {
            if entry.is_empty() || record::parse_value_pointer(&stored_key, &entry).is_some() {
                continue;
            }
            let copy = record::decode(&stored_key, entry).unwrap_or_else(|_| Object::corrupt());
            if copy.is_lost()
                && let Some((_, keyspace, key)) = record::parse_key(&stored_key)
            {
                keys.extend(Key::new(keyspace, Bytes::copy_from_slice(key)).ok());
            }
        }
        Ok((keys, next))
    }

    /// Returns whether the record has lost another write since its repair began.
    pub fn is_repair_outdated(&self, key: &Key, ticket: RepairTicket) -> bool {
        !self.inner.corruption.unreadable.lock().is_current(&record::build_stored_key(key), ticket)
    }
}
