//! The checkpoint thread. It flushes frozen memtables to the database and recycles their log segments.
//! Between checkpoints it merges sorted runs and advances any compaction.

use super::compactor::Compactor;
use super::job::{Job, Synced, answer_all};
use super::run_merger::RunMerger;
use super::state::Inner;
use super::value_log_gc::GcReason;
use crate::error::StoreError;
use crate::locks::{lock, read, write};
use crate::memtable::Memtable;
use crate::reserve;
use crate::shards::{MERGED_AT_ONCE, SHARDS};
use crate::wal::Spares;
use kvd_runtime::{clock, platform};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::sync::mpsc::SyncSender;
use std::sync::{Arc, PoisonError, Weak};
use std::time::{Duration, Instant};

/// The maximum interval between checks for whether the store has been dropped.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The age at which the active memtable is checkpointed regardless of its size.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(60);

/// The interval between garbage collections while space is needed urgently. Each one requires a
/// checkpoint to detect recent deletes.
const COLLECT_EVERY: Duration = Duration::from_secs(5);

/// The niceness of the checkpoint thread, which lowers its priority relative to requests.
const CHECKPOINT_NICENESS: i32 = 10;

/// Runs the checkpoint thread, which flushes frozen memtables to the database.
///
/// The thread triggers value-log garbage collection through `collect` after every checkpoint,
/// because dead bytes are counted only by checkpoints. It also triggers it periodically while the
/// disk is full or an operator has asked to reclaim all space.
pub(super) fn run(store: &Weak<Inner>, spares: &Spares, collect: &SyncSender<()>) {
    platform::set_thread_niceness(CHECKPOINT_NICENESS); // requests take priority
    let mut last = clock::now();
    let (mut compactor, mut merging, mut merged) = (None, RunMerger::default(), 0);
    let mut merged_in = Duration::ZERO;
    loop {
        let Some(store) = store.upgrade() else { return };
        let due = compactor.as_ref().map(Compactor::due);
        let outcome = match wait(&store, &mut last, due, merging.is_due().then_some(merged)) {
            Wait::Memtable(memtable, segments, keys) => {
                (last, merged, merged_in) = (clock::now(), 0, Duration::ZERO);
                store.merges_owed_ms.store(0, Ordering::Relaxed);
                let through = segments.iter().copied().max().unwrap_or(0);
                guarded(&store, || {
                    bring_in(&store, &memtable, (through, keys), &mut compactor)?;
                    give_up_segments(&store, spares, (through, &segments))?;
                    merging.look(&store)
                })
            }
            Wait::Compact => {
                let before = compactor.take();
                let writing = store.reserve.writing_database();
                let after = guarded(&store, || Compactor::go_on(before, &store));
                drop(writing);
                match after {
                    Ok(after) => {
                        compactor = after;
                        continue;
                    }
                    Err(error) => Err(error),
                }
            }
            Wait::MergeAll(asked) => {
                merging.want_all(&store, asked);
                continue;
            }
            Wait::Merge => {
                let began = clock::now();
                match guarded(&store, || merging.go_on(&store, &mut compactor)) {
                    Ok(records) => {
                        (merged, merged_in) = (merged + records, merged_in + began.elapsed());
                        tell_what_is_owed(&store, merged, merged_in);
                        continue;
                    }
                    Err(error) => Err(error),
                }
            }
            Wait::Again => {
                if GcReason::of(&store) != GcReason::DeadBytes && last.elapsed() > COLLECT_EVERY {
                    let _ = collect.try_send(()); // fails if a collection is already pending
                }
                match guarded(&store, || merging.look(&store)) {
                    Ok(()) => continue,
                    error => error,
                }
            }
            Wait::Over(why) => {
                compactor.take().into_iter().for_each(|it| it.break_off(&store));
                Err(StoreError::Stopped(why))
            }
        };
        let is_last = lock(&store.jobs).is_none();
        let mut checkpoint = lock(&store.checkpoint);
        checkpoint.segments = None;
        let mut waiting = std::mem::take(&mut checkpoint.waiting);
        waiting.append(&mut checkpoint.asked);
        waiting.retain(|it| !it.is_closed());
        // Merge the runs too if a caller is still waiting. During shutdown, runs are left unmerged.
        match &outcome {
            Ok(()) if !is_last && !waiting.is_empty() => merging.want_all(&store, waiting),
            outcome => answer_all(waiting, outcome),
        }
        let next = std::mem::take(&mut checkpoint.next);
        // The lock was held until here, so no caller can have started waiting unnoticed.
        drop(checkpoint);
        store.checkpoint_changed.notify_all();
        next.into_iter().for_each(|done| store.submit(Job::Checkpoint { done }, 0));
        if let Err(error) = outcome {
            return merging.break_off(&error);
        }
        let _ = collect.try_send(()); // fails if a collection is already pending
    }
}

/// Runs `work`, and stops the store if it panics.
fn guarded<T>(
    store: &Inner,
    work: impl FnOnce() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    let panicked = |_| Err(store.stop(&"the checkpoint thread panicked"));
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(panicked)
}

enum Wait {
    Memtable(Arc<Memtable>, Vec<u64>, [u64; SHARDS]),
    MergeAll(Vec<Synced>),
    Merge,
    Compact,
    Again,
    /// The store is closing or has stopped.
    Over(String),
}

/// Returns how many more records must be merged before `memtable` is flushed, given that `merged`
/// records have been merged since the previous flush.
///
/// While runs need merging, each flush must be preceded by merging more records than it adds. If
/// merges ran only in idle periods, a steady load would starve them, and eventually all writes
/// would stall until a whole table was merged. That takes ten seconds with ten million keys.
fn owed(memtable: &Memtable, merged: usize) -> usize {
    // With a smaller factor, if all four shards become due together, the last one accumulates too
    // many runs before it is merged.
    (memtable.records.len() * 3 / 2).saturating_sub(merged)
}

