//! Database compaction, which runs on the checkpoint thread. Database shards are compacted one at a
//! time and in small steps, so that checkpoints can take priority.

use super::job::Completion;
use super::state::StoreInner;
use crate::disk::{DiskSpace, is_disk_full_error};
use crate::error::StoreError;
use crate::shards::{Changes, DatabaseError, SHARDS, ShardCopy, shard_file_name};
use kvd_runtime::{backoff, clock};
use std::io;
use std::time::Duration;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::time::Instant;

/// The rate limit for compaction, in bytes copied per second. The limit leaves disk bandwidth for
/// client requests.
const BYTES_PER_SECOND: u64 = 64 * 1024 * 1024;

/// The maximum number of bytes copied in one compaction step. A step is also limited to the write
/// buffer size divided by `STEP_DIVISOR`. Steps are kept small because a checkpoint may have to
/// wait for the current step to finish.
const STEP_BYTES_MAX: usize = 8 * 1024 * 1024;
const STEP_DIVISOR: usize = 4;

/// The interval at which a compaction polls for the completion of its initial checkpoint.
const CHECKPOINT_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A compaction starts automatically if it would free `1 / RECLAIMABLE_DIVISOR` of the database,
/// and at least the size of two log segments.
const RECLAIMABLE_DIVISOR: u64 = 3;

/// The interval between checks for reclaimable space.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Decides when to compact without an operator's request.
pub(super) struct CompactionTrigger {
    checked_at: Instant,
    /// The number of records at the last check.
    keys: u64,
}

impl CompactionTrigger {
    pub(super) fn new() -> Self {
        Self { checked_at: clock::now(), keys: u64::MAX }
    }

    pub(super) fn is_due(&mut self, store: &StoreInner) -> bool {
        if self.checked_at.elapsed() < CHECK_INTERVAL {
            return false;
        }
        let keys = store.key_counts().iter().sum();
        // Wait for the end of a mass removal, or its last part would be too small to be reclaimed.
        let is_shrinking = keys < self.keys - self.keys / 100;
        *self = Self { checked_at: clock::now(), keys };
        let last = store.reclamation.compaction.borrow().clone();
        let may_retry = last.error.is_empty()
            || clock::now_ms() > last.ended_at_ms + backoff::COMPACTION.as_millis() as u64;
        let usage = store.database_usage();
        let threshold = (usage.bytes / RECLAIMABLE_DIVISOR).max(2 * store.options.segment_bytes);
        !is_shrinking && may_retry && usage.reclaimable_bytes >= threshold
    }
}

/// The state of a running compaction. Each variant holds the earliest time of the next step.
pub(super) enum Compactor {
    /// The compaction is waiting for its initial checkpoint. Flushing first avoids copying records
    /// that have newer versions in the memtables.
    Checkpoint(Completion<()>, Instant),
    /// The compaction is copying a database shard into a new file.
    Copy(ShardCopy, Instant),
}

/// The reason why a compaction cannot continue.
enum CompactionError {
    /// The disk is full, the store is overloaded or the copy is incomplete. The compaction is
    /// aborted without data loss.
    Aborted(String),
    /// The disk failed.
    Failed(DatabaseError),
}

impl From<DatabaseError> for CompactionError {
    fn from(error: DatabaseError) -> Self {
        match error {
            DatabaseError::Io(error) if is_disk_full_error(&error) => {
                Self::Aborted("no space left on the disk".into())
            }
            error => Self::Failed(error),
        }
    }
}

impl From<io::Error> for CompactionError {
    fn from(error: io::Error) -> Self {
        DatabaseError::Io(error).into()
    }
}

impl Compactor {
    /// Returns the earliest time at which the next step may run.
    pub(super) fn next_step_at(&self) -> Instant {
        match self {
            Self::Checkpoint(_, due) | Self::Copy(_, due) => *due,
        }
    }

    /// Returns the index of the shard that is being copied.
    pub(super) fn shard(&self) -> Option<usize> {
        match self {
            Self::Checkpoint(..) => None,
            Self::Copy(copy, _) => Some(copy.index()),
        }
    }

    /// Starts a compaction or runs its next step. Returns `None` when the compaction has finished
    /// or was aborted. An aborted compaction does not stop the store.
    pub(super) fn advance(
        before: Option<Self>,
        store: &StoreInner,
    ) -> Result<Option<Self>, StoreError> {
        let outcome = match before {
            None => {
                let checkpoint = store.request_checkpoint();
                Ok(Some(Self::Checkpoint(checkpoint, clock::now() + CHECKPOINT_POLL_INTERVAL)))
            }
            Some(Self::Checkpoint(mut checkpoint, _)) => match checkpoint.try_recv() {
                Ok(Ok(())) => Self::begin_shard(store, 0).map(Some),
                Ok(Err(error)) => Err(CompactionError::Aborted(error.to_string())),
                Err(TryRecvError::Empty) => {
                    Ok(Some(Self::Checkpoint(checkpoint, clock::now() + CHECKPOINT_POLL_INTERVAL)))
                }
                Err(TryRecvError::Closed) => {
                    Err(CompactionError::Aborted("the writer thread has exited".into()))
                }
            },
            Some(Self::Copy(copy, _)) if copy.is_complete() => Self::finish_shard(copy, store),
            Some(Self::Copy(copy, _)) => Self::copy_next_chunk(copy, store).map(Some),
        };
        match outcome {
            Ok(Some(compactor)) => return Ok(Some(compactor)),
            Ok(None) => mark_ended(store, String::new()),
            Err(CompactionError::Aborted(reason)) => mark_ended(store, reason),
            Err(CompactionError::Failed(error)) => return Err(store.stop(&error)),
        }
        Ok(None)
    }

