//! The lease clock, and the index of the lease deadlines in linearizable keyspaces. See
//! [`kvd_core::paxos::deadlines`].
//!
//! The earliest deadlines are kept in memory, and the rest are spilled to a temporary file. A periodic
//! scan of the store restores the entries that are lost.

use super::clock_monitor::ClockMonitor;
use kvd_core::id::KeyspaceId;
use kvd_core::key::Key;
use kvd_core::paxos::Register;
use kvd_core::paxos::deadlines::{Deadline, DeadlineTable, LeaseState, entry_bytes, has_deadline};
use kvd_core::version::object::Object;
use kvd_core::version::vector::Dot;
use kvd_runtime::sync::{Mutex, MutexGuard};
use kvd_runtime::{blocking, clock};
use kvd_storage::Store;
use kvd_storage::deadline_file::{DeadlineFile, DeadlineFileError};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::time::Instant;

/// The time before a spilled deadline at which it is loaded back into memory.
const PRELOAD_MS: u64 = 1000;

/// Name of the node metadata entry that holds the last saved reading of the lease clock.
const CLOCK_ENTRY: &str = "lease clock";

/// The amount by which a stored deadline must be late before the record is rewritten.
const REWRITE_MS: u64 = 1000;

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
    /// The reading of the lease clock at `epoch`.
    epoch_ms: u64,
}

impl Leases {
    /// Creates an empty table that uses up to `bytes_max` bytes of memory, and spills to `directory`.
    /// The lease clock resumes from the reading in `store`.
    pub(super) fn open(store: &Store, directory: PathBuf, bytes_max: usize) -> Arc<Self> {
        let saved = store.node_metadata(CLOCK_ENTRY).ok().flatten(); // a storage failure stops the node
        let saved_ms = saved.and_then(|bytes| bytes.try_into().ok()).map_or(0, u64::from_be_bytes);
        Self::new(directory, bytes_max, saved_ms)
    }

    fn new(directory: PathBuf, bytes_max: usize, epoch_ms: u64) -> Arc<Self> {
        Arc::new(Self {
            table: Mutex::default(),
            file: Mutex::default(),
            has_file: AtomicBool::new(false),
            directory,
            spill_bytes: bytes_max / 2,
            epoch: clock::now(),
            epoch_ms,
        })
    }

    /// Persists the lease clock if there are any leases. A crash loses the time since the last call.
    pub async fn save_clock(&self, store: &Store) {
        if self.has_file() || self.lock_table().bytes() > 0 {
            // A failed write can only delay an expiry.
            let _ =
                store.put_node_metadata(CLOCK_ENTRY, self.now_ms().to_be_bytes().to_vec()).await;
        }
    }

    /// Gives a register the deadline of a lease that is at least `age_ms` old.
    pub fn with_age(&self, register: Register, age_ms: u64) -> Register {
        if register.lease().is_none() {
            return register;
        }
        register.with_lease_age(age_ms, self.now_ms())
    }

    /// Returns the age of a register's lease, which is sent along with the register.
    pub fn age_ms(&self, register: &Register) -> u64 {
        register.deadline().map_or(0, |_| register.lease_age_ms(self.now_ms()))
    }

    /// Like [`Self::age_ms`], but for an object in any keyspace.
    pub fn age_of_copy_ms(&self, keyspace: KeyspaceId, copy: &Object) -> u64 {
        if !keyspace.is_linearizable() || !has_deadline(copy.local_actor()) {
            return 0;
        }
        self.age_ms(&Register::from_object(copy.clone()))
    }

    /// Indexes the deadline of a register. The deadline of a known lease is never extended.
    pub fn record(&self, key: &Key, state: LeaseState) {
        let mut table = self.lock_table();
        table.merge(key, state, self.has_file());
        while table.evict_above(2 * self.spill_bytes).is_some() {}
    }

