//! Decides whether and where a failed call is retried. This module performs no I/O.

use proto::channel::is_gateway_failure;
use proto::dial::DialError;
use proto::v1::{ErrorCode, ErrorDetail, Outcome};
use proto_base::backoff::{Backoff, jitter};
use std::error::Error;
use std::time::Duration;
use tonic::{Code, Status, TimeoutExpired};

/// The backoff between the attempts of a call.
const BACKOFF: Backoff = Backoff::from_millis(10, 500);

/// The upper bound of the random part of the pause after a rejection by a rate limit.
const THROTTLED_PAUSE: Duration = Duration::from_millis(100);

/// Maximum number of attempts of one call for which a node reports an unknown outcome. A node that
/// can no longer determine the outcome of a request ID reports an unknown outcome for every retry.
const UNKNOWN_RESPONSES_MAX: u32 = 6;

/// Maximum number of attempts of one call that miss their write window. The window doubles each
/// time, so only an erratic clock reaches this limit.
const EXPIRIES_MAX: u32 = 10;

/// Whether a call may be sent again after an attempt with an unknown outcome.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryPolicy {
    /// The call has no effect, and can always be retried.
    Read,
    /// The call can be retried, because the cluster deduplicates it or it is idempotent.
    Write,
    /// Like `Write`, but an attempt on a frozen node is awaited until the timeout expires, because
    /// the node could otherwise apply it after the caller's next write.
    OrderedWrite,
    /// The call is retried only while it is certain that no attempt has taken effect.
    Once,
}

/// How long a call keeps trying.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RetryMode {
    /// Skip nodes that reject all requests, and reconnect once if the connection is lost. Any other
    /// error from a seed is returned immediately, which suits interactive tools.
    Failover,
    /// Retry every transient error with backoff until the deadline.
    UntilDeadline,
}

/// The classification of a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Fault {
    /// The connection failed, or the node stopped responding.
    Lost,
    /// The node rejects all requests. Contains a description of its state.
    Rejecting(&'static str),
    /// The request may succeed later or on another node.
    Transient,
    /// The node may not have received a recent configuration change.
    Outdated,
    /// The attempt ran out of time.
    TimedOut,
    /// Repeating the request would give the same result.
    Permanent,
}

/// The next step after a failed attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Decision {
    Fail,
    /// Try the next replica, or a seed if no replica is left.
    NextNode,
    /// Skip the remaining replicas.
    Seed,
}

/// The retry state of one call.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retries {
    policy: RetryPolicy,
    retry_mode: RetryMode,
    is_in_doubt: bool,
    has_reconnected: bool,
    unknown_responses: u32,
    expiries: u32,
}

impl Retries {
    pub(crate) fn new(policy: RetryPolicy, retry_mode: RetryMode) -> Self {
        Self {
            policy,
            retry_mode,
            is_in_doubt: false,
            has_reconnected: false,
            unknown_responses: 0,
            expiries: 0,
        }
    }

    /// Returns whether any attempt so far may have taken effect. A later rejection does not change
    /// the result, because it describes only its own attempt.
    pub(crate) fn is_in_doubt(&self) -> bool {
        self.is_in_doubt
    }

    /// Records an attempt that failed at a seed or, if `is_routed` is set, at a replica.
    pub(crate) fn record(&mut self, fault: Fault, is_unknown: bool, is_routed: bool) -> Decision {
        self.is_in_doubt |= is_unknown && self.policy != RetryPolicy::Read;
        self.unknown_responses += u32::from(is_unknown && fault == Fault::Transient);
        let persists = self.retry_mode == RetryMode::UntilDeadline;
        match fault {
            _ if self.unknown_responses >= UNKNOWN_RESPONSES_MAX => Decision::Fail,
            _ if self.is_in_doubt && self.policy == RetryPolicy::Once => Decision::Fail,
            Fault::Rejecting(_) => Decision::NextNode,
            Fault::Lost | Fault::Transient | Fault::TimedOut if persists => Decision::NextNode,
            Fault::Outdated if persists && is_routed => Decision::NextNode,
            Fault::Lost if is_routed || self.try_reconnect() => Decision::NextNode,
            // Routing must not fail a request that the seed would have served.
            Fault::Transient | Fault::Outdated if is_routed => Decision::Seed,
            _ => Decision::Fail,
        }
    }

    /// Records an attempt that missed its write window, and returns whether to retry. The retry mode
    /// is irrelevant, because the client's own choice of the window caused the failure.
    pub(crate) fn record_expiry(&mut self, is_unknown: bool) -> bool {
        self.is_in_doubt |= is_unknown;
        self.expiries += 1;
        let is_repeatable = !self.is_in_doubt || self.policy != RetryPolicy::Once;
        is_repeatable && self.expiries < EXPIRIES_MAX
    }

