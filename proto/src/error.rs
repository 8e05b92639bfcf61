//! Encoding and decoding of the typed error detail that every failed call carries. The encoding
//! follows gRPC's richer error model, which stores a `google.rpc.Status` in the
//! `grpc-status-details-bin` trailer. Standard gRPC libraries in any language can decode it.

use crate::v1::{ErrorCode, ErrorDetail, Outcome};
use bytes::Bytes;
use prost::Message;
use tonic::{Code, Status};

const TYPE_URL: &str = "type.googleapis.com/kvd.v1.ErrorDetail";

/// Maximum HTTP/2 header list size of an error response, in bytes. Many clients reject header lists
/// larger than 8 KiB, and would then report a header size error instead of the error that kvd
/// returned.
const HEADERS_BYTES_MAX: usize = 7 * 1024;

/// The number of bytes reserved for the `:status` and `date` headers, which the transport adds.
const OTHER_HEADERS_BYTES: usize = 128;

/// The per-header overhead that HTTP/2 counts in addition to the name and value.
const HEADER_BYTES: usize = 32;

/// Maximum size, in bytes, of the causal context in a truncated error detail. A longer context is
/// omitted.
const CONTEXT_BYTES_MAX: usize = 512;

/// Maximum number of replicas listed in a truncated error detail. Failed replicas are listed first.
const REPLICAS_MAX: usize = 16;

/// The `google.rpc.Status` message.
#[derive(Clone, PartialEq, Message)]
struct RpcStatus {
    #[prost(int32, tag = "1")]
    code: i32,
    #[prost(string, tag = "2")]
    message: String,
    #[prost(message, repeated, tag = "3")]
    details: Vec<Any>,
}

/// The `google.protobuf.Any` message.
#[derive(Clone, PartialEq, Message)]
struct Any {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "bytes", tag = "2")]
    value: Bytes,
}

/// Builds the gRPC status for an error, with `detail` embedded. The detail is truncated if
/// necessary to fit the header size limit of common clients.
pub fn status(detail: &ErrorDetail) -> Status {
    let whole = encode_status(detail);
    if compute_header_list_size(&whole) <= HEADERS_BYTES_MAX {
        return whole;
    }
    let mut short = detail.clone();
    short.replicas.sort_by_key(|replica| replica.error.is_empty());
    short.replicas.truncate(REPLICAS_MAX);
    // Version vectors can be long, and are of little use to a client whose request failed.
    short.replicas.iter_mut().for_each(|replica| replica.clock.clear());
    // Keep a short context, because a retry without it is a different write. A long one would leave
    // no space for anything else.
    if short.context.len() > CONTEXT_BYTES_MAX {
        short.context.clear();
    }
    let mut text_bytes = HEADERS_BYTES_MAX;
    loop {
        let status = encode_status(&short);
        if compute_header_list_size(&status) <= HEADERS_BYTES_MAX {
            return status;
        }
        if text_bytes < TEXT_BYTES_MIN {
            match short.replicas.len() {
                0 => return status,
                many => short.replicas.truncate(many / 2),
            }
            continue;
        }
        text_bytes /= 2;
        let texts = [&mut short.what, &mut short.why, &mut short.state, &mut short.advice];
        let of_replicas = short.replicas.iter_mut().flat_map(|it| [&mut it.node, &mut it.error]);
        texts.into_iter().chain(of_replicas).for_each(|text| truncate_middle(text, text_bytes));
    }
}

/// The size, in bytes, below which the text fields of an oversized error detail are not truncated
/// any further. If the error is still too large, entries are dropped from its replica list instead.
const TEXT_BYTES_MIN: usize = 128;

/// Shortens `text` to about `bytes_max` bytes by replacing its middle with an ellipsis. The start
/// and end are kept because they are the most informative parts.
fn truncate_middle(text: &mut String, bytes_max: usize) {
    if text.len() > bytes_max {
        let head = text.floor_char_boundary(bytes_max / 3 * 2);
        let tail = text.ceil_char_boundary(text.len() - bytes_max / 4);
        text.replace_range(head..tail, "…");
    }
}

fn compute_header_list_size(status: &Status) -> usize {
    let response = status.clone().into_http::<()>();
    let headers = response.headers().iter();
    let bytes = headers.map(|(name, value)| name.as_str().len() + value.len() + HEADER_BYTES);
    bytes.sum::<usize>() + OTHER_HEADERS_BYTES
}

