//! Spawns tasks. The daemon uses these functions instead of tokio's, so that a
//! [simulation](crate::simulation) knows which node each task belongs to.

use crate::simulation::Process;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;

/// Spawns a task on the current runtime.
pub fn spawn<T: Send + 'static>(work: impl Future<Output = T> + Send + 'static) -> JoinHandle<T> {
    match Process::current() {
        None => tokio::spawn(work),
        Some(process) => process.spawn(Box::pin(work)),
    }
}

/// Spawns a task on `runtime`.
pub fn spawn_on<T: Send + 'static>(
    runtime: &Handle,
    work: impl Future<Output = T> + Send + 'static,
) -> JoinHandle<T> {
    match Process::current() {
        None => runtime.spawn(work),
        Some(process) => process.spawn(Box::pin(work)),
    }
}
