//! The node's identity: its data directory and the startup record of the current process.

use arc_swap::ArcSwap;
use kvd_core::membership::start::StartAnnouncement;
use kvd_runtime::sync::{Mutex, MutexGuard};
use kvd_storage::identity::DataDirectory;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

/// A node's data directory and its startup record (startup count and incarnation). The startup
/// record is included in every message to a peer.
pub struct Identity {
    directory: Mutex<DataDirectory>,
    start: ArcSwap<StartAnnouncement>,
    /// The record that the next call of [`Self::announce`] publishes.
    staged: Mutex<StartAnnouncement>,
    /// Whether no neighbor has checked the announced WAL position yet.
    pub(crate) is_position_pinned: AtomicBool,
}

impl Identity {
    /// Creates the identity for an open data directory.
    pub fn new(directory: DataDirectory) -> Self {
        Self {
            start: ArcSwap::from_pointee(directory.start()),
            staged: Mutex::new(directory.start()),
            directory: Mutex::new(directory),
            is_position_pinned: AtomicBool::new(false),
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

    /// Reads the startup record from `directory` again. Peers receive it after [`Self::announce`].
    pub(crate) fn stage_start(&self, directory: &DataDirectory) {
        *self.staged.lock() = directory.start();
    }

    /// Reports the latest startup record in all subsequent messages.
    pub(crate) fn announce(&self, knows_loss: bool) {
        self.start.store(Arc::new(StartAnnouncement { knows_loss, ..*self.staged.lock() }));
    }
}
