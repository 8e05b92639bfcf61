//! The checkpoint thread, which flushes frozen memtables to the database and recycles their WAL
//! segments. Between checkpoints, the thread merges sorted runs and performs compaction steps.

use super::compactor::Compactor;
use super::job::{CompletionSender, Job, notify_all};
use super::run_merger::RunMerger;
use super::state::{CheckpointState, StoreInner};
use super::value_log_gc::GcReason;
use crate::error::StoreError;
use crate::memtable::Memtable;
use crate::reserve;
use crate::shards::{MERGE_STEP_RECORDS, SHARDS};
use crate::wal::SparePool;
use kvd_runtime::{clock, platform, simulation, worker};
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

const THREAD: &str = "checkpoint";

/// The interval at which the idle checkpoint thread checks whether the store has been dropped.
const IDLE_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The age at which the active memtable is checkpointed regardless of its size.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(60);

/// The interval between value-log garbage collection rounds while disk space is urgently needed.
/// Each round requires a checkpoint, so that recent deletes are counted as dead bytes.
const URGENT_GC_INTERVAL: Duration = Duration::from_secs(5);

/// The nice value of the checkpoint thread. It gives the thread a lower CPU priority than the
/// threads that serve requests.
const CHECKPOINT_NICENESS: i32 = 10;

/// Runs the checkpoint thread, which flushes frozen memtables to the database.
///
/// After every checkpoint, the thread signals `collect` to trigger value-log garbage collection,
/// because only checkpoints update the dead byte counts. It also triggers garbage collection
/// periodically while the disk is full or an operator has requested that all space be reclaimed.
pub(super) async fn run_checkpoint_thread(
    store: Weak<StoreInner>,
    spares: Arc<SparePool>,
    collect: mpsc::Sender<()>,
) {
    if !simulation::is_active() {
        platform::set_thread_niceness(CHECKPOINT_NICENESS); // requests take priority
    }
    let mut last = clock::now();
    let (mut compactor, mut merging, mut merged) = (None, RunMerger::default(), 0);
    let mut merge_time = Duration::ZERO;
    loop {
        let Some(store) = store.upgrade() else { return };
        let due = compactor.as_ref().map(Compactor::next_step_at);
        if !merging.has_work() {
            wait_while_idle(&store, due).await;
        }
        simulation::disk_latency().await;
        let outcome =
            match choose_task(&store, &mut last, due, merging.has_work().then_some(merged)) {
                CheckpointTask::Flush(memtable, segments, keys) => {
                    (last, merged, merge_time) = (clock::now(), 0, Duration::ZERO);
                    store.merge_backlog_ms.store(0, Ordering::Relaxed);
                    let through = segments.iter().copied().max().unwrap_or(0);
                    store.stop_on_panic(THREAD, || {
                        flush_memtable(&store, &memtable, through, keys, &mut compactor)?;
                        recycle_segments(&store, &spares, through, &segments)?;
                        merging.schedule_if_needed(&store)
                    })
                }
                CheckpointTask::Compact => {
                    let before = compactor.take();
                    let writing = store.reserve.lock_database();
                    let after = store.stop_on_panic(THREAD, || Compactor::advance(before, &store));
                    drop(writing);
                    match after {
                        Ok(after) => {
                            compactor = after;
                            continue;
                        }
                        Err(error) => Err(error),
                    }
                }
                CheckpointTask::MergeAll(waiters) => {
                    merging.schedule_all(&store, waiters);
                    continue;
                }
                CheckpointTask::Merge => {
                    let began = clock::now();
                    match store.stop_on_panic(THREAD, || merging.advance(&store, &mut compactor)) {
                        Ok(records) => {
                            (merged, merge_time) = (merged + records, merge_time + began.elapsed());
                            publish_merge_backlog(&store, merged, merge_time);
                            continue;
                        }
                        Err(error) => Err(error),
                    }
                }
                CheckpointTask::Idle => {
                    if GcReason::current(&store) != GcReason::DeadBytes
                        && last.elapsed() > URGENT_GC_INTERVAL
                    {
                        let _ = collect.try_send(()); // fails if a collection is already pending
                    }
                    match store.stop_on_panic(THREAD, || merging.schedule_if_needed(&store)) {
                        Ok(()) => continue,
                        error => error,
                    }
                }
                CheckpointTask::Stop(reason) => {
                    compactor.take().into_iter().for_each(|it| it.abort(&store));
                    Err(StoreError::Stopped(reason))
                }
            };
        let is_closing = store.jobs.lock().is_none();
        let mut checkpoint = store.checkpoint.lock();
        checkpoint.segments = None;
        let mut waiting = std::mem::take(&mut checkpoint.waiting);
        waiting.append(&mut checkpoint.merge_waiters);
        waiting.retain(|it| !it.is_closed());
        // Merge the runs too if a caller is still waiting. During shutdown, runs are left unmerged.
        match &outcome {
            Ok(()) if !is_closing && !waiting.is_empty() => merging.schedule_all(&store, waiting),
            outcome => notify_all(waiting, outcome),
        }
        let next = std::mem::take(&mut checkpoint.next_waiters);
        // The lock was held until here, so no caller can have started waiting unnoticed.
        drop(checkpoint);
        store.checkpoint_changed.notify_waiters();
        next.into_iter().for_each(|done| store.submit(Job::Checkpoint { done }, 0));
        if let Err(error) = outcome {
            return merging.abort(&error);
        }
        let _ = collect.try_send(()); // fails if a collection is already pending
    }
}

