//! The state shared by all handles and threads of a store, and the internal read path.

use super::ballots::BallotBounds;
use super::changes::ChangeQueue;
use super::compaction::CompactionProgress;
use super::early_read::{EARLY_ENTRY_BYTES_MAX, EarlyRead, StoredEntry};
use super::hint_arcs::ArcCounts;
use super::hint_totals::HintTotals;
use super::job::{Completion, Job, KeyFilter, Reply, WriteObserver};
use super::job_queue::JobQueue;
use super::pending::Sequence;
use super::retirement_candidates::RetirementCandidates;
use super::unreadable::UnreadableRecords;
use super::usage_counts::UsageCounts;
use crate::activity::DiskActivity;
use crate::disk::Disk;
use crate::error::StoreError;
use crate::memtable::Memtables;
use crate::record::{self, ValuePointer};
use crate::reserve::{self, Reserve};
use crate::scan_chunk::{ScanChunk, ScanDetail, ScanFilter, ScanLimits};
use crate::segments::Segments;
use crate::shards::{DatabaseError, SHARDS, ShardUsage, Shards, UID_BYTES};
use crate::wal::{Namespace, SparePool};
use arc_swap::ArcSwap;
use bytes::Bytes;
use kvd_core::id::{Incarnation, Uid};
use kvd_core::key::Key;
use kvd_core::quorum::scan::Order;
use kvd_core::version::object::Object;
use kvd_runtime::metrics::{AtomicCounter, LatencyHistogram};
use kvd_runtime::sync::{Mutex, RwLock};
use kvd_runtime::worker::Worker;
use proto_base::token::KeyHash;
use proto_base::token::Token;
use std::collections::BTreeMap;
use std::fmt;
use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::Instant;

/// The size limit of a scan page, in bytes. A page ends once its objects reach this total size.
pub(super) const PAGE_BYTES_MAX: usize = 2 * 1024 * 1024;

/// The size of the largest record that is prefetched from the value log.
const PREFETCHED_BYTES_MAX: usize = 64 * 1024;

/// The size of the largest prefetched record that is kept outside the caches.
const RETAINED_RECORD_BYTES_MAX: usize = 1024;

/// The configuration of a store.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// The size of the database page cache, in bytes.
    pub cache_bytes: usize,
    /// The memtable size, in bytes, that triggers a checkpoint. Writes stall if the active memtable
    /// reaches twice this size while the previous checkpoint is still running. The active and
    /// frozen memtables together therefore hold at most four times this size.
    pub write_buffer_bytes: usize,
    /// The size of a WAL segment, in bytes.
    pub segment_bytes: u64,
    /// The maximum total size of the hints for one target node, in bytes. Further hints are
    /// rejected, and anti-entropy later repairs the missed writes.
    pub hint_bytes_max: u64,
    /// The maximum total size of the hints for all target nodes together, in bytes.
    pub hint_total_bytes_max: u64,
}

/// The counters and latency histograms of a store. They cover the time since the store was opened.
#[derive(Debug, Default)]
pub struct StoreMetrics {
    /// The time taken to write and sync each commit group.
    pub log: LatencyHistogram,
    /// The total number of entries in all commit groups.
    pub writes: AtomicCounter,
    /// The duration of each checkpoint.
    pub checkpoints: LatencyHistogram,
    /// The total size of the entries that merges of sorted runs have written.
    pub merged_bytes: AtomicCounter,
    /// The total time for which flushes and merges have delayed the writer thread, in microseconds.
    pub stall_us: AtomicCounter,
}

