//! A bounded summary of the client's state in a group watch. It suppresses duplicates,
//! schedules the reads for expiring values, and can prove that a new listing contains nothing new.

use super::{KeyState, StateHash, hash_bytes};
use bytes::Bytes;

/// The maximum number of keys whose last delivered state is remembered. Older states can be
/// delivered again as duplicates.
const RECENT_KEYS_MAX: usize = 256;

/// The maximum memory for the keys that expire next. Keys that expire later are found by listing
/// the group.
const EXPIRY_BYTES_MAX: usize = 16 * 1024;

/// The limits of a compacted view, for a node that has no memory for another full one.
const COMPACT_RECENT_KEYS_MAX: usize = 64;
const COMPACT_EXPIRY_BYTES_MAX: usize = 1024;

/// The approximate memory that an expiring key uses in addition to its bytes.
const EXPIRY_OVERHEAD_BYTES: usize = 40;

/// A summary of the client's copy of a group.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ClientView {
    /// The hashes of the most recently delivered keys and of their states, oldest first.
    pub(super) recent: Vec<(u64, StateHash)>,
    /// Whether `recent` includes every key that the client holds.
    pub(super) is_complete: bool,
    /// The sum of the hashes of all keys and their states. It becomes unknown when a key changes
    /// whose previous state is not in `recent`.
    pub(super) digest: Option<u64>,
    /// The keys that expire before `horizon_ms`, with their expiry times, earliest first.
    pub(super) expiries: Vec<(u64, Bytes)>,
    /// The earliest time at which a key that is not in `expiries` may expire.
    pub(super) horizon_ms: u64,
}

impl ClientView {
    /// Returns the view of a client that holds no keys.
    pub(super) fn empty() -> Self {
        let (recent, expiries) = Default::default();
        Self { recent, is_complete: true, digest: Some(0), expiries, horizon_ms: u64::MAX }
    }

    /// Returns the view of a client whose keys are unknown.
    pub(super) fn unknown() -> Self {
        Self { is_complete: false, digest: None, ..Self::empty() }
    }

    /// Returns whether the client is known to hold `state`.
    pub(super) fn holds(&self, state: &KeyState) -> bool {
        self.find(hash_bytes(&state.key)) == Some(state.hash)
    }

    fn find(&self, key: u64) -> Option<StateHash> {
        let found = self.recent.iter().find(|(it, _)| *it == key).map(|(_, hash)| *hash);
        found.or(self.is_complete.then_some(StateHash::ABSENT))
    }

    /// Records that the client receives `state`. `is_new` means that it cannot hold the key yet.
    pub(super) fn record(&mut self, state: &KeyState, is_new: bool) {
        let key = hash_bytes(&state.key);
        let weigh = |hash: StateHash| match hash {
            StateHash::ABSENT => 0,
            _ => hash_bytes([key, hash.0].map(u64::to_be_bytes).as_flattened()),
        };
        let before = if is_new { Some(StateHash::ABSENT) } else { self.find(key) };
        self.digest = self.digest.zip(before).map(|(digest, before)| {
            digest.wrapping_sub(weigh(before)).wrapping_add(weigh(state.hash))
        });
        self.recent.retain(|(it, _)| *it != key);
        if !(self.is_complete && state.hash == StateHash::ABSENT) {
            self.limit_recent(RECENT_KEYS_MAX - 1);
            self.recent.push((key, state.hash));
        }
    }

    /// Replaces the expiry time of a key with that of `state`.
    pub(super) fn schedule_expiry(&mut self, state: &KeyState) {
        self.expiries.retain(|(_, key)| *key != state.key);
        if let Some(at_ms) = state.expires_at_ms.filter(|at_ms| *at_ms < self.horizon_ms) {
            let index = self.expiries.partition_point(|(other_ms, _)| *other_ms <= at_ms);
            // Copy the key, because it may share the buffer of a large message.
            self.expiries.insert(index, (at_ms, Bytes::copy_from_slice(&state.key)));
            self.limit_expiries(EXPIRY_BYTES_MAX);
        }
    }

    /// Returns whether the view is within the limits that [`Self::compact`] enforces.
    pub(super) fn is_compact(&self) -> bool {
        let sizes = self.expiries.iter().map(|(_, key)| key.len() + EXPIRY_OVERHEAD_BYTES);
        self.recent.len() <= COMPACT_RECENT_KEYS_MAX
            && sizes.sum::<usize>() <= COMPACT_EXPIRY_BYTES_MAX
    }

    /// Forgets the oldest states and the latest expiry times, and releases their memory.
    pub(super) fn compact(&mut self) {
        self.limit_recent(COMPACT_RECENT_KEYS_MAX);
        self.limit_expiries(COMPACT_EXPIRY_BYTES_MAX);
        self.recent.shrink_to_fit();
        self.expiries.shrink_to_fit();
    }

    /// Forgets all but the `count` most recent keys.
    pub(super) fn limit_recent(&mut self, count: usize) {
        let excess = self.recent.len().saturating_sub(count);
        self.recent.drain(..excess);
        self.is_complete &= excess == 0;
    }

    /// Forgets the latest expiry times that exceed `bytes_max`, and moves the horizon before them.
    pub(super) fn limit_expiries(&mut self, bytes_max: usize) {
        let mut bytes = 0;
        let excess = self.expiries.iter().position(|(_, key)| {
            bytes += key.len() + EXPIRY_OVERHEAD_BYTES;
            bytes > bytes_max
        });
        if let Some(index) = excess {
            self.horizon_ms = self.horizon_ms.min(self.expiries[index].0);
            self.expiries.truncate(index);
        }
    }
}
