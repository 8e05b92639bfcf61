//! Polling with backoff, a deadline and tolerance for transient failures.

use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::print_note;
use proto_base::backoff::Backoff;
use std::time::{Duration, Instant};

/// The delay between polls. It starts short because many operations finish almost immediately.
const PAUSE: Backoff = Backoff::from_millis(100, 1_000);

/// Maximum number of consecutive failed polls to tolerate after the cluster has been reached at
/// least once. A poll fails only after every known node has been tried.
const FAILURES_MAX: u32 = 5;

/// The deadline, backoff and failure count of a polling loop.
pub(crate) struct Poller {
    deadline: Option<Instant>,
    polls: u32,
    failures: u32,
    /// Whether the poller is waiting for a cluster to start. If so, polling continues until the
    /// deadline even while the cluster is unavailable.
    awaits_startup: bool,
    /// The reason for the last failed poll, or empty if the last poll succeeded.
    last_error: String,
}

impl Poller {
    /// Creates a poller that stops after `limit`, or never if `limit` is `None`.
    pub(crate) fn new(limit: Option<Duration>) -> Self {
        let deadline = limit.and_then(|limit| Instant::now().checked_add(limit));
        Self { deadline, polls: 0, failures: 0, awaits_startup: false, last_error: String::new() }
    }

    /// Creates a poller that waits for a cluster to start. Errors from unreachable or uninitialized
    /// nodes are tolerated until the deadline.
    pub(crate) fn awaiting_startup(limit: Option<Duration>) -> Self {
        Self { awaits_startup: true, ..Self::new(limit) }
    }

    /// Returns the reason for the last failed poll.
    pub(crate) fn last_error(&self) -> &str {
        &self.last_error
    }

    /// Sleeps until the next poll. Returns false if the deadline has passed.
    pub(crate) async fn sleep_until_next_poll(&mut self) -> bool {
        let left = self.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        if left == Some(Duration::ZERO) {
            return false;
        }
        tokio::time::sleep(PAUSE.delay(self.polls).min(left.unwrap_or(PAUSE.max))).await;
        self.polls = self.polls.saturating_add(1);
        true
    }

    /// Handles the result of one poll.
    ///
    /// - On success, returns the value.
    /// - On a transient failure, switches the connection to another node and returns `None`.
    /// - On a permanent failure, or after too many consecutive transient failures, returns an
    ///   error.
    ///
    /// While waiting for a cluster to start, also prints the cause of each new failure so that the
    /// user can spot a wrong address.
    pub(crate) async fn handle_poll_result<T>(
        &mut self,
        connection: &Connection,
        result: Result<T, Failure>,
    ) -> Result<Option<T>, Failure> {
        match result {
            Ok(result) => {
                self.failures = 0;
                self.last_error.clear();
                Ok(Some(result))
            }
            Err(failure) if self.is_tolerated(&failure) => {
                let reason = failure.summary();
                if self.awaits_startup && self.last_error != reason {
                    print_note(connection.settings(), &format!("waiting: {reason}"));
                }
                self.last_error = reason;
                self.failures = self.failures.saturating_add(1);
                connection.switch_node().await;
                Ok(None)
            }
            Err(failure) => Err(failure),
        }
    }

    fn is_tolerated(&self, failure: &Failure) -> bool {
        match self.awaits_startup {
            true => is_transient(failure) || failure.code() == "BLANK",
            false => is_transient(failure) && self.failures < FAILURES_MAX,
        }
    }
}

/// Returns whether a failed poll may succeed if it is retried, possibly on another node.
///
/// An unknown-operation error is transient, because the node may not have learned of the operation
/// yet. An error from a node that has been removed from the cluster is also transient.
fn is_transient(failure: &Failure) -> bool {
    matches!(failure.exit, Exit::Unreachable | Exit::TimedOut)
        || matches!(failure.code(), "OP_UNKNOWN" | "REMOVED")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn polling_stops_at_the_deadline() {
        let mut poller = Poller::new(Some(Duration::from_millis(20)));
        let start = Instant::now();
        while poller.sleep_until_next_poll().await {}
        assert!((20..2_000).contains(&start.elapsed().as_millis()));
        assert!(Poller::new(None).sleep_until_next_poll().await);
    }

    #[test]
    fn waiting_for_startup_tolerates_unlimited_failures() {
        let failure = |exit, code| Failure::new(exit, code, "x");
        let unreachable = failure(Exit::Unreachable, "UNREACHABLE");
        let often = |poller| Poller { failures: FAILURES_MAX, ..poller };
        assert!(Poller::new(None).is_tolerated(&unreachable));
        assert!(!often(Poller::new(None)).is_tolerated(&unreachable));
        let poller = often(Poller::awaiting_startup(None));
        assert!(
            poller.is_tolerated(&unreachable)
                && poller.is_tolerated(&failure(Exit::Refused, "BLANK"))
        );
        assert!(!poller.is_tolerated(&failure(Exit::Refused, "CLUSTER_MISMATCH")));
        assert!(!poller.is_tolerated(&failure(Exit::NotFound, "NODE_UNKNOWN")));
    }

    #[test]
    fn only_transient_failures_are_tolerated() {
        let failure = |exit, code| Failure::new(exit, code, "x");
        assert!(is_transient(&failure(Exit::Unreachable, "CONNECTION_LOST")));
        assert!(is_transient(&failure(Exit::TimedOut, "DEADLINE_EXCEEDED")));
        assert!(is_transient(&failure(Exit::NotFound, "OP_UNKNOWN")));
        assert!(is_transient(&failure(Exit::NotPermitted, "REMOVED")));
        assert!(!is_transient(&failure(Exit::NotPermitted, "STRANGER")));
        assert!(!is_transient(&failure(Exit::NotFound, "NODE_UNKNOWN")));
        assert!(!is_transient(&failure(Exit::Refused, "BLANK")));
    }
}
