//! The submitters' end of the writer's queue, which is bounded by count and by size.

use super::job::{Job, QueuedJob, Reply};
use crate::error::StoreError;
use kvd_core::admission::has_queue_space;
use kvd_runtime::sync::RwLock;
use kvd_runtime::threads;
use std::sync::Arc;
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{Semaphore, mpsc};

/// The maximum number of queued jobs on a node with up to eight cores. Further jobs fail with
/// [`StoreError::Overloaded`].
const JOBS_MAX: usize = 4096;

/// The maximum total size of the jobs that are queued or being committed, in KiB. Further jobs fail
/// with [`StoreError::Overloaded`].
const KIB_MAX: usize = 128 * 1024;

pub(super) struct JobQueue {
    /// The sender is removed when the store shuts down.
    sender: RwLock<Option<mpsc::Sender<QueuedJob>>>,
    /// One permit for each KiB.
    pub(super) permits: Arc<Semaphore>,
}

impl JobQueue {
    pub(super) fn new() -> (Self, mpsc::Receiver<QueuedJob>) {
        let (sender, receiver) = mpsc::channel(threads::scale_limit(JOBS_MAX));
        let permits = Arc::new(Semaphore::new(KIB_MAX));
        (Self { sender: RwLock::new(Some(sender)), permits }, receiver)
    }

    /// Queues a job whose objects have a size of `bytes`, or rejects it.
    pub(super) fn push(&self, job: Job, synced: Reply<()>, bytes: usize) {
        let to_kib = |bytes: usize| (bytes / 1024 + 1).min(KIB_MAX);
        let kib = to_kib(bytes + job.prepared_bytes());
        let has_space = has_queue_space(kib, self.permits.available_permits(), KIB_MAX);
        let permit =
            has_space.then(|| Arc::clone(&self.permits).try_acquire_many_owned(kib as u32));
        let Some(Ok(permit)) = permit else { return job.reject(synced, StoreError::Overloaded) };

        let queued = QueuedJob { job, synced, bytes: to_kib(bytes) * 1024, permit };
        let Some(sender) = &*self.sender.read() else {
            return queued.reject(StoreError::Stopped("the node is shutting down".into()));
        };
        match sender.try_send(queued) {
            Ok(()) => {}
            Err(TrySendError::Full(queued)) => queued.reject(StoreError::Overloaded),
            Err(TrySendError::Closed(queued)) => {
                queued.reject(StoreError::Stopped("the writer thread has exited".into()));
            }
        }
    }

    /// Closes the queue after a final job, which waits for a slot and needs no memory. Returns `None`
    /// if the queue was already closed.
    pub(super) async fn close_after(&self, job: Job, synced: Reply<()>) -> Option<()> {
        let sender = self.sender.write().take()?;
        let permit = Arc::clone(&self.permits).try_acquire_many_owned(0).ok()?;
        // A failure drops `synced`, which the caller notices.
        let _ = sender.send(QueuedJob { job, synced, bytes: 0, permit }).await;
        Some(())
    }

    pub(super) fn is_closed(&self) -> bool {
        self.sender.read().is_none()
    }

    /// Returns the size of the jobs that are not in a memtable yet.
    pub(super) fn bytes(&self) -> u64 {
        (KIB_MAX - self.permits.available_permits()) as u64 * 1024
    }
}
