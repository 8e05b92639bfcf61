//! The writer thread. It builds commit groups, appends them to the log, responds to callers, and freezes
//! the active memtable when it is full.

use super::apply::{
    apply_paxos_request, drop_hint, expose_corruption_to_anti_entropy, merge_object, merge_outline,
    raise_ballot_floor, relocate_record, remove_if_unchanged, store_hint,
};
use super::batch::Batch;
use super::commit_queue::{CommitQueue, GroupSpace};
use super::job::{CompletionSender, Job, PreparedWrite, QueuedJob, notify_all};
use super::state::StoreInner;
use super::{hint_totals, retire, throttle};
use crate::activity::Operation;
use crate::error::StoreError;
use crate::observed;
use crate::record::{self, LogLocation, PointerRecord};
use crate::scan_chunk::ScanDetail;
use crate::wal::{CommitGroup, Entry, Log, Namespace};
use bytes::Bytes;
use kvd_core::id::{Incarnation, Uid};
use kvd_core::key::Key;
use kvd_core::version::hlc::HybridClock;
use kvd_core::version::object::{
    AppliedWrite, DotSource, Object, RecentIncrements, WriteAction, WriteIntent,
};
use kvd_core::version::vector::Actor;
use kvd_runtime::{clock, preemption, simulation, worker};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

const THREAD: &str = "writer";

/// The name of the node metadata entry that stores the upper bound on this node's dot counters.
pub(super) const CLOCK_CEILING_ENTRY: &str = "clock_ceiling";

/// The maximum number of jobs in one commit group. Further jobs wait for the next group. All small
/// merges from one peer message count as one job.
const GROUP_WRITES_MAX: usize = 512;

/// The size in bytes at which a commit group stops accepting newly arrived writes.
const GATHERED_BYTES_MAX: usize = 128 * 1024;

/// A checkpoint is triggered when the unflushed WAL reaches this multiple of the write buffer size,
/// even if the memtable is not full. This bounds the amount of WAL that must be replayed after a
/// restart.
pub(super) const LOG_BYTES_PER_MEMTABLE_BYTE: usize = 4;

/// The shortest pause between commit groups that counts as a write stall.
const STALL_MIN: Duration = Duration::from_micros(200);

/// A client write that this node coordinates.
#[derive(Clone, Copy)]
struct CoordinatedWrite<'a> {
    key: &'a Key,
    intent: &'a WriteIntent,
    now_ms: u64,
    /// The actor ID to use if this node cannot reuse an earlier one for the key.
    fresh_actor: Actor,
}

/// The state of the store's single writer thread.
pub(super) struct Writer {
    store: Weak<StoreInner>,
    log: Log,
    clock: HybridClock,
    increments: RecentIncrements,
    /// The write buffer usage after the previous commit group, in bytes.
    buffer_usage: usize,
    /// The start time of the current checkpoint: the time at which its memtable was frozen or, if
    /// the flush had to wait for sorted-run merges, the time at which those merges finished.
    checkpoint_began: Instant,
    /// The time at which the writer resumed after the previous throttling pause.
    resumed_at: Instant,
    throttle: throttle::Throttle,
    sizer: throttle::GroupSizer,
    /// How long the next commit group waits for more writes before it is committed.
    linger: Duration,
}

impl Writer {
    pub(super) fn new(store: Weak<StoreInner>, log: Log, clock: HybridClock) -> Self {
        Self {
            store,
            log,
            clock,
            increments: RecentIncrements::default(),
            buffer_usage: 0,
            checkpoint_began: clock::now(),
            resumed_at: clock::now(),
            throttle: throttle::Throttle::default(),
            sizer: throttle::GroupSizer::new(),
            linger: Duration::ZERO,
        }
    }

