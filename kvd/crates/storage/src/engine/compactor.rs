//! Drives a compaction on the checkpoint thread, one shard at a time and in small steps. Checkpoints
//! take priority.

use super::job::Answer;
use super::state::Inner;
use crate::disk::{Room, is_full};
use crate::error::StoreError;
use crate::locks::lock;
use crate::memtable::Memtable;
use crate::shards::{Brought, Copy, DatabaseError, Merged, SHARDS, shard_name};
use kvd_runtime::clock;
use std::io;
use std::time::{Duration, Instant};
use tokio::sync::oneshot::error::TryRecvError;

/// The maximum copy rate of a compaction, which leaves disk bandwidth for requests.
const BYTES_PER_SECOND: u64 = 64 * 1024 * 1024;

/// One compaction step copies at most `STEP_BYTES_MAX`, and at most the write buffer size divided
/// by `STEP_DIVISOR`. Steps are small because a checkpoint may have to wait for one.
const STEP_BYTES_MAX: usize = 8 * 1024 * 1024;
const STEP_PARTS: usize = 4;

/// The interval between checks for whether the initial checkpoint has finished.
const LOOK_EVERY: Duration = Duration::from_millis(10);

/// The state of a running compaction. Each variant holds the earliest time of the next step.
pub(super) enum Compactor {
    /// Waiting for the initial checkpoint, which avoids copying records that the memtables
    /// supersede.
    Checkpoint(Answer<()>, Instant),
    /// Copying a shard into a new file.
    Copy(Copy, Instant),
}

/// The reason why a compaction cannot continue.
enum Obstacle {
    /// The disk is full or the store is overloaded. The compaction is aborted without data loss.
    GiveUp(String),
    /// The disk failed.
    Failed(DatabaseError),
}

impl From<DatabaseError> for Obstacle {
    fn from(error: DatabaseError) -> Self {
        match error {
            DatabaseError::Io(error) if is_full(&error) => {
                Self::GiveUp("no space left on the disk".into())
            }
            error => Self::Failed(error),
        }
    }
}

impl From<io::Error> for Obstacle {
    fn from(error: io::Error) -> Self {
        DatabaseError::Io(error).into()
    }
}

impl Compactor {
    /// Returns the earliest time at which the next step may run.
    pub(super) fn due(&self) -> Instant {
        match self {
            Self::Checkpoint(_, due) | Self::Copy(_, due) => *due,
        }
    }

    /// Starts a compaction or runs its next step. Returns `None` when the compaction has finished
    /// or was aborted. An aborted compaction does not stop the store.
    pub(super) fn go_on(before: Option<Self>, store: &Inner) -> Result<Option<Self>, StoreError> {
        let outcome = match before {
            None => {
                let checkpoint = store.ask_for_checkpoint();
                Ok(Some(Self::Checkpoint(checkpoint, clock::now() + LOOK_EVERY)))
            }
            Some(Self::Checkpoint(mut checkpoint, _)) => match checkpoint.try_recv() {
                Ok(Ok(())) => Self::begin(store, 0).map(Some),
                Ok(Err(error)) => Err(Obstacle::GiveUp(error.to_string())),
                Err(TryRecvError::Empty) => {
                    Ok(Some(Self::Checkpoint(checkpoint, clock::now() + LOOK_EVERY)))
                }
                Err(TryRecvError::Closed) => Err(Obstacle::GiveUp("the writer thread has exited".into())),
            },
            Some(Self::Copy(copy, _)) if copy.is_complete() => Self::finish(copy, store),
            Some(Self::Copy(copy, _)) => Self::step(copy, store).map(Some),
        };
        match outcome {
            Ok(Some(compactor)) => return Ok(Some(compactor)),
            Ok(None) => ended(store, String::new()),
            Err(Obstacle::GiveUp(why)) => ended(store, why),
            Err(Obstacle::Failed(error)) => return Err(store.stop(&error)),
        }
        Ok(None)
    }

    fn begin(store: &Inner, index: usize) -> Result<Self, Obstacle> {
        let name = shard_name(index);
        let needed = store.disk.used(&name)?;
        is_room(store.disk.room(), needed, store.reserve.size()).map_err(|why| {
            Obstacle::GiveUp(format!("not enough disk space to copy store/{name}: {why}"))
        })?;
        Ok(Self::Copy(Copy::begin(&*store.disk, index)?, clock::now()))
    }

