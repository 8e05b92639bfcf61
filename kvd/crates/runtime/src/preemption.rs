//! Whether a thread that is woken interrupts the one that runs. That is best for a lone request. Among many, where
//! no core is idle, threads then hand each other one request at a time; if they wait their turn (`SCHED_BATCH`, see
//! sched(7)) each finds several, and a request takes a sixth less processor time.
//!
//! So they do that under load, and only then: beside other programs that use all cores, a lone put would wait for
//! a turn at every step, and take ten times as long.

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
        #[cfg(target_os = "linux")]
        set_policy(wanted == BATCH);
    }
}

/// Where it is refused, requests only take more processor time.
#[cfg(target_os = "linux")]
fn set_policy(is_batch: bool) {
    use thread_priority::NormalThreadSchedulePolicy::{Batch, Other};
    use thread_priority::ThreadSchedulePolicy::Normal;
    use thread_priority::{ThreadPriority, set_thread_priority_and_policy, thread_native_id};
    // As the first thread finds it: any other was chosen by an operator.
    static IS_DEFAULT: std::sync::LazyLock<bool> =
        std::sync::LazyLock::new(|| thread_priority::thread_schedule_policy() == Ok(Normal(Other)));
    if !*IS_DEFAULT {
        return;
    }
    let policy = Normal(if is_batch { Batch } else { Other });
    // The crate sets the niceness too, by a scale of its own: it is to stay.
    let Ok(niceness) = rustix::process::getpriority_process(None) else { return };
    let mut scale = (0..100_u8).filter_map(|step| ThreadPriority::try_from(step).ok());
    if let Some(same) = scale.find(|step| step.to_posix(policy) == Ok(niceness)) {
        let _ = set_thread_priority_and_policy(thread_native_id(), same, policy);
    }
}
