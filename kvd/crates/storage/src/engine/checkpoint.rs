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

/// At least so often it is looked whether anybody still holds the store.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// An active memtable is checkpointed when it is so old, however small.
const CHECKPOINT_EVERY: Duration = Duration::from_secs(60);

/// Where room is needed at once, what was deleted since is looked for so often: that takes a checkpoint.
const COLLECT_EVERY: Duration = Duration::from_secs(5);

/// How far checkpoints stand back behind everything else.
const CHECKPOINT_NICENESS: i32 = 10;

/// The thread that brings frozen memtables into the database.
///
/// It has `collect` look for room to be given back: after each, since only a checkpoint leaves gaps, and again
/// and again while the disk is full, or all there is was asked for.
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
                    let _ = collect.try_send(()); // or it is at it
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
        // For who still waits runs are merged too. A node that stops leaves them as they are.
        match &outcome {
            Ok(()) if !is_last && !waiting.is_empty() => merging.want_all(&store, waiting),
            outcome => answer_all(waiting, outcome),
        }
        let next = std::mem::take(&mut checkpoint.next);
        // Under the lock: nobody can begin to wait after this looks, unseen.
        drop(checkpoint);
        store.checkpoint_changed.notify_all();
        next.into_iter().for_each(|done| store.submit(Job::Checkpoint { done }, 0));
        if let Err(error) = outcome {
            return merging.break_off(&error);
        }
        let _ = collect.try_send(()); // or it is at it, and looks again
    }
}

/// What `work` leads to; a panic in it stops the store.
fn guarded<T>(
    store: &Inner,
    work: impl FnOnce() -> Result<T, StoreError>,
) -> Result<T, StoreError> {
    let panicked = |_| Err(store.stop(&"a checkpoint panicked"));
    catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(panicked)
}

enum Wait {
    Memtable(Arc<Memtable>, Vec<u64>, [u64; SHARDS]),
    MergeAll(Vec<Synced>),
    Merge,
    Compact,
    Again,
    /// The store closes or has stopped.
    Over(String),
}

/// How many more records are merged before a memtable comes in, when so many were since the one before: more than it brings,
/// while there is something to merge. Were merges left for quiet times, there would be none under a steady load, and in
/// the end all writes would wait until a whole table was merged: ten seconds with ten million keys.
fn owed(memtable: &Memtable, merged: usize) -> usize {
    // With less, the last of four files that are due together would be behind before it is merged.
    (memtable.records.len() * 3 / 2).saturating_sub(merged)
}

/// Tells the writer how long the merges still [`owed`] will take, at the rate of those done so far.
fn tell_what_is_owed(store: &Inner, merged: usize, took: Duration) {
    let owed = read(&store.memtables).frozen.as_ref().map_or(0, |memtable| owed(memtable, merged));
    // A few records take as long as a whole piece: the time of a commit.
    let ms = took.as_millis() as usize * owed / merged.max(MERGED_AT_ONCE);
    store.merges_owed_ms.store(ms as u64, Ordering::Relaxed);
}

/// Waits for the next memtable to bring in, or the next step of a compaction, if `due` is when one
/// under way goes on, or of merging, if there is something to merge: then `merged` is how many records were since the
/// last memtable.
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
        // A node that stops leaves runs as they are.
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
    // While a memtable waits for its turn nothing else comes between.
    let is_due = is_due(checkpoint.compact) && !(merges && checkpoint.segments.is_some());
    drop(checkpoint);
    if last.elapsed() > CHECKPOINT_EVERY {
        *last = clock::now();
        drop(store.ask_for_checkpoint()); // nobody waits for it
    }
    match () {
        () if is_due => Wait::Compact,
        () if merges => Wait::Merge,
        () => Wait::Again,
    }
}

/// Brings a memtable into the database, which then has so many `keys`. A compaction under way takes part.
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
            // Fewer, if it took some away: the sum wraps.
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

/// Gives up the parts of the log in which nothing lies any more, of those that are in the database, which it is
/// `through` this one; and what was never written of those that have `ended`.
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