fn encode_status(detail: &ErrorDetail) -> Status {
    let code = grpc_code(detail.code());
    let message = match detail.why.as_str() {
        "" => detail.what.clone(),
        why => format!("{}: {why}", detail.what),
    };
    let packed = RpcStatus {
        code: code as i32,
        message: message.clone(),
        details: vec![Any { type_url: TYPE_URL.to_owned(), value: detail.encode_to_vec().into() }],
    };
    Status::with_details(code, message, packed.encode_to_vec().into())
}

/// Extracts kvd's error detail from a gRPC status, if it has one.
pub fn detail(status: &Status) -> Option<ErrorDetail> {
    let packed = RpcStatus::decode(status.details()).ok()?;
    let any = packed.details.into_iter().find(|any| any.type_url == TYPE_URL)?;
    ErrorDetail::decode(any.value).ok()
}

/// Returns the gRPC status code that corresponds to a kvd error code.
pub fn grpc_code(code: ErrorCode) -> Code {
    match code {
        ErrorCode::Unspecified | ErrorCode::Internal => Code::Internal,
        ErrorCode::KeyInvalid
        | ErrorCode::ValueTooLarge
        | ErrorCode::QuorumInvalid
        | ErrorCode::ArgumentInvalid
        | ErrorCode::ContextInvalid
        | ErrorCode::ContextMismatch => Code::InvalidArgument,
        ErrorCode::KeyUnknown
        | ErrorCode::KeyspaceUnknown
        | ErrorCode::NodeUnknown
        | ErrorCode::OpUnknown => Code::NotFound,
        ErrorCode::KeyspaceExists | ErrorCode::ClusterExists => Code::AlreadyExists,
        ErrorCode::ObjectTooLarge
        | ErrorCode::TooManySiblings
        | ErrorCode::ConditionFailed
        | ErrorCode::NotANumber
        | ErrorCode::Blank
        | ErrorCode::UpgradeRequired
        | ErrorCode::PlanRefused => Code::FailedPrecondition,
        ErrorCode::PlanStale => Code::Aborted,
        ErrorCode::KeyLost => Code::DataLoss,
        ErrorCode::QuorumUnmet
        | ErrorCode::StorageFailed
        | ErrorCode::Draining
        | ErrorCode::NodeUnreachable
        | ErrorCode::LayoutStale
        | ErrorCode::ReplicaClosed
        | ErrorCode::RecordBad => Code::Unavailable,
        ErrorCode::Overloaded | ErrorCode::DiskFull | ErrorCode::KeyspaceFull => {
            Code::ResourceExhausted
        }
        ErrorCode::Stranger | ErrorCode::Removed | ErrorCode::NotPermitted => {
            Code::PermissionDenied
        }
        ErrorCode::CertificateWanted | ErrorCode::TokenInvalid => Code::Unauthenticated,
    }
}

/// Returns the HTTP status for an error. A write with an unknown outcome gets 504 rather than 503.
/// Many clients automatically retry after a 503, which could apply the write twice.
pub fn http_status(detail: &ErrorDetail) -> u16 {
    if detail.outcome() == Outcome::Unknown {
        return 504;
    }
    match detail.code() {
        ErrorCode::Unspecified | ErrorCode::Internal | ErrorCode::KeyLost => 500,
        ErrorCode::KeyInvalid
        | ErrorCode::QuorumInvalid
        | ErrorCode::ArgumentInvalid
        | ErrorCode::ContextInvalid
        | ErrorCode::ContextMismatch => 400,
        ErrorCode::TokenInvalid => 401,
        ErrorCode::Stranger
        | ErrorCode::Removed
        | ErrorCode::NotPermitted
        | ErrorCode::CertificateWanted => 403,
        ErrorCode::KeyUnknown
        | ErrorCode::KeyspaceUnknown
        | ErrorCode::NodeUnknown
        | ErrorCode::OpUnknown => 404,
        ErrorCode::KeyspaceExists
        | ErrorCode::ClusterExists
        | ErrorCode::TooManySiblings
        | ErrorCode::NotANumber
        | ErrorCode::PlanRefused
        | ErrorCode::UpgradeRequired
        | ErrorCode::PlanStale => 409,
        ErrorCode::ConditionFailed => 412,
        ErrorCode::ValueTooLarge | ErrorCode::ObjectTooLarge => 413,
        ErrorCode::Overloaded => 429,
        ErrorCode::KeyspaceFull => 507,
        ErrorCode::Blank
        | ErrorCode::QuorumUnmet
        | ErrorCode::StorageFailed
        | ErrorCode::Draining
        | ErrorCode::NodeUnreachable
        | ErrorCode::LayoutStale
        | ErrorCode::ReplicaClosed
        | ErrorCode::RecordBad
        | ErrorCode::DiskFull => 503,
    }
}

