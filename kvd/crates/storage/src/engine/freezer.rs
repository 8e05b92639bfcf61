//! Freezes the active memtable when it is full, and slows the writer down while checkpoints or
//! sorted-run merges are falling behind.

use super::job::{Reply, notify_all};
use super::state::StoreInner;
use super::throttle::{self, Throttle};
use crate::error::StoreError;
use crate::memtable::Memtables;
use crate::wal::Log;
use kvd_runtime::sync::Mutex;
use kvd_runtime::{clock, worker};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::time::Instant;

/// A checkpoint is triggered when the unflushed WAL reaches this multiple of the write buffer size,
/// even if the memtable is not full. This bounds the amount of WAL that must be replayed after a
/// restart.
pub(super) const LOG_BYTES_PER_MEMTABLE_BYTE: usize = 4;

/// The shortest pause between commit groups that counts as a write stall.
const STALL_MIN: Duration = Duration::from_micros(200);

pub(super) struct Freezer {
    log: Arc<Mutex<Log>>,
    /// The write buffer usage after the previous commit group, in bytes.
    buffer_usage: usize,
    /// The start time of the current checkpoint: the time at which its memtable was frozen or, if
    /// the flush had to wait for sorted-run merges, the time at which those merges finished.
    checkpoint_began: Instant,
    /// The time at which the writer resumed after the previous throttling pause.
    resumed_at: Instant,
    throttle: Throttle,
}

impl Freezer {
    pub(super) fn new(log: Arc<Mutex<Log>>) -> Self {
        let (checkpoint_began, resumed_at) = (clock::now(), clock::now());
        Self { log, buffer_usage: 0, checkpoint_began, resumed_at, throttle: Throttle::default() }
    }

    /// Returns whether [`Self::run`] can be skipped for a durable group that is not published yet. This
    /// is the case while the write buffer has plenty of space and no flush is waiting for merges.
    pub(super) fn try_skip(&mut self, store: &StoreInner, group_bytes: usize) -> bool {
        let usage = self.measure_usage(store);
        let can_skip =
            !is_nearly_full(store, usage + group_bytes) && merge_backlog(store).is_zero();
        if can_skip {
            self.buffer_usage = usage;
        }
        can_skip
    }

    /// Runs after a commit group. Every group in the log must have been published, because a checkpoint
    /// releases all closed segments. `waiters` have requested a checkpoint.
    pub(super) async fn run(&mut self, store: &StoreInner, mut waiters: Vec<Reply<()>>) {
        let began = clock::now();
        if self.throttle_writes(store, &mut waiters).await {
            wait_for_checkpoint(store).await;
            self.freeze(store, waiters);
        }
        if began.elapsed() >= STALL_MIN {
            store.metrics.stall_us.increment_by(began.elapsed().as_micros() as u64);
        }
    }

    fn measure_usage(&self, store: &StoreInner) -> usize {
        // Repeated overwrites of one key grow the log but not the memtable.
        let logged = self.log.lock().appended_bytes() as usize;
        store.memtables.load().active.bytes().max(logged / LOG_BYTES_PER_MEMTABLE_BYTE)
    }

    /// Pauses if necessary, and returns whether the memtable must be frozen now.
    async fn throttle_writes(&mut self, store: &StoreInner, waiters: &mut Vec<Reply<()>>) -> bool {
        let (usage, limit) = (self.measure_usage(store), store.options.write_buffer_bytes);
        let consumed = usage.saturating_sub(std::mem::replace(&mut self.buffer_usage, usage));
        let remaining = (2 * limit).saturating_sub(usage);

        let (merges, passed) = (merge_backlog(store), self.resumed_at.elapsed());
        worker::sleep(self.throttle.next_delay(passed, consumed, remaining, merges)).await;
        self.resumed_at = clock::now();
        if !merges.is_zero() {
            self.checkpoint_began = self.resumed_at;
        }
        if waiters.is_empty() && usage < limit && !self.should_freeze_early(store, usage) {
            return false;
        }

        let changed = store.checkpoints.changed.notified();
        let must_wait = remaining == 0 || store.queue.is_closed();
        if must_wait || !store.checkpoints.state.lock().defer(waiters) {
            return true;
        }
        // The previous checkpoint is still running, and the write buffer still has space.
        if merges.is_zero() {
            let elapsed = self.checkpoint_began.elapsed();
            let pause = throttle::compute_checkpoint_pause(consumed, remaining, elapsed);
            worker::timeout(pause, changed).await;
        }
        false
    }

    /// Freezing starts a new segment, so freezing slightly early avoids two rotations in a row.
    fn should_freeze_early(&self, store: &StoreInner, usage: usize) -> bool {
        let is_segment_nearly_full = self.log.lock().is_nearly_full();
        is_segment_nearly_full
            && is_nearly_full(store, usage)
            && store.checkpoints.state.lock().segments.is_none()
    }

    /// Starts a checkpoint. Only the writer starts checkpoints, so none can have started since
    /// [`wait_for_checkpoint`] returned.
    fn freeze(&mut self, store: &StoreInner, waiters: Vec<Reply<()>>) {
        let mut checkpoint = store.checkpoints.state.lock();
        let (running, memtables) = (store.check_running(), store.memtables.load_full());
        if running.is_err() || memtables.active.is_empty() {
            return notify_all(waiters, &running);
        }
        let segments = match self.rotate_log(store) {
            Ok(segments) => segments,
            Err(error) => return notify_all(waiters, &Err(error)),
        };

        assert!(memtables.frozen.is_none(), "replacing an unflushed memtable would lose writes");
        let frozen = Some(Arc::clone(&memtables.active));
        store.memtables.store(Arc::new(Memtables { active: Arc::default(), frozen }));
        (self.buffer_usage, self.checkpoint_began) = (0, clock::now());

        let first_active = self.log.lock().active_segment();
        store.checkpoints.first_active_segment.store(first_active, Ordering::Release);
        checkpoint.segments = Some(segments);
        checkpoint.waiting.extend(waiters);
        drop(checkpoint);
        store.checkpoints.changed.notify_waiters();
    }

    /// Starts a new segment, and returns the closed ones.
    fn rotate_log(&self, store: &StoreInner) -> Result<Vec<u64>, StoreError> {
        let mut log = self.log.lock();
        store.ensure_space_for_log(log.space_for_rotation())?;
        let _writing = store.reserve.lock_log();
        log.rotate().map_err(|error| store.stop(&error))
    }
}

fn is_nearly_full(store: &StoreInner, usage: usize) -> bool {
    usage >= store.options.write_buffer_bytes / 8 * 7
}

fn merge_backlog(store: &StoreInner) -> Duration {
    Duration::from_millis(store.checkpoints.merge_backlog_ms.load(Ordering::Relaxed))
}

/// Waits until no checkpoint is running or the store has stopped.
async fn wait_for_checkpoint(store: &StoreInner) {
    loop {
        let changed = store.checkpoints.changed.notified();
        if store.checkpoints.state.lock().segments.is_none() || store.check_running().is_err() {
            return;
        }
        changed.await;
    }
}
