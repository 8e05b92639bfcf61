//! Switches threads to batch scheduling while the node is under load.
//!
//! By default, a thread that wakes up preempts the running thread, which minimizes the latency of a
//! single request. When no core is idle, however, every handoff of a request between threads causes
//! a context switch. With `SCHED_BATCH` (see sched(7)), a woken thread does not preempt the running
//! thread. By the time the woken thread runs, several requests are waiting, and processing them
//! together reduces the CPU time per request by about 17%.
//!
//! Batch scheduling is disabled at low load because it can increase latency. If other programs keep
//! all cores busy, a single put waits for a time slice at every handoff and takes ten times as
//! long.

use crate::{platform, simulation};
use std::cell::Cell;
use std::sync::atomic::{AtomicU8, Ordering};

const UNSET: u8 = 0;
const NORMAL: u8 = 1;
const BATCH: u8 = 2;

static TARGET_POLICY: AtomicU8 = AtomicU8::new(UNSET);

thread_local! {
    /// The scheduling policy that was last applied to this thread. It is initially unset, because a
    /// new thread inherits an unknown policy from its parent.
    static APPLIED_POLICY: Cell<u8> = const { Cell::new(UNSET) };
}

/// Sets whether the node is under load. The change takes effect on each thread when it next wakes
/// up and calls [`apply_policy`].
pub fn set_loaded(is_loaded: bool) {
    match is_loaded {
        true => TARGET_POLICY.store(BATCH, Ordering::Relaxed),
        false => _ = TARGET_POLICY.fetch_min(NORMAL, Ordering::Relaxed),
    }
}

/// Applies the scheduling policy for the current load to the calling thread.
pub fn apply_policy() {
    let policy = TARGET_POLICY.load(Ordering::Relaxed);
    if APPLIED_POLICY.replace(policy) != policy && !simulation::is_active() {
        platform::set_batch_scheduling(policy == BATCH);
    }
}

/// Lets the threads that are waiting for this core run first, if the node is under load. They often
/// add work to the caller's batch. The call returns immediately if the core is not contended.
pub fn yield_if_loaded() {
    if APPLIED_POLICY.get() == BATCH && !simulation::is_active() {
        std::thread::yield_now();
    }
}
