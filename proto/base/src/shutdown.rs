//! Shuts down a tokio runtime without waiting indefinitely for its threads.

use std::mem::{self, ManuallyDrop};
use std::sync::mpsc;
use std::thread;
use std::time::Duration;

/// Drops `runtime` on another thread, and waits at most `timeout` for that to finish.
///
/// Dropping a runtime joins its threads. tokio's `shutdown_timeout` and `shutdown_background` detach
/// them instead, which can crash the process because they are exiting (glibc bug 19951).
///
/// The type is generic only so that this crate does not depend on tokio.
pub fn shut_down_runtime(runtime: impl Send + 'static, timeout: Duration) {
    // If no thread can be created, the runtime is leaked, because dropping it here could block.
    let runtime = ManuallyDrop::new(runtime);
    let (running, finished) = mpsc::channel::<()>();
    let thread = thread::Builder::new().name("shutdown".into()).spawn(move || {
        drop(ManuallyDrop::into_inner(runtime));
        drop(running);
    });
    mem::forget(thread); // dropping the handle would detach this thread too
    let _ = finished.recv_timeout(timeout); // the sender is only ever dropped
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A stand-in for a runtime, whose drop blocks until the sender is dropped.
    struct BlockedRuntime(mpsc::Receiver<()>);

    impl Drop for BlockedRuntime {
        fn drop(&mut self) {
            let _ = self.0.recv();
        }
    }

    #[test]
    fn waits_for_the_shutdown_but_not_beyond_the_timeout() {
        let (runtime, observer) = mpsc::channel::<()>();
        shut_down_runtime(runtime, Duration::MAX);
        assert_eq!(observer.try_recv(), Err(mpsc::TryRecvError::Disconnected));

        let (_blocker, blocked) = mpsc::channel();
        shut_down_runtime(BlockedRuntime(blocked), Duration::ZERO);
    }
}
