//! Tracks the latency and the age of disk operations, from which a node diagnoses its disk.

use kvd_core::membership::sickness::DiskSample;
use kvd_runtime::clock;
use kvd_runtime::sync::Mutex;
use std::time::Duration;
use tokio::time::Instant;

/// The time per byte that is deducted from an operation's latency, so that large operations do not
/// make a disk look slow. It corresponds to 10 MB/s.
const TRANSFER_NS_PER_BYTE: u64 = 100;

/// The kind of a disk operation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Operation {
    /// The write and sync of a commit group, or a probe.
    Commit,
    /// A read that misses the page cache.
    Read,
    /// Any other write or sync. Only its age is tracked.
    Background,
}

/// The unfinished operations of one disk, and the latency of those completed since the last sample.
#[derive(Debug, Default)]
pub struct DiskActivity(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// There is at most one entry for each thread and kind.
    unfinished: Vec<(Operation, Instant)>,
    commits: Latencies,
    reads: Latencies,
}

#[derive(Debug, Default)]
struct Latencies {
    count: u32,
    total: Duration,
}

/// An operation in progress, which ends when this value is dropped.
pub struct Unfinished<'a> {
    activity: &'a DiskActivity,
    operation: Operation,
    /// The start time, plus the allowance for the transfer.
    due: Instant,
}

impl DiskActivity {
    /// Records the start of an operation that transfers `bytes` bytes.
    pub fn begin(&self, operation: Operation, bytes: usize) -> Unfinished<'_> {
        let due = clock::now() + Duration::from_nanos(bytes as u64 * TRANSFER_NS_PER_BYTE);
        self.0.lock().unfinished.push((operation, due));
        Unfinished { activity: self, operation, due }
    }

    /// Returns whether no commit is in progress.
    pub fn is_idle(&self) -> bool {
        self.0.lock().unfinished.iter().all(|it| it.0 != Operation::Commit)
    }

    /// Returns the measurements since the last call.
    pub fn take_sample(&self) -> DiskSample {
        let mut state = self.0.lock();
        let mean = |latencies: &mut Latencies| {
            let Latencies { count, total } = std::mem::take(latencies);
            total / count.max(1)
        };
        let latency = mean(&mut state.commits).max(mean(&mut state.reads));
        let mut sample = DiskSample { latency, ..DiskSample::default() };
        for (operation, due) in &state.unfinished {
            sample.oldest_operation = sample.oldest_operation.max(due.elapsed());
            if *operation != Operation::Background {
                sample.oldest_request = sample.oldest_request.max(due.elapsed());
            }
        }
        sample
    }
}

impl Drop for Unfinished<'_> {
    fn drop(&mut self) {
        let (mut state, entry) = (self.activity.0.lock(), (self.operation, self.due));
        if let Some(index) = state.unfinished.iter().position(|other| *other == entry) {
            state.unfinished.swap_remove(index);
        }
        let latencies = match self.operation {
            Operation::Commit => &mut state.commits,
            Operation::Read => &mut state.reads,
            Operation::Background => return,
        };
        latencies.count = latencies.count.saturating_add(1);
        latencies.total += self.due.elapsed();
    }
}
