//! The writer thread, which drives the write pipeline. Each commit group passes through three stages:
//!
//! 1. The [applier](super::applier) turns jobs into log entries.
//! 2. The [appender](super::appender) writes the entries to the log and syncs it.
//! 3. The group is [published](super::publish) to readers, and its callers are notified.
//!
//! The writer runs all stages of a small group itself, because two context switches would cost more
//! than they save. A large group is appended by the log thread while the writer publishes the previous
//! group and applies the next one. Groups always complete in order.

use super::appender::{Appended, Appender, Receipt};
use super::applier::Applier;
use super::commit_queue::{CommitQueue, GroupSpace};
use super::freezer::Freezer;
use super::group::Group;
use super::job::{QueuedJob, Reply, notify_all};
use super::publish::publish;
use super::state::StoreInner;
use super::throttle::{self, GroupSizer};
use crate::wal::CommitGroup;
use kvd_runtime::{preemption, simulation, threads, worker};
use std::pin::pin;
use std::sync::{Arc, Weak};
use std::time::Duration;

/// The maximum number of jobs in one commit group. Further jobs wait for the next group. All small
/// merges from one peer message count as one job.
const GROUP_JOBS_MAX: usize = 512;

/// The size in bytes at which a commit group is large, and no longer waits for more writes.
const LARGE_GROUP_BYTES: usize = 128 * 1024;

/// The number of writes at which a commit group is large on a node with up to [`FEW_CORES`]. With more
/// cores, context switches take no time from other work, so any group with several writes is large.
const LARGE_GROUP_WRITES: usize = 64;
const FEW_CORES: usize = 4;

pub(super) struct Writer {
    queue: CommitQueue,
    applier: Applier,
    appender: Appender,
    freezer: Freezer,
    sizer: GroupSizer,
    /// The remaining capacity of the open group, once it has been determined.
    space: Option<GroupSpace>,
    /// How long the open group waits for more writes before it is committed.
    linger: Duration,
    /// Whether the previous group consisted mainly of large writes.
    had_large_writes: bool,
    /// Allocations that are reused for the next jobs and the next group.
    dequeued: Vec<QueuedJob>,
    spare_buffer: CommitGroup,
}

impl Writer {
    pub(super) fn new(queue: CommitQueue, applier: Applier, appender: Appender) -> Self {
        Self {
            queue,
            applier,
            freezer: Freezer::new(Arc::clone(&appender.log)),
            appender,
            sizer: GroupSizer::new(),
            space: None,
            linger: Duration::ZERO,
            had_large_writes: false,
            dequeued: Vec::new(),
            spare_buffer: CommitGroup::default(),
        }
    }

    /// Runs until the queue is closed and empty, or the store is dropped.
    pub(super) async fn run(mut self, store: Weak<StoreInner>) {
        while self.open_group().has_jobs() || self.queue.wait().await {
            preemption::apply_policy();
            let Some(store) = store.upgrade() else { return };

            let linger_helped = self.gather(&store).await;
            if !self.open_group().has_jobs() {
                self.space = None; // all jobs were rejected
                continue;
            }
            let appended = if self.should_overlap() {
                self.commit_overlapping(&store).await
            } else {
                let group = self.seal(&store);
                self.appender.append(&store, group).await
            };

            // If no write is waiting, every active client was already in this group.
            let has_more_clients =
                linger_helped || !self.queue.is_empty() || self.open_group().has_jobs();
            if let (Ok(Some(receipt)), true) = (&appended.outcome, has_more_clients) {
                self.linger =
                    throttle::compute_linger_time(appended.group.entry_count(), receipt.elapsed);
            }
            let checkpoint_waiters = self.complete(&store, appended);
            self.freezer.run(&store, checkpoint_waiters).await;
        }
    }

    /// Applies the waiting jobs, and lingers briefly to add newly arriving jobs. Larger groups are more
    /// efficient, because one WAL sync costs as much as applying dozens of jobs. Returns whether
    /// lingering added any jobs.
    async fn gather(&mut self, store: &Arc<StoreInner>) -> bool {
        let mut linger = std::mem::take(&mut self.linger);
        let mut linger_helped = false;
        self.apply_waiting_jobs(store);

        // A thread that handles large values would keep the core for a whole time slice.
        if !self.had_large_writes && !self.open_group().has_large_writes() {
            preemption::yield_if_loaded();
        }

        while self.open_group().log.bytes() < LARGE_GROUP_BYTES {
            if self.queue.is_empty() && !linger.is_zero() {
                // The prepared objects are being sent to the other replicas during this wait.
                worker::sleep(std::mem::take(&mut linger)).await;
                linger_helped = !self.queue.is_empty();
            }
            if !self.apply_waiting_jobs(store) {
                break;
            }
        }
        linger_helped
    }