    /// Indexes the lease of an object from another replica, which reported the age `age_ms`. Returns
    /// the object with its deadline, to be merged into the store.
    pub fn record_copy(&self, key: &Key, copy: Object, age_ms: u64) -> Object {
        if !key.keyspace().is_linearizable() {
            return copy;
        }
        let register = self.with_age(Register::from_object(copy), age_ms);
        self.record(key, LeaseState::new(&register));
        register.into_object()
    }

    /// Indexes the lease of a stored register. Returns the deadline to store if the register's own is
    /// missing or late, as after downtime, an upgrade or the repair of a corrupt record. This blocks.
    pub fn record_stored(
        &self,
        key: &Key,
        register: Register,
        clock: &ClockMonitor,
    ) -> Option<Deadline> {
        let (stored, lease) = (register.deadline(), register.lease()?);
        let indexed = self.find_deadline(key, lease.origin);
        let age_ms = if clock.is_overdue(lease) { u64::MAX } else { 0 };
        let state = LeaseState::new(&self.with_age(register, age_ms).with_deadline(indexed));
        if state.deadline != indexed {
            self.record(key, state);
        }
        state.deadline.filter(|it| stored.is_none_or(|stored| it.at_ms + REWRITE_MS < stored.at_ms))
    }

    /// Returns each expired lease in memory, with its origin and the time since its deadline.
    pub fn expired(&self) -> Vec<(Key, Dot, Duration)> {
        let (now_ms, table) = (self.now_ms(), self.lock_table());
        let describe = |key: &Key| {
            let Deadline { origin, at_ms } = table.get(key)?;
            Some((key.clone(), origin, Duration::from_millis(now_ms - at_ms)))
        };
        table.keys_due_by(now_ms).filter_map(describe).collect()
    }

    /// Returns whether the lease that `origin` started is in memory and has expired.
    pub fn is_due(&self, key: &Key, origin: Dot) -> bool {
        let deadline = self.lock_table().get(key).filter(|it| it.origin == origin);
        deadline.is_some_and(|it| it.at_ms <= self.now_ms())
    }

