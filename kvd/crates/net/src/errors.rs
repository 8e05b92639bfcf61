//! Constructors for the errors that clients receive. Each error states what failed, the cause, the
//! resulting state and a suggested fix. Each line of the suggestion is either prose or a command
//! that can be run as written.

mod access;
mod cluster;
mod node;
mod quorum;
mod request;

pub use access::*;
pub use cluster::*;
pub use node::*;
pub use quorum::*;
pub use request::*;

use bytes::Bytes;
use proto::v1::{ErrorCause, ErrorCode, ErrorDetail, Outcome};

/// The error returned by a failed request. It is boxed because error details are large and rarely
/// needed.
pub type Failure = Box<ErrorDetail>;

fn new_failure(code: ErrorCode, message: impl Into<String>, reason: impl Into<String>) -> Failure {
    let (message, reason) = (message.into(), reason.into());
    Box::new(ErrorDetail { code: code.into(), what: message, why: reason, ..Default::default() })
}

/// Adds the cause by which programs distinguish `failure` from others with its code.
pub fn with_cause(mut failure: Failure, cause: ErrorCause) -> Failure {
    failure.set_cause(cause);
    failure
}

fn mark_not_applied(mut failure: Failure) -> Failure {
    failure.outcome = Outcome::NotApplied.into();
    if failure.state.is_empty() {
        failure.state = "no data was written".into();
    }
    failure
}

/// Formats a key for use in messages. The middle of a long key is replaced with an ellipsis.
pub fn format_key(key: &[u8]) -> String {
    const SHOWN_MAX: usize = 128;
    match key.len() {
        0..=SHOWN_MAX => key.escape_ascii().to_string(),
        length => {
            let (head, tail) = (&key[..SHOWN_MAX / 2], &key[length - SHOWN_MAX / 4..]);
            format!("{}…{} ({length} bytes)", head.escape_ascii(), tail.escape_ascii())
        }
    }
}

/// Converts `failure` into a read error by clearing its write outcome and resulting-state fields,
/// which apply only to writes.
pub fn into_read_failure(mut failure: Failure) -> Failure {
    failure.outcome = Outcome::Unspecified.into();
    failure.state.clear();
    failure
}

/// Marks a write's outcome as unknown, because an earlier attempt may have been applied on another
/// node.
pub fn mark_outcome_unknown(mut failure: Failure) -> Failure {
    failure.outcome = Outcome::Unknown.into();
    failure.state =
        "an earlier attempt was sent and may still take effect (outcome: unknown)".into();
    failure.advice = RETRY_ADVICE.into();
    failure
}

/// Attaches the causal context and request ID to `failure` so that the client can retry the write
/// idempotently. Does nothing unless the write's outcome is unknown.
pub fn with_retry_info(mut failure: Failure, context: Bytes, request_id: Bytes) -> Failure {
    if failure.outcome() == Outcome::Unknown {
        (failure.context, failure.request_id) = (context, request_id);
    }
    failure
}

const RETRY_ADVICE: &str = "retry the request with the same context and request ID";

/// Returns the error for an invalid argument that has no more specific error code.
pub fn invalid_argument(message: &str, reason: impl Into<String>) -> Failure {
    mark_not_applied(new_failure(ErrorCode::ArgumentInvalid, message, reason))
}
