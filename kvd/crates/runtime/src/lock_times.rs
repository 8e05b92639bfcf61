//! Measures the CPU time for which the daemon's locks are held exclusively. That time limits throughput
//! on many cores, but causes no visible contention on a few.
//!
//! The benchmark enables the measurement by setting `KVD_LOCK_TIMES` to a file name.

use parking_lot::Mutex;
use rustix::time::{ClockId, clock_gettime};
use std::collections::BTreeMap;
use std::ffi::OsString;
use std::sync::LazyLock;
use std::time::Duration;

static REPORT_FILE: LazyLock<Option<OsString>> =
    LazyLock::new(|| std::env::var_os("KVD_LOCK_TIMES"));

/// The total time of each kind of lock in nanoseconds, by the name of its guard's type.
static TOTALS: Mutex<BTreeMap<&str, i64>> = Mutex::new(BTreeMap::new());

/// A measurement that ends when it is dropped.
pub(crate) struct HoldTimer {
    lock: &'static str,
    /// The thread's CPU time at the start, plus the cost of reading that clock.
    began_ns: i64,
}

impl HoldTimer {
    /// Starts a measurement if `KVD_LOCK_TIMES` is set.
    #[inline]
    pub(crate) fn start(lock: &'static str) -> Option<Box<Self>> {
        REPORT_FILE.is_some().then(|| Self::read_start(lock))
    }

    #[cold]
    fn read_start(lock: &'static str) -> Box<Self> {
        let mut timer = Box::new(Self { lock, began_ns: 0 });
        let [first, second] = [read_thread_time_ns(), read_thread_time_ns()];
        timer.began_ns = second + (second - first);
        timer
    }
}

impl Drop for HoldTimer {
    fn drop(&mut self) {
        let held_ns = read_thread_time_ns() - self.began_ns;
        *TOTALS.lock().entry(self.lock).or_default() += held_ns;
    }
}

/// Writes one line with the nanoseconds and the name of each kind of lock, if measurements are enabled.
pub fn write_report() {
    let Some(path) = &*REPORT_FILE else { return };
    let report: String = TOTALS.lock().iter().map(|(lock, ns)| format!("{ns} {lock}\n")).collect();
    if let Err(error) = std::fs::write(path, report) {
        tracing::warn!(%error, ?path, "failed to write the lock times");
    }
}

fn read_thread_time_ns() -> i64 {
    Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default().as_nanos() as i64
}