/// The state shared by all handles and threads of a store.
pub(super) struct StoreInner {
    pub(super) boot_id: u128,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) activity: Arc<DiskActivity>,
    pub(super) reserve: Arc<Reserve>,
    pub(super) shards: Shards,
    pub(super) segments: Segments,
    /// The empty log segments that are ready for reuse.
    pub(super) spares: Arc<SparePool>,
    /// The writer replaces this value to start a checkpoint, and the checkpoint thread to end it.
    pub(super) memtables: ArcSwap<Memtables>,
    pub(super) options: StoreOptions,
    pub(super) rules: WriteRules,
    /// Tests rely on this field being dropped after the files.
    pub(super) queue: JobQueue,
    pub(super) progress: WriteProgress,
    pub(super) checkpoints: Checkpoints,
    pub(super) reclamation: Reclamation,
    pub(super) hints: HintCounts,
    pub(super) corruption: Corruption,
    pub(super) ballots: Mutex<BallotBounds>,
    pub(super) usage_counts: Mutex<UsageCounts>,
    pub(super) retirement_candidates: RetirementCandidates,
    pub(super) changes: ChangeQueue,
    pub(super) metrics: StoreMetrics,
    /// The store's background threads. The writer thread is first.
    pub(super) threads: Mutex<Vec<Worker>>,
    /// The reason why the store stopped, or `None` while it is running.
    pub(super) stopped: watch::Sender<Option<String>>,
}

/// The settings that the node changes at run time, and that the writer applies to each write.
pub(super) struct WriteRules {
    /// The node incarnation in the dots of new writes. It is updated when peers confirm or reject the
    /// incarnation from before the restart.
    pub(super) incarnation: RwLock<Incarnation>,
    pub(super) key_filter: RwLock<Option<KeyFilter>>,
    pub(super) write_observer: RwLock<Option<WriteObserver>>,
}

/// The results of the write pipeline so far.
pub(super) struct WriteProgress {
    /// The position up to which the log is durable.
    pub(super) log_position: AtomicU64,
    /// The number of writes that have become visible since the store was opened.
    pub(super) published_writes: AtomicU64,
    /// The upper bound on the counters of this node's dots.
    pub(super) clock_ceiling: AtomicU64,
    /// The number of records in each database shard, including records that are still in the
    /// memtables.
    pub(super) keys: [AtomicU64; SHARDS],
    /// Whether the record counts in `keys` include the records replayed from the WAL at startup.
    pub(super) is_replay_counted: AtomicBool,
}

/// The state that the checkpoint thread shares with the other threads.
#[derive(Default)]
pub(super) struct Checkpoints {
    /// Lock ordering: the checkpoint thread acquires this lock while holding the disk reserve's
    /// `database` lock. To avoid a deadlock, a thread that holds this lock must never wait for the
    /// `database` lock. The rule matters for the writer thread, which can write to the WAL while
    /// holding this lock.
    pub(super) state: Mutex<CheckpointState>,
    /// Notified whenever `state` changes. A waiter subscribes before it examines the state.
    pub(super) changed: Notify,
    /// The number of memtables flushed to the database. It is incremented before the frozen
    /// memtable is dropped.
    pub(super) flush_count: AtomicU64,
    /// The estimated time, in milliseconds, for which sorted-run merges will block the next
    /// memtable flush. Zero if no flush is blocked.
    pub(super) merge_backlog_ms: AtomicU64,
    /// The first log segment that contains entries of the active memtable.
    pub(super) first_active_segment: AtomicU64,
    /// Whether the active protocol level allows sorted runs in separate files.
    pub(super) may_use_run_files: AtomicBool,
}

/// The inputs and results of compaction and value-log garbage collection.
#[derive(Default)]
pub(super) struct Reclamation {
    pub(super) compaction: watch::Sender<CompactionProgress>,
    /// The dead bytes in the value log at the last round of garbage collection.
    pub(super) dead_log_bytes: AtomicU64,
    /// Whether the node is rejecting puts because the disk is full.
    pub(super) is_full: AtomicBool,
    /// Whether an operator has requested that value-log garbage collection reclaim all dead bytes.
    pub(super) reclaim_all: AtomicBool,
}

/// The statistics of the published hints. Code that locks both `totals` and `arcs` must lock `totals`
/// first.
pub(super) struct HintCounts {
    /// The hint totals for each target node.
    pub(super) totals: Mutex<BTreeMap<Uid, HintTotals>>,
    /// The hint counts for each arc (token range) of the ring.
    pub(super) arcs: Mutex<ArcCounts>,
    /// The last time since `opened_at` that a hint was rejected or discarded, for each target node.
    pub(super) overflows: Mutex<BTreeMap<Uid, Instant>>,
    pub(super) opened_at: Instant,
}