    /// Uses the call's single reconnection. Returns false if it was already used.
    pub(crate) fn try_reconnect(&mut self) -> bool {
        !std::mem::replace(&mut self.has_reconnected, true)
    }
}

/// Classifies a failed attempt. Also returns whether the attempt may have taken effect.
pub(crate) fn classify(status: &Status) -> (Fault, bool) {
    if let Some(detail) = proto::error::detail(status) {
        return (classify_detail(&detail), detail.outcome() == Outcome::Unknown);
    }
    let causes = || std::iter::successors(status.source(), |&it| it.source());
    let is_timer = status.source().is_none() || causes().any(|it| it.is::<TimeoutExpired>());
    let may_have_been_sent = || !causes().any(|cause| cause.is::<DialError>());
    match status.code() {
        _ if is_gateway_failure(status) => {
            (Fault::Rejecting("is a proxy that cannot reach a node"), may_have_been_sent())
        }
        Code::DeadlineExceeded => (Fault::TimedOut, true),
        // tonic reports both a timeout and a closed connection as `Cancelled`.
        Code::Cancelled if is_timer => (Fault::TimedOut, true),
        Code::PermissionDenied | Code::Unauthenticated => (Fault::Permanent, false),
        // A status with a source came from the transport rather than from the server.
        code if code == Code::Unavailable || status.source().is_some() => {
            (Fault::Lost, may_have_been_sent())
        }
        Code::Unimplemented => (Fault::Outdated, false),
        // The server's transport rejected the message, for example because of its size.
        Code::OutOfRange | Code::InvalidArgument => (Fault::Permanent, false),
        _ => (Fault::Permanent, true),
    }
}

/// Returns whether an attempt ran out of time, as opposed to losing its connection.
pub fn is_timeout(status: &Status) -> bool {
    classify(status).0 == Fault::TimedOut
}

pub(crate) fn classify_detail(detail: &ErrorDetail) -> Fault {
    match detail.code() {
        ErrorCode::Blank => Fault::Rejecting("does not belong to a cluster yet"),
        ErrorCode::Draining => Fault::Rejecting("is not accepting requests"),
        ErrorCode::Removed => Fault::Rejecting("was removed from its cluster"),
        ErrorCode::KeyspaceUnknown | ErrorCode::TokenInvalid | ErrorCode::NotPermitted => {
            Fault::Outdated
        }
        // These are the errors that the manual describes as safe to retry.
        _ if matches!(proto::error::http_status(detail), 429 | 503 | 504) => Fault::Transient,
        _ => Fault::Permanent,
    }
}

/// Returns the delay that a node requested, if `detail` is a rejection by a keyspace's rate limit.
pub(crate) fn retry_after(detail: &ErrorDetail) -> Option<Duration> {
    (detail.retry_after_ms > 0).then(|| Duration::from_millis(detail.retry_after_ms.into()))
}

/// Returns the pause after a rejection by a rate limit. It can be shorter than `retry_after`, because
/// the node's share of the limit may grow in the meantime. It does not grow with each
/// attempt, because newer calls would then starve older ones.
pub(crate) fn throttled_backoff(retry_after: Duration, random: u32) -> Duration {
    retry_after.min(BACKOFF.max) + jitter(THROTTLED_PAUSE, random)
}

/// Returns whether an item of a batch that failed with `detail` may succeed on another node.
pub fn may_succeed_elsewhere(detail: &ErrorDetail) -> bool {
    classify_detail(detail) != Fault::Permanent
}

/// Returns the pause after `failures` consecutive failures. The first retry is immediate, because
/// it goes to another node.
pub(crate) fn backoff(failures: u32, random: u32) -> Duration {
    match failures {
        0 | 1 => Duration::ZERO,
        _ => jitter(BACKOFF.delay(failures - 2), random),
    }
}

/// Returns the timeout to send to the server, in milliseconds. It is slightly shorter than the
/// client's timeout, so that the server's error arrives before the client times out.
pub fn server_timeout_ms(budget: Duration) -> u32 {
    let ms = u32::try_from(budget.as_millis()).unwrap_or(u32::MAX);
    (ms - (ms / 20).clamp(1.min(ms), 250)).max(1)
}

#[cfg(test)]
mod tests {
    use super::*;
    use Decision::{Fail, NextNode, Seed};
    use RetryMode::{Failover, UntilDeadline};

