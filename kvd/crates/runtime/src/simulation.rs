//! Simulated processes, which let a test run many nodes deterministically on one thread.
//!
//! Every task belongs to the process that spawned it. A process has its own random numbers, wall
//! clock and disk latency, and can be paused or killed. The daemon never creates one.

use crate::sync::{Mutex, MutexGuard};
use crate::wall_clock::WallClock;
use std::any::Any;
use std::cell::RefCell;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, SystemTime, UNIX_EPOCH};
use tokio::task::{AbortHandle, JoinHandle};
use tokio::time::Instant;

/// The wall-clock time at which every simulation starts, in Unix milliseconds.
const START_MS: u64 = 1_800_000_000_000;

/// One in this many polls is postponed, because tokio's FIFO queue explores few interleavings.
const YIELD_ONE_IN: u64 = 16;

static IS_ACTIVE: AtomicBool = AtomicBool::new(false);

static OBSERVER: OnceLock<Observer> = OnceLock::new();

thread_local! {
    static CURRENT: RefCell<Option<Process>> = const { RefCell::new(None) };
}

type BoxFuture<T> = Pin<Box<dyn Future<Output = T> + Send>>;

/// A test's function that receives the events of all processes, in the process that reports them.
pub type Observer = fn(&mut dyn Any);

/// A handle to a simulated process.
#[derive(Clone)]
pub struct Process(Arc<Mutex<State>>);

struct State {
    name: String,
    simulation_start: Instant,
    random: u64,
    clock_offset_ms: i64,
    wall_clock: WallClock,
    disk_latency_max: Duration,
    is_disk_hung: bool,
    status: Status,
    tasks: Vec<AbortHandle>,
}

enum Status {
    Running,
    /// Holds the tasks that became ready during the pause.
    Paused(Vec<Waker>),
    Killed,
}

/// Returns whether this operating system process runs a simulation.
#[inline]
pub fn is_active() -> bool {
    IS_ACTIVE.load(Ordering::Relaxed)
}

/// Installs the observer of this simulation. Only the first call has an effect.
pub fn set_observer(observer: Observer) {
    OBSERVER.get_or_init(|| observer);
}

/// Builds an event and passes it to the observer, which may modify it. Returns `None` without building
/// the event if there is no observer, as in the daemon.
#[inline]
pub fn observe<Event: Any>(build: impl FnOnce() -> Event) -> Option<Event> {
    let observer = OBSERVER.get()?;
    let mut event = build();
    observer(&mut event);
    Some(event)
}

impl Process {
    /// Starts a simulation on the calling thread, which must have entered a paused runtime. The
    /// returned process is current whenever no other process is.
    pub fn start_simulation(seed: u64, now: Instant) -> Self {
        let root = Self::new("test", seed, now);
        IS_ACTIVE.store(true, Ordering::Relaxed);
        CURRENT.set(Some(root.clone()));
        root
    }

    /// Creates another process in the same simulation, with a correct clock.
    pub fn create_sibling(&self, name: &str, seed: u64) -> Self {
        Self::new(name, seed, self.lock().simulation_start)
    }

    fn new(name: &str, seed: u64, simulation_start: Instant) -> Self {
        Self(Arc::new(Mutex::new(State {
            name: name.into(),
            simulation_start,
            random: seed,
            clock_offset_ms: 0,
            wall_clock: WallClock::new(),
            disk_latency_max: Duration::ZERO,
            is_disk_hung: false,
            status: Status::Running,
            tasks: Vec::new(),
        })))
    }

    /// Returns the process of the calling task, or `None` outside a simulation.
    #[inline]
    pub fn current() -> Option<Self> {
        if is_active() { CURRENT.try_with(|it| it.borrow().clone()).ok()? } else { None }
    }

    /// Returns the name that the process was created with.
    pub fn name(&self) -> String {
        self.lock().name.clone()
    }

