//! Spawns tasks. The daemon uses these functions instead of tokio's, so that a
//! [simulation](crate::simulation) knows which node each task belongs to.

use crate::simulation::Process;
use std::pin::Pin;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// An attribute that makes an `async fn` return a boxed future.
///
/// An unboxed future is compiled in every crate that awaits it, together with all the futures that
/// it awaits. Use this attribute on background and admin functions that other crates call.
pub use async_recursion::async_recursion as boxed;

/// Spawns a task on the current runtime.
pub fn spawn(work: impl Future<Output = ()> + Send + 'static) -> JoinHandle<()> {
    spawn_boxed(None, Box::pin(work))
}

/// Spawns a task on `runtime`.
pub fn spawn_on(
    runtime: &Handle,
    work: impl Future<Output = ()> + Send + 'static,
) -> JoinHandle<()> {
    spawn_boxed(Some(runtime), Box::pin(work))
}

/// This function is not generic, so that tokio's task code is compiled only once.
fn spawn_boxed(
    runtime: Option<&Handle>,
    work: Pin<Box<dyn Future<Output = ()> + Send>>,
) -> JoinHandle<()> {
    match (Process::current(), runtime) {
        (Some(process), _) => process.spawn(work),
        (None, Some(runtime)) => runtime.spawn(work),
        (None, None) => tokio::spawn(work),
    }
}
