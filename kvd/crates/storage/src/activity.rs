//! Tracks the latency and the age of disk operations, from which a node diagnoses its disk. Also
//! overlaps reads while they are waiting for the disk.

use kvd_core::membership::sickness::DiskSample;
use kvd_runtime::pool::{DEFAULT_STACK_BYTES, Helpers, Pool, PoolOptions};
use kvd_runtime::sync::Mutex;
use kvd_runtime::{blocking, clock, threads};
use std::cell::Cell;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

/// The time per byte that is deducted from an operation's latency, so that large operations do not
/// make a disk look slow. It corresponds to 10 MB/s.
const TRANSFER_NS_PER_BYTE: u64 = 100;

/// A read that takes this long has waited for the device. Some systems cannot report a cache miss.
const SLOW_READ: Duration = Duration::from_micros(50);

/// The time after a slow read for which further slow reads are expected.
const SLOW_READS_EXPECTED_FOR: Duration = Duration::from_secs(1);

/// The maximum number of concurrent reads in one batch.
const BATCH_READS_MAX: usize = 32;

/// The maximum number of read threads at each priority, on a node with up to eight cores.
const READ_THREADS_MAX: usize = 64;

/// The maximum number of requests that read from the disk concurrently, on a node with up to eight
/// cores. Each of them blocks a thread.
const READING_REQUESTS_MAX: usize = 32;

thread_local! {
    /// The helpers of the batch that this thread is reading, until its first cache miss.
    static UNSTARTED_HELPERS: Cell<Option<Helpers>> = const { Cell::new(None) };
    static THREAD_DISK_READS: Cell<u64> = const { Cell::new(0) };
}

/// Returns the number of reads by the calling thread that have missed the cache.
pub fn count_thread_disk_reads() -> u64 {
    THREAD_DISK_READS.get()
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
#[derive(Debug)]
pub struct DiskActivity {
    state: Mutex<State>,
    /// Whether [`State::last_slow_read`] is set. It saves cached reads from taking the lock.
    has_slow_reads: AtomicBool,
    unfinished_reads: AtomicUsize,
    readers: Pool,
    read_permits: Semaphore,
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

impl Default for DiskActivity {
    fn default() -> Self {
        Self {
            state: Mutex::default(),
            has_slow_reads: AtomicBool::default(),
            unfinished_reads: AtomicUsize::default(),
            readers: Pool::new(PoolOptions {
                name: "kvd-read",
                threads_max: threads::scale_limit(READ_THREADS_MAX),
                stack_bytes: DEFAULT_STACK_BYTES,
            }),
            read_permits: Semaphore::new(threads::scale_limit(READING_REQUESTS_MAX)),
        }
    }
}

impl DiskActivity {
    /// Records the start of an operation that transfers `bytes` bytes.
    pub fn begin(&self, operation: Operation, bytes: usize) -> Unfinished<'_> {
        if operation == Operation::Read {
            self.unfinished_reads.fetch_add(1, Ordering::Relaxed);
            THREAD_DISK_READS.set(THREAD_DISK_READS.get() + 1);
            if let Some(helpers) = UNSTARTED_HELPERS.take() {
                helpers.start(BATCH_READS_MAX - 1);
            }
        }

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

    /// Returns whether a read is waiting for the disk, or has done so recently.
    pub fn may_read_slowly(&self) -> bool {
        self.unfinished_reads.load(Ordering::Relaxed) > 0 || self.has_slow_reads()
    }

    /// Waits until a request may read from the store, which bounds the threads that wait for the disk.
    /// Drop the permit right after the read. No permit is needed while reads hit the cache.
    pub async fn admit_read(&self) -> Option<SemaphorePermit<'_>> {
        if !self.may_read_slowly() {
            return None;
        }
        Box::pin(self.read_permits.acquire()).await.ok()
    }

    /// Returns the result of `read` for each item. After the first cache miss, the remaining reads
    /// run concurrently. Cached reads involve no other thread, because waking one costs more than
    /// the read.
    pub fn read_all<Item: Send + 'static, Output: Send + 'static>(
        &self,
        items: Vec<Item>,
        read: impl Fn(Item) -> Output + Send + Sync + 'static,
    ) -> Vec<Output> {
        blocking::run_in_place(|| {
            let results =
                self.readers.map(items, read, |helpers| UNSTARTED_HELPERS.set(Some(helpers)));
            UNSTARTED_HELPERS.take();
            results
        })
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
            Operation::Read => {
                self.activity.unfinished_reads.fetch_sub(1, Ordering::Relaxed);
                &mut state.reads
            }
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
    use std::thread;

    #[test]
    fn reads_overlap_only_after_a_cache_miss() {
        let (activity, caller) = (Arc::new(DiskActivity::default()), thread::current().id());
        let threads = activity.read_all(vec![(); 100_000], |()| thread::current().id());
        assert!(threads.iter().all(|thread| *thread == caller));

        // Each read returns only once all of them have started.
        let (all_started, disk) = (Barrier::new(8), Arc::clone(&activity));
        let read = move |index| {
            let _reading = disk.begin(Operation::Read, 0);
            assert!(disk.may_read_slowly());
            all_started.wait();
            index
        };
        assert_eq!(activity.read_all((0..8).collect(), read), Vec::from_iter(0..8));
    }
}
