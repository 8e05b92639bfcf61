//! Statistics about client requests.

pub mod failures;
pub mod requests;
pub mod traffic;

use kvd_runtime::clock;
use kvd_runtime::metrics::{AtomicCounter, LatencyHistogram};
use kvd_runtime::sync::Mutex;
use proto::v1::{ErrorCode, ErrorDetail};
use requests::RequestStats;
use std::time::Duration;
use tokio::time::Instant;

/// Counters and latency histograms of client requests since the node started.
#[derive(Debug, Default)]
pub struct Stats {
    /// The number of client gets coordinated by this node.
    pub gets: AtomicCounter,
    /// The number of client puts received by this node.
    pub puts: AtomicCounter,
    /// The number of client deletes received by this node.
    pub deletes: AtomicCounter,
    /// The number of client requests that failed or were rejected.
    pub failures: AtomicCounter,
    /// The same failures by keyspace and error code.
    pub recent_failures: failures::RecentFailures,
    /// The number of client requests that were rejected before their bodies were read.
    pub refused: AtomicCounter,
    /// Request counts and latencies by keyspace.
    pub requests: RequestStats,
    /// The clients and keys that cause the load.
    pub traffic: traffic::TrafficTracker,
    /// The number of read repairs sent to stale replicas.
    pub read_repairs: AtomicCounter,
    /// The number of gets that returned siblings (multiple concurrent values).
    pub siblings_seen: AtomicCounter,
    /// The latency histogram of gets.
    pub get_latency: LatencyHistogram,
    /// The latency histogram of puts and deletes.
    pub put_latency: LatencyHistogram,
    /// The connection limit that was last reached, as a phrase that follows the node's name.
    pub connection_shortage: RecentProblem,
    /// The reason why a request was last rejected as overloaded.
    pub overload: RecentProblem,
}

/// The time for which a [`RecentProblem`] is reported.
const PROBLEM_TTL: Duration = Duration::from_secs(60);

/// The description of the latest occurrence of a problem.
#[derive(Debug, Default)]
pub struct RecentProblem(Mutex<Option<(Instant, String)>>);

impl RecentProblem {
    pub fn record(&self, description: String) {
        *self.0.lock() = Some((clock::now(), description));
    }

    /// Returns the description, unless the problem has not occurred for a minute.
    pub fn get(&self) -> Option<String> {
        self.0.lock().clone().filter(|(at, _)| at.elapsed() < PROBLEM_TTL).map(|(_, text)| text)
    }
}

impl Stats {
    /// Counts a request that was rejected before it reached its handler.
    pub fn count_early_rejection(&self, failure: &ErrorDetail) {
        self.count_failures("", failure.code(), 1);
        self.record_overload(failure);
    }

    /// Counts failed requests. `keyspace` must exist, or be empty if it is unknown.
    pub fn count_failures(&self, keyspace: &str, code: ErrorCode, requests: u64) {
        self.failures.increment_by(requests);
        self.recent_failures.add(keyspace, code, requests);
    }

    /// Records the reason for a failure if it is overload.
    pub fn record_overload(&self, failure: &ErrorDetail) {
        if failure.code() == ErrorCode::Overloaded && !proto::window::is_expired(failure) {
            self.overload.record(failure.why.clone());
        }
    }
}
