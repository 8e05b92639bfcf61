//! The lease deadlines that a replica stores with its registers and indexes in memory.
//!
//! Times are milliseconds on the replica's **lease clock**, which is its uptime summed over all
//! starts. That clock can lose time but never gains any, so a lease cannot expire early. A deadline
//! is meaningless on another node, so replicas exchange a lease's **age** instead. A lease that is
//! [overdue](super::Lease::is_overdue) expires regardless of the time that the replicas have lost.

use super::{Ballot, Register};
use crate::id::Incarnation;
use crate::key::Key;
use crate::version::object::{LocalActor, Object};
use crate::version::vector::{Actor, Clock, Dot};
use std::collections::{BTreeMap, BTreeSet};

/// The approximate memory use of an entry, excluding the bytes of its key.
const ENTRY_BYTES: usize = 360;

const NO_DEADLINE: Actor = Actor(0);

/// The time at which a lease expires.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Deadline {
    /// The version that started the lease.
    pub origin: Dot,
    /// The time at which the TTL has certainly elapsed.
    pub at_ms: u64,
}

impl Deadline {
    /// Returns an object that applies this deadline when it is merged into the stored register. It
    /// has no value, so it cannot restore a register that was removed in the meantime.
    pub fn to_update(self) -> Object {
        let mut update = Register(Object::from_parts(Clock::from_dots([self.origin]), []));
        update.set_deadline_field(self.encode());
        update.0
    }

    /// Masks the time with the origin's random tag. An older release can replace the lease and keep
    /// the field, which then decodes to a time in the distant future.
    fn encode(self) -> Actor {
        Actor(self.at_ms ^ self.origin.actor.0)
    }
}

/// Returns whether the local field of a stored register holds a deadline.
pub fn has_deadline(local: Option<LocalActor>) -> bool {
    local.is_some_and(|it| it.actor != NO_DEADLINE)
}

impl Register {
    /// Returns this replica's deadline for the register's lease, if it has one.
    pub fn deadline(&self) -> Option<Deadline> {
        let field = self.0.local_actor().map(|it| it.actor).filter(|it| *it != NO_DEADLINE)?;
        let origin = if self.is_blank() {
            *self.0.clock().dots().last()? // see `Deadline::to_update`
        } else {
            self.lease()?.origin
        };
        Some(Deadline { origin, at_ms: field.0 ^ origin.actor.0 })
    }

    /// Applies `deadline` if it belongs to the register's lease and precedes the current deadline.
    pub fn with_deadline(mut self, deadline: Option<Deadline>) -> Self {
        if let Some(deadline) = deadline
            && self.lease().is_some_and(|lease| lease.origin == deadline.origin)
            && self.deadline().is_none_or(|known| deadline.at_ms < known.at_ms)
        {
            self.set_deadline_field(deadline.encode());
        }
        self
    }

    /// Applies the deadline of a lease that is at least `age_ms` old at `now_ms`.
    pub fn with_lease_age(self, age_ms: u64, now_ms: u64) -> Self {
        // The extra millisecond covers the fraction that `now_ms` omits.
        let deadline = self.lease().map(|lease| Deadline {
            origin: lease.origin,
            at_ms: now_ms + (lease.ttl_ms + 1).saturating_sub(age_ms),
        });
        self.with_deadline(deadline)
    }

    /// Returns a lower bound on the age of the lease at `now_ms`, or 0 if there is no deadline.
    pub fn lease_age_ms(&self, now_ms: u64) -> u64 {
        let age_ms = || (now_ms + self.lease()?.ttl_ms).checked_sub(self.deadline()?.at_ms);
        age_ms().unwrap_or(0)
    }

    pub(super) fn clear_deadline(&mut self) {
        if self.0.local_actor().is_some() {
            self.set_deadline_field(NO_DEADLINE);
        }
    }

    fn set_deadline_field(&mut self, actor: Actor) {
        let incarnation = self.0.local_actor().map_or(Incarnation(0), |it| it.incarnation);
        self.0 =
            std::mem::take(&mut self.0).with_local_actor(Some(LocalActor { incarnation, actor }));
    }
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
    /// Returns the lease state of a register.
    pub fn new(register: &Register) -> Self {
        Self { ballot: register.accepted_ballot(), deadline: register.deadline() }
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
