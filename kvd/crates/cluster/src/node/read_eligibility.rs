//! Tracks whether this node's copies count toward read quorums. After data loss they do not, until
//! the node is in sync again.

use kvd_runtime::clock;
use kvd_storage::identity::Directory;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Instant;

/// Whether a node's copies count toward read quorums.
#[derive(Debug)]
pub struct Vote {
    given: AtomicBool,
    /// The time at which eligibility was revoked. Anti-entropy rounds that began earlier cannot
    /// prove that the node has caught up.
    withdrawn: Mutex<Instant>,
}

impl Vote {
    /// Creates the state from the data-loss flag in the data directory.
    pub fn of(directory: &Directory) -> Self {
        let given = AtomicBool::new(!directory.has_lost_data());
        Self { given, withdrawn: Mutex::new(clock::now()) }
    }

    /// Returns whether the node's copies count toward read quorums.
    pub fn is_given(&self) -> bool {
        self.given.load(Ordering::Acquire)
    }

    /// Excludes the node from read quorums. The caller has already persisted the data-loss flag.
    pub fn withdraw(&self) {
        *lock(&self.withdrawn) = clock::now();
        self.given.store(false, Ordering::Release);
    }

    /// Includes the node in read quorums again. The caller has already cleared the data-loss flag.
    pub fn give_back(&self) {
        self.given.store(true, Ordering::Release);
    }

    /// Returns the time at which the node was excluded from read quorums.
    pub fn withdrawn(&self) -> Instant {
        *lock(&self.withdrawn)
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}
