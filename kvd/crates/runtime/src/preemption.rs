//! Switches threads to batch scheduling while the node is under load.
//!
//! By default, a thread that wakes up preempts the running thread, which gives a single request the
//! lowest latency. When no core is idle, however, threads then pass requests to each other one at a
//! time. With `SCHED_BATCH` (see sched(7)) a woken thread waits for its turn and then finds several
//! requests, which reduces the CPU time per request by a sixth.
//!
//! Batch scheduling is used only under load. If other programs keep all cores busy, a single put
//! would wait for a time slice at every step and take ten times as long.

use crate::platform;
use std::cell::Cell;
use std::sync::atomic::{AtomicU8, Ordering};

const UNSET: u8 = 0;
const NORMAL: u8 = 1;
const BATCH: u8 = 2;

static TARGET_POLICY: AtomicU8 = AtomicU8::new(UNSET);

thread_local! {
    /// The policy last applied to this thread. A new thread inherits its parent's policy, which is
    /// unknown here.
    static APPLIED_POLICY: Cell<u8> = const { Cell::new(UNSET) };
}

/// Sets whether the node is under load. Threads call [`apply_policy`] when they next wake up.
pub fn set_loaded(is_loaded: bool) {
    match is_loaded {
        true => TARGET_POLICY.store(BATCH, Ordering::Relaxed),
        false => _ = TARGET_POLICY.fetch_min(NORMAL, Ordering::Relaxed),
    }
}

/// Applies the scheduling policy for the current load to the calling thread.
pub fn apply_policy() {
    let policy = TARGET_POLICY.load(Ordering::Relaxed);
    if APPLIED_POLICY.replace(policy) != policy {
        platform::set_batch_scheduling(policy == BATCH);
    }
}
