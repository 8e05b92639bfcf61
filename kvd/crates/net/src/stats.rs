//! Statistics about client requests.

pub mod requests;

use kvd_runtime::metrics::{AtomicCounter, LatencyHistogram};
use proto::v1::{ErrorCode, ErrorDetail};
use requests::RequestStats;

/// Counters and latency histograms of client requests since the node started.
#[derive(Debug, Default)]
pub struct Stats {
    /// Client gets coordinated by this node.
    pub gets: AtomicCounter,
    /// Client puts received by this node.
    pub puts: AtomicCounter,
    /// Client deletes received by this node.
    pub deletes: AtomicCounter,
    /// Client requests that failed because of an unmet quorum, a storage failure, overload or an
    /// internal error.
    pub failures: AtomicCounter,
    /// Client requests that were rejected before their bodies were read.
    pub refused: AtomicCounter,
    /// Request counts and latencies by keyspace.
    pub requests: RequestStats,
    /// Read repairs sent to replicas that a get found to be stale.
    pub read_repairs: AtomicCounter,
    /// Gets that returned more than one value.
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
