//! Chooses the jobs of each commit group. Keyspaces get equal shares of the log's bandwidth, and small
//! writes do not wait for a backlog of large ones. The jobs for one key keep their order.

use super::job::{Job, QueuedJob};
use kvd_core::admission::SMALL_BYTES_MAX;
use kvd_core::admission::fair_queue::{FairQueue, FlowId};
use kvd_runtime::clock;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio::time::Instant;

/// The maximum number of jobs among which the next one is chosen.
const SCHEDULED_MAX: usize = 1024;

/// The maximum number of key comparisons between two jobs. Larger batches are assumed to conflict.
const COMPARISONS_MAX: usize = 4096;

/// The time after a small write for which further small writes are expected.
const SMALL_WRITES_EXPECTED_FOR: Duration = Duration::from_secs(1);

/// The writer thread's end of the job queue.
pub(super) struct CommitQueue {
    arrivals: mpsc::Receiver<QueuedJob>,
    scheduled: FairQueue<QueuedJob>,
    has_new_small_write: bool,
    last_small_write: Option<Instant>,
}

/// The remaining capacity of a commit group.
pub(super) struct GroupSpace {
    pub(super) jobs: usize,
    /// The bytes left for large jobs. The last large job may exceed them.
    pub(super) large_bytes: usize,
}

impl CommitQueue {
    pub(super) fn new(arrivals: mpsc::Receiver<QueuedJob>) -> Self {
        Self {
            arrivals,
            scheduled: FairQueue::default(),
            has_new_small_write: false,
            last_small_write: None,
        }
    }

    /// Waits for a job. Returns false if the queue is closed and empty.
    pub(super) async fn wait(&mut self) -> bool {
        if self.scheduled.is_empty()
            && let Some(job) = self.arrivals.recv().await
        {
            self.schedule(job);
        }
        self.schedule_arrivals();
        !self.scheduled.is_empty()
    }

    /// Waits for a new job and schedules it. Never completes if the queue is closed or the schedule is full.
    pub(super) async fn wait_for_arrival(&mut self) {
        if self.scheduled.len() < SCHEDULED_MAX
            && let Some(job) = self.arrivals.recv().await
        {
            return self.schedule(job);
        }
        std::future::pending().await
    }

    pub(super) fn is_empty(&self) -> bool {
        self.scheduled.is_empty() && self.arrivals.is_empty()
    }

    /// Returns whether a large commit group would probably delay a small write.
    pub(super) fn expects_small_writes(&mut self) -> bool {
        let now = clock::now();
        if std::mem::take(&mut self.has_new_small_write) {
            self.last_small_write = Some(now);
        }
        self.last_small_write.is_some_and(|at| now - at < SMALL_WRITES_EXPECTED_FOR)
    }

    /// Moves as many jobs to `group` as fit into `space`.
    pub(super) fn fill(&mut self, group: &mut Vec<QueuedJob>, space: &mut GroupSpace) {
        self.schedule_arrivals();
        while space.jobs > 0
            && let Some(next) = self.scheduled.peek()
        {
            if is_large(next) {
                if space.large_bytes == 0 {
                    return;
                }
                space.large_bytes = space.large_bytes.saturating_sub(next.bytes);
            }
            space.jobs -= 1;
            group.extend(self.scheduled.pop());
        }
    }

    fn schedule_arrivals(&mut self) {
        while self.scheduled.len() < SCHEDULED_MAX
            && let Ok(job) = self.arrivals.try_recv()
        {
            self.schedule(job);
        }
    }

    fn schedule(&mut self, queued: QueuedJob) {
        let keyspace = queued.job.keys().next().map(|key| key.keyspace().0);
        self.has_new_small_write |= keyspace.is_some() && !is_large(&queued);
        let flow = FlowId(keyspace.unwrap_or(0)).for_size(queued.bytes);
        self.scheduled.push_ordered(flow, queued.bytes, queued, |a, b| conflicts(&a.job, &b.job));
    }
}

fn is_large(job: &QueuedJob) -> bool {
    job.bytes > SMALL_BYTES_MAX
}

/// Returns whether two jobs must keep their order. A job without keys, such as a checkpoint, is a barrier.
/// A relocation is not, because it skips the records that have changed.
fn conflicts(a: &Job, b: &Job) -> bool {
    let is_barrier =
        |job: &Job| !matches!(job, Job::Relocate { .. }) && job.keys().next().is_none();
    is_barrier(a)
        || is_barrier(b)
        || a.keys().size_hint().0 * b.keys().size_hint().0 > COMPARISONS_MAX
        || a.keys().any(|one| b.keys().any(|other| one.token() == other.token() && one == other))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::early_read::EarlyRead;
    use crate::engine::merge::Merge;
    use kvd_core::id::KeyspaceId;
    use kvd_core::key::Key;
    use kvd_core::version::object::Object;
    use std::sync::Arc;
    use tokio::sync::{Semaphore, oneshot};

    /// Queues one merge for each entry, with one key per letter. Returns the sizes in each group, in KiB.
    fn form_groups(jobs: &[(&str, usize)]) -> Vec<Vec<usize>> {
        let (sender, arrivals) = mpsc::channel(jobs.len());
        for (keys, kib) in jobs {
            let make_key = |byte| Key::new(KeyspaceId(1), vec![byte].into()).unwrap();
            let merge =
                |key: Key| Merge { early: EarlyRead::skip(&key), key, object: Object::default() };
            let job = Job::Merge { merges: keys.bytes().map(make_key).map(merge).collect() };
            let permit = Arc::new(Semaphore::new(1)).try_acquire_owned().unwrap();
            let queued = QueuedJob { job, synced: oneshot::channel().0, bytes: kib * 1024, permit };
            assert!(sender.try_send(queued).is_ok());
        }
        let (mut queue, mut groups) = (CommitQueue::new(arrivals), Vec::new());
        while !queue.is_empty() {
            let mut group = Vec::new();
            queue.fill(&mut group, &mut GroupSpace { jobs: 9, large_bytes: 1 });
            groups.push(group.iter().map(|job| job.bytes / 1024).collect());
        }
        groups
    }

    #[test]
    fn small_write_overtakes_large_writes_of_other_keys_only() {
        assert_eq!(form_groups(&[("a", 100), ("b", 200), ("c", 1)]), [vec![1, 100], vec![200]]);
        assert_eq!(form_groups(&[("ax", 100), ("b", 200), ("cx", 1)]), [vec![100, 1], vec![200]]);
    }

    #[test]
    fn job_without_keys_is_a_barrier() {
        assert_eq!(
            form_groups(&[("a", 100), ("b", 200), ("", 1), ("c", 2)]),
            [vec![100], vec![200, 1, 2]]
        );
    }
}
