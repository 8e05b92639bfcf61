//! Tracks whether this node's replicas count toward read quorums. After data loss, the node is
//! excluded from read quorums until it is in sync again.

use kvd_runtime::clock;
use kvd_runtime::sync::Mutex;
use kvd_storage::identity::DataDirectory;
use std::sync::atomic::{AtomicBool, Ordering};
use tokio::time::Instant;

/// Tracks whether this node counts toward read quorums.
#[derive(Debug)]
pub struct ReadEligibility {
    eligible: AtomicBool,
    /// The time at which eligibility was revoked. Anti-entropy rounds that began earlier cannot
    /// prove that the node has caught up.
    revoked_at: Mutex<Instant>,
}

impl ReadEligibility {
    /// Initializes read eligibility from the data-loss flag in the data directory.
    pub fn from_directory(directory: &DataDirectory) -> Self {
        let eligible = AtomicBool::new(!directory.has_lost_data());
        Self { eligible, revoked_at: Mutex::new(clock::now()) }
    }

    /// Returns whether this node counts toward read quorums.
    pub fn is_eligible(&self) -> bool {
        self.eligible.load(Ordering::Acquire)
    }

    /// Excludes the node from read quorums. The caller has already persisted the data-loss flag.
    pub fn revoke(&self) {
        *self.revoked_at.lock() = clock::now();
        self.eligible.store(false, Ordering::Release);
    }

    /// Includes the node in read quorums again. The caller has already cleared the data-loss flag.
    pub fn restore(&self) {
        self.eligible.store(true, Ordering::Release);
    }

    /// Returns the time at which the node was excluded from read quorums.
    pub fn revoked_at(&self) -> Instant {
        *self.revoked_at.lock()
    }
}
