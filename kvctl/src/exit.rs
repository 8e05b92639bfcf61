//! Exit codes. This is the only module that maps errors to exit codes.

use proto::v1::ErrorCode;
use std::process::ExitCode;
use tonic::{Code, Status};

/// An exit code of kvctl. The values are small integers that scripts can test. Code 2 matches the
/// code that clap uses for usage errors.
#[repr(u8)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Exit {
    Ok = 0,
    Internal = 1,
    Usage = 2,
    NotFound = 3,
    Conflict = 4,
    QuorumUnmet = 5,
    Unreachable = 6,
    TimedOut = 7,
    Refused = 8,
    Unconfirmed = 9,
    NotPermitted = 10,
    NegativeResult = 11,
    Partial = 12,
    Interrupted = 130,
    BrokenPipe = 141,
    Terminated = 143,
}

/// Every exit code and its meaning, as printed by `kvctl help exit-codes`.
pub(crate) const EXIT_CODE_MEANINGS: [(Exit, &str); 16] = [
    (Exit::Ok, "success"),
    (Exit::Internal, "unexpected error; please report it"),
    (Exit::Usage, "invalid usage or configuration"),
    (Exit::NotFound, "key, node, keyspace, plan or operation not found"),
    (
        Exit::Conflict,
        "conflict: siblings, an invalid or mismatched context, a name already in use, or a stale \
         plan",
    ),
    (Exit::QuorumUnmet, "quorum not met; check the reported write outcome"),
    (Exit::Unreachable, "no node reachable, or connection lost"),
    (Exit::TimedOut, "timed out or stalled; a cluster operation keeps running"),
    (
        Exit::Refused,
        "rejected by a safety check; the message names the --force value that overrides it, if any",
    ),
    (Exit::Unconfirmed, "confirmation required (no terminal and no --yes) or declined"),
    (Exit::NotPermitted, "permission denied"),
    (Exit::NegativeResult, "negative result, such as a failed check or a topology difference"),
    (Exit::Partial, "partial success; the failures are listed"),
    (Exit::Interrupted, "interrupted (SIGINT)"),
    (Exit::BrokenPipe, "broken pipe: the output was closed by its reader"),
    (Exit::Terminated, "terminated (SIGTERM)"),
];

impl Exit {
    /// Returns the exit code for a server error code.
    pub(crate) fn from_code(code: ErrorCode) -> Self {
        match code {
            ErrorCode::Unspecified | ErrorCode::Internal => Self::Internal,
            ErrorCode::KeyInvalid
            | ErrorCode::ValueTooLarge
            | ErrorCode::QuorumInvalid
            | ErrorCode::ArgumentInvalid => Self::Usage,
            ErrorCode::KeyUnknown
            | ErrorCode::KeyspaceUnknown
            | ErrorCode::NodeUnknown
            | ErrorCode::OpUnknown => Self::NotFound,
            ErrorCode::ContextInvalid
            | ErrorCode::ContextMismatch
            | ErrorCode::KeyspaceExists
            | ErrorCode::ClusterExists
            | ErrorCode::TooManySiblings
            | ErrorCode::ConditionFailed
            | ErrorCode::NotANumber
            | ErrorCode::PlanStale
            | ErrorCode::ReplicaClosed
            | ErrorCode::LayoutStale => Self::Conflict,
            ErrorCode::QuorumUnmet
            | ErrorCode::RecordBad
            | ErrorCode::KeyLost
            | ErrorCode::StorageFailed
            | ErrorCode::Overloaded
            | ErrorCode::DiskFull => Self::QuorumUnmet,
            ErrorCode::Draining | ErrorCode::NodeUnreachable => Self::Unreachable,
            ErrorCode::Blank
            | ErrorCode::ObjectTooLarge
            | ErrorCode::KeyspaceFull
            | ErrorCode::PlanRefused
            | ErrorCode::UpgradeRequired => Self::Refused,
            ErrorCode::Stranger
            | ErrorCode::Removed
            | ErrorCode::NotPermitted
            | ErrorCode::CertificateWanted
            | ErrorCode::TokenInvalid => Self::NotPermitted,
        }
    }