    pub(super) async fn run(mut self, jobs: mpsc::Receiver<QueuedJob>) {
        let mut waiting = CommitQueue::new(jobs);
        let (mut group, mut buffer) = (Vec::new(), CommitGroup::default());
        while waiting.wait().await {
            preemption::apply_policy();
            let large_bytes = if waiting.expects_small_writes() {
                self.sizer.bytes()
            } else {
                throttle::GROUP_BYTES_MAX
            };
            let mut space = GroupSpace { jobs: GROUP_WRITES_MAX, large_bytes };
            waiting.fill(&mut group, &mut space);
            let Some(store) = self.store.upgrade() else { return };
            let stopped = store.stopped.borrow().clone();
            if let Some(reason) = stopped {
                let reject =
                    |queued: QueuedJob| queued.job.reject(StoreError::Stopped(reason.clone()));
                group.drain(..).for_each(reject);
                continue;
            }
            let mut batch = Batch { log: buffer, ..Batch::default() };
            let gathered =
                self.gather_group(&store, &mut group, &mut waiting, space, &mut batch).await;
            let linger_helped = matches!(gathered, Ok(true));
            let committing = store.activity.begin(Operation::Commit, batch.log.bytes());
            // A write is replicated before it is durable, and is durable before it is acknowledged.
            // A simulated crash can fall into either interval.
            simulation::disk_latency().await;
            let outcome = gathered
                .and_then(|_| store.stop_on_panic(THREAD, || self.commit(&store, &mut batch)));
            simulation::disk_latency().await;
            drop(committing);
            buffer = batch.log.into_empty();
            if waiting.is_empty() && !linger_helped {
                self.linger = Duration::ZERO; // every active client was already in this group
            }
            for caller in batch.synced {
                let _ = caller.send(outcome.clone()); // the caller may have stopped waiting
            }
            for caller in batch.hint_count_waiters {
                let counted = outcome.clone().and_then(|()| store.count_hint_page());
                let _ = caller.send(counted); // the caller may have stopped waiting
            }
            match outcome {
                Ok(()) => {
                    let began = clock::now();
                    self.freeze_if_needed(&store, batch.checkpoints).await;
                    if began.elapsed() >= STALL_MIN {
                        store.metrics.stall_us.increment_by(began.elapsed().as_micros() as u64);
                    }
                }
                Err(error) => {
                    notify_all(batch.checkpoints, &Err(error.clone()));
                    group.drain(..).for_each(|queued| queued.job.reject(error.clone()));
                }
            }
        }
    }

    /// Builds a commit group from the given jobs, and lingers briefly to add newly arriving jobs.
    /// Larger groups are more efficient, because one WAL sync costs as much as applying dozens of
    /// jobs. Returns whether lingering added any jobs.
    async fn gather_group(
        &mut self,
        store: &StoreInner,
        group: &mut Vec<QueuedJob>,
        waiting: &mut CommitQueue,
        mut space: GroupSpace,
        batch: &mut Batch,
    ) -> Result<bool, StoreError> {
        let mut linger_helped = false;
        let mut linger = std::mem::take(&mut self.linger);
        while !group.is_empty() {
            store.stop_on_panic(THREAD, || self.apply_jobs(store, group, batch))?;
            if batch.log.bytes() >= GATHERED_BYTES_MAX || space.jobs == 0 {
                break;
            }
            if waiting.is_empty() && !linger.is_zero() {
                // The prepared objects are being sent to the other replicas during this wait.
                worker::sleep(std::mem::take(&mut linger)).await;
                linger_helped = !waiting.is_empty();
            }
            waiting.fill(group, &mut space);
        }
        Ok(linger_helped)
    }

