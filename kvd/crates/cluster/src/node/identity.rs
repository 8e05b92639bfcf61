//! Which start of its data directory a node is on.

use arc_swap::ArcSwap;
use kvd_core::membership::start::Start;
use kvd_storage::identity::Directory;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// A node's data directory, and the start of it that every message tells.
pub struct Identity {
    directory: Mutex<Directory>,
    start: ArcSwap<Start>,
}

impl Identity {
    /// That of an open directory.
    pub fn of(directory: Directory) -> Self {
        Self { start: ArcSwap::from_pointee(directory.start()), directory: Mutex::new(directory) }
    }

    /// This start, as it is told to the other members.
    pub fn start(&self) -> Start {
        **self.start.load()
    }

    /// The directory. Locked while a file of it is written.
    pub fn directory(&self) -> MutexGuard<'_, Directory> {
        self.directory.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// What `directory` tells of its start has changed.
    pub fn has_changed(&self, directory: &Directory) {
        self.start.store(Arc::new(directory.start()));
    }
}
