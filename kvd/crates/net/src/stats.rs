//! Statistics about client requests.

pub mod requests;

use kvd_runtime::metrics::{Counted, Latencies};
use proto::v1::{ErrorCode, ErrorDetail};
use requests::Requests;

/// Counters since the node started.
#[derive(Debug, Default)]
pub struct Stats {
    /// Client gets coordinated here.
    pub gets: Counted,
    /// Client puts.
    pub puts: Counted,
    /// Client deletes.
    pub deletes: Counted,
    /// Client requests that failed for want of a quorum or a disk.
    pub failures: Counted,
    /// Of them, those refused before they were read.
    pub refused: Counted,
    /// By keyspace.
    pub requests: Requests,
    /// Copies sent to a replica that a get found behind.
    pub read_repairs: Counted,
    /// Gets that returned more than one value.
    pub siblings_seen: Counted,
    /// Of gets.
    pub get_latency: Latencies,
    /// Of puts and deletes.
    pub put_latency: Latencies,
}

impl Stats {
    /// Counts a failed request, if it is not the client's doing.
    pub fn count_failure(&self, failure: &ErrorDetail) {
        use ErrorCode::{Internal, Overloaded, QuorumUnmet, StorageFailed};
        if matches!(failure.code(), QuorumUnmet | StorageFailed | Overloaded | Internal) {
            self.failures.add();
        }
    }
}
