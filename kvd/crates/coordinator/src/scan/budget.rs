//! The time budget of a scan. When the budget is exhausted, the scan returns a partial page with a
//! cursor.

use super::page::{PageBuilder, ResponseSummary};
use kvd_runtime::clock;
use tokio::time::Instant;

/// The time budget for building one scan page. A non-empty page is returned once half of the
/// timeout has elapsed. If the page is still empty at that point, the scan continues in "overtime"
/// until 7/8 of the timeout has elapsed, because an empty page is useless to the client.
#[derive(Clone, Copy)]
pub(super) struct ScanTimeBudget {
    half: Instant,
    end: Instant,
}

impl ScanTimeBudget {
    pub(super) fn from_deadline(deadline: Instant) -> Self {
        let now = clock::now();
        let left = deadline.saturating_duration_since(now);
        Self { half: now + left / 2, end: now + left * 7 / 8 }
    }

    /// Returns whether the time budget is exhausted, in which case the page must be returned
    /// immediately.
    pub(super) fn is_exhausted(self, page: &PageBuilder) -> bool {
        clock::now() >= if page.keys.is_empty() { self.end } else { self.half }
    }

    /// Returns the time at which a round that starts now stops waiting for prefetched partitions.
    pub(super) fn prefetch_deadline(self) -> Instant {
        if self.is_overtime() { self.end } else { self.half }
    }

    pub(super) fn is_overtime(self) -> bool {
        clock::now() >= self.half
    }

    /// Runs one scan round during the second half of the request timeout. Returns `None` if the
    /// round fails, times out or misses its quorum.
    ///
    /// Such a failure is not reported to the client, because the replicas had little time to
    /// respond. The client's request for the next page repeats the round with a full timeout.
    pub(super) async fn run_in_overtime<T, E>(
        self,
        round: impl Future<Output = Result<(T, ResponseSummary), E>>,
    ) -> Option<(T, ResponseSummary)> {
        let outcome = tokio::time::timeout_at(self.end, round).await;
        outcome.ok()?.ok().filter(|(_, responses)| responses.complete)
    }
}
