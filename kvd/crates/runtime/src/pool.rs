//! Pools of threads for blocking work, so that requests reuse threads.
//!
//! tokio's blocking pool is unsuitable for this work. It mixes threads of different priorities, and
//! it panics if the operating system cannot create its first thread.

use crate::simulation::{self, Process};
use crate::worker::Worker;
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};
use rustix::process::getpriority_process;
use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::Builder;
use std::time::Duration;

/// The time after which an idle thread exits.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum number of parts into which [`Pool::map`] divides its items. A part consists of
/// adjacent items, because adjacent keys often share a page.
const PARTS_MAX: usize = 128;

/// The stack size that Rust gives a thread by default.
pub const DEFAULT_STACK_BYTES: usize = 2 * 1024 * 1024;

type Task = Box<dyn FnOnce() + Send>;
type ProcessItem = Box<dyn Fn(usize) + Send + Sync>;

/// The configuration of a [`Pool`].
#[derive(Clone, Copy, Debug)]
pub struct PoolOptions {
    /// The name of the threads.
    pub name: &'static str,
    /// The maximum number of threads at each priority. Further tasks wait in a queue.
    pub threads_max: usize,
    /// The stack size of each thread.
    pub stack_bytes: usize,
}

/// A set of threads that start on demand and exit when they are idle or the pool is dropped.
pub struct Pool {
    options: PoolOptions,
    /// A task runs at its caller's priority. A thread inherits the niceness of its creator and cannot
    /// reduce it, so each niceness has its own threads.
    by_niceness: Mutex<BTreeMap<i32, Arc<ThreadGroup>>>,
}

/// The threads of a pool that have the same priority.
struct ThreadGroup {
    options: PoolOptions,
    state: Mutex<GroupState>,
    has_changed: Condvar,
}

#[derive(Default)]
struct GroupState {
    tasks: VecDeque<Task>,
    threads: usize,
    idle_threads: usize,
    is_closed: bool,
}

/// A handle with which the caller of [`Pool::map`] shares its work with the pool's threads.
pub struct Helpers {
    group: Arc<ThreadGroup>,
    work: Arc<SharedWork>,
}

/// The items of one call to [`Pool::map`].
struct SharedWork {
    count: usize,
    next: AtomicUsize,
    /// Processes the item with the given index. It is `None` once the call has returned.
    process: RwLock<Option<ProcessItem>>,
}

impl Pool {
    /// Creates a pool without starting any thread.
    pub fn new(options: PoolOptions) -> Self {
        Self { options, by_niceness: Mutex::default() }
    }

    /// Runs `task` on one of the pool's threads.
    ///
    /// # Errors
    ///
    /// Fails if the pool has no thread and the operating system cannot create one.
    pub fn spawn(&self, task: impl FnOnce() + Send + 'static) -> io::Result<()> {
        if let Some(process) = Process::current() {
            drop(process.spawn(Box::pin(async { task() })));
            return Ok(());
        }
        self.group_of_caller().spawn(Box::new(task))
    }

    /// Applies `process` to each item, and returns the results in order.
    ///
    /// The calling thread processes the items. Other threads join it once [`Helpers::start`] is
    /// called on the handle that `share` receives. `process` is dropped before this function returns.
    ///
    /// # Panics
    ///
    /// Panics if `process` does, on any thread.
    pub fn map<Item: Send + 'static, Output: Send + 'static>(
        &self,
        items: Vec<Item>,
        process: impl Fn(Item) -> Output + Send + Sync + 'static,
        share: impl FnOnce(Helpers),
    ) -> Vec<Output> {
        if items.len() < 2 || simulation::is_active() {
            return items.into_iter().map(process).collect();
        }

        let count = items.len();
        let inputs = Vec::from_iter(items.into_iter().map(|item| Mutex::new(Some(item))));
        let outputs: Arc<[Mutex<Option<Output>>]> = (0..count).map(|_| Mutex::default()).collect();
        let shared_outputs = Arc::clone(&outputs);
        let process = move |index: usize| {
            let item = inputs[index].lock().take();
            *shared_outputs[index].lock() = item.map(&process);
        };
        let process = RwLock::new(Some(Box::new(process) as _));
        let work = Arc::new(SharedWork { count, next: AtomicUsize::new(0), process });

        share(Helpers { group: self.group_of_caller(), work: Arc::clone(&work) });
        work.process_remaining();

        // The lock waits for the helpers that are working, but not for those that are still queued.
        drop(work.process.write().take());
        outputs.iter().map(|output| output.lock().take().expect("a pool thread panicked")).collect()
    }

    fn group_of_caller(&self) -> Arc<ThreadGroup> {
        let (options, niceness) = (self.options, getpriority_process(None).unwrap_or(0));
        let create =
            || ThreadGroup { options, state: Mutex::default(), has_changed: Condvar::new() };
        Arc::clone(self.by_niceness.lock().entry(niceness).or_insert_with(|| create().into()))
    }
}

