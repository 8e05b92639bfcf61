//! Orders the repair of a corrupt record with the writes to its key.
//!
//! A repair fetches the key from other replicas, which takes time. If the record takes a write and
//! becomes unreadable again in the meantime, the fetched copies may lack that write. The store
//! therefore numbers each discovery of an unreadable record, and applies a repair only if it began
//! after the key's latest discovery.

use super::store::Store;
use crate::error::StoreError;
use crate::record;
use crate::scan_chunk::{EXAMINED_RECORDS_MAX, ScanFilter};
use crate::wal::Namespace;
use bytes::Bytes;
use kvd_core::key::Key;
use kvd_core::repair::heal::UnreadableVersions;
use kvd_core::version::object::Object;
use kvd_runtime::clock;
use kvd_runtime::panics::enter_fail_stop;
use proto_base::token::Token;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use std::time::Duration;
use tokio::time::Instant;

/// The maximum number of keys whose discoveries are remembered.
const KEYS_MAX: usize = 4096;

/// The number of unreadable records that had been discovered when a repair began.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct RepairTicket(u64);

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

struct Discovery {
    number: RepairTicket,
    at: Instant,
    /// Identifies the unreadable entry, so that reading it again is not a new discovery.
    fingerprint: u64,
    versions: UnreadableVersions,
}

/// The latest discovery of each record that has not been repaired yet.
#[derive(Default)]
pub(super) struct UnreadableRecords {
    by_key: BTreeMap<Bytes, Discovery>,
    latest: RepairTicket,
    /// The latest discovery that was evicted, which may have concerned any key.
    evicted: RepairTicket,
}

impl UnreadableRecords {
    /// Records that `entry`, or the value that it points to, is unreadable.
    pub(super) fn record(&mut self, stored_key: &Bytes, entry: &Bytes) {
        let fingerprint = compute_fingerprint(entry);
        if self.by_key.get(stored_key).is_some_and(|known| known.fingerprint == fingerprint) {
            return;
        }
        let mut versions =
            self.by_key.remove(stored_key).map(|known| known.versions).unwrap_or_default();
        if let Some(pointer_record) = record::decode_pointer_record(stored_key, entry) {
            versions.add(pointer_record.outline());
        }

        if self.by_key.len() >= KEYS_MAX {
            self.evicted = RepairTicket(self.latest.0 - KEYS_MAX as u64 / 2);
            self.by_key.retain(|_, discovery| discovery.number > self.evicted);
        }
        self.latest.0 += 1;
        let discovery = Discovery { number: self.latest, at: clock::now(), fingerprint, versions };
        self.by_key.insert(stored_key.clone(), discovery);
    }

    /// Returns whether a repair began after every discovery for its key, and if so forgets them.
    pub(super) fn try_resolve(&mut self, stored_key: &Bytes, ticket: RepairTicket) -> bool {
        let is_current = self.is_current(stored_key, ticket);
        if is_current {
            self.by_key.remove(stored_key);
        }
        is_current
    }

    fn is_current(&self, stored_key: &[u8], ticket: RepairTicket) -> bool {
        self.by_key.get(stored_key).map_or(self.evicted, |discovery| discovery.number) <= ticket
    }
}

/// Hashes an entry. A CRC would be unsuitable, because the entry contains its own CRC.
fn compute_fingerprint(entry: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(entry);
    hasher.finish()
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
                store.unreadable.lock().record(&stored_key, &entry);
                Object::corrupt()
            });
        }

        let unreadable = store.unreadable.lock();
        let discovery = unreadable.by_key.get(&stored_key);
        Ok(RepairStart {
            copy,
            unreadable: discovery.map(|known| known.versions.clone()).unwrap_or_default(),
            unreadable_for: discovery.map(|known| known.at.elapsed()).unwrap_or_default(),
            fingerprint,
            ticket: unreadable.latest,
        })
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
        !self.inner.unreadable.lock().is_current(&record::build_stored_key(key), ticket)
    }
}