/// The corrupt records that have been found since the store was opened.
#[derive(Default)]
pub(super) struct Corruption {
    pub(super) bad_records: AtomicU64,
    pub(super) unreadable: Mutex<UnreadableRecords>,
}

/// The state of the pending or running checkpoint.
#[derive(Default)]
pub(super) struct CheckpointState {
    /// The WAL segments that this checkpoint can release. They contain entries from the frozen
    /// memtable but none from the active memtable.
    pub(super) segments: Option<Vec<u64>>,
    pub(super) waiting: Vec<Reply<()>>,
    /// The callers that requested a checkpoint while one was already running. They must wait for
    /// the next checkpoint.
    pub(super) next_waiters: Vec<Reply<()>>,
    /// Whether a compaction has been requested or is running.
    pub(super) compact: bool,
    /// Whether the store is closing. If it is, no further checkpoints will be requested.
    pub(super) closing: bool,
}

impl CheckpointState {
    /// If a checkpoint is running, makes `waiters` wait for the next one and returns `true`.
    pub(super) fn defer(&mut self, waiters: &mut Vec<Reply<()>>) -> bool {
        let is_running = self.segments.is_some();
        if is_running {
            self.next_waiters.append(waiters);
        }
        is_running
    }
}

impl StoreInner {
    /// Returns the number of records in each database shard.
    pub(super) fn key_counts(&self) -> [u64; SHARDS] {
        std::array::from_fn(|index| self.progress.keys[index].load(Ordering::Relaxed))
    }

    /// Queues a job whose objects have a size of `bytes`. The completion resolves when the job is
    /// durable, or immediately if the queue is full or the store has stopped.
    pub(super) fn submit(&self, job: Job, bytes: usize) -> Completion<()> {
        let (synced, when_synced) = oneshot::channel();
        self.submit_for(synced, job, bytes);
        when_synced
    }

    /// Like [`Self::submit`], but sends the outcome to an existing reply channel.
    pub(super) fn submit_for(&self, synced: Reply<()>, job: Job, bytes: usize) {
        let _fail_stop = kvd_runtime::panics::enter_fail_stop();
        match self.check_running() {
            Ok(()) => self.queue.push(job, synced, bytes),
            Err(error) => job.reject(synced, error),
        }
    }

    pub(super) fn check_running(&self) -> Result<(), StoreError> {
        match &*self.stopped.borrow() {
            None => Ok(()),
            Some(reason) => Err(StoreError::Stopped(reason.clone())),
        }
    }

    /// Requests a checkpoint. Completes when the memtables have been flushed to the database.
    pub(super) fn request_checkpoint(&self) -> Completion<()> {
        self.submit(Job::Checkpoint, 0)
    }

    pub(super) fn read_record(&self, stored_key: &[u8]) -> Result<Option<Bytes>, DatabaseError> {
        self.latest_record(Namespace::Records, stored_key)
    }

    pub(super) fn latest_record(
        &self,
        space: Namespace,
        key: &[u8],
    ) -> Result<Option<Bytes>, DatabaseError> {
        let _reading = self.segments.read_guard();
        self.stored_entry(space, key)?.map(|stored| self.resolve_entry(key, stored)).transpose()
    }

    /// Returns the full record for the entry `stored`, reading it from the value log if the entry
    /// is a pointer. The caller must hold a `ReadGuard` that it acquired before reading `stored`.
    pub(super) fn resolve_entry(&self, key: &[u8], stored: Bytes) -> Result<Bytes, DatabaseError> {
        match record::parse_value_pointer(key, &stored) {
            Some(pointer) => Ok(record::resolve_pointer(key, stored, self.segments.read(pointer)?)),
            None => Ok(stored),
        }
    }

    /// Returns the latest entry for a key in stored form: the record itself, or a pointer into the
    /// value log.
    pub(super) fn stored_entry(
        &self,
        space: Namespace,
        key: &[u8],
    ) -> Result<Option<Bytes>, DatabaseError> {
        let _fail_stop = kvd_runtime::panics::enter_fail_stop();
        // Read the memtables before the database, so that a concurrent flush cannot hide a record.
        let recent = self.memtables.load().record(space, key);
        match recent {
            Some(recent) => Ok(Some(recent).filter(|record| !record.is_empty())), // empty: removed
            None => self.shards.record(space, key),
        }
    }