/// Publishes the estimated time needed to pay off the [`merge_debt`], based on the merge rate so
/// far. The writer uses the estimate for throttling.
fn tell_what_is_owed(store: &Inner, merged: usize, took: Duration) {
    let owed = read(&store.memtables).frozen.as_ref().map_or(0, |memtable| owed(memtable, merged));
    // The commit dominates, so a few records take as long as a full merge step.
    let ms = took.as_millis() as usize * owed / merged.max(MERGED_AT_ONCE);
    store.merges_owed_ms.store(ms as u64, Ordering::Relaxed);
}

/// Waits for the next task: a memtable flush, a compaction step or a merge step.
///
/// `due` is the time of the next step of a running compaction. `merged` is set if there are runs to
/// merge, and holds the number of records merged since the last flush.
fn wait(store: &Inner, last: &mut Instant, due: Option<Instant>, merged: Option<usize>) -> Wait {
    let merges = merged.is_some();
    let is_last = lock(&store.jobs).is_none();
    let mut checkpoint = lock(&store.checkpoint);
    let is_due = |compact: bool| compact && due.is_none_or(|due| due <= clock::now());
    let idle = checkpoint.segments.is_none() && checkpoint.asked.is_empty() && !checkpoint.closing;
    if idle && !merges && !is_due(checkpoint.compact) && store.stopped.borrow().is_none() {
        let until_due = due.map(|due| due.saturating_duration_since(clock::now()));
        let patience = until_due.map_or(LOOK_EVERY, |until_due| until_due.min(LOOK_EVERY));
        let waited = store.checkpoint_changed.wait_timeout(checkpoint, patience);
        checkpoint = waited.unwrap_or_else(PoisonError::into_inner).0;
    }
    let stopped = store.stopped.borrow().clone();
    if let Some(why) = stopped {
        return Wait::Over(why);
    }
    if !checkpoint.asked.is_empty() && !checkpoint.closing {
        return Wait::MergeAll(std::mem::take(&mut checkpoint.asked));
    }
    let comes_first = |memtable: &Memtable| match merged {
        // During shutdown, runs are left unmerged.
        Some(merged) if !checkpoint.closing && !is_last => {
            owed(memtable, merged) == 0 && !store.shards.is_behind()
        }
        _ => true,
    };
    if let Some(segments) = checkpoint.segments.clone()
        && let Some(memtable) = read(&store.memtables).frozen.clone()
        && comes_first(&memtable)
    {
        return Wait::Memtable(memtable, segments, checkpoint.keys);
    }
    if checkpoint.closing {
        return Wait::Over("the node is shutting down".into());
    }
    // Compaction must not delay a memtable that is waiting for merges.
    let is_due = is_due(checkpoint.compact) && !(merges && checkpoint.segments.is_some());
    drop(checkpoint);
    if last.elapsed() > CHECKPOINT_EVERY {
        *last = clock::now();
        drop(store.ask_for_checkpoint()); // the result is not needed
    }
    match () {
        () if is_due => Wait::Compact,
        () if merges => Wait::Merge,
        () => Wait::Again,
    }
}

/// Flushes a memtable to the database, and to the new file of any running compaction. `keys` is the
/// record count of each shard after the flush.
fn bring_in(
    store: &Inner,
    memtable: &Memtable,
    (through, mut keys): (u64, [u64; SHARDS]),
    compactor: &mut Option<Compactor>,
) -> Result<(), StoreError> {
    store.ensure_room(reserve::checkpoint_bytes(memtable.bytes()))?;
    let _writing = store.reserve.writing_database();
    let began = clock::now();
    if !store.is_counted.load(Ordering::Relaxed) {
        let before = keys;
        keys = store.shards.records_with(memtable, before).map_err(|error| store.stop(&error))?;
        for (index, count) in store.keys.iter().enumerate() {
            // The addition wraps if the memtable removed more records than it added.
            count.fetch_add(keys[index].wrapping_sub(before[index]), Ordering::Relaxed);
        }
        store.is_counted.store(true, Ordering::Relaxed);
    }
    let brought = store.shards.checkpoint(memtable, through, keys);
    let brought = brought.map_err(|error| store.stop(&error))?;
    store.activity.checkpoints.add(began.elapsed());
    if let Some(before) = compactor.take() {
        *compactor = before.take_in(store, memtable, brought)?;
    }
    store.brought_in.fetch_add(1, Ordering::Release);
    write(&store.memtables).frozen = None;
    Ok(())
}

/// Recycles the log segments up to `through` that contain no live records, and truncates the unused
/// tails of the `ended` segments. All of these segments must have been flushed.
fn give_up_segments(
    store: &Inner,
    spares: &Spares,
    (through, ended): (u64, &[u64]),
) -> Result<(), StoreError> {
    let lying = store.shards.lying().map_err(|error| store.stop(&error))?;
    let there = store.segments.written(through).into_keys();
    let dead: Vec<u64> = there.filter(|segment| !lying.contains_key(segment)).collect();
    store.segments.give_up(&dead);
    let is_short = GcReason::of(store) == GcReason::DiskSpace;
    let recycled = dead.iter().try_for_each(|segment| spares.recycle(*segment, is_short));
    let cut = recycled.and_then(|()| ended.iter().try_for_each(|it| store.segments.cut(*it)));
    cut.map_err(|error| store.stop(&error))
}
