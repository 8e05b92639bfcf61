//! Tracks the latency and the age of disk operations, from which a node diagnoses its disk. Also
//! overlaps reads while they are waiting for the disk.

use kvd_core::membership::sickness::DiskSample;
use kvd_runtime::sync::Mutex;
use kvd_runtime::{blocking, clock};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;
use tokio::time::Instant;

/// The time per byte that is deducted from an operation's latency, so that large operations do not
/// make a disk look slow. It corresponds to 10 MB/s.
const TRANSFER_NS_PER_BYTE: u64 = 100;

/// A read that takes this long has waited for the device. Some systems cannot report a cache miss.
const SLOW_READ: Duration = Duration::from_micros(50);

/// The time after a slow read for which further slow reads are expected.
const SLOW_READS_EXPECTED_FOR: Duration = Duration::from_secs(1);

/// The maximum number of concurrent reads in one batch.
const READ_THREADS_MAX: usize = 32;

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
pub struct DiskActivity {
    state: Mutex<State>,
    /// Whether [`State::last_slow_read`] is set. It saves cached reads from taking the lock.
    has_slow_reads: AtomicBool,
}

#[derive(Debug, Default)]
struct State {
    /// There is at most one entry for each thread and kind.
    unfinished: Vec<(Operation, Instant)>,
    commits: Latencies,
    reads: Latencies,
    last_slow_read: Option<Instant>,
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
    began: Instant,
    /// The start time, plus the allowance for the transfer.
    due: Instant,
}

impl DiskActivity {
    /// Records the start of an operation that transfers `bytes` bytes.
    pub fn begin(&self, operation: Operation, bytes: usize) -> Unfinished<'_> {
        let began = clock::now();
        let due = began + Duration::from_nanos(bytes as u64 * TRANSFER_NS_PER_BYTE);
        self.state.lock().unfinished.push((operation, due));
        Unfinished { activity: self, operation, began, due }
    }

    /// Returns whether recent reads have waited for the disk.
    pub fn has_slow_reads(&self) -> bool {
        self.has_slow_reads.load(Ordering::Relaxed) && {
            let mut state = self.state.lock();
            state.last_slow_read.take_if(|at| at.elapsed() > SLOW_READS_EXPECTED_FOR);
            self.has_slow_reads.store(state.last_slow_read.is_some(), Ordering::Relaxed);
            state.last_slow_read.is_some()
        }
    }

    /// Warms the caches by calling `read` concurrently for each index below `count`. Does nothing
    /// unless reads are slow.
    pub fn prefetch(&self, count: usize, read: &(dyn Fn(usize) + Sync)) {
        if count < 2 || !self.has_slow_reads() {
            return;
        }
        let next = AtomicUsize::new(0);
        let work = || {
            let indexes = std::iter::repeat_with(|| next.fetch_add(1, Ordering::Relaxed));
            indexes.take_while(|index| *index < count).for_each(read);
        };
        // If most reads are cached, the first threads finish the work before others are started.
        let needs_thread = |_: &usize| next.load(Ordering::Relaxed) + 1 < count;
        blocking::run_in_place(|| {
            thread::scope(|scope| {
                // If no thread can be created, this one does the work.
                let spawn = |_| {
                    thread::Builder::new().name("kvd-read".into()).spawn_scoped(scope, work).ok()
                };
                let threads = (1..READ_THREADS_MAX.min(count)).take_while(needs_thread);
                let threads = Vec::from_iter(threads.filter_map(spawn));
                work();
                // Dropping a handle would detach its thread, which can crash the process if that
                // thread is exiting (glibc bug 19951).
                for thread in threads {
                    thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
                }
            });
        });
    }

    /// Returns the result of `read` for each index below `count`. The calls run concurrently if
    /// reads are slow.
    pub fn read_all<T: Send + Sync>(
        &self,
        count: usize,
        read: impl Fn(usize) -> T + Sync,
    ) -> Vec<T> {
        let results = Vec::from_iter((0..count).map(|_| OnceLock::new()));
        self.prefetch(count, &|index| _ = results[index].set(read(index)));
        let results = results.into_iter().enumerate();
        results.map(|(index, result)| result.into_inner().unwrap_or_else(|| read(index))).collect()
    }

    /// Returns whether no commit is in progress.
    pub fn is_idle(&self) -> bool {
        self.state.lock().unfinished.iter().all(|it| it.0 != Operation::Commit)
    }

    /// Returns the measurements since the last call.
    pub fn take_sample(&self) -> DiskSample {
        let mut state = self.state.lock();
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
        let (mut state, entry) = (self.activity.state.lock(), (self.operation, self.due));
        if let Some(index) = state.unfinished.iter().position(|other| *other == entry) {
            state.unfinished.swap_remove(index);
        }
        if self.operation == Operation::Read && self.began.elapsed() >= SLOW_READ {
            state.last_slow_read = Some(clock::now());
            self.activity.has_slow_reads.store(true, Ordering::Relaxed);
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

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use std::sync::{Arc, Barrier};

    fn with_slow_reads() -> DiskActivity {
        let activity = DiskActivity::default();
        let mut read = activity.begin(Operation::Read, 0);
        read.began -= SLOW_READ;
        drop(read);
        *activity.state.lock().last_slow_read.as_mut().unwrap() += Duration::from_secs(3600);
        activity
    }

    #[test]
    fn reads_overlap_only_while_they_are_slow() {
        let caller = thread::current().id();
        assert_eq!(DiskActivity::default().read_all(2, |_| thread::current().id()), [caller; 2]);
        // Each read returns only once all of them have started.
        let all_started = Barrier::new(8);
        let read = |index| {
            all_started.wait();
            index
        };
        assert_eq!(with_slow_reads().read_all(8, read), Vec::from_iter(0..8));
    }

    #[test]
    fn read_threads_are_joined_instead_of_detached() {
        // Only a join waits for a thread to drop its thread-local values.
        thread_local!(static HELD: Cell<Option<Arc<()>>> = const { Cell::new(None) });
        let (activity, all_started, shared) = (with_slow_reads(), Barrier::new(4), Arc::new(()));
        for _ in 0..200 {
            activity.prefetch(4, &|_| {
                HELD.set(Some(Arc::clone(&shared)));
                all_started.wait();
            });
            HELD.take();
            assert_eq!(Arc::strong_count(&shared), 1);
        }
    }
}
