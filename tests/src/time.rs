//! The clock and the async runtime of the calling test, which are real unless the test runs a
//! simulation.

use std::cell::RefCell;
use std::sync::Arc;
use std::time::{Duration, SystemTime};
use tokio::runtime::{Builder, Runtime};
use tokio::time::Instant;

/// A paused runtime, and a function that returns its wall-clock time in Unix milliseconds.
type VirtualClock = (Arc<Runtime>, fn() -> u64);

thread_local! {
    static VIRTUAL_CLOCK: RefCell<Option<VirtualClock>> = const { RefCell::new(None) };
}

/// Switches the calling thread to the virtual time of `runtime`.
pub fn simulate(runtime: Arc<Runtime>, now_ms: fn() -> u64) {
    VIRTUAL_CLOCK.set(Some((runtime, now_ms)));
}

fn virtual_clock() -> Option<VirtualClock> {
    VIRTUAL_CLOCK.with_borrow(Clone::clone)
}

/// Returns the simulation's runtime, or otherwise a new runtime with one worker thread.
///
/// # Panics
///
/// Panics if the worker thread cannot be created.
pub fn runtime() -> Arc<Runtime> {
    virtual_clock().map(|(runtime, _)| runtime).unwrap_or_else(|| {
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        Arc::new(runtime.expect("failed to create the runtime"))
    })
}

/// Returns the monotonic time.
pub fn now() -> Instant {
    let clock = virtual_clock();
    let _context = clock.as_ref().map(|(runtime, _)| runtime.enter());
    Instant::now()
}

/// Returns the wall-clock time in Unix milliseconds.
pub fn now_ms() -> u64 {
    match virtual_clock() {
        None => SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_millis() as u64,
        Some((runtime, now_ms)) => {
            let _context = runtime.enter();
            now_ms()
        }
    }
}

/// Blocks for `duration`. In a simulation, the nodes and clients run in the meantime.
pub fn sleep(duration: Duration) {
    match virtual_clock() {
        None => std::thread::sleep(duration),
        Some((runtime, _)) => runtime.block_on(async { tokio::time::sleep(duration).await }),
    }
}