    fn step(mut copy: Copy, store: &Inner) -> Result<Self, Obstacle> {
        let part = store.options.write_buffer_bytes / STEP_PARTS;
        let step_bytes = part.min(STEP_BYTES_MAX) as u64;
        let room = is_room(store.disk.room(), 2 * step_bytes, store.reserve.size());
        let copied = room.map_err(Obstacle::GiveUp);
        match copied.and_then(|()| Ok(copy.step(&store.shards, step_bytes)?)) {
            Ok(bytes) => {
                let pause = Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND as f64);
                let ratio = (copy.index() as f64 + copy.ratio()) / SHARDS as f64;
                store.compaction.send_modify(|compaction| compaction.ratio = ratio);
                Ok(Self::Copy(copy, clock::now() + pause))
            }
            Err(obstacle) => {
                copy.abandon(&*store.disk)?;
                Err(obstacle)
            }
        }
    }

    /// Replaces the old shard file with the new one, and starts compacting the next shard.
    fn finish(copy: Copy, store: &Inner) -> Result<Option<Self>, Obstacle> {
        let index = copy.index();
        let name = shard_name(index);
        let before = store.disk.used(&name)?;
        copy.finish(&store.shards, &*store.disk)?;
        let after = store.disk.used(&name)?;
        store.compaction.send_modify(|compaction| {
            compaction.files_done += 1;
            compaction.bytes_before += before;
            compaction.bytes_after += after;
        });
        match index + 1 {
            SHARDS => Ok(None),
            next => Self::begin(store, next).map(Some),
        }
    }

    /// Applies a memtable that has just been flushed to the new shard file too. `targets` tells
    /// where each shard stored its records.
    pub(super) fn take_in(
        self,
        store: &Inner,
        memtable: &Memtable,
        brought: [Brought; SHARDS],
    ) -> Result<Option<Self>, StoreError> {
        self.beside(store, |copy| copy.take_in(memtable, brought[copy.index()]))
    }

    /// Applies records that have just been merged into shard `index` to the new shard file too.
    pub(super) fn take_in_merged(
        self,
        store: &Inner,
        index: usize,
        merged: &Merged,
    ) -> Result<Option<Self>, StoreError> {
        self.beside(store, |copy| copy.take_in_merged(index, merged))
    }

    fn beside(
        self,
        store: &Inner,
        take_in: impl FnOnce(&mut Copy) -> Result<(), DatabaseError>,
    ) -> Result<Option<Self>, StoreError> {
        let (mut copy, due) = match self {
            Self::Copy(copy, due) => (copy, due),
            // This is probably the checkpoint that the compaction is waiting for, so poll
            // immediately.
            Self::Checkpoint(done, _) => return Ok(Some(Self::Checkpoint(done, clock::now()))),
        };
        match take_in(&mut copy).map_err(Obstacle::from) {
            Ok(()) => Ok(Some(Self::Copy(copy, due))),
            Err(Obstacle::Failed(error)) => Err(store.stop(&error)),
            Err(Obstacle::GiveUp(why)) => {
                copy.abandon(&*store.disk).map_err(|error| store.stop(&error))?;
                ended(store, why);
                Ok(None)
            }
        }
    }

    /// Aborts the compaction because the store is closing.
    pub(super) fn break_off(self, store: &Inner) {
        if let Self::Copy(copy, _) = self {
            let _ = copy.abandon(&*store.disk); // startup removes any leftover
        }
        ended(store, "the node was stopped".into());
    }
}

/// Marks the compaction as ended. `error` is empty on success, and otherwise explains why it was
/// aborted.
fn ended(store: &Inner, error: String) {
    // Hold the lock so that a concurrent request starts a new compaction.
    let mut checkpoint = lock(&store.checkpoint);
    checkpoint.compact = false;
    store.compaction.send_modify(|compaction| {
        if error.is_empty() {
            compaction.ratio = 1.0;
        }
        (compaction.running, compaction.ended_at_ms) = (false, clock::now_ms());
        compaction.error = error;
    });
}

/// Checks that the disk has `needed` bytes free in addition to the `headroom` required by the log
/// and checkpoints. Succeeds if the free space is unknown.
fn is_room(room: Room, needed: u64, kept: u64) -> Result<(), String> {
    const MIB: u64 = 1024 * 1024;
    let needed = needed.saturating_add(kept);
    if room.total_bytes == 0 || room.free_bytes >= needed {
        return Ok(());
    }
    let (needed, free) = (needed.div_ceil(MIB), room.free_bytes / MIB);
    Err(format!("{needed} MiB required, including headroom for the WAL, but only {free} MiB free"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_copy_leaves_room_for_the_log_and_the_unknown_is_no_obstacle() {
        let room = |free_bytes| Room { total_bytes: 1 << 40, free_bytes, ..Room::default() };
        assert_eq!(is_room(room(300), 200, 100), Ok(()));
        let why = is_room(room(299), 200, 100).unwrap_err();
        assert_eq!(why, "1 MiB required, including headroom for the WAL, but only 0 MiB free");
        assert_eq!(is_room(Room::default(), 200, 100), Ok(()));
    }
}
