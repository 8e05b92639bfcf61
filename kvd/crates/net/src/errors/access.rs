//! Authentication and authorization errors.

use super::{Failure, mark_not_applied, new_failure, sender_not_a_member};
use proto::v1::ErrorCode;

/// Returns the error for a peer request whose sender did not present a node certificate.
pub fn node_certificate_required(sender: &str) -> Failure {
    sender_not_a_member(format!(
        "{sender} did not present a node certificate, which must include the name {}",
        proto::tls::NODE_NAME
    ))
}

/// Returns the error for a client that presented no credentials although access control is enabled.
pub fn credentials_required(accepts_tokens: bool) -> Failure {
    let (reason, advice) = match accepts_tokens {
        true => (
            "this cluster requires a client certificate or a kvd bearer token, and neither was \
             presented",
            "kvctl --token-file FILE status\nkvctl --tls-cert FILE --tls-key FILE status",
        ),
        false => (
            "this cluster requires a client certificate, and none was presented",
            "kvctl --tls-cert FILE --tls-key FILE status",
        ),
    };
    let mut requested = new_failure(ErrorCode::CertificateWanted, "permission denied", reason);
    requested.advice = advice.into();
    mark_not_applied(requested)
}

/// Returns the error for a well-formed bearer token that is not in the access file.
pub fn token_not_listed() -> Failure {
    let reason = "the token is not listed in this node's access file; it may have been revoked";
    let mut unknown = new_failure(ErrorCode::TokenInvalid, "authentication failed", reason);
    unknown.advice =
        "use a current token, or add this one to the access file on each node and reload the file"
            .into();
    mark_not_applied(unknown)
}

/// Returns the error for a request with a malformed bearer token or with several tokens.
pub fn token_malformed() -> Failure {
    let reason = "the token is malformed, or the request contains more than one token";
    let mut malformed = new_failure(ErrorCode::TokenInvalid, "authentication failed", reason);
    malformed.advice = "send one token, exactly as it appears in its token file".into();
    mark_not_applied(malformed)
}

/// Returns the error for a client that lacks the required permission.
pub fn permission_denied(name: &str, right: &str, keyspace: Option<&str>) -> Failure {
    let reason = match keyspace {
        Some(keyspace) => format!("{name} does not have {right} permission in keyspace {keyspace}"),
        None if right == "admin" => format!("{name} does not have admin permission"),
        None => format!("{name} is not listed in this node's access file"),
    };
    let mut rejection = new_failure(ErrorCode::NotPermitted, "permission denied", reason);
    rejection.advice =
        "use a certificate or token that has this permission, or grant it in the access file on \
         each node"
            .into();
    mark_not_applied(rejection)
}
