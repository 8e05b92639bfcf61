//! The node's data directory and the record of its current start.

use arc_swap::ArcSwap;
use kvd_core::membership::start::Start;
use kvd_storage::identity::Directory;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A node's data directory and its current start, which is included in every peer message.
pub struct Identity {
    directory: Mutex<Directory>,
    start: ArcSwap<Start>,
}

impl Identity {
    /// Creates the identity for an open data directory.
    pub fn of(directory: Directory) -> Self {
        Self { start: ArcSwap::from_pointee(directory.start()), directory: Mutex::new(directory) }
    }

    /// Returns the current start, as reported to the other members.
    pub fn start(&self) -> Start {
        **self.start.load()
    }

    /// Locks and returns the data directory. The lock is held while its identity file is written.
    pub fn directory(&self) -> MutexGuard<'_, Directory> {
        self.directory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Refreshes the cached start after `directory` has changed.
    pub fn has_changed(&self, directory: &Directory) {
        self.start.store(Arc::new(directory.start()));
    }
}