enum CheckpointTask {
    Flush(Arc<Memtable>, Vec<u64>, [u64; SHARDS]),
    MergeAll(Vec<CompletionSender>),
    Merge,
    Compact,
    Idle,
    /// The checkpoint thread must exit because the store is closing or has stopped.
    Stop(String),
}

/// Returns the number of records that must still be merged from sorted runs before `memtable` may
/// be flushed. `merged` is the number of records merged since the previous flush.
///
/// While a merge is pending, the checkpoint thread must merge 1.5 records for every record that it
/// flushes, so that the backlog shrinks even under load. If merges ran only when the store was
/// idle, a steady load would starve them. All writes would eventually stall until a whole table had
/// been merged, which takes ten seconds for ten million keys.
fn remaining_merge_records(memtable: &Memtable, merged: usize) -> usize {
    // With a smaller factor, if all four shards become due together, the last one accumulates too
    // many runs before it is merged.
    (memtable.records.len() * 3 / 2).saturating_sub(merged)
}

/// Estimates how long the outstanding sorted-run merge work will take, and publishes the estimate
/// so that the writer thread can throttle writes. The estimate is based on
/// [`remaining_merge_records`] and the merge rate so far.
fn publish_merge_backlog(store: &StoreInner, merged: usize, elapsed: Duration) {
    let debt = store
        .memtables
        .read()
        .frozen
        .as_ref()
        .map_or(0, |memtable| remaining_merge_records(memtable, merged));
    // The commit dominates, so a few records take as long as a full merge step.
    let ms = elapsed.as_millis() as usize * debt / merged.max(MERGE_STEP_RECORDS);
    store.merge_backlog_ms.store(ms as u64, Ordering::Relaxed);
}

/// Waits until the checkpoint thread may have work. If a compaction is running, `due` is the time of
/// its next step.
async fn wait_while_idle(store: &StoreInner, due: Option<Instant>) {
    let changed = store.checkpoint_changed.notified();
    let is_idle = {
        let checkpoint = store.checkpoint.lock();
        checkpoint.segments.is_none()
            && checkpoint.merge_waiters.is_empty()
            && !checkpoint.closing
            && !is_compaction_due(&checkpoint, due)
    };
    if is_idle && store.check_running().is_ok() {
        let until_due =
            due.map_or(Duration::MAX, |due| due.saturating_duration_since(clock::now()));
        worker::timeout(until_due.min(IDLE_POLL_INTERVAL), changed).await;
    }
}

fn is_compaction_due(checkpoint: &CheckpointState, due: Option<Instant>) -> bool {
    checkpoint.compact && due.is_none_or(|due| due <= clock::now())
}

