//! Limits the requests that a node's connections run concurrently for one keyspace.
//!
//! A few large pipelines would otherwise exceed the node's admission limit, and a rejection in the
//! middle of a transaction or script would leave it partially applied. Their requests wait instead.

use futures_util::future::join_all;
use kvd_runtime::sync::Mutex;
use tokio::sync::Semaphore;

/// The permits for concurrent requests to one keyspace.
pub(crate) struct FanOut {
    permits: Semaphore,
    /// The number of permits, including those in use.
    size: Mutex<usize>,
}

impl Default for FanOut {
    fn default() -> Self {
        Self { permits: Semaphore::new(0), size: Mutex::new(0) }
    }
}

impl FanOut {
    /// Uses half of the admission limit, which follows the node's throughput.
    pub(crate) fn resize(&self, admission_limit: usize) {
        let (mut size, target) = (self.size.lock(), admission_limit / 2);
        self.permits.add_permits(target.saturating_sub(*size));
        *size = size.max(target) - self.permits.forget_permits(size.saturating_sub(target));
    }

    /// Runs `requests` concurrently, and returns their results in order.
    pub(crate) async fn run<F: Future>(&self, requests: Vec<F>) -> Vec<F::Output> {
        // One request needs no shared permit, so that nested calls cannot deadlock.
        let (own, mut running) = (&Semaphore::new(1), Vec::with_capacity(requests.len()));
        for request in requests {
            running.push(Box::pin(async move {
                let _permit = tokio::select! {
                    biased;
                    permit = own.acquire() => permit,
                    permit = self.permits.acquire() => permit,
                };
                request.await
            }));
        }
        join_all(running).await
    }
}
