//! Polling with backoff, a deadline and tolerance for transient failures.

use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::note;
use std::time::{Duration, Instant};

/// The initial pause between polls. It is short because many operations finish immediately.
const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_LAST: Duration = Duration::from_secs(1);

/// Maximum number of consecutive failures tolerated from a cluster that was reachable. Each failure
/// has already tried every known node.
const FAILURES_MAX: u32 = 5;

/// The deadline, backoff and failure count of a polling loop.
pub(crate) struct Poller {
    deadline: Option<Instant>,
    pause: Duration,
    failures: u32,
    /// Whether the cluster may not exist yet, in which case polling continues while it is
    /// unavailable.
    from_the_start: bool,
    /// The reason for the last failed poll, or empty if the last poll succeeded.
    unanswered: String,
}

impl Poller {
    /// Creates a poller that stops after `limit`, or never if `limit` is `None`.
    pub(crate) fn new(limit: Option<Duration>) -> Self {
        let deadline = limit.and_then(|limit| Instant::now().checked_add(limit));
        Self {
            deadline,
            pause: PAUSE_FIRST,
            failures: 0,
            from_the_start: false,
            unanswered: String::new(),
        }
    }

    /// Creates a poller for a cluster that may not exist yet. Unreachable and blank nodes are
    /// tolerated until the deadline.
    pub(crate) fn from_the_start(limit: Option<Duration>) -> Self {
        Self { from_the_start: true, ..Self::new(limit) }
    }

    /// Returns the reason for the last failed poll.
    pub(crate) fn unanswered(&self) -> &str {
        &self.unanswered
    }

    /// Sleeps until the next poll. Returns false if the deadline has passed.
    pub(crate) async fn pause(&mut self) -> bool {
        let left = self.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        if left == Some(Duration::ZERO) {
            return false;
        }
        tokio::time::sleep(self.pause.min(left.unwrap_or(PAUSE_LAST))).await;
        self.pause = (self.pause * 2).min(PAUSE_LAST);
        true
    }

    /// Returns the result of a poll, or `None` after a tolerated failure. An unreachable or slow
    /// node causes a switch to another node, and the error is returned only after repeated
    /// failures. When waiting for a cluster to appear, prints the cause, because an address may be
    /// wrong.
    pub(crate) async fn bear<T>(
        &mut self,
        connection: &Connection,
        answer: Result<T, Failure>,
    ) -> Result<Option<T>, Failure> {
        match answer {
            Ok(answer) => {
                self.failures = 0;
                self.unanswered.clear();
                Ok(Some(answer))
            }
            Err(failure) if self.bears(&failure) => {
                let why = failure.in_short();
                if self.from_the_start && self.unanswered != why {
                    note(connection.settings(), &format!("waiting: {why}"));
                }
                self.unanswered = why;
                self.failures = self.failures.saturating_add(1);
                connection.leave_node().await;
                Ok(None)
            }
            Err(failure) => Err(failure),
        }
    }

    fn bears(&self, failure: &Failure) -> bool {
        match self.from_the_start {
            true => passes(failure) || failure.code() == "BLANK",
            false => passes(failure) && self.failures < FAILURES_MAX,
        }
    }
}

/// Returns whether a failure may go away soon or on another node. A node may not have learned of an
/// operation yet, and a removed node can no longer be queried.
fn passes(failure: &Failure) -> bool {
    matches!(failure.exit, Exit::Unreachable | Exit::TimedOut)
        || matches!(failure.code(), "OP_UNKNOWN" | "REMOVED")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn time_that_is_up_is_not_waited_for() {
        let mut poller = Poller::new(Some(Duration::from_millis(20)));
        let start = Instant::now();
        while poller.pause().await {}
        assert!((20..2_000).contains(&start.elapsed().as_millis()));
        assert!(Poller::new(None).pause().await);
    }

    #[test]
    fn a_cluster_that_may_not_be_there_yet_is_waited_for_however_often_it_is_not() {
        let failure = |exit, code| Failure::new(exit, code, "x");
        let unreachable = failure(Exit::Unreachable, "UNREACHABLE");
        let often = |poller| Poller { failures: FAILURES_MAX, ..poller };
        assert!(Poller::new(None).bears(&unreachable));
        assert!(!often(Poller::new(None)).bears(&unreachable));
        let poller = often(Poller::from_the_start(None));
        assert!(poller.bears(&unreachable) && poller.bears(&failure(Exit::Refused, "BLANK")));
        assert!(!poller.bears(&failure(Exit::Refused, "CLUSTER_MISMATCH")));
        assert!(!poller.bears(&failure(Exit::NotFound, "NODE_UNKNOWN")));
    }

    #[test]
    fn only_what_may_pass_is_borne() {
        let failure = |exit, code| Failure::new(exit, code, "x");
        assert!(passes(&failure(Exit::Unreachable, "CONNECTION_LOST")));
        assert!(passes(&failure(Exit::TimedOut, "DEADLINE_EXCEEDED")));
        assert!(passes(&failure(Exit::NotFound, "OP_UNKNOWN")));
        assert!(passes(&failure(Exit::NotPermitted, "REMOVED")));
        assert!(!passes(&failure(Exit::NotPermitted, "STRANGER")));
        assert!(!passes(&failure(Exit::NotFound, "NODE_UNKNOWN")));
        assert!(!passes(&failure(Exit::Refused, "BLANK")));
    }
}
