//! Lease deadlines for values with a TTL in linearizable keyspaces. A node measures each lease on
//! its own monotonic clock, starting when it first saw the lease. A lease can therefore expire
//! late, but never early.
//!
//! The earliest deadlines are kept in memory, and the rest are spilled to a temporary file. A deadline
//! that is lost only delays the expiry, because a periodic scan of the store restarts the lease.

use kvd_core::key::Key;
use kvd_core::paxos::deadlines::{Deadline, DeadlineTable, LeaseState, entry_bytes};
use kvd_core::paxos::{Lease, Register};
use kvd_core::version::object::Object;
use kvd_core::version::vector::Dot;
use kvd_runtime::{blocking, clock};
use kvd_storage::deadline_file::{DeadlineFile, DeadlineFileError};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::time::Instant;

/// The time before a spilled deadline at which it is loaded back into memory.
const PRELOAD_MS: u64 = 1000;

/// The maximum time that a request waits for the file, which is locked while it is being written.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(1);

/// The lease deadlines that a node tracks.
pub struct Leases {
    table: Mutex<DeadlineTable>,
    /// Locked before `table`, and while entries move between the two.
    file: Mutex<Option<DeadlineFile>>,
    has_file: AtomicBool,
    directory: PathBuf,
    /// The table size above which deadlines are spilled. At twice this size, they are discarded.
    spill_bytes: usize,
    epoch: Instant,
}