    /// Applies the waiting jobs that fit into the open group, and returns whether there were any.
    fn apply_waiting_jobs(&mut self, store: &Arc<StoreInner>) -> bool {
        let space = self.space.get_or_insert_with(|| {
            let is_limited = self.queue.expects_small_writes();
            let large_bytes =
                if is_limited { self.sizer.bytes() } else { throttle::GROUP_BYTES_MAX };
            GroupSpace { jobs: GROUP_JOBS_MAX, large_bytes }
        });
        self.queue.fill(&mut self.dequeued, space);
        if self.dequeued.is_empty() {
            return false;
        }
        self.applier.apply_all(store, &mut self.dequeued);
        true
    }

    /// Returns whether the log thread should append the open group.
    fn should_overlap(&mut self) -> bool {
        let group = &self.applier.batch.group;

        // Disk reads or large writes in the next group would delay this group's acknowledgements.
        if group.has_read_disk || (group.has_large_writes() && self.queue.expects_small_writes()) {
            return false;
        }

        // Simulations have a light load, so they use the lower threshold to cover both paths.
        let has_spare_cores = threads::parallelism() > FEW_CORES || simulation::is_active();
        let writes_min = if has_spare_cores { 2 } else { LARGE_GROUP_WRITES };
        group.writes >= writes_min || group.log.bytes() >= LARGE_GROUP_BYTES
    }

    /// Commits groups on the log thread for as long as they are large and the memtable has space.
    /// Returns the last group, which has not been completed.
    async fn commit_overlapping(&mut self, store: &Arc<StoreInner>) -> Appended {
        let group = self.seal(store);
        let mut appending = self.appender.begin_append(store, group);
        loop {
            let appended = self.gather_during(store, appending).await;
            let Ok(Some(Receipt { bytes, .. })) = appended.outcome else { return appended };
            let can_continue = appended.group.checkpoint_waiters.is_empty()
                && self.should_overlap()
                && self.freezer.try_skip(store, bytes);
            if !can_continue {
                return appended;
            }

            let group = self.seal(store);
            appending = self.appender.begin_append(store, group);
            self.complete(store, appended);
        }
    }

    /// Applies arriving jobs until an append has ended.
    async fn gather_during(
        &mut self,
        store: &Arc<StoreInner>,
        appending: impl Future<Output = Appended>,
    ) -> Appended {
        let mut appending = pin!(appending);
        loop {
            if !self.queue.is_empty() {
                self.apply_waiting_jobs(store);
            }
            tokio::select! {
                biased;
                appended = &mut appending => return appended,
                () = self.queue.wait_for_arrival() => {}
            }
        }
    }

    fn seal(&mut self, store: &StoreInner) -> Group {
        self.space = None;
        self.had_large_writes = self.open_group().has_large_writes();
        self.applier.batch.seal(store, std::mem::take(&mut self.spare_buffer))
    }

    /// Publishes the oldest group if it is durable, and notifies its callers. Returns the callers that
    /// still wait for a checkpoint.
    fn complete(&mut self, store: &StoreInner, appended: Appended) -> Vec<Reply<()>> {
        let Appended { mut group, outcome } = appended;
        let outcome = outcome.and_then(|receipt| {
            let Some(Receipt { location, bytes, elapsed }) = receipt else {
                return store.check_running();
            };
            self.sizer.record(bytes, elapsed);
            let pending = &mut self.applier.batch.pending;
            store.stop_on_panic("writer", || publish(store, pending, &mut group, location))
        });

        drop(group.permit);
        notify_all(group.synced, &outcome);
        for caller in group.hint_count_waiters {
            let counted = outcome.clone().and_then(|()| store.count_hint_page());
            let _ = caller.send(counted); // the caller may have stopped waiting
        }
        self.spare_buffer = group.log.into_empty();
        group.checkpoint_waiters
    }

    fn open_group(&self) -> &Group {
        &self.applier.batch.group
    }
}