    /// Applies the jobs in `group` to `batch`, and registers their callers to be notified after the
    /// commit.
    fn apply_jobs(
        &mut self,
        store: &StoreInner,
        group: &mut Vec<QueuedJob>,
        batch: &mut Batch,
    ) -> Result<(), StoreError> {
        // The jobs are already dequeued, so none was submitted under a newer filter than this one.
        let filter = store.key_filter.read().clone();
        // Only this thread changes records, so they remain current until the batch overwrites them.
        let keys = group.iter().flat_map(|queued| queued.job.keys());
        batch.prefetched = store.prefetch(keys, ScanDetail::Outlines);
        group.reverse(); // pop jobs one by one, so that those left after an error can be rejected
        while let Some(QueuedJob { job, permit: _permit }) = group.pop() {
            if filter.as_ref().is_some_and(|filter| !job.is_accepted_by(filter)) {
                job.reject(StoreError::NotHolder);
                continue;
            }
            match job {
                Job::Coordinate {
                    key,
                    intent,
                    fallback_for,
                    now_ms,
                    fresh_actor,
                    prepared,
                    synced,
                } => {
                    let write =
                        CoordinatedWrite { key: &key, intent: &intent, now_ms, fresh_actor };
                    let done = match fallback_for {
                        None => self.coordinate(store, batch, write),
                        Some(primary) => self.coordinate_as_fallback(store, batch, primary, write),
                    };
                    match done {
                        Ok(done) => {
                            batch.synced.push(synced);
                            let _ = prepared.send(Ok(done)); // the caller may have stopped waiting
                        }
                        Err(
                            refused @ (StoreError::Refused(_)
                            | StoreError::HintsFull
                            | StoreError::AllHintsFull),
                        ) => {
                            let _ = prepared.send(Err(refused.clone()));
                            let _ = synced.send(Err(refused));
                        }
                        Err(stopped) => {
                            batch.synced.push(synced);
                            let _ = prepared.send(Err(stopped.clone()));
                            return Err(stopped);
                        }
                    }
                }
                Job::CoordinateAll { writes, now_ms, prepared, synced } => {
                    batch.synced.push(synced);
                    let mut results = Vec::with_capacity(writes.len());
                    for (key, intent, fresh_actor) in writes {
                        let write =
                            CoordinatedWrite { key: &key, intent: &intent, now_ms, fresh_actor };
                        match self.coordinate(store, batch, write) {
                            Err(stopped) if !matches!(stopped, StoreError::Refused(_)) => {
                                let _ = prepared.send(Err(stopped.clone()));
                                return Err(stopped);
                            }
                            done => results.push(done),
                        }
                    }
                    let _ = prepared.send(Ok(results)); // the caller may have stopped waiting
                }
                Job::Merge { objects, kind, synced } => {
                    batch.synced.push(synced);
                    for (key, object) in objects {
                        self.increments.record_increments_from(&object);
                        merge_object(store, batch, &key, &object, kind)?;
                    }
                }
                Job::MergeOutline { key, outline, merged, synced } => {
                    batch.synced.push(synced);
                    let outcome = merge_outline(store, batch, &key, &outline);
                    let _ = merged.send(outcome.clone()); // the caller may have stopped waiting
                    outcome?;
                }
                Job::Paxos { key, request: paxos_request, if_lost, decided, synced } => {
                    batch.synced.push(synced);
                    match apply_paxos_request(store, batch, &key, paxos_request, if_lost) {
                        Err(stopped) if !matches!(stopped, StoreError::BadRecord) => {
                            let _ = decided.send(Err(stopped.clone()));
                            return Err(stopped);
                        }
                        outcome => _ = decided.send(outcome), // the caller may have stopped waiting
                    }
                }
                Job::RaiseBallotFloor { through, synced } => {
                    batch.synced.push(synced);
                    raise_ballot_floor(store, batch, through);
                }
                Job::Remove { records, reason, synced } => {
                    batch.synced.push(synced);
                    for (key, digest) in records {
                        remove_if_unchanged(store, batch, &key, digest, reason)?;
                    }
                }
                Job::Retire { key, confirmed, synced } => {
                    batch.synced.push(synced);
                    retire::advance_retirement(store, batch, &key, confirmed)?;
                }
                Job::StoreHint { target, key, object, now_ms, synced } => {
                    match store_hint(store, batch, target, &key, &object, None, now_ms) {
                        Ok(()) => batch.synced.push(synced),
                        Err(full @ (StoreError::HintsFull | StoreError::AllHintsFull)) => {
                            let _ = synced.send(Err(full));
                        }
                        Err(stopped) => {
                            batch.synced.push(synced);
                            return Err(stopped);
                        }
                    }
                }
                Job::DropHint { target, key, digest, synced } => {
                    batch.synced.push(synced);
                    drop_hint(store, batch, target, &key, digest)?;
                }
                Job::SetOverflow { target, overflowed, synced } => {
                    batch.synced.push(synced);
                    batch.hint_totals(store, target).overflowed = overflowed;
                    if overflowed {
                        store.overflows.lock().insert(target, clock::now());
                    }
                }
                Job::PutNodeMetadata { name, value, synced } => {
                    batch.synced.push(synced);
                    batch.put_node_metadata(&name, value.into());
                }
                Job::Relocate { relocations: moved, done } => {
                    batch.synced.push(done);
                    for it in moved {
                        relocate_record(store, batch, it)?;
                    }
                }
                Job::ExposeCorruption { key, synced } => {
                    batch.synced.push(synced);
                    expose_corruption_to_anti_entropy(store, batch, &key)?;
                }
                Job::CountHints { done } => batch.hint_count_waiters.push(done),
                Job::Checkpoint { done } => batch.checkpoints.push(done),
            }
        }
        Ok(())
    }

