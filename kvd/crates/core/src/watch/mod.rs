//! The decision logic of watches. A watch delivers state instead of operations: replicas report
//! that a key has changed, and the node that serves the watch reads the key again.
//!
//! | Module | Contents |
//! |---|---|
//! | [`list`] | A replica's list of the changed keys of a group |
//! | [`subscriptions`] | A replica's leased subscriptions and pending notifications |
//! | [`view`] | A summary of the client's state in a group watch |
//! | [`group`] | The progress of a group watch, and its continuity rules |
//! | [`cursor`] | The sealed encoding of a watch's progress |

pub mod cursor;
pub mod group;
pub mod list;
pub mod subscriptions;
#[cfg(test)]
mod tests;
pub mod view;

use crate::key::{Key, extract_group_prefix};
use crate::version::vector::Dot;
use bytes::Bytes;
use siphasher::sip::SipHasher13;
use std::hash::Hasher;

/// A watched key or key group.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct Target {
    /// The key, or the prefix of the group.
    pub key: Key,
    /// Whether `key` is the prefix of a group.
    pub is_group: bool,
}

impl Target {
    /// Returns the group that contains `key`, or `None` if its keyspace has no key groups.
    pub fn group_of(key: &Key) -> Option<Self> {
        let length = extract_group_prefix(key.keyspace(), key.bytes())?.len();
        Some(Self {
            key: Key::new(key.keyspace(), key.bytes().slice(..length)).ok()?,
            is_group: true,
        })
    }
}

/// A hash of the values of a key that a client sees. It is the same on every node. A causal context
/// cannot serve this purpose, because expiry does not change it and tombstone collection discards it.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct StateHash(pub u64);

impl StateHash {
    /// The hash of a key without values.
    pub const ABSENT: Self = Self(0);

    /// Adds one value. The checksum distinguishes the sums of a counter, and the expiry time reveals
    /// a touch. The result does not depend on the order of the values.
    pub fn with_value(self, dot: Dot, checksum: u32, expires_at_ms: u64) -> Self {
        let parts = [dot.actor.0, dot.counter.0, checksum.into(), expires_at_ms];
        Self(self.0.wrapping_add(hash_bytes(parts.map(u64::to_be_bytes).as_flattened())))
    }
}

/// The state of a key at the time of a read, without its values.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct KeyState {
    /// The key.
    pub key: Bytes,
    /// The hash of the live values.
    pub hash: StateHash,
    /// The earliest time at which a live value expires without a write, in Unix milliseconds.
    pub expires_at_ms: Option<u64>,
    /// The latest time at which a value that is still stored expired, in Unix milliseconds.
    pub expired_at_ms: Option<u64>,
}

fn hash_bytes(bytes: &[u8]) -> u64 {
    let mut hasher = SipHasher13::new();
    hasher.write(bytes);
    hasher.finish()
}