/// Returns the checkpoint thread's next task: a memtable flush, a compaction step or a sorted-run
/// merge step.
///
/// If a compaction is running, `due` is the time of its next step. If sorted runs are waiting to be
/// merged, `merged` is the number of records merged since the last flush.
fn choose_task(
    store: &StoreInner,
    last: &mut Instant,
    due: Option<Instant>,
    merged: Option<usize>,
) -> CheckpointTask {
    let merges = merged.is_some();
    let is_closing = store.jobs.lock().is_none();
    let mut checkpoint = store.checkpoint.lock();
    let stopped = store.stopped.borrow().clone();
    if let Some(reason) = stopped {
        return CheckpointTask::Stop(reason);
    }
    if !checkpoint.merge_waiters.is_empty() && !checkpoint.closing {
        return CheckpointTask::MergeAll(std::mem::take(&mut checkpoint.merge_waiters));
    }
    let comes_first = |memtable: &Memtable| match merged {
        // During shutdown, runs are left unmerged.
        Some(merged) if !checkpoint.closing && !is_closing => {
            remaining_merge_records(memtable, merged) == 0 && !store.shards.has_merge_backlog()
        }
        _ => true,
    };
    if let Some(segments) = checkpoint.segments.clone()
        && let Some(memtable) = store.memtables.read().frozen.clone()
        && comes_first(&memtable)
    {
        return CheckpointTask::Flush(memtable, segments, checkpoint.keys);
    }
    if checkpoint.closing {
        return CheckpointTask::Stop("the node is shutting down".into());
    }
    // Compaction must not delay a memtable that is waiting for merges.
    let is_due = is_compaction_due(&checkpoint, due) && !(merges && checkpoint.segments.is_some());
    drop(checkpoint);
    if last.elapsed() > CHECKPOINT_INTERVAL {
        *last = clock::now();
        drop(store.request_checkpoint()); // the result is not needed
    }
    match () {
        () if is_due => CheckpointTask::Compact,
        () if merges => CheckpointTask::Merge,
        () => CheckpointTask::Idle,
    }
}

/// Flushes a memtable to the database. If a database shard is being compacted, the memtable is also
/// applied to the compaction's output file. `keys` is the number of records in each database shard
/// after the flush.
fn flush_memtable(
    store: &StoreInner,
    memtable: &Memtable,
    through: u64,
    mut keys: [u64; SHARDS],
    compactor: &mut Option<Compactor>,
) -> Result<(), StoreError> {
    store.ensure_space(reserve::estimate_checkpoint_bytes(memtable.bytes()))?;
    let _writing = store.reserve.lock_database();
    let began = clock::now();
    if !store.is_replay_counted.load(Ordering::Relaxed) {
        let before = keys;
        keys = store
            .shards
            .record_counts_after(memtable, before)
            .map_err(|error| store.stop(&error))?;
        for (index, count) in store.keys.iter().enumerate() {
            // The addition wraps if the memtable removed more records than it added.
            count.fetch_add(keys[index].wrapping_sub(before[index]), Ordering::Relaxed);
        }
        store.is_replay_counted.store(true, Ordering::Relaxed);
    }
    let targets = store.shards.checkpoint(memtable, through, keys);
    let targets = targets.map_err(|error| store.stop(&error))?;
    store.metrics.checkpoints.record(began.elapsed());
    if let Some(before) = compactor.take() {
        *compactor = before.apply_flush(store, memtable, targets)?;
    }
    store.flush_count.fetch_add(1, Ordering::Release);
    store.memtables.write().frozen = None;
    Ok(())
}

/// Recycles every WAL segment numbered up to `through` that has no live records, and truncates the
/// unused tail of each segment in `closed`. The records in these segments must already have been
/// flushed to the database.
fn recycle_segments(
    store: &StoreInner,
    spares: &SparePool,
    through: u64,
    closed: &[u64],
) -> Result<(), StoreError> {
    let live_bytes = store.shards.live_bytes_by_segment().map_err(|error| store.stop(&error))?;
    let flushed_segments = store.segments.written_bytes(through).0.into_keys();
    let dead: Vec<u64> =
        flushed_segments.filter(|segment| live_bytes.get(*segment).is_none()).collect();
    store.segments.remove(&dead);
    let is_low_on_space = GcReason::current(store) == GcReason::DiskSpace;
    let recycled = dead.iter().try_for_each(|segment| spares.recycle(*segment, is_low_on_space));
    let truncated =
        recycled.and_then(|()| closed.iter().try_for_each(|it| store.segments.truncate_tail(*it)));
    truncated.map_err(|error| store.stop(&error))
}
