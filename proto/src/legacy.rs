//! The only error messages that programs depend on. All other messages may be reworded.
//!
//! Released programs match the constants in this module, so nodes must keep sending them. Nodes before
//! version 0.11.0 also send no [`ErrorCause`], so their errors can be recognized only by this text.

use crate::v1::{ErrorCause, ErrorCode, ErrorDetail};

/// The summary of [`ErrorCause::WriteWindowExpired`]. HTTP clients have no other way to recognize it.
pub const WRITE_WINDOW_EXPIRED: &str = "the write window has expired";

/// The summary of [`ErrorCause::ClusterSplit`].
pub const CLUSTER_SPLIT: &str = "the cluster has split into two";

/// The reason of [`ErrorCause::ForwardedWriteExpired`].
pub const FORWARDED_WRITE_EXPIRED: &str =
    "the forwarded write was delayed for too long to be applied safely";

/// The reason of [`ErrorCause::ReadMemoryExhausted`].
pub const READ_MEMORY_EXHAUSTED: &str =
    "timed out waiting for the memory to read a large value (see --client-mib)";

/// The summary of an overload. Older nodes compare every field of [`ErrorCause::ForwardedWriteExpired`].
pub const OVERLOADED: &str = "this node is overloaded";

/// See [`OVERLOADED`].
pub const OVERLOADED_ADVICE: &str = "retry after a short delay, or use another node";

/// See [`OVERLOADED`].
pub const NOTHING_WRITTEN: &str = "no data was written";

/// Formats the reason for rejecting a TTL. The Python library reads the maximum from it.
pub fn format_ttl_limit(keyspace: &str, ttl_max_ms: u64) -> String {
    format!("the maximum TTL in keyspace {keyspace} is {}", crate::ttl::text(ttl_max_ms))
}

/// Returns the cause of an error from a node of any version.
pub fn find_cause(detail: &ErrorDetail) -> ErrorCause {
    if detail.cause() != ErrorCause::Unspecified {
        return detail.cause();
    }
    match (detail.code(), detail.what.as_str(), detail.why.as_str()) {
        (ErrorCode::Overloaded, WRITE_WINDOW_EXPIRED, _) => ErrorCause::WriteWindowExpired,
        (ErrorCode::Overloaded, _, FORWARDED_WRITE_EXPIRED) => ErrorCause::ForwardedWriteExpired,
        (ErrorCode::Overloaded, _, READ_MEMORY_EXHAUSTED) => ErrorCause::ReadMemoryExhausted,
        (ErrorCode::Stranger, CLUSTER_SPLIT, _) => ErrorCause::ClusterSplit,
        _ => ErrorCause::Unspecified,
    }
}

/// Returns whether the advice of a `BLANK` error omits how to replace a node, as in older releases.
pub fn omits_node_replacement(advice: &str) -> bool {
    !advice.contains(" nodes replace ")
}

/// The reason why a TLS connection could not be established.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum TlsProblem {
    /// The client uses TLS, but the node does not.
    NodeUsesPlaintext,
    /// The node uses TLS, but the client does not.
    NodeRequiresTls,
    /// The node did not accept the client's certificate, or the client has none.
    ClientCertificate,
    /// The node's certificate is not signed by a trusted CA.
    UntrustedIssuer,
    /// The node's certificate has expired or is not valid yet.
    Validity,
    /// The node's certificate is for another name.
    WrongName,
}

impl TlsProblem {
    /// Classifies the message of a connection error. The released error types carry only that message,
    /// and cannot gain a field.
    pub fn from_message(message: &str) -> Option<Self> {
        const PHRASES: [(&str, TlsProblem); 9] = [
            ("does not use TLS", TlsProblem::NodeUsesPlaintext),
            ("requires TLS", TlsProblem::NodeRequiresTls),
            ("speaks TLS", TlsProblem::NodeRequiresTls),
            ("our certificate", TlsProblem::ClientCertificate),
            ("client certificate", TlsProblem::ClientCertificate),
            ("not signed by a trusted CA", TlsProblem::UntrustedIssuer),
            ("expired", TlsProblem::Validity),
            ("not valid yet", TlsProblem::Validity),
            ("presented a certificate for", TlsProblem::WrongName),
        ];
        PHRASES.into_iter().find(|(phrase, _)| message.contains(phrase)).map(|(_, problem)| problem)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cause_is_found_in_reworded_errors_and_in_those_of_older_nodes() {
        let overloaded = |what: &str, why: &str, cause: ErrorCause| {
            let (code, cause) = (ErrorCode::Overloaded.into(), cause.into());
            find_cause(&ErrorDetail {
                code,
                what: what.into(),
                why: why.into(),
                cause,
                ..Default::default()
            })
        };
        let (none, window) = (ErrorCause::Unspecified, ErrorCause::WriteWindowExpired);
        assert_eq!(overloaded("too late", "", window), window);
        assert_eq!(overloaded("the write window has expired", "", none), window);
        assert_eq!(overloaded("this node is overloaded", "too many requests", none), none);

        let delayed = "the forwarded write was delayed for too long to be applied safely";
        assert_eq!(
            overloaded("this node is overloaded", delayed, none),
            ErrorCause::ForwardedWriteExpired
        );
    }
}
