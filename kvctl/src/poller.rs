//! Polling with backoff, a deadline and tolerance for transient failures.

use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::note;
use std::time::{Duration, Instant};

/// Pauses between two questions. The first are short: much is done at once.
const PAUSE_FIRST: Duration = Duration::from_millis(100);
const PAUSE_LAST: Duration = Duration::from_secs(1);

/// Failures in a row that are borne of a cluster that was there. Each has already tried every known
/// node.
const FAILURES_MAX: u32 = 5;

/// The deadline, backoff and failure count of a polling loop.
pub(crate) struct Poller {
    deadline: Option<Instant>,
    pause: Duration,
    failures: u32,
    /// The cluster may not be there yet: its absence is waited out like all else.
    from_the_start: bool,
    /// Why there was no answer last; empty if there was one.
    unanswered: String,
}

impl Poller {
    /// Waits as long as `limit`; without one, as long as it takes.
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

    /// The same for a cluster that may not be there yet: while there is time no node that cannot be
    /// reached, or has no cluster, is a failure.
    pub(crate) fn from_the_start(limit: Option<Duration>) -> Self {
        Self { from_the_start: true, ..Self::new(limit) }
    }

    /// Why there was no answer last.
    pub(crate) fn unanswered(&self) -> &str {
        &self.unanswered
    }

    /// Pauses; false: the time is up.
    pub(crate) async fn pause(&mut self) -> bool {
        let left = self.deadline.map(|deadline| deadline.saturating_duration_since(Instant::now()));
        if left == Some(Duration::ZERO) {
            return false;
        }
        tokio::time::sleep(self.pause.min(left.unwrap_or(PAUSE_LAST))).await;
        self.pause = (self.pause * 2).min(PAUSE_LAST);
        true
    }

    /// The answer, if there was one. A node that is lost or too slow is left for another, and only when
    /// that has not helped for a while the failure is one. Who waits for a cluster to come is told what
    /// is in the way: an address may be wrong.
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

/// Whether it may be over with another node, or soon. A node that has not heard of an operation
/// yet is no proof that there is none, and one that was removed meanwhile can be asked no more.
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
