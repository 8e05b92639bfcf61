//! Whether this node's copies count in gets: not after it lost data, until it is level again.

use kvd_runtime::clock;
use kvd_storage::identity::Directory;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

/// A node's vote.
#[derive(Debug)]
pub struct Vote {
    given: AtomicBool,
    /// Rounds that began before do not count: what was lost was lost then.
    withdrawn: Mutex<Instant>,
}

impl Vote {
    /// As the last start left it.
    pub fn of(directory: &Directory) -> Self {
        let given = AtomicBool::new(!directory.has_lost_data());
        Self { given, withdrawn: Mutex::new(clock::now()) }
    }

    /// Whether the node's copies count.
    pub fn is_given(&self) -> bool {
        self.given.load(Ordering::Acquire)
    }

    /// The node has lost data, and its directory remembers it.
    pub fn withdraw(&self) {
        *lock(&self.withdrawn) = clock::now();
        self.given.store(false, Ordering::Release);
    }

    /// The node is level again, and its directory remembers it.
    pub fn give_back(&self) {
        self.given.store(true, Ordering::Release);
    }

    /// When the node lost its vote.
    pub fn withdrawn(&self) -> Instant {
        *lock(&self.withdrawn)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