    /// Returns the origin of the register's lease if its deadline has passed, or if it is overdue.
    pub fn find_expired(&self, register: &Register, clock: &ClockMonitor) -> Option<Dot> {
        let lease = register.lease()?;
        let is_due = register.deadline().is_some_and(|deadline| deadline.at_ms <= self.now_ms());
        (is_due || clock.is_overdue(lease)).then_some(lease.origin)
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
            let mut slot = leases.file.lock();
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
        let soon_ms = self.now_ms() + PRELOAD_MS;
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
    fn find_deadline(&self, key: &Key, origin: Dot) -> Option<Deadline> {
        let file = self.file.lock();
        let spilled = file.as_ref().and_then(|file| file.get(key).ok()?);
        let deadlines = spilled.into_iter().chain(self.lock_table().get(key));
        deadlines.filter(|it| it.origin == origin).min_by_key(|it| it.at_ms)
    }

    fn has_file(&self) -> bool {
        self.has_file.load(Ordering::Relaxed)
    }

    fn now_ms(&self) -> u64 {
        self.epoch_ms + self.epoch.elapsed().as_millis() as u64
    }

    fn lock_table(&self) -> MutexGuard<'_, DeadlineTable> {
        self.table.lock()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvd_core::id::RequestId;
    use kvd_core::paxos::Ballot;
    use kvd_core::paxos::batch::{Batch, Proposer};
    use kvd_core::paxos::change::{Attempt, Change, Condition, Operation, encode_ttl};

    const TTL_MS: u64 = 60_000;

    fn apply_increment_with_ttl(register: &Register, time: u64, expired: Option<Dot>) -> Register {
        let what = Operation::Increment { delta: 1, ends_ms: Some(encode_ttl(TTL_MS)) };
        let (attempt, condition) = (Attempt::First, Condition::None);
        let change = Change {
            request: RequestId(time.into()),
            session: None,
            attempt,
            condition,
            operation: what,
        };
        let proposer = Proposer { ballot: Ballot { time, tag: 1 }, expired, ..Proposer::default() };
        let mut batch = Batch::new(proposer, register);
        batch.apply(&change, &mut None, |_| 0);
        batch.finish().register
    }

    #[test]
    fn deadline_changes_only_for_a_newer_lease() {
        let key = Key::new(KeyspaceId::from_name("locks"), "k".into()).unwrap();
        let first = apply_increment_with_ttl(&Register::default(), 1, None);
        let second = apply_increment_with_ttl(&first, 2, first.version());
        let (leases, mut stored) = (Leases::new(PathBuf::new(), 1 << 20, 0), Register::default());
        let incremented = apply_increment_with_ttl(&second, 3, None);
        let expected = Deadline { origin: second.version().unwrap(), at_ms: 11 + TTL_MS };
        stored.adopt_if_newer(&first.clone().with_lease_age(0, 0));
        for (now_ms, state) in
            (10..).zip([&second, &incremented, &first, &Register::default(), &second])
        {
            let state = state.clone().with_lease_age(0, now_ms);
            leases.record(&key, LeaseState::new(&state));
            leases.remove(&key, first.version().unwrap());
            assert_eq!(leases.find_deadline(&key, expected.origin), Some(expected));
            stored.adopt_if_newer(&state);
            assert_eq!(stored.deadline(), Some(expected));
        }
        let update = |origin| Register::from_object(Deadline { origin, at_ms: 5 }.to_update());
        assert!(!stored.adopt_if_newer(&update(first.version().unwrap())));
        assert!(!Register::default().adopt_if_newer(&update(expected.origin)));
        assert!(stored.adopt_if_newer(&update(expected.origin)));
    }

    fn state_at(register: &Register, now_ms: u64) -> LeaseState {
        LeaseState::new(&register.clone().with_lease_age(0, now_ms))
    }

    fn make_keys(count: usize) -> Vec<Key> {
        let make =
            |number: usize| Key::new(KeyspaceId::from_name("locks"), number.to_string().into());
        (0..count).map(|number| make(number).unwrap()).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn spilled_leases_expire_on_time() {
        let (directory, keys) = (tempfile::tempdir().unwrap(), make_keys(600));
        let leases = Leases::new(directory.path().into(), 64 << 10, 0);
        let first = apply_increment_with_ttl(&Register::default(), 1, None);
        let incremented = apply_increment_with_ttl(&first, 2, None);
        let renewed = apply_increment_with_ttl(&first, 2, first.version());
        let record = async |keys: &[Key], register| {
            for key in keys {
                leases.record(key, state_at(register, leases.now_ms()));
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
        tokio::time::advance(Duration::from_millis(TTL_MS / 2)).await;
        assert!(drain().await.is_empty());
        tokio::time::advance(Duration::from_millis(1)).await;
        assert_eq!(drain().await, Vec::from_iter(0..400));
        tokio::time::advance(Duration::from_millis(TTL_MS / 2)).await;
        assert_eq!(drain().await, Vec::from_iter(400..600));
        assert!(!leases.has_file());
    }

    #[tokio::test(start_paused = true)]
    async fn earliest_deadline_is_kept_if_the_file_cannot_be_created() {
        let (directory, keys) = (tempfile::tempdir().unwrap(), make_keys(600));
        let leases = Leases::new(directory.path().join("missing"), 64 << 10, 0);
        let register = apply_increment_with_ttl(&Register::default(), 1, None);
        keys[1..].iter().for_each(|key| leases.record(key, state_at(&register, 3_600_000)));
        leases.record(&keys[0], state_at(&register, 0));
        leases.spill_and_load().await.unwrap_err();
        assert!(leases.lock_table().bytes() <= 64 << 10);
        tokio::time::advance(Duration::from_millis(TTL_MS + 1)).await;
        assert!(leases.is_due(&keys[0], register.version().unwrap()));
    }
}