    /// Makes a commit group durable, and then visible to readers.
    fn commit(&mut self, store: &StoreInner, batch: &mut Batch) -> Result<(), StoreError> {
        for (target, totals) in batch.hints.clone() {
            let (name, value) = hint_totals::encode_entry(target, totals);
            batch.put_node_metadata(&name, value);
        }
        if batch.log.is_empty() {
            return Ok(());
        }
        store.ensure_space_for_log(self.log.space_for_append(&batch.log))?;
        let writing = store.reserve.lock_log();
        let (began, bytes) = (clock::now(), batch.log.bytes());
        let written = self.log.append(&mut batch.log).and_then(|written| {
            store.segments.set_written(written.segment, self.log.active_bytes())?;
            Ok(written)
        });
        let LogLocation { segment, offset } = written.map_err(|error| store.stop(&error))?;
        let elapsed = began.elapsed();
        store.metrics.log.record(elapsed);
        self.sizer.record(bytes, elapsed);
        self.linger = throttle::compute_linger_time(batch.written.len(), elapsed);
        store.metrics.writes.increment_by(batch.written.len() as u64);
        drop(writing);
        let previous = store.position.swap(self.log.position(), Ordering::AcqRel);
        debug_assert!(previous <= self.log.position(), "peers would take this for a rollback");
        simulation::observe(|| observed::Commit {
            entries: batch.written.iter().map(|(entry, _)| entry.clone()).collect(),
            ballot_floor: store.ballots.lock().floor,
        });

        let written = std::mem::take(&mut batch.written).into_iter();
        let written = written.map(|(entry, within)| {
            entry.into_database_entry(LogLocation { segment, offset: offset + within })
        });
        let written: Vec<Entry> = written.collect();
        let mut usage_counts = store.usage_counts.lock();
        let read_old = |key: &[u8]| store.stored_entry(Namespace::Records, key);
        usage_counts.apply(&batch.memtable, read_old).map_err(|error| store.stop(&error))?;
        let mut memtables = store.memtables.write();
        written.into_iter().for_each(|entry| memtables.active.insert(entry));
        drop((memtables, usage_counts));
        store.changes.report(&mut batch.changed);
        if let Some(observer) = &*store.write_observer.read() {
            let records = batch.memtable.records.iter().filter(|(_, record)| !record.is_empty());
            for (token, keyspace, _) in records.filter_map(|(key, _)| record::parse_key(key)) {
                observer(keyspace, token);
            }
        }
        retire::queue_candidates(store, batch.retirement_candidates.drain(..));
        for (keys, more) in store.keys.iter().zip(batch.keys) {
            keys.fetch_add(more, Ordering::Relaxed);
        }
        let mut hints = store.hints.lock();
        hints.extend(std::mem::take(&mut batch.hints));
        hints.retain(|_, totals| !totals.is_empty());
        if !batch.hint_changes.is_empty() {
            let mut arcs = store.arcs.lock();
            batch.hint_changes.drain(..).for_each(|change| arcs.apply(&change));
            arcs.retain_targets(&hints);
        }
        Ok(())
    }