impl Leases {
    /// Creates an empty table that uses up to `bytes_max` bytes of memory, and spills to `directory`.
    pub(super) fn new(directory: PathBuf, bytes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            table: Mutex::default(),
            file: Mutex::default(),
            has_file: AtomicBool::new(false),
            directory,
            spill_bytes: bytes_max / 2,
            epoch: clock::now(),
        })
    }

    /// Updates the lease deadline of `key` from the key's Paxos register state. `seen` is the time
    /// at which this node received that state.
    pub fn record(&self, key: &Key, register: &Register, seen: Instant) {
        // The time is rounded up, so that the lease cannot expire early.
        let state = LeaseState::new(register, self.to_ms(seen) + 1);
        let mut table = self.lock_table();
        table.merge(key, state, self.has_file());
        while table.evict_above(2 * self.spill_bytes).is_some() {}
    }

    /// Updates the lease deadline of `key` from an object received from another replica. This lets
    /// a replica that missed the original write start tracking the lease. If the lease is already
    /// tracked, its deadline is not extended.
    pub fn record_copy(&self, key: &Key, copy: &Object) {
        if key.keyspace().is_linearizable() {
            self.record(key, &Register::from_object(copy.clone()), clock::now());
        }
    }

    /// Starts tracking the lease of a stored register, unless it is tracked already. This blocks.
    pub fn record_stored(&self, key: &Key, register: &Register) {
        if register.lease().is_some_and(|lease| self.find_deadline_ms(key, lease.origin).is_none())
        {
            self.record(key, register, clock::now());
        }
    }

    /// Returns each expired lease in memory, with its origin and the time since its deadline.
    pub fn expired(&self) -> Vec<(Key, Dot, Duration)> {
        let (now_ms, table) = (self.to_ms(clock::now()), self.lock_table());
        let describe = |key: &Key| {
            let Deadline { origin, at_ms } = table.get(key)?;
            Some((key.clone(), origin, Duration::from_millis(now_ms - at_ms)))
        };
        table.keys_due_by(now_ms).filter_map(describe).collect()
    }

    /// Returns whether the lease that `origin` started is in memory and has expired.
    pub fn is_due(&self, key: &Key, origin: Dot) -> bool {
        let deadline = self.lock_table().get(key).filter(|it| it.origin == origin);
        deadline.is_some_and(|it| it.at_ms <= self.to_ms(clock::now()))
    }

    /// Returns whether `lease` is known to have expired. The wall clock only decides whether the
    /// file is worth reading.
    pub async fn has_expired(self: &Arc<Self>, key: &Key, lease: Lease) -> bool {
        if self.is_due(key, lease.origin) {
            return true;
        }
        if !self.has_file() || !lease.may_have_expired(clock::now_ms()) {
            return false;
        }
        let (leases, key) = (Arc::clone(self), key.clone());
        let lookup = blocking::spawn(move || leases.find_deadline_ms(&key, lease.origin));
        let found = tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await;
        matches!(found, Ok(Ok(Some(at_ms))) if at_ms <= self.to_ms(clock::now()))
    }

    /// Stops tracking the lease on `key` that was started by the write `origin`. Does nothing if
    /// the key now has a different lease.
    pub fn remove(&self, key: &Key, origin: Dot) {
        let mut table = self.lock_table();
        if table.get(key).is_some_and(|known| known.origin == origin) {
            table.remove(key);
        }
    }

    /// Spills the latest deadlines if the table is too large, and loads those that are nearly due.
    /// After an error, the spilled deadlines are lost.
    pub async fn spill_and_load(self: &Arc<Self>) -> Result<(), DeadlineFileError> {
        if !self.has_file() && self.lock_table().bytes() <= self.spill_bytes {
            return Ok(());
        }
        let leases = Arc::clone(self);
        let result = blocking::spawn(move || {
            let mut slot = leases.file.lock().unwrap_or_else(PoisonError::into_inner);
            leases.has_file.store(true, Ordering::Relaxed);
            let result = leases.update_file(slot.take()).map(|file| *slot = file);
            leases.has_file.store(slot.is_some(), Ordering::Relaxed);
            result
        });
        result.await.map_err(std::io::Error::from)?
    }

    /// Moves entries to and from the file, and returns the file unless it is now empty.
    fn update_file(
        &self,
        file: Option<DeadlineFile>,
    ) -> Result<Option<DeadlineFile>, DeadlineFileError> {
        let batch_bytes = self.spill_bytes / 4;
        let file = file.map_or_else(|| DeadlineFile::create(&self.directory, batch_bytes), Ok)?;
        if self.lock_table().bytes() > self.spill_bytes {
            let evict = || self.lock_table().evict_above(self.spill_bytes - batch_bytes);
            let mut evicted = Vec::from_iter(std::iter::from_fn(evict));
            evicted.sort_by_key(|(key, _)| key.token()); // the order of the file
            file.merge(&evicted)?;
        }
        let soon_ms = self.to_ms(clock::now()) + PRELOAD_MS;
        let backlog_bytes =
            || self.lock_table().keys_due_by(soon_ms).map(entry_bytes).sum::<usize>();
        if file.earliest_ms()?.is_some_and(|at_ms| at_ms <= soon_ms)
            && backlog_bytes() < self.spill_bytes / 2
        {
            // Loading further ahead makes the transactions fewer and larger.
            for (key, state) in file.take_due(soon_ms + PRELOAD_MS, batch_bytes)? {
                self.lock_table().merge(&key, state, false);
            }
        }
        Ok(file.earliest_ms()?.map(|_| file))
    }

    /// Returns the earliest deadline of the lease that `origin` started. This blocks.
    fn find_deadline_ms(&self, key: &Key, origin: Dot) -> Option<u64> {
        let file = self.file.lock().unwrap_or_else(PoisonError::into_inner);
        let spilled = file.as_ref().and_then(|file| file.get(key).ok()?);
        let deadlines = spilled.into_iter().chain(self.lock_table().get(key));
        deadlines.filter(|it| it.origin == origin).map(|it| it.at_ms).min()
    }

    fn has_file(&self) -> bool {
        self.has_file.load(Ordering::Relaxed)
    }

    fn to_ms(&self, time: Instant) -> u64 {
        time.saturating_duration_since(self.epoch).as_millis() as u64
    }

    fn lock_table(&self) -> MutexGuard<'_, DeadlineTable> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvd_core::id::{KeyspaceId, RequestId};
    use kvd_core::paxos::Ballot;
    use kvd_core::paxos::change::{Attempt, Change, Condition, Operation, Proposer, encode_ttl};

    const TTL_MS: u64 = 60_000;

    fn apply_increment_with_ttl(register: &Register, time: u64, expired: Option<Dot>) -> Register {
        let what = Operation::Increment { delta: 1, ends_ms: Some(encode_ttl(TTL_MS)) };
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
        let (leases, start) = (Leases::new(PathBuf::new(), 1 << 20), clock::now());
        leases.record(&key, &second, start);
        for state in
            [&apply_increment_with_ttl(&second, 3, None), &first, &Register::default(), &second]
        {
            leases.record(&key, state, start + Duration::from_secs(5));
            leases.remove(&key, first.version().unwrap());
            let at_ms = leases.find_deadline_ms(&key, second.version().unwrap());
            assert_eq!(at_ms, Some(leases.to_ms(start) + 1 + TTL_MS));
        }
    }

    fn make_keys(count: usize) -> Vec<Key> {
        let make =
            |number: usize| Key::new(KeyspaceId::from_name("locks"), number.to_string().into());
        (0..count).map(|number| make(number).unwrap()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn spilled_leases_expire_on_time() {
        let (directory, keys) = (tempfile::tempdir().unwrap(), make_keys(600));
        let leases = Leases::new(directory.path().into(), 64 << 10);
        let first = apply_increment_with_ttl(&Register::default(), 1, None);
        let incremented = apply_increment_with_ttl(&first, 2, None);
        let renewed = apply_increment_with_ttl(&first, 2, first.version());
        let record = async |keys: &[Key], register| {
            for key in keys {
                leases.record(key, register, clock::now());
                leases.spill_and_load().await.unwrap();
                assert!(leases.lock_table().bytes() <= 32 << 10);
            }
        };
        let drain = async || {
            let mut expired = Vec::new();
            for _ in 0..100 {
                leases.spill_and_load().await.unwrap();
                for (key, origin, _) in leases.expired() {
                    leases.remove(&key, origin);
                    expired.push(keys.iter().position(|it| *it == key).unwrap());
                }
            }
            expired.sort_unstable();
            expired
        };
        record(&keys, &first).await;
        tokio::time::advance(Duration::from_millis(TTL_MS / 2)).await;
        record(&keys[200..400], &incremented).await;
        record(&keys[400..], &renewed).await;
        for (step_ms, has_expired) in [(TTL_MS / 2, false), (1, true)] {
            tokio::time::advance(Duration::from_millis(step_ms)).await;
            for key in &keys[..400] {
                assert_eq!(leases.has_expired(key, first.lease().unwrap()).await, has_expired);
            }
        }
        assert_eq!(drain().await, Vec::from_iter(0..400));
        tokio::time::advance(Duration::from_millis(TTL_MS / 2)).await;
        assert_eq!(drain().await, Vec::from_iter(400..600));
        assert!(!leases.has_file());
    }

    #[tokio::test(start_paused = true)]
    async fn earliest_deadline_is_kept_if_the_file_cannot_be_created() {
        let (directory, keys) = (tempfile::tempdir().unwrap(), make_keys(600));
        let leases = Leases::new(directory.path().join("missing"), 64 << 10);
        let register = apply_increment_with_ttl(&Register::default(), 1, None);
        let later = clock::now() + Duration::from_secs(3600);
        keys[1..].iter().for_each(|key| leases.record(key, &register, later));
        leases.record(&keys[0], &register, clock::now());
        leases.spill_and_load().await.unwrap_err();
        assert!(leases.lock_table().bytes() <= 64 << 10);
        tokio::time::advance(Duration::from_millis(TTL_MS + 1)).await;
        assert!(leases.is_due(&keys[0], register.version().unwrap()));
    }
}
