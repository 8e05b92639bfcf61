//! Records this node's latest data loss across restarts.
//!
//! Screening needs the time of the loss, because it must keep later writes. Rollback detection needs
//! the start count, because a loss sets the WAL back while peers still hold the earlier positions.

use bytes::Buf;
use kvd_core::membership::start::offset_position;
use kvd_runtime::clock;
use kvd_runtime::sync::Mutex;
use kvd_storage::{Completion, Store};
use tokio::time::Instant;

/// Name of the node metadata entry that holds the start count and the time of the loss.
const ENTRY: &str = "latest loss";

/// The change of the node's clock above which the stored time is corrected, in milliseconds.
const CORRECTION_MIN_MS: u64 = 100;

#[derive(Clone, Copy, Default)]
struct Loss {
    /// The start count when a loss of unknown keys was last detected, or 0 if none is recorded.
    start_count: u64,
    /// The stored time of the detection, in Unix milliseconds.
    at_ms: u64,
    /// The time of the detection, if this process made it.
    detected_at: Option<Instant>,
}

impl Loss {
    fn load(store: &Store) -> Option<Self> {
        let entry = store.node_metadata(ENTRY).ok()??; // a storage failure stops the node
        let mut entry = &entry[..];
        let start_count = entry.try_get_u64().ok()?;
        Some(Self { start_count, at_ms: entry.try_get_u64().ok()?, detected_at: None })
    }

    /// Queues the entry, which becomes durable before any write that is acknowledged later.
    fn persist(self, store: &Store) -> Completion<()> {
        let entry = [self.start_count, self.at_ms].map(u64::to_be_bytes).concat();
        store.put_node_metadata(ENTRY, entry)
    }

    fn time_ms(self, now_ms: u64) -> u64 {
        self.detected_at
            .map_or(self.at_ms, |at| now_ms.saturating_sub(at.elapsed().as_millis() as u64))
    }
}

/// The record of this node's latest data loss.
pub struct LatestLoss {
    loss: Mutex<Loss>,
    /// The start count of the latest loss that an earlier process detected.
    inherited_count: u64,
}

impl LatestLoss {
    pub(super) fn open(store: &Store) -> Self {
        let stored = Loss::load(store).unwrap_or_default();
        Self { loss: Mutex::new(stored), inherited_count: stored.start_count }
    }

    pub(super) fn is_recorded(&self) -> bool {
        self.loss.lock().at_ms > 0
    }

    /// Records a loss that has just been detected. A disk is not replaced under a running process, so
    /// a second report concerns the same loss and keeps its time.
    pub(super) fn record(&self, store: &Store, start_count: Option<u64>) -> Completion<()> {
        let mut loss = self.loss.lock();
        loss.detected_at.get_or_insert_with(clock::now);
        loss.start_count = start_count.unwrap_or(loss.start_count);
        loss.at_ms = loss.time_ms(clock::now_ms());
        loss.persist(store)
    }

    /// Returns the time of the loss according to a clock that currently reads `now_ms`. For a loss
    /// that preceded this process, returns the stored time.
    pub fn time_ms(&self, now_ms: u64) -> u64 {
        self.loss.lock().time_ms(now_ms)
    }

    /// Corrects the stored time, in case the node's clock was wrong when the loss was detected.
    pub fn correct_time(&self, store: &Store) {
        let mut loss = self.loss.lock();
        let at_ms = loss.time_ms(clock::now_ms());
        if at_ms.abs_diff(loss.at_ms) > CORRECTION_MIN_MS {
            loss.at_ms = at_ms;
            drop(loss.persist(store));
        }
    }

    /// Converts a position that this process has written to the one that it reports.
    pub(crate) fn offset_written(&self, position: u64) -> u64 {
        offset_position(position, self.loss.lock().start_count)
    }

    /// Converts a position that an earlier process has written to the one that it reported.
    pub(crate) fn offset_recovered(&self, position: u64) -> u64 {
        offset_position(position, self.inherited_count)
    }
}
