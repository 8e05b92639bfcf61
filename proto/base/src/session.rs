//! Session request IDs, which let a linearizable key recognize retries however many writers it has.
//!
//! A session sends one request at a time to a key, so the key needs to remember only its latest
//! request. The ID is a UUIDv8 of the form `SSSSSSSS-SSSS-8000-800T-TTTTTTTTTTTT`, where `S` is the
//! random session ID and `T` is a timestamp in Unix microseconds that increases with each request.

use parking_lot::Mutex;
use std::collections::{BTreeSet, HashMap};
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};
use std::sync::Arc;

const TIME_BITS: u32 = 52;
const TIME_MASK: u64 = (1 << TIME_BITS) - 1;
const MARKER: u128 = 0x800_0800 << TIME_BITS;
const MARKER_MASK: u128 = 0xfff_ffff << TIME_BITS;
const SESSION_SHIFT: u32 = 80;

/// The backward clock step at which a pool starts new sessions instead of issuing future timestamps.
const CLOCK_STEP_MAX_US: u64 = 10_000_000;

/// Returns whether `id` is a session request ID.
pub fn is_session_request(id: u128) -> bool {
    id & MARKER_MASK == MARKER
}

/// Builds a request ID from the low 48 bits of `session` and a timestamp.
pub fn build_request_id(session: u64, time_us: u64) -> u128 {
    u128::from(session) << SESSION_SHIFT | MARKER | u128::from(time_us & TIME_MASK)
}

/// Returns the session of a session request ID.
pub fn session_of(id: u128) -> u64 {
    (id >> SESSION_SHIFT) as u64
}

/// Returns the timestamp of a session request ID, in Unix microseconds.
pub fn time_us_of(id: u128) -> u64 {
    id as u64 & TIME_MASK
}

/// The sessions of one process. A request uses the first session that is idle for its key, so a key
/// sees only as many sessions as it has concurrent requests.
#[derive(Clone, Debug, Default)]
pub struct SessionPool(Arc<Mutex<PoolState>>);

#[derive(Debug, Default)]
struct PoolState {
    /// The session of each slot, or `None` if the slot needs a new one.
    sessions: Vec<Option<u64>>,
    last_us: u64,
    /// The slots of the keys that have a request in flight, by key hash.
    keys: HashMap<u64, KeySlots>,
}

#[derive(Debug, Default)]
struct KeySlots {
    allocated: usize,
    idle: BTreeSet<usize>,
}

/// A request ID whose session is reserved for one key until the lease is dropped.
#[derive(Debug)]
pub struct SessionLease {
    pool: SessionPool,
    key_hash: u64,
    slot: usize,
    id: u128,
}

impl SessionPool {
    /// Returns the ID for a new request to `key`. `random` is called if a new session is needed.
    pub fn lease(&self, key: impl Hash, now_ms: u64, random: impl FnOnce() -> u64) -> SessionLease {
        let key_hash = BuildHasherDefault::<DefaultHasher>::new().hash_one(key);
        let (mut state, now_us) = (self.0.lock(), now_ms.saturating_mul(1000).min(TIME_MASK));
        if state.last_us >= (now_us + CLOCK_STEP_MAX_US).min(TIME_MASK) {
            (state.sessions, state.last_us) = (Vec::new(), 0);
        }
        state.last_us = now_us.max(state.last_us + 1);
        let slots = state.keys.entry(key_hash).or_default();
        let slot = slots.idle.pop_first().unwrap_or(slots.allocated);
        slots.allocated = slots.allocated.max(slot + 1);
        if slot >= state.sessions.len() {
            state.sessions.resize(slot + 1, None);
        }
        let session = *state.sessions[slot].get_or_insert_with(random);
        SessionLease {
            pool: self.clone(),
            key_hash,
            slot,
            id: build_request_id(session, state.last_us),
        }
    }
}

impl SessionLease {
    /// Returns the request ID.
    pub fn id(&self) -> u128 {
        self.id
    }

    /// Ends the session, so that no later request supersedes this one. Call this if the request may be
    /// retried after the lease has been dropped.
    pub fn end_session(&self) {
        if let Some(session) = self.pool.0.lock().sessions.get_mut(self.slot) {
            session.take_if(|it| build_request_id(*it, time_us_of(self.id)) == self.id);
        }
    }
}

impl Drop for SessionLease {
    fn drop(&mut self) {
        let keys = &mut self.pool.0.lock().keys;
        match keys.get_mut(&self.key_hash) {
            Some(slots) if slots.idle.len() + 1 < slots.allocated => {
                _ = slots.idle.insert(self.slot)
            }
            _ => _ = keys.remove(&self.key_hash),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn request_id_has_the_documented_form() {
        assert_eq!(build_request_id(0xabcd, 0x1234), 0x0000_0000_abcd_8000_8000_0000_0000_1234);
    }

    proptest! {
        #[test]
        fn session_has_increasing_times_and_one_request_per_key(
            steps in prop::collection::vec((0..3_u8, 0..8_usize, 0..12_000_u64), 0..200)
        ) {
            let (pool, mut held) = (SessionPool::default(), Vec::<(u8, SessionLease)>::new());
            let mut last_us = HashMap::new();
            for (random, (key, released, now_ms)) in (0..).zip(steps) {
                let lease = pool.lease(key, now_ms, || random);
                let (session, time_us) = (session_of(lease.id()), time_us_of(lease.id()));
                prop_assert!(is_session_request(lease.id()));
                prop_assert!(last_us.insert(session, time_us) < Some(time_us));
                prop_assert!(held.iter().all(|it| it.0 != key || session_of(it.1.id()) != session));
                if released == 7 {
                    lease.end_session();
                    last_us.insert(session, u64::MAX);
                }
                held.push((key, lease));
                if released < held.len() {
                    held.remove(released);
                }
            }
            held.clear();
            prop_assert!(pool.0.lock().keys.is_empty());
        }
    }
}