    /// Returns the exit code for a failed call.
    pub(crate) fn from_status(status: &Status) -> Self {
        if let Some(detail) = proto::error::detail(status) {
            return Self::from_code(detail.code());
        }
        match status.code() {
            _ if kvd_client::cluster::is_timeout(status) => Self::TimedOut,
            Code::Unavailable => Self::Unreachable,
            Code::PermissionDenied | Code::Unauthenticated => Self::NotPermitted,
            // The status came from the transport rather than the server, so the connection broke.
            _ if std::error::Error::source(status).is_some() => Self::Unreachable,
            _ => Self::Internal,
        }
    }

    /// Returns the overall exit code for a command that processed several items. If all items
    /// failed with the same exit code, returns that code. If only some items failed, or they failed
    /// with different codes, returns `Partial`.
    pub(crate) fn from_outcomes(done: u64, failed: &[Self]) -> Self {
        match failed {
            [] => Self::Ok,
            [first, rest @ ..] if done == 0 && rest.iter().all(|exit| exit == first) => *first,
            _ => Self::Partial,
        }
    }
}

impl From<Exit> for ExitCode {
    fn from(exit: Exit) -> Self {
        Self::from(exit as u8)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::ErrorDetail;

    #[test]
    fn every_error_code_has_its_exit_code() {
        let expected = [
            (0, 1),
            (1, 1),
            (2, 2),
            (3, 2),
            (4, 8),
            (5, 4),
            (6, 2),
            (7, 2),
            (8, 3),
            (9, 4),
            (10, 4),
            (11, 4),
            (12, 5),
            (13, 5),
            (14, 5),
            (15, 6),
            (16, 8),
            (17, 4),
            (18, 3),
            (19, 6),
            (20, 10),
            (21, 4),
            (22, 5),
            (23, 5),
            (24, 4),
            (25, 8),
            (26, 3),
            (27, 4),
            (28, 10),
            (29, 10),
            (30, 10),
            (31, 3),
            (32, 4),
            (33, 4),
            (34, 8),
            (35, 5),
        ];
        for (code, exit) in expected {
            let code = ErrorCode::try_from(code).unwrap();
            assert_eq!(Exit::from_code(code) as u8, exit, "{code:?}");
            let detail = ErrorDetail { code: code as i32, ..Default::default() };
            let status = proto::error::status(&detail);
            assert_eq!(Exit::from_status(&status) as u8, exit, "{code:?}");
        }
        // A new error code in the API needs an entry above.
        assert!(ErrorCode::try_from(36).is_err());
    }

    #[test]
    fn status_without_detail_maps_by_grpc_code() {
        let exit = |code| Exit::from_status(&Status::new(code, "x"));
        assert_eq!(exit(Code::DeadlineExceeded), Exit::TimedOut);
        assert_eq!(exit(Code::Cancelled), Exit::TimedOut);
        assert_eq!(exit(Code::Unavailable), Exit::Unreachable);
        let mut closed = Status::cancelled("x");
        closed.set_source(std::sync::Arc::new(std::io::Error::other("connection closed")));
        assert_eq!(Exit::from_status(&closed), Exit::Unreachable);
        assert_eq!(exit(Code::PermissionDenied), Exit::NotPermitted);
        assert_eq!(exit(Code::Unimplemented), Exit::Internal);
    }

    #[test]
    fn multiple_failures_keep_their_exit_code_only_if_all_codes_match() {
        use Exit::{NotFound, Ok, Partial, QuorumUnmet};
        assert_eq!(Exit::from_outcomes(5, &[]), Ok);
        assert_eq!(Exit::from_outcomes(0, &[QuorumUnmet, QuorumUnmet]), QuorumUnmet);
        assert_eq!(Exit::from_outcomes(0, &[QuorumUnmet, NotFound]), Partial);
        assert_eq!(Exit::from_outcomes(1, &[QuorumUnmet]), Partial);
    }

    #[test]
    fn each_code_is_listed_once() {
        let codes: Vec<u8> = EXIT_CODE_MEANINGS.iter().map(|(exit, _)| *exit as u8).collect();
        let mut sorted = codes.clone();
        sorted.dedup();
        assert!(codes.is_sorted() && sorted == codes);
    }
}
