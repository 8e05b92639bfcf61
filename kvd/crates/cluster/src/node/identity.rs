//! The node's data directory and the record of its current start.

use arc_swap::ArcSwap;
use kvd_core::membership::start::StartAnnouncement;
use kvd_storage::identity::DataDirectory;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A node's data directory and its current start record. The start record is included in every peer
/// message.
pub struct Identity {
    directory: Mutex<DataDirectory>,
    start: ArcSwap<StartAnnouncement>,
}

impl Identity {
    /// Creates the identity for an open data directory.
    pub fn new(directory: DataDirectory) -> Self {
        Self { start: ArcSwap::from_pointee(directory.start()), directory: Mutex::new(directory) }
    }

    /// Returns the start record (start count and incarnation) that this node reports to its peers.
    pub fn start(&self) -> StartAnnouncement {
        **self.start.load()
    }

    /// Locks and returns the data directory. The lock is held while its identity file is written.
    pub fn lock_directory(&self) -> MutexGuard<'_, DataDirectory> {
        self.directory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Refreshes the cached start record after `directory` has changed.
    pub fn refresh_start(&self, directory: &DataDirectory) {
        self.start.store(Arc::new(directory.start()));
    }
}
