//! Gives all attempts of a write one identity. See [`WriteAttempt`].

use parking_lot::Mutex;
use proto::v1::{ErrorDetail, WriteAttempt};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

/// The maximum number of writer IDs that are kept for later calls.
const IDLE_MAX: usize = 1024;

/// The number of last-write-wins ranks in a millisecond.
const RANKS_PER_MS: u64 = 1 << 16;

/// The writer IDs that no call is using. Reusing them lets a key store one receipt per writer instead
/// of one per write.
#[derive(Clone, Default)]
pub(super) struct Writers(Arc<Mutex<Vec<Writer>>>);

#[derive(Clone, Copy)]
struct Writer {
    id: u64,
    sequence: u32,
}

struct Lease {
    writer: Writer,
    pool: Writers,
    /// Cleared if a put may have several attempts, because the writer's next put would evict
    /// their receipt.
    is_reusable: AtomicBool,
}

impl Writers {
    fn lease(&self) -> Arc<Lease> {
        let idle = self.0.lock().pop();
        let random = || u64::from(crate::random::number());
        let writer = idle.unwrap_or_else(|| Writer { id: random() << 32 | random(), sequence: 0 });
        Arc::new(Lease { writer, pool: self.clone(), is_reusable: AtomicBool::new(true) })
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let mut idle = self.pool.0.lock();
        if let Some(sequence) = self.writer.sequence.checked_add(1)
            && self.is_reusable.load(Relaxed)
            && idle.len() < IDLE_MAX
        {
            idle.push(Writer { sequence, ..self.writer });
        }
    }
}

/// The identity of the writes in one call, and the state of their latest attempt.
#[derive(Clone, Default)]
pub(super) struct Identity {
    lease: Option<Arc<Lease>>,
    latest: WriteAttempt,
    /// Whether an attempt with the latest number may have been applied.
    is_number_used: bool,
}

impl Identity {
    /// Returns whether the number has been increased. Only number 0 may be used for several attempts.
    pub(super) fn is_renumbered(&self) -> bool {
        self.latest.number > 0
    }

    /// Gives the next attempt a number that no applied attempt has.
    pub(super) fn renumber(&mut self) {
        self.latest.number += u32::from(std::mem::take(&mut self.is_number_used));
    }

    /// Describes an attempt whose window ends at `not_after_ms`.
    pub(super) fn begin(&mut self, writers: &Writers, not_after_ms: Option<u64>) -> WriteAttempt {
        let Writer { id, sequence } = self.lease.get_or_insert_with(|| writers.lease()).writer;
        // The margin lets the node outrank concurrent writes to a key whose rank is in the future.
        let lowest = self.latest.min_rank.saturating_add(RANKS_PER_MS);
        let max_rank = not_after_ms.map_or(0, |ms| ms.saturating_mul(RANKS_PER_MS).max(lowest));
        self.latest = WriteAttempt { writer: id, sequence, max_rank, ..self.latest };
        self.latest
    }

    /// Records that the latest attempt had an unknown outcome, and the node's response, if any.
    pub(super) fn record_unknown_outcome(&mut self, response: Option<&ErrorDetail>) {
        let min_rank = response.map_or(self.latest.max_rank.saturating_add(1), |it| it.min_rank);
        self.latest.min_rank = self.latest.min_rank.max(min_rank);
        self.latest.is_retry = true;
        self.is_number_used = true;
        self.discard_writer();
    }

    pub(super) fn has_writer(&self) -> bool {
        self.lease.is_some()
    }

    /// Prevents later calls from using this call's writer ID.
    pub(super) fn discard_writer(&self) {
        self.lease.iter().for_each(|lease| lease.is_reusable.store(false, Relaxed));
    }
}