    fn begin_shard(store: &StoreInner, index: usize) -> Result<Self, CompactionError> {
        let name = shard_file_name(index);
        let usage = store.shards.usage(index)?;
        let needed = usage.bytes - usage.reclaimable_bytes;
        check_free_space(store.disk.disk_space(), needed, store.reserve.size()).map_err(
            |reason| {
                CompactionError::Aborted(format!(
                    "not enough disk space to copy store/{name}: {reason}"
                ))
            },
        )?;
        Ok(Self::Copy(ShardCopy::begin(&store.shards, index)?, clock::now()))
    }

    fn copy_next_chunk(mut copy: ShardCopy, store: &StoreInner) -> Result<Self, CompactionError> {
        let part = store.options.write_buffer_bytes / STEP_DIVISOR;
        let step_bytes = part.min(STEP_BYTES_MAX) as u64;
        let space = check_free_space(store.disk.disk_space(), 2 * step_bytes, store.reserve.size());
        let copied = space.map_err(CompactionError::Aborted);
        match copied.and_then(|()| Ok(copy.copy_next_chunk(&store.shards, step_bytes)?)) {
            Ok(bytes) => {
                let pause = Duration::from_secs_f64(bytes as f64 / BYTES_PER_SECOND as f64);
                let ratio = (copy.index() as f64 + copy.progress_ratio()) / SHARDS as f64;
                store.reclamation.compaction.send_modify(|compaction| compaction.ratio = ratio);
                Ok(Self::Copy(copy, clock::now() + pause))
            }
            Err(failure) => {
                copy.abandon(&*store.disk)?;
                Err(failure)
            }
        }
    }

    /// Replaces the old shard file with the new one, and starts compacting the next shard.
    fn finish_shard(copy: ShardCopy, store: &StoreInner) -> Result<Option<Self>, CompactionError> {
        let index = copy.index();
        if let Some(mismatch) = copy.find_mismatch(&store.shards)? {
            copy.abandon(&*store.disk)?;
            return Err(CompactionError::Aborted(mismatch));
        }
        let before = store.shards.usage(index)?.bytes;
        copy.finish(&store.shards)?;
        let after = store.shards.usage(index)?.bytes;
        store.reclamation.compaction.send_modify(|compaction| {
            compaction.files_done += 1;
            compaction.bytes_before += before;
            compaction.bytes_after += after;
        });
        match index + 1 {
            SHARDS => Ok(None),
            next => Self::begin_shard(store, next).map(Some),
        }
    }

    /// Applies the changes that a flush made to the shard that is being copied.
    pub(super) fn apply_flush(
        self,
        store: &StoreInner,
        changes: &[Changes],
    ) -> Result<Option<Self>, StoreError> {
        let (mut copy, due) = match self {
            Self::Copy(copy, due) => (copy, due),
            // This is probably the checkpoint that the compaction is waiting for, so poll
            // immediately.
            Self::Checkpoint(done, _) => return Ok(Some(Self::Checkpoint(done, clock::now()))),
        };
        match changes
            .iter()
            .try_for_each(|changes| copy.apply(changes))
            .map_err(CompactionError::from)
        {
            Ok(()) => Ok(Some(Self::Copy(copy, due))),
            Err(CompactionError::Failed(error)) => Err(store.stop(&error)),
            Err(CompactionError::Aborted(reason)) => {
                copy.abandon(&*store.disk).map_err(|error| store.stop(&error))?;
                mark_ended(store, reason);
                Ok(None)
            }
        }
    }

    /// Aborts the compaction because the store is closing.
    pub(super) fn abort(self, store: &StoreInner) {
        if let Self::Copy(copy, _) = self {
            let _ = copy.abandon(&*store.disk); // startup removes any leftover
        }
        mark_ended(store, "the node was stopped".into());
    }
}

/// Marks the compaction as ended. `error` is the reason why the compaction was aborted, or empty on
/// success.
fn mark_ended(store: &StoreInner, error: String) {
    // Hold the lock so that a concurrent request starts a new compaction.
    let mut checkpoint = store.checkpoints.state.lock();
    checkpoint.compact = false;
    store.reclamation.compaction.send_modify(|compaction| {
        if error.is_empty() {
            compaction.ratio = 1.0;
        }
        (compaction.running, compaction.ended_at_ms) = (false, clock::now_ms());
        compaction.error = error;
    });
}

/// Checks that the disk has `needed` bytes free in addition to the `headroom` required by the log
/// and checkpoints. Succeeds if the free space is unknown.
fn check_free_space(space: DiskSpace, needed: u64, headroom: u64) -> Result<(), String> {
    const MIB: u64 = 1024 * 1024;
    let needed = needed.saturating_add(headroom);
    if space.total_bytes == 0 || space.free_bytes >= needed {
        return Ok(());
    }
    let (needed, free) = (needed.div_ceil(MIB), space.free_bytes / MIB);
    Err(format!("{needed} MiB required, including headroom for the WAL, but only {free} MiB free"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn space_check_includes_wal_headroom_and_passes_if_capacity_is_unknown() {
        let space =
            |free_bytes| DiskSpace { total_bytes: 1 << 40, free_bytes, ..DiskSpace::default() };
        assert_eq!(check_free_space(space(300), 200, 100), Ok(()));
        let reason = check_free_space(space(299), 200, 100).unwrap_err();
        assert_eq!(reason, "1 MiB required, including headroom for the WAL, but only 0 MiB free");
        assert_eq!(check_free_space(DiskSpace::default(), 200, 100), Ok(()));
    }
}
