//! The public interface of the store: synchronous reads, and writes that are queued for the writer
//! thread.

use super::changes::ChangeQueue;
use super::compaction::CompactionProgress;
use super::early_read::EarlyRead;
use super::job::{
    ClientWrite, Completion, Job, KeyFilter, PrepareResult, PreparedWrite, RemovalReason,
    WriteObserver,
};
use super::merge::{Merge, try_compute_outcome};
use super::state::{StoreInner, StoreMetrics};
use super::unreadable::RepairTicket;
use crate::activity::{DiskActivity, Operation};
use crate::disk::DiskSpace;
use crate::error::StoreError;
use crate::identity::RUN_FILES_LEVEL;
use crate::scan_chunk::ScanDetail;
use crate::shards::CacheLookups;
use crate::wal::Namespace;
use crate::{record, reserve};
use bytes::Bytes;
use kvd_core::admission::SMALL_BYTES_MAX;
use kvd_core::id::{Incarnation, Uid};
use kvd_core::key::Key;
use kvd_core::membership::feature::Level;
use kvd_core::repair::merkle::Digest;
use kvd_core::version::hlc::Counter;
use kvd_core::version::object::{Object, Outline, Rank, WriteIntent};
use kvd_core::version::vector::{Actor, Dot};
use kvd_runtime::panics::enter_fail_stop;
use kvd_runtime::{blocking, clock, simulation, worker};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use tokio::sync::{oneshot, watch};

/// The page cache size per key at which the branch pages of the record table stay cached, so that a
/// lookup needs at most one disk read.
const CACHE_BYTES_PER_KEY: u64 = 8;

/// A handle to a node's local storage, which holds its records, hints and node metadata. Cloning
/// the handle is cheap.
#[derive(Clone)]
pub struct Store {
    pub(super) inner: Arc<StoreInner>,
}

/// An encoded object as stored on one replica, with or without its values.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum EncodedCopy {
    /// The complete object.
    Full(record::VerifiedRecord),
    /// The object without its values, encoded as a [`kvd_core::version::object::Outline`].
    Outline(Bytes),
}

/// The importance of a copy from another node, which determines how full the disk may be.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum CopyPriority {
    /// A client request may be waiting for the copy.
    Request,
    /// The copy can be sent again later.
    Background,
}

/// Store statistics for status reports.
#[derive(Clone, Copy, Debug, Default)]
pub struct StoreStats {
    /// The number of stored records, including tombstones.
    pub keys: u64,
    /// The disk usage of the store in bytes, including the WAL but excluding the emergency disk
    /// reserve.
    pub data_bytes: u64,
    /// The number of corrupt records, corrupt commit groups, corrected bits and rebuilt shards since
    /// startup.
    pub bad_records: u64,
    /// The number of sorted runs.
    pub runs: usize,
    /// The estimated disk space that a compaction would free, in the database and in the value log.
    pub reclaimable_bytes: u64,
    /// The lookups in the database's page cache.
    pub cache: CacheLookups,
    /// A better size for the page cache in bytes, if the cache is too small for the number of keys.
    pub recommended_cache_bytes: Option<u64>,
}

impl Store {
    /// Returns the locally stored object for `key`. Fails with [`StoreError::BadRecord`] on a
    /// checksum mismatch.
    pub fn read(&self, key: &Key) -> Result<Option<Object>, StoreError> {
        let _fail_stop = enter_fail_stop();
        self.inner.check_running()?;
        self.inner.read_verified(key, record::decode)
    }

    /// Returns the locally stored record for `key` without decoding it, so that it can be sent to a
    /// peer as is.
    pub fn read_encoded(&self, key: &Key) -> Result<Option<record::VerifiedRecord>, StoreError> {
        let _fail_stop = enter_fail_stop();
        self.inner.check_running()?;
        self.inner.read_verified(key, record::verify)
    }