    /// Reads the entry of `key` for a write that is about to be submitted.
    pub(super) fn read_early(&self, key: &Key) -> EarlyRead {
        self.derive_early(key, |_, entry| Some(entry))
    }

    /// Like [`Self::read_early`], but passes the stored key and the entry to `derive`.
    ///
    /// Nothing is read while the disk is slow, because the writer overlaps the reads of many jobs.
    pub(super) fn derive_early<T>(
        &self,
        key: &Key,
        derive: impl FnOnce(&Bytes, StoredEntry) -> Option<T>,
    ) -> EarlyRead<T> {
        if self.activity.may_read_slowly() {
            return EarlyRead::skip(key);
        }

        let stored_key = Bytes::from(record::build_stored_key(key));
        let published = Sequence(self.progress.published_writes.load(Ordering::Acquire));
        let result = match self.stored_entry(Namespace::Records, &stored_key) {
            Ok(Some(entry)) if entry.len() > EARLY_ENTRY_BYTES_MAX => None,
            Ok(entry) => derive(&stored_key, entry),
            Err(error) => {
                self.stop(&error); // the job will be rejected
                None
            }
        };
        EarlyRead::new(stored_key, result, published)
    }

    /// Reads a key's record and passes it to `open`, which verifies the checksum.
    pub(super) fn read_verified<T>(
        &self,
        key: &Key,
        open: impl FnOnce(&[u8], Bytes) -> Result<T, record::BadRecord>,
    ) -> Result<Option<T>, StoreError> {
        let _fail_stop = kvd_runtime::panics::enter_fail_stop();
        let stored_key = record::build_stored_key(key);
        let found = self.read_record(&stored_key).map_err(|error| self.stop(&error))?;
        found.map(|bytes| self.verify_record(&stored_key, bytes, open)).transpose()
    }

    /// Verifies and parses a record with `open`. A corrupt record is counted and logged.
    pub(super) fn verify_record<T>(
        &self,
        stored_key: &[u8],
        record: Bytes,
        open: impl FnOnce(&[u8], Bytes) -> Result<T, record::BadRecord>,
    ) -> Result<T, StoreError> {
        open(stored_key, record).map_err(|reason| {
            self.report_corrupt_record(stored_key, &reason);
            StoreError::BadRecord
        })
    }

    /// Calls `find` to scan records, truncates the result to one page, and resolves value-log
    /// pointers to full records. With [`ScanDetail::Outlines`], pointer records that already
    /// contain the object metadata are not resolved.
    pub(super) fn resolve_scan(
        &self,
        find: impl FnOnce() -> Result<ScanChunk, DatabaseError>,
        detail: ScanDetail,
    ) -> Result<ScanChunk, DatabaseError> {
        let _reading = self.segments.read_guard();
        let mut found = find()?;
        found.truncate_to_bytes(PAGE_BYTES_MAX, record::full_record_length);
        let pointers = found.records.iter().enumerate();
        let pointers = pointers.filter_map(|(at, (key, it))| {
            let pointer = record::parse_value_pointer(key, it)?;
            let needs_record = detail == ScanDetail::Full || record::extract_outline(it).is_none();
            needs_record.then_some((pointer, at))
        });
        let mut pointers: Vec<(ValuePointer, usize)> = pointers.collect();
        pointers.sort_unstable(); // read in log order
        let (pointers, positions): (Vec<ValuePointer>, Vec<usize>) = pointers.into_iter().unzip();
        for (record, at) in self.segments.read_all(&pointers)?.into_iter().zip(positions) {
            let (key, stored) = &mut found.records[at];
            *stored = record::resolve_pointer(key, std::mem::take(stored), record);
        }
        Ok(found)
    }

