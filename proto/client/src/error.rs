//! The errors of the key-value API.

use crate::cluster::{CallError, Cause, ConnectFailure, Rejection};
use crate::retry::{Fault, classify, classify_detail, retry_after};
use proto::v1::{self, ErrorCode, ErrorDetail};
use std::fmt;
use std::time::Duration;
use tonic::{Code, Status};

/// A failed operation.
#[derive(Clone, Debug)]
pub struct Error {
    kind: ErrorKind,
    outcome: Outcome,
    message: String,
    detail: Option<Box<ErrorDetail>>,
}

/// Whether a failed write took effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The write took effect despite the error.
    Applied,
    /// No attempt took effect, and none will. This is also the outcome of every failed read.
    NotApplied,
    /// At least one attempt may have taken effect, or may take effect later.
    Unknown,
}

/// The category of an [`Error`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ErrorKind {
    /// Too few nodes were reachable or able to serve the request.
    Unavailable,
    /// The timeout expired without a response.
    TimedOut,
    /// The write's condition was not met.
    ConditionFailed,
    /// The key has several values where one is required, or too many siblings.
    Conflict,
    /// The keyspace does not exist, or a touch found no value.
    NotFound,
    /// An argument or option is invalid.
    InvalidArgument,
    /// Authentication, authorization or the TLS handshake failed.
    PermissionDenied,
    /// The cluster's protocol level is too low for this library or for the operation.
    Unsupported,
    /// The reachable nodes belong to a different cluster than the one that the client first used.
    WrongCluster,
    /// The lock was lost before it was released.
    LockLost,
    /// A node failed unexpectedly, or returned an invalid response.
    Internal,
    /// The keyspace has reached its size limit.
    KeyspaceFull,
}

impl Error {
    /// Returns the category of the error.
    pub fn kind(&self) -> ErrorKind {
        self.kind
    }

    /// Returns whether the write took effect, considering all of its attempts.
    pub fn outcome(&self) -> Outcome {
        self.outcome
    }

    /// Returns the error code, if a node reported the error.
    pub fn code(&self) -> Option<ErrorCode> {
        self.detail().map(ErrorDetail::code)
    }

    /// Returns the time to wait before a retry if the keyspace's rate limit rejected the last attempt.
    pub fn retry_after(&self) -> Option<Duration> {
        self.detail().and_then(retry_after)
    }

    /// Returns whether a write with its own key's context failed because the key has changed. After a
    /// truncation, the context no longer matches the keyspace.
    pub(crate) fn is_stale_context(&self) -> bool {
        self.kind() == ErrorKind::ConditionFailed || self.code() == Some(ErrorCode::ContextMismatch)
    }

    /// Returns the node's description of the last attempt, such as the key's current value after a
    /// failed condition.
    pub fn detail(&self) -> Option<&ErrorDetail> {
        self.detail.as_deref()
    }

    /// Returns whether the same request may succeed later. Check [`Self::outcome`] before repeating
    /// a write.
    pub fn is_transient(&self) -> bool {
        matches!(self.kind, ErrorKind::Unavailable | ErrorKind::TimedOut)
    }

    /// Returns the context that a write with an unknown outcome reported having used.
    pub(crate) fn used_context(&self) -> Option<&bytes::Bytes> {
        self.detail().filter(|detail| !detail.request_id.is_empty()).map(|detail| &detail.context)
    }

    pub(crate) fn new(kind: ErrorKind, message: impl Into<String>) -> Self {
        Self { kind, outcome: Outcome::NotApplied, message: message.into(), detail: None }
    }