    /// Returns the locally stored object for `key` in encoded form. If the values are in the value
    /// log and the pointer record contains the object metadata (outline), returns only the metadata
    /// to avoid reading the values.
    pub fn read_outline_or_full(&self, key: &Key) -> Result<Option<EncodedCopy>, StoreError> {
        let _fail_stop = enter_fail_stop();
        self.inner.check_running()?;
        let stored_key = record::build_stored_key(key);
        let stored = self.inner.stored_entry(Namespace::Records, &stored_key);
        let Some(stored) = stored.map_err(|error| self.inner.stop(&error))? else {
            return Ok(None);
        };
        if record::parse_value_pointer(&stored_key, &stored).is_none() {
            let opened = self.inner.verify_record(&stored_key, stored, record::verify)?;
            return Ok(Some(EncodedCopy::Full(opened)));
        }
        match record::extract_outline(&stored) {
            Some(outline) => Ok(Some(EncodedCopy::Outline(outline))),
            None => Ok(self.read_encoded(key)?.map(EncodedCopy::Full)),
        }
    }

    /// Returns the last-write-wins rank and the dot (version ID) of a key's current version,
    /// without reading the value.
    pub fn lww_version(&self, key: &Key) -> Option<(Rank, Dot)> {
        let _fail_stop = enter_fail_stop();
        let stored_key = record::build_stored_key(key);
        // A disk error can be ignored here, because the caller's preceding operation reports it.
        let stored = self.inner.stored_entry(Namespace::Records, &stored_key).ok()??;
        record::decode_lww_version(&stored_key, &stored)
    }

    /// Applies a client write locally as its coordinator, creating a new version. Returns two
    /// completions: the first resolves when the new object has been built, and the second when it
    /// is durable.
    ///
    /// If `fallback_for` is set, this node is acting as a fallback for that replica, and the write
    /// is stored as a hint for it.
    pub fn coordinate(
        &self,
        key: Key,
        intent: WriteIntent,
        fallback_for: Option<Uid>,
        now_ms: u64,
        fresh_actor: Actor,
    ) -> (Completion<PreparedWrite>, Completion<()>) {
        let _fail_stop = enter_fail_stop();
        kvd_runtime::panics::inject_test_panic("storage", key.bytes());
        let bytes = intent.size();
        let (prepared, when_prepared) = oneshot::channel();
        let read = match fallback_for {
            None => self.inner.read_early(&key),
            Some(_) => EarlyRead::skip(&key),
        };
        let write = ClientWrite { key, intent, fresh_actor, read };
        let job = Job::Coordinate { write, fallback_for, now_ms, prepared };
        (when_prepared, self.inner.submit(job, bytes))
    }

    /// Applies a batch of client writes in order, like [`Store::coordinate`]. This node must be a
    /// replica of every key. Each write includes a fresh actor ID, which is used if this node needs
    /// a new actor for the key.
    pub fn coordinate_all(
        &self,
        writes: Vec<(Key, WriteIntent, Actor)>,
        now_ms: u64,
    ) -> (Completion<Vec<PrepareResult>>, Completion<()>) {
        let _fail_stop = enter_fail_stop();
        let bytes = writes.iter().map(|(_, intent, _)| intent.size()).sum();
        let (prepared, when_prepared) = oneshot::channel();
        let read_early = |(key, intent, fresh_actor)| {
            let read = self.inner.read_early(&key);
            ClientWrite { key, intent, fresh_actor, read }
        };
        let writes = writes.into_iter().map(read_early).collect();
        (when_prepared, self.inner.submit(Job::CoordinateAll { writes, now_ms, prepared }, bytes))
    }

    /// Merges an object from another replica into the local object, and completes when the result
    /// is durable. The result is marked as partial if the local record is corrupt or `object` is
    /// itself partial.
    pub fn merge(&self, key: Key, object: Object) -> Completion<()> {
        self.merge_all(vec![(key, object)])
    }

    /// Merges objects for several keys in one commit group, and completes when all of them are
    /// durable.
    pub fn merge_all(&self, objects: Vec<(Key, Object)>) -> Completion<()> {
        let _fail_stop = enter_fail_stop();
        let bytes = objects.iter().map(|(_, object)| object.encoded_len()).sum();
        let prepare = |(key, object)| self.prepare_merge(key, object);
        self.inner.submit(Job::Merge { merges: objects.into_iter().map(prepare).collect() }, bytes)
    }

    /// Computes the merge of a small copy on the calling thread, if that is cheap.
    fn prepare_merge(&self, key: Key, object: Object) -> Merge {
        if object.encoded_len() > SMALL_BYTES_MAX {
            return Merge { early: EarlyRead::skip(&key), key, object };
        }
        let early = self.inner.derive_early(&key, |stored_key, entry| {
            try_compute_outcome(&key, stored_key, entry.as_ref(), &object)
        });
        Merge { key, object, early }
    }