impl std::fmt::Debug for Pool {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.options.fmt(formatter)
    }
}

impl Drop for Pool {
    fn drop(&mut self) {
        for group in self.by_niceness.get_mut().values() {
            group.state.lock().is_closed = true;
            group.has_changed.notify_all();
        }
    }
}

impl ThreadGroup {
    fn spawn(self: &Arc<Self>, task: Task) -> io::Result<()> {
        let PoolOptions { name, threads_max, stack_bytes } = self.options;
        let mut state = self.state.lock();

        if state.tasks.len() >= state.idle_threads && state.threads < threads_max {
            let thread = Builder::new().name(name.into()).stack_size(stack_bytes);
            let group = Arc::clone(self);
            match Worker::spawn(thread, async move { group.run_tasks() }) {
                Ok(_) => state.threads += 1,
                Err(error) if state.threads == 0 => return Err(error),
                Err(_) => {} // an existing thread will run the task
            }
        }

        state.tasks.push_back(task);
        drop(state);
        self.has_changed.notify_one();
        Ok(())
    }

    fn run_tasks(&self) {
        let mut state = self.state.lock();
        loop {
            while let Some(task) = state.tasks.pop_front() {
                // The panic hook has already reported a panic.
                MutexGuard::unlocked(&mut state, || drop(catch_unwind(AssertUnwindSafe(task))));
            }
            if state.is_closed {
                break;
            }

            state.idle_threads += 1;
            let has_timed_out = self.has_changed.wait_for(&mut state, IDLE_TIMEOUT).timed_out();
            state.idle_threads -= 1;
            if has_timed_out && state.tasks.is_empty() {
                break;
            }
        }
        state.threads -= 1;
    }
}

impl Helpers {
    /// Lets up to `threads` threads process the remaining items together with the caller.
    pub fn start(self, threads: usize) {
        let remaining = self.work.count.saturating_sub(self.work.next.load(Ordering::Relaxed));
        for _ in 0..threads.min(remaining) {
            let work = Arc::clone(&self.work);
            if self.group.spawn(Box::new(move || work.process_remaining())).is_err() {
                return; // the caller processes all items
            }
        }
    }
}

impl SharedWork {
    fn process_remaining(&self) {
        let process = self.process.read();
        let Some(process) = &*process else { return };

        let part = self.count.div_ceil(PARTS_MAX);
        loop {
            let first = self.next.fetch_add(part, Ordering::Relaxed);
            if first >= self.count {
                return;
            }
            (first..self.count.min(first + part)).for_each(process);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::HashSet;
    use std::sync::{Barrier, mpsc};
    use std::thread;

    fn make_pool(threads_max: usize) -> Pool {
        Pool::new(PoolOptions { name: "test", threads_max, stack_bytes: DEFAULT_STACK_BYTES })
    }

    #[test]
    fn helpers_run_concurrently_on_reused_threads_and_release_the_closure() {
        let (pool, mut threads) = (make_pool(3), HashSet::new());
        for _ in 0..100 {
            let all_started = Arc::new(Barrier::new(4));
            let barrier = Arc::clone(&all_started);
            let process = move |item| {
                barrier.wait();
                (item, thread::current().id())
            };
            let results = pool.map(vec![0, 1, 2, 3], process, |helpers| helpers.start(3));

            assert!(results.iter().map(|(item, _)| *item).eq(0..4));
            assert_eq!(Arc::strong_count(&all_started), 1);
            threads.extend(results.into_iter().map(|(_, thread)| thread));
        }
        assert_eq!(threads.len(), 4);
    }

    #[test]
    fn map_does_not_wait_for_a_busy_pool() {
        let (pool, (_release, blocked)) = (make_pool(1), mpsc::channel::<()>());
        pool.spawn(move || _ = blocked.recv()).unwrap();
        let doubled = pool.map((0..1000).collect(), |item| 2 * item, |helpers| helpers.start(8));
        assert!(doubled.into_iter().eq((0..2000).step_by(2)));
    }

    #[test]
    #[cfg(all(target_os = "linux", not(feature = "portable")))]
    fn task_runs_at_the_priority_of_its_caller() {
        let pool = make_pool(1);
        let get_niceness = || getpriority_process(None).unwrap();
        let get_niceness_in_pool = || {
            let (sender, niceness) = mpsc::channel();
            pool.spawn(move || sender.send(get_niceness()).unwrap()).unwrap();
            niceness.recv().unwrap()
        };
        let at_lowest_priority = || {
            crate::platform::set_thread_niceness(19);
            get_niceness_in_pool()
        };
        assert_eq!(thread::scope(|scope| scope.spawn(at_lowest_priority).join().unwrap()), 19);
        assert_eq!(get_niceness_in_pool(), get_niceness());
    }
}
