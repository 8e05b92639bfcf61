//! Tracks the latency and the age of disk operations, from which a node diagnoses its disk. Also
//! overlaps reads while they are waiting for the disk.

use kvd_core::membership::sickness::DiskSample;
use kvd_runtime::sync::Mutex;
use kvd_runtime::{blocking, clock};
use std::cell::Cell;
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

/// The approximate CPU time needed to start and join a thread.
const THREAD_COST: Duration = Duration::from_micros(100);

thread_local! {
    /// The total time that this thread has spent in slow reads.
    static DISK_WAIT: Cell<Duration> = const { Cell::new(Duration::ZERO) };
}

/// The policy for starting the threads of a batch of reads.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum FanOut {
    /// Start the threads before the first read, which minimizes latency.
    Immediate,
    /// Spend at most as much time on starting threads as the caller has waited for the disk. A
    /// batch of cached reads therefore does not start any threads.
    OnCacheMiss,
}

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
    pub fn prefetch(&self, count: usize, fan_out: FanOut, read: &(dyn Fn(usize) + Sync)) {
        if count < 2 || !self.has_slow_reads() {
            return;
        }
        // Adjacent keys often share a page, so each thread claims a contiguous range of keys.
        let step = count.div_ceil(4 * READ_THREADS_MAX);
        let next = AtomicUsize::new(0);
        let claim = || {
            let starts = std::iter::repeat_with(|| next.fetch_add(step, Ordering::Relaxed));
            starts
                .take_while(|start| *start < count)
                .flat_map(|start| start..count.min(start + step))
        };
        let waited_before = DISK_WAIT.get();
        let needs_thread = |started: usize| {
            let waited = DISK_WAIT.get() - waited_before;
            started + 1 < READ_THREADS_MAX.min(count)
                && next.load(Ordering::Relaxed) < count
                && (fan_out == FanOut::Immediate || waited >= THREAD_COST * (started as u32 + 1))
        };
        blocking::run_in_place(|| {
            thread::scope(|scope| {
                let spawn = || {
                    let builder = thread::Builder::new().name("kvd-read".into());
                    builder.spawn_scoped(scope, || claim().for_each(read))
                };
                let mut threads = Vec::new();
                for index in claim() {
                    // If no thread can be created, the calling thread performs the reads.
                    while needs_thread(threads.len())
                        && let Ok(thread) = spawn()
                    {
                        threads.push(thread);
                    }
                    read(index);
                }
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
        self.prefetch(count, FanOut::OnCacheMiss, &|index| _ = results[index].set(read(index)));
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
            DISK_WAIT.set(DISK_WAIT.get() + self.began.elapsed());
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
    use std::sync::{Arc, Barrier};

    fn record_read(activity: &DiskActivity, latency: Duration) {
        activity.begin(Operation::Read, 0).began -= latency;
    }

    fn with_slow_reads() -> DiskActivity {
        let activity = DiskActivity::default();
        record_read(&activity, SLOW_READ);
        *activity.state.lock().last_slow_read.as_mut().unwrap() += Duration::from_secs(3600);
        activity
    }

    #[test]
    fn reads_overlap_only_while_they_are_slow() {
        let caller = thread::current().id();
        assert_eq!(DiskActivity::default().read_all(2, |_| thread::current().id()), [caller; 2]);
        let activity = with_slow_reads();
        let is_caller = activity.read_all(100_000, |_| thread::current().id() == caller);
        assert!(!is_caller.contains(&false), "cached reads should start no thread");
        // After a cache miss, each read returns only once all of them have started.
        let all_started = Barrier::new(8);
        let read = |index| {
            if index == 0 {
                record_read(&activity, 8 * THREAD_COST);
            } else {
                all_started.wait();
            }
            index
        };
        assert_eq!(activity.read_all(9, read), Vec::from_iter(0..9));
    }

    #[test]
    fn read_threads_are_joined_instead_of_detached() {
        // Only a join waits for a thread to drop its thread-local values.
        thread_local!(static HELD: Cell<Option<Arc<()>>> = const { Cell::new(None) });
        let (activity, all_started, shared) = (with_slow_reads(), Barrier::new(4), Arc::new(()));
        for _ in 0..200 {
            activity.prefetch(4, FanOut::Immediate, &|_| {
                HELD.set(Some(Arc::clone(&shared)));
                all_started.wait();
            });
            HELD.take();
            assert_eq!(Arc::strong_count(&shared), 1);
        }
    }
}
