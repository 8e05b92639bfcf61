//! Lease deadlines for values with a TTL in linearizable keyspaces. A node measures each lease on
//! its own monotonic clock, starting when it first saw the lease. A lease can therefore expire
//! late, but never early.

use kvd_core::key::Key;
use kvd_core::paxos::{Ballot, Lease, Register};
use kvd_core::version::object::Object;
use kvd_core::version::vector::Dot;
use kvd_runtime::clock;
use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// Maximum number of leases tracked in memory. Additional leases are discovered later by scanning
/// the expiry index.
const LEASES_MAX: usize = 100_000;

/// The time at which a lease expires, measured on this node's monotonic clock.
#[derive(Clone, Copy, Debug)]
pub struct LeaseDeadline {
    /// The dot of the write that started the lease. See [`Lease::origin`].
    pub origin: Dot,
    /// The time at which the lease expires.
    pub expires_at: Instant,
    /// The Paxos ballot of the most recent register state that contained this lease.
    ballot: Ballot,
}

/// The lease deadlines that a node tracks, by key.
#[derive(Debug, Default)]
pub struct Leases(Mutex<BTreeMap<Key, LeaseDeadline>>);

impl Leases {
    /// Updates the lease deadline of `key` from the key's Paxos register state. `seen` is the time
    /// at which this node received that state.
    pub fn record(&self, key: &Key, register: &Register, seen: Instant) {
        let (lease, ballot) = (register.lease(), register.accepted_ballot());
        let mut leases = self.lock();
        let has_room = leases.len() < LEASES_MAX;
        match (leases.get_mut(key), lease) {
            // A delayed older state must not discard the deadline, which would restart the lease.
            (Some(known), _) if known.ballot > ballot => {}
            (Some(known), Some(lease)) if known.origin == lease.origin => known.ballot = ballot,
            (_, None) => drop(leases.remove(key)),
            (None, _) if !has_room => {}
            (_, Some(Lease { origin, ttl_ms })) => {
                let expires_at = seen + Duration::from_millis(ttl_ms);
                leases.insert(key.clone(), LeaseDeadline { origin, expires_at, ballot });
            }
        }
    }

    /// Updates the lease deadline of `key` from an object received from another replica. This lets
    /// a replica that missed the original write start tracking the lease. If the lease is already
    /// tracked, its deadline is not extended.
    pub fn record_copy(&self, key: &Key, copy: &Object) {
        if key.keyspace().is_linearizable() {
            self.record(key, &Register::from_object(copy.clone()), clock::now());
        }
    }

    /// Returns all leases that have expired.
    pub fn expired(&self) -> Vec<(Key, LeaseDeadline)> {
        let now = clock::now();
        let leases = self.lock();
        let expired = leases.iter().filter(|(_, deadline)| deadline.expires_at <= now);
        expired.map(|(key, deadline)| (key.clone(), *deadline)).collect()
    }

    /// Returns the dot of the write that started the lease on `key`, if that lease has expired.
    pub fn expired_origin(&self, key: &Key) -> Option<Dot> {
        self.lock().get(key).filter(|it| it.expires_at <= clock::now()).map(|it| it.origin)
    }

    /// Stops tracking the lease on `key` that was started by the write `origin`. Does nothing if
    /// the key now has a different lease.
    pub fn remove(&self, key: &Key, origin: Dot) {
        let mut leases = self.lock();
        if leases.get(key).is_some_and(|known| known.origin == origin) {
            leases.remove(key);
        }
    }

    fn lock(&self) -> MutexGuard<'_, BTreeMap<Key, LeaseDeadline>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvd_core::id::{KeyspaceId, RequestId};
    use kvd_core::paxos::change::{Attempt, Change, Condition, Operation, Proposer, encode_ttl};

    fn apply_increment_with_ttl(register: &Register, time: u64, expired: Option<Dot>) -> Register {
        let what = Operation::Increment { delta: 1, ends_ms: Some(encode_ttl(1000)) };
        let (attempt, condition) = (Attempt::First, Condition::None);
        let change =
            Change { request: RequestId(time.into()), attempt, condition, operation: what };
        let proposer = Proposer {
            ballot: Ballot { time, tag: 1 },
            keeps_history: true,
            keeps_ttl_origin: true,
            expired,
            ..Proposer::default()
        };
        change.apply(&proposer, register, |_| 0).register
    }

    #[test]
    fn deadline_changes_only_for_a_newer_lease() {
        let key = Key::new(KeyspaceId::from_name("locks"), "k".into()).unwrap();
        let first = apply_increment_with_ttl(&Register::default(), 1, None);
        let second = apply_increment_with_ttl(&first, 2, first.version());
        let (leases, start) = (Leases::default(), clock::now());
        leases.record(&key, &second, start);
        for state in
            [&apply_increment_with_ttl(&second, 3, None), &first, &Register::default(), &second]
        {
            leases.record(&key, state, start + Duration::from_secs(5));
            leases.remove(&key, first.version().unwrap());
            let LeaseDeadline { origin, expires_at: ends, .. } = leases.lock()[&key];
            assert_eq!((Some(origin), ends), (second.version(), start + Duration::from_secs(1)));
        }
    }
}
