//! Orders the repair of a corrupt record with the writes to its key.
//!
//! A repair fetches the key from other replicas, which takes time. If the record takes a write and
//! becomes unreadable again in the meantime, the fetched copies may lack that write. The store
//! therefore numbers each discovery of an unreadable record, and applies a repair only if it began
//! after the key's latest discovery.

use crate::record;
use bytes::Bytes;
use kvd_core::repair::heal::UnreadableVersions;
use kvd_runtime::clock;
use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hasher};
use std::time::Duration;
use tokio::time::Instant;

/// The maximum number of keys whose discoveries are remembered.
const KEYS_MAX: usize = 4096;

/// The number of unreadable records that had been discovered when a repair began.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Debug)]
pub struct RepairTicket(u64);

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

    /// Returns the ticket for a repair that begins now.
    pub(super) fn issue_ticket(&self) -> RepairTicket {
        self.latest
    }

    /// Returns the versions that a key is known to have lost, and the time since its latest discovery.
    pub(super) fn lost_versions(&self, stored_key: &[u8]) -> (UnreadableVersions, Duration) {
        let discovery = self.by_key.get(stored_key);
        discovery.map(|known| (known.versions.clone(), known.at.elapsed())).unwrap_or_default()
    }

    pub(super) fn is_current(&self, stored_key: &[u8], ticket: RepairTicket) -> bool {
        self.by_key.get(stored_key).map_or(self.evicted, |discovery| discovery.number) <= ticket
    }
}

/// Hashes an entry. A CRC would be unsuitable, because the entry contains its own CRC.
pub(super) fn compute_fingerprint(entry: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    hasher.write(entry);
    hasher.finish()
}