    pub(crate) fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorKind::InvalidArgument, message)
    }

    pub(crate) fn from_detail(detail: ErrorDetail) -> Self {
        let kind = match detail.code() {
            ErrorCode::ConditionFailed => ErrorKind::ConditionFailed,
            ErrorCode::TooManySiblings | ErrorCode::ObjectTooLarge => ErrorKind::Conflict,
            ErrorCode::NotANumber => ErrorKind::InvalidArgument,
            ErrorCode::KeyspaceFull => ErrorKind::KeyspaceFull,
            ErrorCode::UpgradeRequired => ErrorKind::Unsupported,
            ErrorCode::Internal | ErrorCode::Unspecified => ErrorKind::Internal,
            _ if matches!(classify_detail(&detail), Fault::Transient | Fault::Rejecting(_)) => {
                ErrorKind::Unavailable
            }
            code => kind_of_code(proto::error::grpc_code(code)),
        };
        let outcome = match detail.outcome() {
            v1::Outcome::Applied => Outcome::Applied,
            v1::Outcome::Unknown => Outcome::Unknown,
            v1::Outcome::NotApplied | v1::Outcome::Unspecified => Outcome::NotApplied,
        };
        let message = match detail.why.as_str() {
            "" => detail.what.clone(),
            why => format!("{}: {why}", detail.what),
        };
        Self { kind, outcome, message, detail: Some(Box::new(detail)) }
    }

    pub(crate) fn from_status(status: &Status) -> Self {
        if let Some(detail) = proto::error::detail(status) {
            return Self::from_detail(detail);
        }
        match classify(status).0 {
            Fault::TimedOut => Self::new(ErrorKind::TimedOut, "the request timed out"),
            Fault::Lost | Fault::Rejecting(_) => {
                let mut cause = proto::client::root_cause(status);
                if std::error::Error::source(status).is_none() {
                    cause = status.message().to_owned();
                }
                Self::new(ErrorKind::Unavailable, format!("the connection was lost: {cause}"))
            }
            _ => {
                let message =
                    format!("the request failed: {:?}: {}", status.code(), status.message());
                Self::new(kind_of_code(status.code()), message)
            }
        }
    }

    fn from_connect_failure(failure: &ConnectFailure) -> Self {
        let kind = match &failure.rejection {
            Some(Rejection::WrongCluster { .. }) => ErrorKind::WrongCluster,
            Some(Rejection::NoClusterId(status)) => Self::from_status(status).kind,
            None if failure.nodes.tls.is_some() => ErrorKind::PermissionDenied,
            Some(Rejection::Blank) | None => ErrorKind::Unavailable,
        };
        Self::new(kind, failure.nodes.to_string())
    }

    /// Marks the outcome as unknown if an earlier attempt may have taken effect.
    pub(crate) fn in_doubt_if(mut self, is_in_doubt: bool) -> Self {
        if is_in_doubt && self.outcome == Outcome::NotApplied {
            self.outcome = Outcome::Unknown;
        }
        self
    }
}

impl From<CallError> for Error {
    fn from(error: CallError) -> Self {
        match &error.cause {
            Cause::Status(status) => Self::from_status(status),
            Cause::Unreachable(failure) => Self::from_connect_failure(failure),
        }
        .in_doubt_if(error.is_in_doubt)
    }
}

impl From<getrandom::Error> for Error {
    fn from(error: getrandom::Error) -> Self {
        Self::new(ErrorKind::Internal, format!("failed to generate a request ID: {error}"))
    }
}

impl fmt::Display for Error {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)?;
        match self.outcome {
            Outcome::Applied => f.write_str(" (the write was applied)"),
            Outcome::Unknown => f.write_str(" (the write may have been applied)"),
            Outcome::NotApplied => Ok(()),
        }
    }
}

impl std::error::Error for Error {}

fn kind_of_code(code: Code) -> ErrorKind {
    match code {
        Code::InvalidArgument | Code::OutOfRange => ErrorKind::InvalidArgument,
        Code::NotFound => ErrorKind::NotFound,
        Code::PermissionDenied | Code::Unauthenticated => ErrorKind::PermissionDenied,
        Code::Unimplemented => ErrorKind::Unsupported,
        _ => ErrorKind::Internal,
    }
}