    /// Merges object metadata (an outline) from another replica into the local object, without
    /// reading or writing any values.
    ///
    /// Returns two completions. The first yields `false` if the merge requires the full object, in
    /// which case nothing is changed. The second resolves when the merged object is durable.
    pub fn merge_outline(&self, key: Key, outline: Outline) -> (Completion<bool>, Completion<()>) {
        let (merged, when_merged) = oneshot::channel();
        (when_merged, self.inner.submit(Job::MergeOutline { key, outline, merged }, 0))
    }

    /// Repairs a corrupt or partial local record by merging `merged` into it and clearing the
    /// partial flag. The caller must have built `merged` from enough other replicas to cover the
    /// lost data. The local record is removed if the result is empty.
    ///
    /// Does nothing if the repair is [outdated](Self::is_repair_outdated).
    pub fn repair_copy(&self, key: Key, merged: Object, ticket: RepairTicket) -> Completion<()> {
        let bytes = merged.encoded_len();
        self.inner.submit(Job::Repair { key, merged, ticket }, bytes)
    }

    /// Makes a corrupt local record visible to anti-entropy. Use this when the record cannot be
    /// repaired directly. After the next checkpoint, the record's digest differs from its digest on
    /// every healthy replica.
    pub fn expose_corruption_to_anti_entropy(&self, key: Key) -> Completion<()> {
        self.inner.submit(Job::ExposeCorruption { key }, 0)
    }

    /// Garbage-collects tombstones. Each local record is removed only if it has no live value and
    /// still has the given digest.
    pub fn collect_tombstones(&self, records: Vec<(Key, Digest)>) -> Completion<()> {
        self.submit_removal(records, RemovalReason::TombstoneCollection)
    }

    /// Removes the local records of keys that this node no longer owns. Each record is removed only
    /// if it still has the given digest.
    pub fn drop_copies(&self, records: Vec<(Key, Digest)>) -> Completion<()> {
        self.submit_removal(records, RemovalReason::NotOwned)
    }

    fn submit_removal(&self, records: Vec<(Key, Digest)>, reason: RemovalReason) -> Completion<()> {
        let bytes = records.iter().map(|(key, _)| key.bytes().len()).sum();
        self.inner.submit(Job::Remove { records, reason }, bytes)
    }

    /// Stores a node metadata entry, such as the cluster ID or a layout.
    pub fn put_node_metadata(&self, name: &str, value: Vec<u8>) -> Completion<()> {
        self.inner.submit(Job::PutNodeMetadata { name: name.to_owned(), value }, 0)
    }

    /// Returns a node metadata entry stored by [`Store::put_node_metadata`].
    pub fn node_metadata(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        let _fail_stop = enter_fail_stop();
        self.inner.check_running()?;
        let recent = self.inner.memtables.load().node_metadata(name);
        let found = match recent {
            Some(value) => Some(value),
            None => {
                self.inner.shards.node_metadata(name).map_err(|error| self.inner.stop(&error))?
            }
        };
        Ok(found.filter(|value| !value.is_empty()).map(|value| value.to_vec()))
    }

    /// Flushes the memtables to the database, and completes when the flush is done.
    pub fn checkpoint(&self) -> Completion<()> {
        self.inner.request_checkpoint()
    }

    /// Returns the node incarnation that the store uses in the dots (version IDs) of new writes.
    pub fn incarnation(&self) -> Incarnation {
        *self.inner.rules.incarnation.read()
    }

    /// Sets the node incarnation to use in the dots (version IDs) of subsequent writes.
    pub fn set_incarnation(&self, incarnation: Incarnation) {
        *self.inner.rules.incarnation.write() = incarnation;
    }

    /// Returns the upper bound on the counters of this node's dots.
    pub fn clock_ceiling(&self) -> Counter {
        Counter(self.inner.progress.clock_ceiling.load(Ordering::Relaxed))
    }

    /// Dates subsequent writes from the current time again. They use `incarnation`, which must be new,
    /// because the counters of an actor must never decrease.
    pub fn rewind_clock(&self, incarnation: Incarnation) -> Completion<()> {
        self.inner.submit(Job::RewindClock { incarnation }, 0)
    }