    /// Spawns a task in this process.
    pub fn spawn<T: Send + 'static>(&self, work: BoxFuture<T>) -> JoinHandle<T> {
        let task = tokio::spawn(Task { process: self.clone(), work: Some(work) });
        let mut state = self.lock();
        if state.tasks.len() == state.tasks.capacity() {
            state.tasks.retain(|task| !task.is_finished());
            let running = state.tasks.len();
            state.tasks.reserve_exact(running);
        }
        match state.status {
            Status::Killed => task.abort(),
            _ => state.tasks.push(task.abort_handle()),
        }
        task
    }

    /// Stops running the process's tasks, like `SIGSTOP`. Its clocks keep advancing.
    pub fn pause(&self) {
        let mut state = self.lock();
        if matches!(state.status, Status::Running) {
            state.status = Status::Paused(Vec::new());
        }
    }

    /// Ends a pause.
    pub fn resume(&self) {
        let mut state = self.lock();
        if let Status::Paused(ready) = &mut state.status {
            ready.drain(..).for_each(Waker::wake);
            state.status = Status::Running;
        }
    }

    /// Drops all of the process's tasks without polling them again.
    pub fn kill(&self) {
        let mut state = self.lock();
        state.status = Status::Killed;
        state.tasks.drain(..).for_each(|task| task.abort());
    }

    /// Sets the error of the process's wall clock.
    pub fn set_clock_offset(&self, offset_ms: i64) {
        self.lock().clock_offset_ms = offset_ms;
    }

    /// Sets the maximum duration of a disk operation.
    pub fn set_disk_latency(&self, max: Duration) {
        self.lock().disk_latency_max = max;
    }

    /// Sets whether disk operations wait until this method is called again.
    pub fn set_disk_hung(&self, is_hung: bool) {
        self.lock().is_disk_hung = is_hung;
    }

    pub(crate) fn system_time(&self) -> SystemTime {
        let state = self.lock();
        let start = Duration::from_millis(START_MS.saturating_add_signed(state.clock_offset_ms));
        UNIX_EPOCH + start + state.simulation_start.elapsed()
    }

    pub(crate) fn with_wall_clock<T>(&self, access: impl FnOnce(&WallClock) -> T) -> T {
        access(&self.lock().wall_clock)
    }

    pub(crate) fn random_u64(&self) -> u64 {
        self.lock().next_random()
    }

    fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        // The thread-local variable is gone if the runtime is dropped while the thread exits.
        let previous = CURRENT.try_with(|it| it.replace(Some(self.clone())));
        let result = work();
        if let Ok(previous) = previous {
            CURRENT.set(previous);
        }
        result
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }
}

impl State {
    /// Returns the next output of SplitMix64.
    fn next_random(&mut self) -> u64 {
        self.random = self.random.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut bits = self.random;
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        bits ^ (bits >> 31)
    }

    /// Returns whether a task may run now. Otherwise, arranges for `waker` to be woken later.
    fn admit(&mut self, waker: &Waker) -> bool {
        let yields = self.next_random().is_multiple_of(YIELD_ONE_IN);
        match &mut self.status {
            Status::Running if yields => waker.wake_by_ref(),
            Status::Running => return true,
            Status::Paused(ready) => ready.push(waker.clone()),
            Status::Killed => {}
        }
        false
    }
}

struct Task<T> {
    process: Process,
    work: Option<BoxFuture<T>>,
}

impl<T> Future for Task<T> {
    type Output = T;

    fn poll(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<T> {
        let Self { process, work } = self.get_mut();
        let may_run = process.lock().admit(context.waker());
        match work {
            Some(work) if may_run => process.run(|| work.as_mut().poll(context)),
            _ => Poll::Pending,
        }
    }
}

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        // A destructor can spawn a task, which must not outlive a killed process.
        self.process.run(|| self.work = None);
    }
}

/// Waits for the duration of a simulated disk operation, so that other tasks and faults can
/// interleave with it. Returns immediately outside a simulation.
pub async fn disk_latency() {
    let Some(process) = Process::current() else { return };
    while process.lock().is_disk_hung {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    let max_ms = process.lock().disk_latency_max.as_millis() as u64;
    match process.random_u64() % (max_ms + 1) {
        0 => tokio::task::yield_now().await,
        ms => tokio::time::sleep(Duration::from_millis(ms)).await,
    }
}