    fn make_status(code: ErrorCode, outcome: Outcome) -> Status {
        let (code, outcome) = (code.into(), outcome.into());
        proto::error::status(&ErrorDetail { code, outcome, ..ErrorDetail::default() })
    }

    #[test]
    fn server_timeout_is_shorter_than_the_client_timeout() {
        for (ms, expected) in [(10_000, 9_750), (1_000, 950), (10, 9), (1, 1)] {
            assert_eq!(server_timeout_ms(Duration::from_millis(ms)), expected);
        }
    }

    #[test]
    fn only_attempts_that_may_have_been_received_are_in_doubt() {
        let mut refused = Status::unavailable("x");
        refused.set_source(std::sync::Arc::new(DialError::from("Connection refused".to_owned())));
        for (status, expected) in [
            (refused, (Fault::Lost, false)),
            (Status::unavailable("x"), (Fault::Lost, true)),
            (Status::deadline_exceeded("x"), (Fault::TimedOut, true)),
            (Status::internal("x"), (Fault::Permanent, true)),
            (Status::unimplemented("x"), (Fault::Outdated, false)),
            (make_status(ErrorCode::QuorumUnmet, Outcome::NotApplied), (Fault::Transient, false)),
            (make_status(ErrorCode::QuorumUnmet, Outcome::Unknown), (Fault::Transient, true)),
            (make_status(ErrorCode::NotANumber, Outcome::NotApplied), (Fault::Permanent, false)),
        ] {
            assert_eq!(classify(&status), expected, "{status:?}");
        }
        for code in [ErrorCode::Draining, ErrorCode::Removed, ErrorCode::Blank] {
            let status = make_status(code, Outcome::NotApplied);
            assert!(matches!(classify(&status), (Fault::Rejecting(_), false)));
        }
    }

    #[test]
    fn unknown_outcome_persists_across_attempts() {
        let mut write = Retries::new(RetryPolicy::Write, UntilDeadline);
        assert_eq!(write.record(Fault::Lost, true, true), NextNode);
        assert_eq!(write.record(Fault::Permanent, false, true), Fail);
        assert!(write.is_in_doubt());
        let mut read = Retries::new(RetryPolicy::Read, UntilDeadline);
        assert_eq!(read.record(Fault::Lost, true, true), NextNode);
        assert!(!read.is_in_doubt());
    }

    #[test]
    fn outcome_that_stays_unknown_is_not_retried_until_the_deadline() {
        let mut write = Retries::new(RetryPolicy::Write, UntilDeadline);
        let retries = (0..100).take_while(|_| write.record(Fault::Transient, true, true) != Fail);
        assert_eq!(retries.count() as u32, UNKNOWN_RESPONSES_MAX - 1);
    }

    #[test]
    fn call_that_must_not_repeat_stops_once_it_is_in_doubt() {
        for fault in [Fault::Lost, Fault::Transient, Fault::Rejecting(""), Fault::TimedOut] {
            let mut once = Retries::new(RetryPolicy::Once, UntilDeadline);
            assert_eq!(once.record(fault, false, true), NextNode);
            assert_eq!(once.record(fault, true, true), Fail);
        }
    }

    #[test]
    fn failover_reconnects_once_and_returns_the_error_of_a_seed() {
        let mut write = Retries::new(RetryPolicy::Write, Failover);
        assert_eq!(write.record(Fault::Lost, true, true), NextNode);
        assert_eq!(write.record(Fault::Transient, false, true), Seed);
        assert_eq!(write.record(Fault::Rejecting(""), false, false), NextNode);
        assert_eq!(write.record(Fault::Lost, true, false), NextNode);
        for fault in [Fault::Lost, Fault::Transient, Fault::Outdated, Fault::TimedOut] {
            assert_eq!(write.record(fault, false, false), Fail);
        }
    }

    #[test]
    fn missed_window_is_retried_in_every_mode() {
        for mode in [Failover, UntilDeadline] {
            assert!(Retries::new(RetryPolicy::OrderedWrite, mode).record_expiry(true));
            let mut once = Retries::new(RetryPolicy::Once, mode);
            assert!(once.record_expiry(false));
            assert!(!once.record_expiry(true));
        }
    }

    #[test]
    fn backoff_grows_to_its_maximum_and_has_jitter() {
        let longest = [1, 2, 3, u32::MAX].map(|failures| backoff(failures, u32::MAX));
        assert_eq!(longest, [Duration::ZERO, BACKOFF.first, BACKOFF.first * 2, BACKOFF.max]);
        assert_eq!(backoff(100, 0), BACKOFF.max / 2);
    }
}