    fn coordinate(
        &mut self,
        store: &StoreInner,
        batch: &mut Batch,
        write: CoordinatedWrite<'_>,
    ) -> Result<PreparedWrite, StoreError> {
        let CoordinatedWrite { key, intent, now_ms, .. } = write;
        let stored_key = Bytes::from(record::build_stored_key(key));
        let without_values = |pointer_record: &PointerRecord| pointer_record.base_for_write(intent);
        let local = batch.current_object(store, &stored_key, without_values)?;
        let is_new = local.is_none();
        let incarnation = *store.incarnation.read();
        let done = self.apply_client_write(batch, write, local, incarnation)?;
        let bytes = Bytes::from(record::encode(&stored_key, &done.object));
        let object_at = bytes.len() - done.object.encoded_len();
        let encoded = bytes.slice(object_at..);
        let amendment =
            batch.build_amendment(store, Namespace::Records, &stored_key, &done.object)?;
        batch.put_record(stored_key, amendment.unwrap_or(bytes), is_new);
        batch.retirement_candidates.extend(retire::find_candidate(key, &done.object));
        Ok(PreparedWrite::new(encoded, &done, intent, now_ms))
    }

    /// Coordinates a write as a fallback node when none of the key's replicas is reachable. The
    /// write is applied to the hint stored for `primary` instead of to a local record. The hint
    /// also stores this node's actor ID for the key, so successive writes reuse that ID until the
    /// hint is delivered.
    fn coordinate_as_fallback(
        &mut self,
        store: &StoreInner,
        batch: &mut Batch,
        primary: Uid,
        write: CoordinatedWrite<'_>,
    ) -> Result<PreparedWrite, StoreError> {
        let CoordinatedWrite { key, intent, now_ms, .. } = write;
        let hint_key = hint_totals::encode_hint_key(primary, &record::build_stored_key(key));
        let hint = batch.latest_record(store, Namespace::Hints, &hint_key)?;
        let local = hint.and_then(|bytes| record::decode(&hint_key, bytes).ok());
        let incarnation = *store.incarnation.read();
        let done = self.apply_client_write(batch, write, local, incarnation)?;
        store_hint(store, batch, primary, key, &done.object, done.object.local_actor(), now_ms)?;
        Ok(PreparedWrite::new(done.object.encode().into(), &done, intent, now_ms))
    }

    /// Applies a client write to the locally stored object. The write is assigned a new dot
    /// (version ID) unless it is a retry.
    fn apply_client_write(
        &mut self,
        batch: &mut Batch,
        write: CoordinatedWrite<'_>,
        local: Option<Object>,
        incarnation: Incarnation,
    ) -> Result<AppliedWrite, StoreError> {
        let CoordinatedWrite { key, intent, now_ms, fresh_actor } = write;
        let dot_source = DotSource { incarnation, clock: &mut self.clock, now_ms, fresh_actor };
        let checksum = |number: &[u8]| record::compute_value_checksum(key.bytes(), Some(number));
        let done = match intent.action {
            WriteAction::Add(by) => {
                self.increments.coordinate(local, intent, by, checksum, dot_source)?
            }
            WriteAction::Write | WriteAction::Touch => {
                Object::coordinate(local, intent, dot_source)?
            }
        };
        if let Some(ceiling) = done.ceiling {
            batch.put_node_metadata(
                CLOCK_CEILING_ENTRY,
                Bytes::copy_from_slice(&ceiling.0.to_be_bytes()),
            );
        }
        Ok(done)
    }

