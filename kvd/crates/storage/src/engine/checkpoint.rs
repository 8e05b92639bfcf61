//! The checkpoint thread, which flushes frozen memtables to the database and recycles their WAL
//! segments. Between checkpoints, the thread merges sorted runs and performs compaction steps.

use super::compactor::{CompactionTrigger, Compactor};
use super::job::{Job, notify_all};
use super::state::{CheckpointState, StoreInner};
use super::value_log_gc::GcReason;
use crate::error::StoreError;
use crate::memtable::{Memtable, Memtables};
use crate::reserve;
use crate::run::policy::{MergeDemand, MergeSpace};
use crate::shards::Merges;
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
    let (mut last, mut compactor) = (clock::now(), None);
    let (mut merger, mut trigger) = (Merger::default(), CompactionTrigger::new());
    loop {
        let Some(store) = store.upgrade() else { return };
        let due = compactor.as_ref().map(Compactor::next_step_at);
        if !merger.merges.has_work() {
            wait_while_idle(&store, due).await;
        }
        simulation::disk_latency().await;
        if trigger.is_due(&store) {
            store.request_compaction();
        }
        let task = choose_task(&store, &mut last, due, &merger.merges);
        let is_flush = matches!(task, CheckpointTask::Flush(..));
        let outcome = store.stop_on_panic(THREAD, || {
            match task {
                CheckpointTask::Flush(memtable, segments) => {
                    last = clock::now();
                    let through = segments.iter().copied().max().unwrap_or(0);
                    flush_memtable(&store, &memtable, through, &mut compactor)?;
                    recycle_segments(&store, &spares, through, &segments)?;
                }
                CheckpointTask::Compact => {
                    let _writing = store.reserve.lock_database();
                    compactor = Compactor::advance(compactor.take(), &store)?;
                }
                CheckpointTask::Merge => merger.step(&store)?,
                CheckpointTask::Idle => {
                    if GcReason::current(&store) != GcReason::DeadBytes
                        && last.elapsed() > URGENT_GC_INTERVAL
                    {
                        let _ = collect.try_send(()); // fails if a collection is already pending
                    }
                }
                CheckpointTask::Stop(reason) => {
                    compactor.take().into_iter().for_each(|it| it.abort(&store));
                    return Err(StoreError::Stopped(reason));
                }
            }
            merger.update(&store)
        });
        if !is_flush && outcome.is_ok() {
            continue;
        }
        let mut checkpoint = store.checkpoints.state.lock();
        checkpoint.segments = None;
        notify_all(std::mem::take(&mut checkpoint.waiting), &outcome);
        let next = std::mem::take(&mut checkpoint.next_waiters);
        // The lock was held until here, so no caller can have started waiting unnoticed.
        drop(checkpoint);
        store.checkpoints.changed.notify_waiters();
        next.into_iter().for_each(|done| store.submit_for(done, Job::Checkpoint, 0));
        if outcome.is_err() {
            return;
        }
        let _ = collect.try_send(()); // fails if a collection is already pending
    }
}

enum CheckpointTask {
    Flush(Arc<Memtable>, Vec<u64>),
    Merge,
    Compact,
    Idle,
    /// The checkpoint thread must exit because the store is closing or has stopped.
    Stop(String),
}

/// The merges of sorted runs, and their recent speed.
#[derive(Default)]
struct Merger {
    merges: Merges,
    /// Decaying sums over the recent steps.
    entries: u64,
    elapsed: Duration,
}

impl Merger {
    fn step(&mut self, store: &StoreInner) -> Result<(), StoreError> {
        let count = count_affordable(store, &self.merges.next_demands())?;
        if count == 0 {
            self.merges.postpone();
            return Ok(());
        }

        let (_writing, began) = (store.reserve.lock_database(), clock::now());
        let step = self.merges.step(&store.shards, count).map_err(|error| store.stop(&error))?;
        store.metrics.merged_bytes.increment_by(step.bytes);
        self.entries = self.entries - self.entries / 8 + step.entries;
        self.elapsed = self.elapsed - self.elapsed / 8 + began.elapsed();
        Ok(())
    }

    /// Plans further merges, and publishes how long they will delay a pending flush, so that the
    /// writer thread can throttle writes.
    fn update(&mut self, store: &StoreInner) -> Result<(), StoreError> {
        let space = MergeSpace {
            free_bytes: store.free_bytes(),
            headroom_bytes: store.reserve.measure_headroom(),
        };
        self.merges.update(&store.shards, space).map_err(|error| store.stop(&error))?;
        let debt = store.memtables.load().frozen.as_ref().map_or(0, |_| self.merges.debt());
        let ms = self.elapsed.as_millis() as u64 * debt / self.entries.max(1);
        store.checkpoints.merge_backlog_ms.store(ms, Ordering::Relaxed);
        Ok(())
    }
}

