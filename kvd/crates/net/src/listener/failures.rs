//! Errors that the listener reports itself, outside any request handler.

use crate::errors::{self, Failure};
use futures_util::FutureExt;
use kvd_runtime::panics;
use proto::v1::{ErrorCause, ErrorCode, ErrorDetail, Outcome};
use std::time::Duration;

/// Returns the error for a request body that did not arrive in time. The handler has not acted on
/// the request.
pub fn upload_timed_out(limit: Duration) -> Failure {
    let reason = format!("the upload was still incomplete after {limit:?}");
    let mut failure = errors::invalid_argument("the request body did not arrive in time", reason);
    failure.set_cause(ErrorCause::UploadTimedOut);
    failure.advice = "retry over a faster connection, or send a smaller request".into();
    failure
}

/// Returns whether `failure` was created by [`upload_timed_out`] and should therefore be reported
/// with HTTP status 408.
pub fn is_upload_timeout(failure: &ErrorDetail) -> bool {
    failure.cause() == ErrorCause::UploadTimedOut
}

/// Returns the error for a request whose handler exceeded the time limit. If the request is a
/// write, it continues in the background.
pub fn request_timed_out(limit: Duration) -> Failure {
    let reason = format!("receiving and processing the request took longer than {limit:?}");
    unknown_outcome_error(ErrorCode::QuorumUnmet, "the request timed out", reason)
}

/// Returns the error for a request whose handler panicked. If the request was a write, its outcome
/// is unknown.
pub fn handler_panicked() -> Failure {
    let reason = "this is a bug in kvd; the node's log has the details".into();
    let mut failure =
        unknown_outcome_error(ErrorCode::Internal, "the request hit an internal error", reason);
    failure.advice = "report the bug, and read the key to see whether a write was applied".into();
    failure
}

/// Runs the request future `work`, and converts a panic into the [`handler_panicked`] error.
pub fn catch_panic<T>(
    work: impl Future<Output = Result<T, Failure>>,
) -> impl Future<Output = Result<T, Failure>> {
    panics::contain(Box::pin(work))
        .map(|outcome| outcome.unwrap_or_else(|_| Err(handler_panicked())))
}

/// Returns the error for a cross-origin browser request. `origin` is `None` if the browser did not
/// send an `Origin` header.
pub fn cross_origin_rejected(origin: Option<&str>) -> Failure {
    let reason = match origin {
        Some(origin) => format!("the request came from a web page at {origin:?}"),
        None => "the request came from a web page on another origin".into(),
    };
    let advice = "to allow that page, add its origin to --allowed-origins on the node";
    forbidden_error("cross-origin request rejected", reason, advice)
}

/// Returns the error for a browser request whose `Host` header is not trusted and may indicate DNS
/// rebinding.
pub fn host_not_allowed(host: &str) -> Failure {
    let reason = format!(
        "a browser request specified the unknown host {host:?}, which may indicate a DNS \
         rebinding attack"
    );
    let advice = "use the node's IP address, or add the name to --allowed-hosts on the node";
    forbidden_error("host name not allowed", reason, advice)
}

fn forbidden_error(message: &str, reason: String, advice: &str) -> Failure {
    let mut failure = errors::invalid_argument(message, reason);
    failure.code = ErrorCode::NotPermitted.into();
    failure.advice = advice.into();
    failure
}

fn unknown_outcome_error(code: ErrorCode, message: &str, reason: String) -> Failure {
    Box::new(ErrorDetail {
        code: code.into(),
        what: message.into(),
        why: reason,
        state: "the write may or may not have been applied (outcome: unknown)".into(),
        advice: "retry; for a write, use the same context and request ID".into(),
        outcome: Outcome::Unknown.into(),
        ..Default::default()
    })
}
