//! Runs blocking work outside the async worker threads.

use crate::simulation::{self, Process};
use std::any::Any;
use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::{JoinError, JoinHandle};

type BoxedResult = Box<dyn Any + Send>;

/// Starts `work` immediately on tokio's blocking pool, like [`tokio::task::spawn_blocking`].
///
/// The closure and its result are boxed to reduce code size. Without boxing, tokio's task
/// implementation would be monomorphized for every call site.
pub fn spawn<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> + Send + 'static {
    let task = spawn_erased(Box::new(move || Box::new(work())));
    async move {
        Ok(*task
            .await?
            .downcast()
            .expect("the blocking task returned a value of an unexpected type"))
    }
}

fn spawn_erased(work: Box<dyn FnOnce() -> BoxedResult + Send>) -> JoinHandle<BoxedResult> {
    match Process::current() {
        None => tokio::task::spawn_blocking(work),
        Some(process) => process.spawn(Box::pin(async {
            simulation::disk_latency().await;
            work()
        })),
    }
}

/// Runs a closure that may block on disk I/O. If called on a tokio worker thread, first moves the
/// worker's other tasks to another thread.
pub fn run_in_place<T>(work: impl FnOnce() -> T) -> T {
    let mut work = Some(work);
    let mut result = None;
    run_erased_in_place(&mut || result = work.take().map(|work| work()));
    result.expect("the closure runs exactly once")
}

/// This function is not generic, because each instantiation of `block_in_place` compiles another
/// copy of tokio's task code.
fn run_erased_in_place(work: &mut dyn FnMut()) {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}