    /// Scans approximately `limit` records that match `filter`, from the stored key `start` to the
    /// token `through`, both inclusive. Value-log pointers are returned unresolved.
    pub(super) fn scan_stored(
        &self,
        start: &[u8],
        through: Token,
        filter: ScanFilter<'_>,
        limit: usize,
    ) -> Result<ScanChunk, DatabaseError> {
        // Bound the range, or the scan could examine thousands of records beyond the last token.
        let end = through.0.checked_add(1).map(u128::to_be_bytes);
        let end = end.as_ref().map_or(Bound::Unbounded, |end| Bound::Excluded(&end[..]));
        if matches!(end, Bound::Excluded(end) if start >= end) {
            return Ok(ScanChunk::default());
        }
        let recent =
            self.memtables.load().scan_chunk(Namespace::Records, start, end, filter, limit);
        let limits = ScanLimits { records: limit, bytes: PAGE_BYTES_MAX };
        let older = self.shards.scan_chunk(Namespace::Records, start, end, filter, limits)?;
        Ok(recent.merge_over(older, Order::Ascending))
    }

    /// Scans one page of records from a single key group, in the given order. `low..high` must be a
    /// non-empty range of stored keys within the group.
    pub(super) fn scan_key_group(
        &self,
        low: &[u8],
        high: &[u8],
        order: Order,
        detail: ScanDetail,
        limit: usize,
    ) -> Result<ScanChunk, DatabaseError> {
        let limits = ScanLimits { records: limit, bytes: PAGE_BYTES_MAX };
        let find = || {
            let recent = self.memtables.load().scan_ordered(low, high, order, limit);
            let older = self.shards.scan_ordered(low, high, order, limits)?;
            Ok(recent.merge_over(older, order))
        };
        self.resolve_scan(find, detail)
    }

    /// Decodes the object in a record. If the record is corrupt, counts and logs the corruption and
    /// returns an empty object that is marked as partial.
    pub(super) fn decode_or_empty_partial(&self, stored_key: &[u8], bytes: Bytes) -> Object {
        record::decode(stored_key, bytes).unwrap_or_else(|reason| {
            self.report_corrupt_record(stored_key, &reason);
            Object::corrupt()
        })
    }

    pub(super) fn report_corrupt_record(&self, stored_key: &[u8], reason: &record::BadRecord) {
        self.corruption.bad_records.fetch_add(1, Ordering::Relaxed);
        let key_hash =
            record::parse_key(stored_key).map(|(_, _, key)| KeyHash::of(key).to_string());
        tracing::error!(key_hash, why = %reason, "found a corrupt record; it must be repaired from another replica");
        let is_hint = stored_key.get(UID_BYTES..).and_then(record::parse_consistent_key).is_some();
        if !is_hint {
            let _ = self.check_key(stored_key); // the caller's next operation fails
        }
    }

    /// Stops the store if the key of a corrupt record is damaged. The original key would otherwise
    /// appear to be absent, and the damaged one would be replicated.
    pub(super) fn check_key(&self, stored_key: &[u8]) -> Result<(), StoreError> {
        match record::parse_consistent_key(stored_key) {
            Some(_) => Ok(()),
            None => Err(self.stop(&self.shards.report_damaged_key(stored_key))),
        }
    }

    /// Returns whether the queued and unflushed writes fit without coming close to the reserve.
    pub(super) fn has_headroom(&self) -> bool {
        let queued = self.queue.bytes();
        let memtables = self.memtables.load();
        let unflushed =
            memtables.active.bytes() + memtables.frozen.as_ref().map_or(0, |frozen| frozen.bytes());
        self.reserve.has_headroom(queued + reserve::estimate_checkpoint_bytes(unflushed))
    }

    /// Ensures that `bytes` more bytes can be written to disk, releasing the emergency disk reserve
    /// if necessary.
    pub(super) fn ensure_space(&self, bytes: u64) -> Result<(), StoreError> {
        self.reserve.ensure_space(bytes).map_err(|error| self.stop(&error))
    }

    /// Ensures that the disk has room for `bytes` additional bytes of log data. Does not wait for
    /// database writes to finish.
    pub(super) fn ensure_space_for_log(&self, bytes: u64) -> Result<(), StoreError> {
        self.reserve.ensure_space_for_log(bytes).map_err(|error| self.stop(&error))
    }

