//! Limits the invitations that this node sends, each of which carries the whole layout history.

use tokio::sync::{Mutex, MutexGuard, Semaphore, SemaphorePermit};

/// The maximum number of blank nodes that this node invites concurrently.
const INVITATIONS_MAX: usize = 64;

pub(crate) struct InvitationLimiter {
    permits: Semaphore,
    introducing: Mutex<()>,
}

impl InvitationLimiter {
    pub(super) fn new() -> Self {
        Self { permits: Semaphore::new(INVITATIONS_MAX), introducing: Mutex::default() }
    }

    /// Waits until another invitation may be sent.
    pub(crate) async fn acquire(&self) -> SemaphorePermit<'_> {
        self.permits.acquire().await.expect("the semaphore is never closed")
    }

    /// Starts an introduction, which invites a member that is far behind. Returns `None` if another
    /// introduction is in progress.
    pub(crate) fn try_start_introduction(&self) -> Option<MutexGuard<'_, ()>> {
        self.introducing.try_lock().ok()
    }
}
