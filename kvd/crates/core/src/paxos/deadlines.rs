//! The lease deadlines that a replica keeps in memory. Times are milliseconds on the replica's
//! monotonic clock.

use super::{Ballot, Register};
use crate::key::Key;
use crate::version::vector::Dot;
use std::collections::{BTreeMap, BTreeSet};

/// The approximate memory use of an entry, excluding the bytes of its key.
const ENTRY_BYTES: usize = 360;

/// The time at which a lease expires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Deadline {
    /// The version that started the lease.
    pub origin: Dot,
    /// The time at which the TTL has certainly elapsed.
    pub at_ms: u64,
}

/// A replica's knowledge of one key's lease.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LeaseState {
    /// The ballot of the newest register state that the replica has seen.
    pub ballot: Ballot,
    /// The deadline, or `None` if that state has no lease.
    pub deadline: Option<Deadline>,
}

impl LeaseState {
    /// Returns the lease state of a register that was received at `seen_ms`.
    pub fn new(register: &Register, seen_ms: u64) -> Self {
        let deadline =
            register.lease().map(|it| Deadline { origin: it.origin, at_ms: seen_ms + it.ttl_ms });
        Self { ballot: register.accepted_ballot(), deadline }
    }

    /// Returns the newer state. If both states have the same lease, it keeps the earlier deadline.
    pub fn merge(self, other: Self) -> Self {
        let (mut newer, older) =
            if other.ballot >= self.ballot { (other, self) } else { (self, other) };
        if let (Some(deadline), Some(earlier)) = (&mut newer.deadline, older.deadline)
            && deadline.origin == earlier.origin
        {
            deadline.at_ms = deadline.at_ms.min(earlier.at_ms);
        }
        newer
    }

    fn sort_key(self) -> u64 {
        self.deadline.map_or(u64::MAX, |it| it.at_ms)
    }
}

/// Returns the approximate memory use of the entry for `key`, in bytes.
pub fn entry_bytes(key: &Key) -> usize {
    ENTRY_BYTES + key.bytes().len()
}

/// Lease states, indexed by key and by deadline.
#[derive(Debug, Default)]
pub struct DeadlineTable {
    by_key: BTreeMap<Key, LeaseState>,
    by_deadline: BTreeSet<(u64, Key)>,
    bytes: usize,
}

impl DeadlineTable {
    /// Merges `state` into the key's entry. An entry without a lease is kept only if `keeps_ended` is
    /// set, so that it can later cancel a deadline that was spilled to disk.
    pub fn merge(&mut self, key: &Key, state: LeaseState, keeps_ended: bool) {
        let state = self.remove(key).map_or(state, |known| known.merge(state));
        if state.deadline.is_some() || keeps_ended {
            let key = key.to_detached();
            self.bytes += entry_bytes(&key);
            self.by_deadline.insert((state.sort_key(), key.clone()));
            self.by_key.insert(key, state);
        }
    }

    /// Returns the key's deadline.
    pub fn get(&self, key: &Key) -> Option<Deadline> {
        self.by_key.get(key)?.deadline
    }

    /// Removes and returns the key's entry.
    pub fn remove(&mut self, key: &Key) -> Option<LeaseState> {
        let (key, state) = self.by_key.remove_entry(key)?;
        self.bytes -= entry_bytes(&key);
        self.by_deadline.remove(&(state.sort_key(), key));
        Some(state)
    }

    /// Returns the keys whose deadlines are at or before `at_ms`, earliest first.
    pub fn keys_due_by(&self, at_ms: u64) -> impl Iterator<Item = &Key> {
        self.by_deadline.iter().take_while(move |(due_ms, _)| *due_ms <= at_ms).map(|(_, key)| key)
    }

    /// Removes and returns the entry with the latest deadline, if the table exceeds `bytes_max`.
    pub fn evict_above(&mut self, bytes_max: usize) -> Option<(Key, LeaseState)> {
        let (_, key) = self.by_deadline.last().filter(|_| self.bytes > bytes_max)?.clone();
        self.remove(&key).map(|state| (key, state))
    }

    /// Returns the approximate memory use of the table, in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes
    }
}