/// Returns how many of the next merge steps the disk has space for: all, only the most urgent, or none.
fn count_affordable(store: &StoreInner, demands: &[MergeDemand]) -> Result<usize, StoreError> {
    let Some((urgent, others)) = demands.split_first() else { return Ok(0) };
    let can_allocate =
        |bytes| store.reserve.can_allocate(bytes).map_err(|error| store.stop(&error));

    let all_bytes = urgent.step_bytes + others.iter().map(|other| other.step_bytes).sum::<u64>();
    if !others.is_empty()
        && all_bytes <= store.reserve.measure_headroom()
        && can_allocate(all_bytes + reserve::MARGIN_BYTES)?
    {
        return Ok(demands.len());
    }
    Ok(usize::from(can_allocate(urgent.trial_bytes())?))
}

/// Waits until the checkpoint thread may have work. If a compaction is running, `due` is the time of
/// its next step.
async fn wait_while_idle(store: &StoreInner, due: Option<Instant>) {
    let changed = store.checkpoints.changed.notified();
    let is_idle = {
        let checkpoint = store.checkpoints.state.lock();
        checkpoint.segments.is_none() && !checkpoint.closing && !is_compaction_due(&checkpoint, due)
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
/// If a compaction is running, `due` is the time of its next step.
fn choose_task(
    store: &StoreInner,
    last: &mut Instant,
    due: Option<Instant>,
    merges: &Merges,
) -> CheckpointTask {
    let is_closing = store.queue.is_closed();
    let checkpoint = store.checkpoints.state.lock();
    let stopped = store.stopped.borrow().clone();
    if let Some(reason) = stopped {
        return CheckpointTask::Stop(reason);
    }
    // A flush waits for merges that have fallen behind, except during shutdown.
    if let Some(segments) = checkpoint.segments.clone()
        && let Some(memtable) = store.memtables.load().frozen.clone()
        && (merges.debt() == 0 || is_closing)
    {
        return CheckpointTask::Flush(memtable, segments);
    }
    if checkpoint.closing {
        return CheckpointTask::Stop("the node is shutting down".into());
    }
    // Compaction must not delay a memtable that is waiting for merges.
    let is_due = is_compaction_due(&checkpoint, due) && checkpoint.segments.is_none();
    drop(checkpoint);
    if last.elapsed() > CHECKPOINT_INTERVAL {
        *last = clock::now();
        drop(store.request_checkpoint()); // the result is not needed
    }
    match () {
        () if is_due => CheckpointTask::Compact,
        () if merges.has_work() => CheckpointTask::Merge,
        () => CheckpointTask::Idle,
    }
}

/// Flushes a memtable to the database. If a database shard is being compacted, the memtable is also
/// applied to the compaction's output file.
fn flush_memtable(
    store: &StoreInner,
    memtable: &Arc<Memtable>,
    through: u64,
    compactor: &mut Option<Compactor>,
) -> Result<(), StoreError> {
    store.ensure_space(reserve::estimate_checkpoint_bytes(memtable.bytes()))?;
    let _writing = store.reserve.lock_database();
    let (shards, began, stop) = (&store.shards, clock::now(), |error| store.stop(&error));
    // A blank node keeps the old format, because it may still join a cluster at a lower level.
    if store.checkpoints.may_use_run_files.load(Ordering::Relaxed)
        && compactor.is_none()
        && memtable.has_records()
    {
        shards.enable_run_files().map_err(stop)?;
    }
    let before = shards.record_counts().map_err(stop)?;
    let copied_shard = compactor.as_ref().and_then(Compactor::shard);
    let copied = shards.checkpoint(memtable, through, copied_shard).map_err(stop)?;
    if !store.progress.is_replay_counted.swap(true, Ordering::Relaxed) {
        for (index, after) in shards.record_counts().map_err(stop)?.into_iter().enumerate() {
            // The addition wraps if the memtable removed more records than it added.
            store.progress.keys[index]
                .fetch_add(after.wrapping_sub(before[index]), Ordering::Relaxed);
        }
    }
    store.metrics.checkpoints.record(began.elapsed());
    if let Some(before) = compactor.take() {
        *compactor = before.apply_flush(store, &copied)?;
    }
    store.checkpoints.flush_count.fetch_add(1, Ordering::Release);
    let active = Arc::clone(&store.memtables.load().active);
    store.memtables.store(Arc::new(Memtables { active, frozen: None }));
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
    let first_active = store.checkpoints.first_active_segment.load(Ordering::Acquire);
    assert!(through < first_active, "recycling a segment with unflushed entries would lose writes");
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
