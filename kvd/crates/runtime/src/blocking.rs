//! Runs blocking work outside the async worker threads.

use std::any::Any;
use tokio::task::{JoinError, JoinHandle};

type Erased = Box<dyn Any + Send>;

/// Starts `work` immediately on tokio's blocking pool, like [`tokio::task::spawn_blocking`].
///
/// The closure and its result are boxed, because tokio otherwise generates a copy of its task
/// machinery for every call site.
pub fn spawn<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> impl Future<Output = Result<T, JoinError>> + Send + 'static {
    let task = spawn_erased(Box::new(move || Box::new(work())));
    async move { Ok(*task.await?.downcast().expect("the task returns a T")) }
}

fn spawn_erased(work: Box<dyn FnOnce() -> Erased + Send>) -> JoinHandle<Erased> {
    tokio::task::spawn_blocking(work)
}
