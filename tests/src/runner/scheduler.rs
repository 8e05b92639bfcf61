//! Decides when the next test may start.
//!
//! The scheduler always admits one test per core. It admits an additional test only after a
//! sampling interval in which the machine had idle CPU time. A slow or busy machine therefore runs
//! fewer tests concurrently, which keeps their requests from timing out.

use parking_lot::{Condvar, Mutex};
use std::time::Duration;

/// The maximum number of concurrent tests per core. It limits the CPU load if many idle tests
/// become busy at the same time.
const TESTS_PER_CORE_MAX: usize = 6;

/// The maximum number of concurrent tests. It limits memory and disk usage on machines with many
/// cores.
const TESTS_MAX: usize = 32;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(200);

/// The CPU utilization threshold. An additional test starts only if utilization was below this
/// fraction during the last sampling interval.
const BUSY_FRACTION_MAX: f64 = 0.8;

/// The number of clock ticks per second. `/proc` reports CPU time in ticks.
const TICKS_PER_SECOND: f64 = 100.0;

pub(super) struct Scheduler {
    cores: usize,
    tests_max: usize,
    state: Mutex<SchedulerState>,
    changed: Condvar,
}

#[derive(Default)]
struct SchedulerState {
    /// The number of queue tickets issued so far. Each waiting test receives the next ticket
    /// number, so that tests are admitted in FIFO order.
    tickets: usize,
    admitted: usize,
    running: usize,
}

/// A permit to run one test. The test counts as running until the permit is dropped.
pub(super) struct Permit<'a>(&'a Scheduler);

impl Scheduler {
    pub(super) fn new(tests_max: Option<usize>) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let tests_max = tests_max.unwrap_or(TESTS_MAX.min(cores * TESTS_PER_CORE_MAX));
        Self { cores, tests_max, state: Mutex::default(), changed: Condvar::new() }
    }

    /// Returns the maximum number of concurrent tests, which is also the number of threads that may
    /// call [`Self::admit`].
    pub(super) fn tests_max(&self) -> usize {
        self.tests_max
    }

    /// Blocks until a test may start.
    pub(super) fn admit(&self) -> Permit<'_> {
        let mut state = self.state.lock();
        let ticket = state.tickets;
        state.tickets += 1;
        self.changed.wait_while(&mut state, |state| state.admitted < ticket);
        let is_full = |state: &mut SchedulerState| state.running >= self.cores;
        while is_full(&mut state) {
            let before = read_machine_busy_seconds();
            self.changed.wait_while_for(&mut state, is_full, SAMPLE_INTERVAL);
            let limit = BUSY_FRACTION_MAX * self.cores as f64 * SAMPLE_INTERVAL.as_secs_f64();
            if before.zip(read_machine_busy_seconds()).is_some_and(|(from, to)| to - from < limit) {
                break;
            }
        }
        state.admitted += 1;
        state.running += 1;
        self.changed.notify_all();
        Permit(self)
    }
}

impl Drop for Permit<'_> {
    fn drop(&mut self) {
        self.0.state.lock().running -= 1;
        self.0.changed.notify_all();
    }
}

/// Returns the total non-idle time of all cores, or `None` if Linux's `/proc` is unavailable.
fn read_machine_busy_seconds() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/stat").ok()?;
    // user, nice, system, idle, iowait, irq, softirq, steal
    let fields = stat.split_whitespace().skip(1).take(8).enumerate();
    sum_ticks_as_seconds(fields.filter(|(index, _)| *index != 3).map(|(_, ticks)| ticks))
}

/// Returns the CPU time, in seconds, used by this process and by its reaped child processes.
pub(super) fn read_process_cpu_seconds() -> Option<f64> {
    let stat = std::fs::read_to_string("/proc/self/stat").ok()?;
    sum_ticks_as_seconds(stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(4))
}

fn sum_ticks_as_seconds<'a>(ticks: impl Iterator<Item = &'a str>) -> Option<f64> {
    ticks.map(|ticks| Some(ticks.parse::<f64>().ok()? / TICKS_PER_SECOND)).sum()
}
