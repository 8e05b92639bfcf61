//! Dedicated threads for blocking work.
//!
//! A worker is written as a future, so that a [simulation] can run it as a task.
//! Its thread has no tokio runtime, so it must use this module's timers. It may block on disk I/O,
//! but must await anything that depends on another thread or task.

use crate::clock;
use crate::simulation::{self, Process};
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Builder, Thread};
use std::time::Duration;
use tokio::sync::oneshot;

/// A handle to a worker. Dropping it detaches the worker.
pub struct Worker(oneshot::Receiver<()>);

impl Worker {
    /// Runs `work` on a new thread.
    ///
    /// # Errors
    ///
    /// Fails if the operating system cannot create the thread.
    pub fn spawn(
        thread: Builder,
        work: impl Future<Output = ()> + Send + 'static,
    ) -> io::Result<Self> {
        let (running, ended) = oneshot::channel();
        let work = async move {
            work.await;
            drop(running);
        };
        match Process::current() {
            None => {
                // Dropping the handle detaches the thread, which can crash the process if the thread
                // is exiting (glibc bug 19951). The thread therefore waits until `detaching` drops.
                let (detaching, detached) = std::sync::mpsc::channel::<()>();
                drop(thread.spawn(move || {
                    block_on(work);
                    let _ = detached.recv();
                })?);
                drop(detaching);
            }
            Some(process) => drop(process.spawn(Box::pin(work))),
        }
        Ok(Self(ended))
    }

    /// Waits until the worker has returned or panicked.
    pub async fn join(self) {
        let _ = self.0.await; // the sender is only ever dropped
    }
}

/// Pauses the calling worker.
pub async fn sleep(duration: Duration) {
    if duration.is_zero() {
        return;
    }
    if simulation::is_active() {
        return tokio::time::sleep(duration).await;
    }
    thread::sleep(duration);
}

/// Makes the calling worker wait for `event`. Returns `None` if that takes longer than `limit`.
pub async fn timeout<T>(limit: Duration, event: impl Future<Output = T>) -> Option<T> {
    if simulation::is_active() {
        return tokio::time::timeout(limit, event).await.ok();
    }
    let deadline = clock::now() + limit;
    let waker = thread_waker();
    let mut event = pin!(event);
    loop {
        if let Poll::Ready(result) = event.as_mut().poll(&mut Context::from_waker(&waker)) {
            return Some(result);
        }
        thread::park_timeout(deadline.checked_duration_since(clock::now())?);
    }
}

/// Blocks the calling thread until `work` completes.
pub fn block_on<T>(work: impl Future<Output = T>) -> T {
    let waker = thread_waker();
    let mut work = pin!(work);
    loop {
        match work.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(result) => return result,
            Poll::Pending => thread::park(),
        }
    }
}

fn thread_waker() -> Waker {
    struct Unpark(Thread);

    impl Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }

    Arc::new(Unpark(thread::current())).into()
}
