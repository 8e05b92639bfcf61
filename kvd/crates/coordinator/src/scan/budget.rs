//! The time budget of a scan, after which it returns a partial page with a cursor.

use super::page::{PageBuilder, ResponseSummary};
use kvd_runtime::clock;
use std::time::Instant;

/// The time budget for one page. A page that has keys is returned after half of the time. An empty
/// page is of no use to the client, so the scan continues in overtime until 1/8 of the time is
/// left.
#[derive(Clone, Copy)]
pub(super) struct Budget {
    half: Instant,
    end: Instant,
}

impl Budget {
    pub(super) fn until(deadline: Instant) -> Self {
        let now = clock::now();
        let left = deadline.saturating_duration_since(now);
        Self { half: now + left / 2, end: now + left * 7 / 8 }
    }

    /// Returns whether the page must be returned now.
    pub(super) fn is_spent(self, page: &PageBuilder) -> bool {
        clock::now() >= if page.keys.is_empty() { self.end } else { self.half }
    }

    pub(super) fn is_overtime(self) -> bool {
        clock::now() >= self.half
    }

    /// Runs one round in overtime, when replicas get little time to respond. A round that fails or misses
    /// its quorum is discarded, and the next page repeats it with a full deadline.
    pub(super) async fn run_in_overtime<T, E>(
        self,
        round: impl Future<Output = Result<(T, ResponseSummary), E>>,
    ) -> Option<(T, ResponseSummary)> {
        let outcome = tokio::time::timeout_at(self.end.into(), round).await;
        outcome.ok()?.ok().filter(|(_, responses)| responses.complete)
    }
}