    /// Returns the free disk space that is known to be usable.
    pub(super) fn free_bytes(&self) -> u64 {
        match self.disk.disk_space() {
            space if space.total_bytes == 0 => u64::MAX,
            space if self.reserve.is_allocated() => space.free_bytes,
            // Under a quota, only the released reserve is known to be free.
            space => space.free_bytes.min(self.reserve.size()),
        }
    }

    /// Returns the total usage of all shards. Omits a shard that has failed, which stops the store
    /// anyway.
    pub(super) fn database_usage(&self) -> ShardUsage {
        let shards = (0..SHARDS).filter_map(|index| self.shards.usage(index).ok());
        shards.fold(ShardUsage::default(), |sum, shard| ShardUsage {
            runs: sum.runs + shard.runs,
            bytes: sum.bytes + shard.bytes,
            reclaimable_bytes: sum.reclaimable_bytes + shard.reclaimable_bytes,
        })
    }

    /// Loads the records of `keys` into the caches with concurrent reads, if reads are slow. Paxos
    /// needs the values of a linearizable key, so those are loaded regardless of `detail`.
    ///
    /// Returns the small records by stored key, because a small cache may evict them before they
    /// are used. The record of an absent key is empty.
    pub(super) fn prefetch<'a>(
        self: &Arc<Self>,
        keys: impl Iterator<Item = &'a Key>,
        detail: ScanDetail,
    ) -> BTreeMap<Bytes, Bytes> {
        if !self.activity.has_slow_reads() {
            return BTreeMap::new();
        }
        let store = Arc::clone(self);
        let load = move |key: Key| store.prefetch_record(&key, detail);
        self.activity.read_all(keys.cloned().collect(), load).into_iter().flatten().collect()
    }

    fn prefetch_record(&self, key: &Key, detail: ScanDetail) -> Option<(Bytes, Bytes)> {
        let (stored_key, _reading) = (record::build_stored_key(key), self.segments.read_guard());
        // An error is reported by the read that needs the record.
        let stored = self.stored_entry(Namespace::Records, &stored_key).ok()?;
        if let Some(stored) = &stored
            && (detail == ScanDetail::Full || key.keyspace().is_linearizable())
            && record::full_record_length(&stored_key, stored) <= PREFETCHED_BYTES_MAX
        {
            let _ = self.resolve_entry(&stored_key, stored.clone());
        }

        let stored = stored.unwrap_or_default();
        (stored.len() <= RETAINED_RECORD_BYTES_MAX)
            .then(|| (stored_key.into(), Bytes::copy_from_slice(&stored)))
    }

    /// Starts a compaction unless one is already running.
    pub(super) fn request_compaction(&self) {
        let begin = |compaction: &mut CompactionProgress| {
            let begins = !compaction.running;
            if begins {
                let started_at_ms = kvd_runtime::clock::now_ms();
                *compaction =
                    CompactionProgress { running: true, started_at_ms, ..Default::default() };
            }
            begins
        };
        // Take the lock first, so that the end of the previous compaction cannot cancel this one.
        let mut checkpoint = self.checkpoints.state.lock();
        if self.reclamation.compaction.send_if_modified(begin) {
            checkpoint.compact = true;
            self.checkpoints.changed.notify_waiters();
        }
    }

    /// Runs `work`, and stops the store if it panics. `thread` names the calling thread.
    pub(super) fn stop_on_panic<T>(
        &self,
        thread: &str,
        work: impl FnOnce() -> Result<T, StoreError>,
    ) -> Result<T, StoreError> {
        let panicked = |_| Err(self.stop(&format_args!("the {thread} thread panicked")));
        catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(panicked)
    }

    /// Stops the store permanently because of `error`. If the store has already stopped, the
    /// original reason is kept.
    pub(super) fn stop(&self, error: &dyn fmt::Display) -> StoreError {
        let reason = match self.shards.first_error() {
            Some(first) => format!("{}: {first}", self.disk.location()),
            None => format!("{}: {error}", self.disk.location()),
        };
        self.stopped.send_if_modified(|stopped| {
            let first = stopped.is_none();
            stopped.get_or_insert_with(|| reason.clone());
            first
        });
        self.checkpoints.changed.notify_waiters();
        StoreError::Stopped(reason)
    }
}
