//! Converts kvd's errors into Redis errors.

use kvd_redis::{Error, ErrorKind};
use proto::v1::{ErrorCause, ErrorCode, ErrorDetail, Outcome};

/// Converts the failure of a request that had no effect.
pub(super) fn to_error(failure: &ErrorDetail) -> Error {
    let kind = match failure.code() {
        ErrorCode::Overloaded if failure.cause() == ErrorCause::ReadMemoryExhausted => {
            ErrorKind::ReadMemory
        }
        ErrorCode::CertificateWanted => {
            return Error::new(ErrorKind::NoAuth, "Authentication required.");
        }
        ErrorCode::KeyLost => {
            let advice = "restore the key from a backup, or replace it with SET or DEL";
            return Error::new(ErrorKind::KeyLost, format!("{}; {advice}", describe(failure)));
        }
        ErrorCode::KeyspaceFull => ErrorKind::OutOfMemory,
        ErrorCode::TokenInvalid => ErrorKind::NoAuth,
        ErrorCode::NotPermitted => ErrorKind::NoPermission,
        ErrorCode::QuorumUnmet
        | ErrorCode::Overloaded
        | ErrorCode::Draining
        | ErrorCode::NodeUnreachable
        | ErrorCode::LayoutStale
        | ErrorCode::ReplicaClosed
        | ErrorCode::PlanStale
        | ErrorCode::PlanRefused
        | ErrorCode::Blank
        | ErrorCode::DiskFull
        | ErrorCode::StorageFailed => ErrorKind::TryAgain,
        _ => ErrorKind::Unsupported,
    };
    Error::new(kind, describe(failure))
}

/// Returns whether a client may repeat the request later.
pub(super) fn is_transient(failure: &ErrorDetail) -> bool {
    matches!(to_error(failure).kind, ErrorKind::TryAgain | ErrorKind::ReadMemory)
}

/// Converts the failure of a write. Its outcome is unknown unless the failure states otherwise.
pub(super) fn to_write_error(failure: &ErrorDetail) -> Error {
    match failure.outcome() {
        Outcome::NotApplied => to_error(failure),
        _ => outcome_unknown_error(&describe(failure)),
    }
}

pub(super) fn outcome_unknown_error(reason: &str) -> Error {
    let message = format!("the write may or may not have been applied: {reason}");
    Error::new(ErrorKind::OutcomeUnknown, message)
}

/// Returns whether a write certainly had no effect, for the reason `code`.
pub(super) fn is_rejected_with(failure: &ErrorDetail, code: ErrorCode) -> bool {
    failure.code() == code && failure.outcome() == Outcome::NotApplied
}

/// Describes a failure. The advice is omitted, because it refers to contexts and request IDs.
pub(super) fn describe(failure: &ErrorDetail) -> String {
    match failure.why.is_empty() {
        true => failure.what.clone(),
        false => format!("{}: {}", failure.what, failure.why),
    }
}