    /// Lets the store use the file formats of a protocol level. The level must already have been
    /// persisted, so that older releases refuse the data directory.
    pub fn set_protocol_level(&self, level: Level) {
        self.inner.checkpoints.may_use_run_files.store(level >= RUN_FILES_LEVEL, Ordering::Relaxed);
    }

    /// Loads the records of `keys` into the caches with concurrent disk reads, if reads are slow.
    pub fn prefetch<'a>(&self, keys: impl IntoIterator<Item = &'a Key>) {
        self.inner.prefetch(keys.into_iter(), ScanDetail::Full);
    }

    /// Restricts the keys for which the store accepts records and hints. A job that contains a
    /// rejected key stores nothing and fails with [`StoreError::NotHolder`]. Existing records can
    /// still be read, repaired and removed. The filter is not persisted.
    ///
    /// The writer thread applies the filter when it runs a job. Once a job that was submitted after
    /// this call has been reported as durable, no write that the filter rejects can still become
    /// visible. A job that fails is not such a barrier, because it does not wait for its commit
    /// group.
    ///
    /// The filter must not block, and must not own a handle to this store.
    pub fn set_key_filter(&self, filter: Option<KeyFilter>) {
        *self.inner.rules.key_filter.write() = filter;
    }

    /// Replaces the observer of committed records. It is not called for hints or removals.
    ///
    /// The writer thread calls it after a record has become visible, so every record is either
    /// passed to `observer` or visible to a read that starts after this call. The observer must not
    /// block, and must not own a handle to this store.
    pub fn set_write_observer(&self, observer: WriteObserver) {
        *self.inner.rules.write_observer.write() = Some(observer);
    }

    /// Returns the queue of changes to watched records.
    pub fn changes(&self) -> &ChangeQueue {
        &self.inner.changes
    }

    /// Returns the store's counters and latency histograms.
    pub fn metrics(&self) -> &StoreMetrics {
        &self.inner.metrics
    }

    /// Returns the current key count, disk usage and corruption count.
    pub fn stats(&self) -> StoreStats {
        let _fail_stop = enter_fail_stop();
        let store = &self.inner;
        let (keys, database) = (store.key_counts().iter().sum::<u64>(), store.database_usage());
        let needed_cache = keys.saturating_mul(CACHE_BYTES_PER_KEY);
        StoreStats {
            keys,
            // The directory is not listed, because it holds tens of thousands of segments per
            // terabyte.
            data_bytes: store.segments.bytes() + store.spares.bytes() + database.bytes,
            bad_records: store.corruption.bad_records.load(Ordering::Relaxed)
                + self.damage().corrected_bits()
                + self.damage().rebuilt_shards(),
            runs: database.runs,
            reclaimable_bytes: database.reclaimable_bytes
                + store.reclamation.dead_log_bytes.load(Ordering::Relaxed),
            cache: store.shards.cache_lookups(),
            recommended_cache_bytes: (needed_cache > store.options.cache_bytes as u64)
                .then(|| needed_cache.next_power_of_two()),
        }
    }

    /// Returns whether the store may have any record or hint.
    pub fn has_data(&self) -> bool {
        self.inner.memtables.load().frozen.as_ref().is_some_and(|replayed| replayed.has_records())
            || self.stats().keys > 0
            || !self.hint_targets().is_ok_and(|targets| targets.is_empty())
    }

    /// Returns the position up to which the log is durable. The position never decreases, even
    /// across restarts, unless data is lost.
    pub fn log_position(&self) -> u64 {
        self.inner.progress.log_position.load(Ordering::Acquire)
    }

    /// Returns the number of record and hint writes since startup. Node metadata does not count.
    pub fn write_count(&self) -> u64 {
        self.inner.progress.published_writes.load(Ordering::Acquire)
    }

    /// Starts a compaction unless one is already running. Compaction rewrites the database shard
    /// files one at a time to eliminate free pages, and reclaims dead bytes in the value log.
    pub fn compact(&self) {
        let _fail_stop = enter_fail_stop();
        self.inner.reclamation.reclaim_all.store(true, Ordering::Relaxed);
        self.inner.request_compaction();
    }

    /// Subscribes to the progress of compactions.
    pub fn subscribe_to_compaction(&self) -> watch::Receiver<CompactionProgress> {
        self.inner.reclamation.compaction.subscribe()
    }

    /// Tells the store whether the node is rejecting puts because the disk is full. While `is_full`
    /// is set, the store reclaims space from overwritten and deleted records without delay.
    pub fn set_full(&self, is_full: bool) {
        self.inner.reclamation.is_full.store(is_full, Ordering::Relaxed);
    }

    /// Returns whether the disk has space for values from other nodes. They never use the reserve,
    /// which is needed for checkpoints, deletes and reclamation.
    ///
    /// Background copies also stop at the watermark, or before the pending writes could force the
    /// release of the reserve. Requests stop only when both apply, because a node that accepts puts
    /// must accept their replication, and a strict get may need a read repair above the watermark.
    pub fn has_space_for(&self, priority: CopyPriority) -> bool {
        let store = &self.inner;
        let is_below_watermark = !store.reclamation.is_full.load(Ordering::Relaxed);
        store.reserve.is_allocated()
            && match priority {
                CopyPriority::Request => is_below_watermark || store.has_headroom(),
                CopyPriority::Background => is_below_watermark && store.has_headroom(),
            }
    }

    /// Reallocates the emergency disk reserve if there is enough free space, and returns whether
    /// the reserve is now allocated. Callers should reject non-essential writes if this returns
    /// `false`.
    pub fn restore_reserve(&self) -> Result<bool, StoreError> {
        let _fail_stop = enter_fail_stop();
        self.inner.check_running()?;
        self.inner.reserve.restore().map_err(|error| self.inner.stop(&error))
    }

    /// Returns a phrase that follows the node's name if the disk reserve is known not to work. The
    /// log has the cause and the remedy.
    pub fn reserve_problem(&self) -> Option<String> {
        self.inner.reserve.is_ineffective().then(|| "has no working disk reserve".into())
    }

    /// Returns how much disk space the store allocates in advance.
    pub fn preallocation(&self) -> crate::disk::Preallocation {
        self.inner.disk.preallocation()
    }

    /// Returns the capacity and free space of the file system that holds the store.
    pub fn disk_space(&self) -> DiskSpace {
        self.inner.disk.disk_space()
    }

    /// Returns the latency and the age of the store's disk operations.
    pub fn disk_activity(&self) -> &DiskActivity {
        &self.inner.activity
    }

    /// Syncs the store's directory, so that the disk is measured even without writes.
    pub async fn probe_disk(&self) {
        let _probing = self.inner.activity.begin(Operation::Commit, 0);
        simulation::disk_latency().await;
        let _ = blocking::run_in_place(|| self.inner.disk.sync_directory()); // only the time matters
    }

    /// Returns a watch receiver for the reason why the store stopped. The value is `None` while the
    /// store is running.
    pub fn subscribe_to_stop(&self) -> watch::Receiver<Option<String>> {
        self.inner.stopped.subscribe()
    }

    /// Blocks the calling thread on [`Self::shut_down`].
    pub fn close(&self) -> Option<u128> {
        worker::block_on(self.shut_down())
    }

    /// Shuts down the store cleanly: completes queued writes, flushes the memtables, stops the
    /// background threads and finally writes a clean-shutdown marker (the stop mark).
    ///
    /// Returns the marker, or `None` if the store has failed and some data may not be on disk.
    pub async fn shut_down(&self) -> Option<u128> {
        let (done, flushed) = oneshot::channel();
        self.inner.queue.close_after(Job::Checkpoint, done).await?;
        // Join the writer first, because it may still be waiting for a checkpoint.
        let mut threads = std::mem::take(&mut *self.inner.threads.lock()).into_iter();
        threads.next()?.join().await;
        self.inner.checkpoints.state.lock().closing = true;
        self.inner.checkpoints.changed.notify_waiters();
        for thread in threads {
            thread.join().await;
        }
        flushed.await.ok()?.ok()?;
        self.inner.check_running().ok()?;
        self.inner.ensure_space(reserve::STOP_BYTES).ok()?;
        let mark = clock::random_u128();
        let written = self.inner.shards.write_stop_mark(mark);
        written.map_err(|error| self.inner.stop(&error)).ok()?;
        Some(mark)
    }
}
