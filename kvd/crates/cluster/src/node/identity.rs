//! The node's identity: its data directory and the startup record of the current process.

use arc_swap::ArcSwap;
use kvd_core::membership::start::StartAnnouncement;
use kvd_runtime::sync::{Mutex, MutexGuard};
use kvd_storage::identity::DataDirectory;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// A peer's report that this node has lost data.
#[derive(Clone, PartialEq, Eq)]
pub(crate) struct LossReport {
    pub peer_name: String,
    pub evidence: LossEvidence,
}

/// The part of a peer's records that shows a loss.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum LossEvidence {
    /// The peer has already recorded this start count, which is at least the node's current count.
    LaterStart(u64),
    /// The peer has recorded a higher WAL position than the node recovered at startup.
    LaterWalPosition,
}

/// A node's data directory and its startup record (startup count and incarnation). The startup
/// record is included in every message to a peer.
pub struct Identity {
    directory: Mutex<DataDirectory>,
    start: ArcSwap<StartAnnouncement>,
    /// Whether no neighbor has checked the announced WAL position yet.
    pub(crate) is_position_pinned: AtomicBool,
    /// A reported loss that could not be written to the data directory yet.
    pub(crate) unrecorded_loss: Mutex<Option<LossReport>>,
}

impl Identity {
    /// Creates the identity for an open data directory.
    pub fn new(directory: DataDirectory) -> Self {
        Self {
            start: ArcSwap::from_pointee(directory.start()),
            directory: Mutex::new(directory),
            is_position_pinned: AtomicBool::new(false),
            unrecorded_loss: Mutex::default(),
        }
    }

    /// Returns the startup record (startup count and incarnation) that this node reports to its
    /// peers.
    pub fn start(&self) -> StartAnnouncement {
        **self.start.load()
    }

    /// Locks and returns the data directory. Callers hold the lock while writing the directory's
    /// identity file.
    pub fn lock_directory(&self) -> MutexGuard<'_, DataDirectory> {
        self.directory.lock()
    }

    /// Returns whether a peer has reported a loss that is not in the data directory yet.
    pub fn has_unrecorded_loss(&self) -> bool {
        self.unrecorded_loss.lock().is_some()
    }

    /// Refreshes the cached startup record after the identity stored in `directory` has changed.
    pub fn refresh_start(&self, directory: &DataDirectory) {
        self.start.store(Arc::new(directory.start()));
    }
}