    /// Freezes the active memtable if it is full or a checkpoint has been requested. Also throttles
    /// writes while sorted-run merges or the previous checkpoint are falling behind.
    async fn freeze_if_needed(&mut self, store: &StoreInner, mut waiters: Vec<CompletionSender>) {
        let bytes = store.memtables.read().active.bytes();
        // Repeated overwrites of one key grow the log but not the memtable.
        let usage = bytes.max(self.log.appended_bytes() as usize / LOG_BYTES_PER_MEMTABLE_BYTE);
        let consumed = usage.saturating_sub(std::mem::replace(&mut self.buffer_usage, usage));
        let limit = store.options.write_buffer_bytes;
        let merges = Duration::from_millis(store.merge_backlog_ms.load(Ordering::Relaxed));
        let remaining = (2 * limit).saturating_sub(usage);
        let passed = self.resumed_at.elapsed();
        worker::sleep(self.throttle.next_delay(passed, consumed, remaining, merges)).await;
        self.resumed_at = clock::now();
        if !merges.is_zero() {
            self.checkpoint_began = self.resumed_at;
        }
        // Freezing starts a new segment, so freeze slightly early instead of just after a rotation.
        let should_freeze_early = || {
            self.log.is_nearly_full()
                && usage >= limit / 8 * 7
                && store.checkpoint.lock().segments.is_none()
        };
        if waiters.is_empty() && usage < limit && !should_freeze_early() {
            return;
        }
        let is_closing = store.jobs.lock().is_none();
        let mut changed = store.checkpoint_changed.notified();
        if usage < 2 * limit && !is_closing && store.checkpoint.lock().defer(&mut waiters) {
            // The previous checkpoint is still running, and the write buffer still has space.
            if merges.is_zero() {
                let pause = throttle::compute_checkpoint_pause(
                    consumed,
                    remaining,
                    self.checkpoint_began.elapsed(),
                );
                worker::timeout(pause, changed).await;
            }
            return;
        }
        while store.checkpoint.lock().segments.is_some() && store.check_running().is_ok() {
            changed.await;
            changed = store.checkpoint_changed.notified();
        }
        // Only this thread starts checkpoints, so none can have started since the last check.
        let mut checkpoint = store.checkpoint.lock();
        let stopped = store.stopped.borrow().clone();
        if let Some(reason) = stopped {
            return notify_all(waiters, &Err(StoreError::Stopped(reason)));
        }
        if store.memtables.read().active.is_empty() {
            return notify_all(waiters, &Ok(()));
        }
        let rotated = store.ensure_space_for_log(self.log.space_for_rotation()).and_then(|()| {
            let _writing = store.reserve.lock_log();
            self.log.rotate().map_err(|error| store.stop(&error))
        });
        match rotated {
            Err(error) => notify_all(waiters, &Err(error)),
            Ok(segments) => {
                (self.buffer_usage, self.checkpoint_began) = (0, clock::now());
                let mut memtables = store.memtables.write();
                assert!(
                    memtables.frozen.is_none(),
                    "replacing an unflushed memtable would lose writes"
                );
                memtables.frozen = Some(Arc::new(std::mem::take(&mut memtables.active)));
                drop(memtables);
                store.first_active_segment.store(self.log.active_segment(), Ordering::Release);
                checkpoint.segments = Some(segments);
                checkpoint.waiting.extend(waiters);
                drop(checkpoint);
                store.checkpoint_changed.notify_waiters();
            }
        }
    }
}
