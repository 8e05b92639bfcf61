//! Whether a thread that is woken interrupts the one that runs. That is best for a lone request. Among many, where
//! no core is idle, threads then hand each other one request at a time; if they wait their turn (`SCHED_BATCH`, see
//! sched(7)) each finds several, and a request takes a sixth less processor time.
//!
//! So they do that under load, and only then: beside other programs that use all cores, a lone put would wait for
//! a turn at every step, and take ten times as long.

use crate::platform;
use std::cell::Cell;
use std::sync::atomic::{AtomicU8, Ordering};

const UNTOUCHED: u8 = 0;
const NORMAL: u8 = 1;
const BATCH: u8 = 2;

static WANTED: AtomicU8 = AtomicU8::new(UNTOUCHED);

thread_local! {
    /// A new thread has the policy of whichever started it, and does not know which that is.
    static SET: Cell<u8> = const { Cell::new(UNTOUCHED) };
}

/// Says whether the node is under load. Threads [`follow`] when they are next woken.
pub fn set_loaded(is_loaded: bool) {
    match is_loaded {
        true => WANTED.store(BATCH, Ordering::Relaxed),
        false => _ = WANTED.fetch_min(NORMAL, Ordering::Relaxed),
    }
}

/// Gives the calling thread the policy that suits the load.
pub fn follow() {
    let wanted = WANTED.load(Ordering::Relaxed);
    if SET.replace(wanted) != wanted {
        platform::set_batch_scheduling(wanted == BATCH);
    }
}
