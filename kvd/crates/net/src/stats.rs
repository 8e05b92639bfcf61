//! Statistics about client requests.

pub mod requests;
pub mod traffic;

use kvd_runtime::metrics::{AtomicCounter, LatencyHistogram};
use proto::v1::{ErrorCode, ErrorDetail};
use requests::RequestStats;

/// Counters and latency histograms of client requests since the node started.
#[derive(Debug, Default)]
pub struct Stats {
    /// The number of client gets coordinated by this node.
    pub gets: AtomicCounter,
    /// The number of client puts received by this node.
    pub puts: AtomicCounter,
    /// The number of client deletes received by this node.
    pub deletes: AtomicCounter,
    /// The number of client requests that failed because of an unmet quorum, a storage failure,
    /// overload or an internal error.
    pub failures: AtomicCounter,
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
}

impl Stats {
    /// Counts a failed request, unless the client caused the failure.
    pub fn count_failure(&self, failure: &ErrorDetail) {
        use ErrorCode::{Internal, Overloaded, QuorumUnmet, StorageFailed};
        if matches!(failure.code(), QuorumUnmet | StorageFailed | Overloaded | Internal) {
            self.failures.increment();
        }
    }
}