/// Returns the user-facing name of an error code, such as `QUORUM_UNMET`.
pub fn code_name(code: ErrorCode) -> &'static str {
    let name = code.as_str_name();
    name.strip_prefix("ERROR_CODE_").unwrap_or(name)
}

/// Returns the message of the innermost source error, without the OS error number. For example, it
/// returns "Connection refused" instead of "transport error" or "Connection refused (os error
/// 111)".
pub fn root_cause(error: &dyn std::error::Error) -> String {
    let mut cause = error;
    while let Some(source) = cause.source() {
        cause = source;
    }
    let text = cause.to_string();
    text.split(" (os error").next().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::ReplicaAnswer;
    use proptest::prelude::*;
    use test_support::tier::by_tier;

    /// Generates arbitrary strings, including characters that triple in size when they are
    /// percent-encoded in a header.
    fn arbitrary_text() -> impl Strategy<Value = String> {
        let letter = prop::sample::select(vec!["a", "\\x00", "\n", "%", "é", "…", "🦀"]);
        (letter, 0_usize..10_000).prop_map(|(letter, bytes)| letter.repeat(bytes / letter.len()))
    }

    #[test]
    fn detail_round_trips_through_a_status() {
        let sent = ErrorDetail {
            code: ErrorCode::QuorumUnmet as i32,
            what: "put k needed W=2, got 1".into(),
            why: "n2 is down".into(),
            acks: 1,
            needed: 2,
            ..Default::default()
        };
        let status = status(&sent);
        assert_eq!(status.code(), Code::Unavailable);
        assert_eq!(status.message(), "put k needed W=2, got 1: n2 is down");
        assert_eq!(detail(&status), Some(sent));
        assert_eq!(detail(&Status::internal("plain")), None);
        assert_eq!(code_name(ErrorCode::QuorumUnmet), "QUORUM_UNMET");
    }

    proptest! {
           #![proptest_config(ProptestConfig::with_cases(by_tier(16, 256)))]

           #[test]
           fn truncated_error_fits_header_limit_and_keeps_essential_fields(
               texts in prop::collection::vec(arbitrary_text(), 4),
               replicas in prop::collection::vec((arbitrary_text(), arbitrary_text(), arbitrary_text()), 0..30),
               context in 0_usize..70_000,
           ) {
               let [what, why, state, advice] = texts.try_into().unwrap();
               let replica = |(node, error, clock)| ReplicaAnswer { node, error, clock, ..Default::default() };
               let sent = ErrorDetail { is_discarded: false, cause: 0,
                   code: ErrorCode::QuorumUnmet as i32,
                   what: format!("put {what} needed W=2, got 1"),
                   why,
                   state,
                   advice: format!("again when {advice} is back"),
                   outcome: Outcome::Unknown as i32,
                   acks: 1,
                   needed: 2,
                   replicas: replicas.into_iter().map(replica).collect(),
                   context: vec![1; context].into(),
                   request_id: vec![2; 16].into(),
                   current: None,
    retry_after_ms: 0,min_rank: 0,
               };
               let status = status(&sent);
               prop_assert!(compute_header_list_size(&status) <= HEADERS_BYTES_MAX, "{}", compute_header_list_size(&status));
               let received = detail(&status).unwrap();
               prop_assert_eq!(
                   (received.code, received.outcome, received.acks, received.needed),
                   (sent.code, sent.outcome, sent.acks, sent.needed)
               );
               prop_assert!(received.what.starts_with("put ") && received.what.ends_with(" needed W=2, got 1"));
               prop_assert!(received.advice.starts_with("again when ") && received.advice.ends_with(" is back"));
           }
       }
}
