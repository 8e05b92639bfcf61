//! Counts failed client requests by keyspace and error code, for the node's history.

use kvd_runtime::clock;
use kvd_runtime::sync::Mutex;
use proto::v1::{ErrorCode, FailureCount};

/// The number of counts from which further keyspaces are counted without their names.
const NAMED_MAX: usize = 256;

/// The failures since the history last took a sample.
#[derive(Debug, Default)]
pub struct RecentFailures(Mutex<Vec<FailureCount>>);

impl RecentFailures {
    pub(super) fn add(&self, keyspace: &str, code: ErrorCode, requests: u64) {
        let (code, now_ms) = (i32::from(code), clock::now_ms());
        let mut counts = self.0.lock();
        let keyspace = if counts.len() < NAMED_MAX { keyspace } else { "" };
        match counts.iter_mut().find(|count| count.code == code && count.keyspace == keyspace) {
            Some(count) => (count.count, count.last_ms) = (count.count + requests, now_ms),
            None => counts.push(FailureCount {
                keyspace: keyspace.into(),
                code,
                count: requests,
                first_ms: now_ms,
                last_ms: now_ms,
            }),
        }
    }

    /// Returns the counts, and resets them.
    pub fn take(&self) -> Vec<FailureCount> {
        std::mem::take(&mut self.0.lock())
    }
}
