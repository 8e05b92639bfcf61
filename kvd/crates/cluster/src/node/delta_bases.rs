//! A cache of the encoded layout histories that were most recently exchanged with each peer. The
//! next exchange with that peer is sent as a delta against the cached encoding.

use crate::observed::vary_limit;
use bytes::Bytes;
use kvd_core::id::Uid;
use kvd_core::placement::history::History;
use kvd_runtime::clock;
use kvd_runtime::sync::Mutex;
use sha2::{Digest, Sha256};
use std::collections::VecDeque;
use std::sync::Arc;
use tokio::time::Instant;

/// Maximum number of cached encodings. A node needs two for each of its overlay neighbors. After an
/// eviction, the next exchange with that peer is compressed without a base.
const ENTRIES_MAX: usize = 32;

/// Maximum total size of the cached encodings, in bytes.
const CACHE_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The side of an exchange that this node was on.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ExchangeRole {
    /// This node sent the call.
    Caller,
    /// This node sent the response.
    Responder,
}

/// An encoded layout history that a delta can refer to. The default value is the empty base, which
/// every node has.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DeltaBase {
    /// The hash that identifies the encoding in messages, or 0 for the empty base.
    pub hash: u64,
    /// The encoded history.
    pub bytes: Bytes,
}

/// The most recently used delta bases, keyed by peer and role.
#[derive(Default)]
pub struct DeltaBases(Mutex<VecDeque<((Uid, ExchangeRole), DeltaBase)>>);

impl DeltaBases {
    /// Returns the base from the last exchange with `peer`, or the empty base if none is cached.
    pub fn get(&self, peer: Uid, role: ExchangeRole) -> DeltaBase {
        let entries = self.0.lock();
        let found = entries.iter().find(|(key, _)| *key == (peer, role));
        found.map(|(_, base)| base.clone()).unwrap_or_default()
    }

    /// Caches the response of an exchange with `peer` as the base for the next exchange.
    pub fn insert(&self, peer: Uid, role: ExchangeRole, bytes: Bytes) {
        let digest: [u8; 32] = Sha256::digest(&bytes).into();
        let prefix = digest.first_chunk().expect("a SHA-256 digest has at least 8 bytes");
        let base = DeltaBase { hash: u64::from_be_bytes(*prefix).max(1), bytes };
        let mut entries = self.0.lock();
        entries.retain(|(key, _)| *key != (peer, role));
        entries.push_front(((peer, role), base));
        let mut bytes = 0;
        let fits = |(_, base): &&(_, DeltaBase)| {
            bytes += base.bytes.len();
            bytes <= CACHE_BYTES_MAX
        };
        let kept = entries.iter().take(ENTRIES_MAX).take_while(fits).count();
        entries.truncate(kept);
    }
}

/// The history in the response of an earlier exchange, which a progress delta can refer to.
#[derive(Clone)]
pub struct ProgressBase {
    peer: Uid,
    /// The side of the exchange that this node was on.
    pub role: ExchangeRole,
    /// The time of the exchange.
    pub exchanged_at: Instant,
    /// The digest that identifies the history in messages.
    pub digest: u64,
    /// The history, which both nodes have.
    pub history: Arc<History>,
}

/// The most recently used bases of progress deltas, one per peer and role. A progress delta costs
/// much less CPU time than a compressed history, because neither side encodes the whole history.
#[derive(Default)]
pub struct ProgressBases(Mutex<VecDeque<ProgressBase>>);

impl ProgressBases {
    /// Returns the cached bases for `peer`, newest first.
    pub fn list(&self, peer: Uid) -> Vec<ProgressBase> {
        let entries = self.0.lock();
        entries.iter().filter(|base| base.peer == peer).cloned().collect()
    }

    /// Caches the base for the next exchange with `peer`, and evicts the bases with other layouts.
    pub fn insert(&self, peer: Uid, role: ExchangeRole, digest: u64, history: Arc<History>) {
        let mut entries = self.0.lock();
        entries.retain(|it| {
            (it.peer, it.role) != (peer, role) && it.history.has_same_layouts(&history)
        });
        entries.push_front(ProgressBase {
            peer,
            role,
            exchanged_at: clock::now(),
            digest,
            history,
        });
        entries.truncate(vary_limit("delta bases", ENTRIES_MAX, 1));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cache_keeps_one_base_per_peer_and_role_and_evicts_the_oldest() {
        let (bases, role) = (DeltaBases::default(), ExchangeRole::Caller);
        bases.insert(Uid(0), role, "old".into());
        let old = bases.get(Uid(0), role);
        bases.insert(Uid(0), role, "new".into());
        assert_eq!(bases.get(Uid(0), role).bytes, "new");
        assert_ne!(bases.get(Uid(0), role).hash, old.hash);
        assert_eq!(bases.get(Uid(0), ExchangeRole::Responder), DeltaBase::default());
        (1..=ENTRIES_MAX as u128).for_each(|peer| bases.insert(Uid(peer), role, "other".into()));
        assert_eq!(bases.get(Uid(0), role), DeltaBase::default());
        assert_eq!(bases.get(Uid(1), role).bytes, "other");
    }
}
