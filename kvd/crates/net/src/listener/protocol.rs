//! Detects whether a request uses gRPC or plain HTTP, and encodes errors in the matching format.

use super::failures;
use crate::errors::Failure;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use http::header::{CACHE_CONTROL, CONTENT_TYPE, EXPECT, RETRY_AFTER, WWW_AUTHENTICATE};
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode};
use proto::context;
use proto::error::{code_name, http_status};
use proto::v1::{ErrorCode, ErrorDetail, Outcome, ReplicaAnswer};
use serde_json::{Value, json};
use tonic::body::Body;

/// The path prefix of the HTTP key-value API.
pub const KV_PATH: &str = "/v1/kv/";

/// The header that carries the causal context in requests and responses.
pub const CONTEXT: HeaderName = HeaderName::from_static("kvd-context");

/// The header that carries the request ID, which makes retries of a write idempotent.
pub const REQUEST_ID: HeaderName = HeaderName::from_static("kvd-request-id");

/// The protocol of a request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Protocol {
    /// gRPC, over HTTP/2.
    Grpc,
    /// Plain HTTP of any version.
    Http,
}

/// The kind of a key-value request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ClientRequestKind {
    /// A request that does not modify data.
    Read,
    /// A request that may modify data, such as a put or a delete.
    Write,
}

impl Protocol {
    /// Detects the protocol of a request. A request is gRPC only if its method, path and content
    /// type all match gRPC.
    ///
    /// The content type alone is insufficient, because an HTTP client may store a value with any
    /// content type. The path alone is also insufficient, because any web page can POST to a gRPC
    /// path. Requiring the gRPC content type blocks such cross-origin requests, because a browser
    /// sends that content type only after a successful CORS preflight.
    pub fn from_request<B>(request: &Request<B>) -> Self {
        let is_grpc = request.method() == Method::POST
            && request.headers().get(CONTENT_TYPE).is_some_and(is_grpc_content_type)
            && is_grpc_path(request.uri().path());
        if is_grpc { Self::Grpc } else { Self::Http }
    }

    /// Classifies a key-value request as a read or a write. Returns `None` for other requests.
    pub fn classify_client_request<B>(self, request: &Request<B>) -> Option<ClientRequestKind> {
        let path = request.uri().path();
        let is_read = match self {
            Self::Grpc => matches!(path.strip_prefix("/kvd.v1.Kv/")?, "Get" | "Scan"),
            Self::Http => {
                path.strip_prefix(KV_PATH)?;
                *request.method() == Method::GET || *request.method() == Method::HEAD
            }
        };
        Some(if is_read { ClientRequestKind::Read } else { ClientRequestKind::Write })
    }

    /// Returns whether the request calls the internal node-to-node gRPC service.
    pub fn is_from_peer<B>(self, request: &Request<B>) -> bool {
        self == Self::Grpc && request.uri().path().starts_with("/kvd.v1.Replica/")
    }

    /// Returns whether the request is known to be read-only. Errors for read-only requests do not
    /// report a write outcome.
    pub fn is_read<B>(self, request: &Request<B>) -> bool {
        match self {
            Self::Grpc => self.classify_client_request(request) == Some(ClientRequestKind::Read),
            Self::Http => request.method().is_safe(),
        }
    }

    /// Returns whether the rest of the request body can safely be read and discarded if the request
    /// is rejected. This is safe only if the body is a single message and the client is not waiting
    /// for `100 Continue`.
    pub fn can_drain_body<B>(self, request: &Request<B>) -> bool {
        match self {
            Self::Grpc => request.uri().path().starts_with("/kvd.v1."),
            Self::Http => !request.headers().contains_key(EXPECT),
        }
    }

    /// Builds an error response for `failure` in this protocol's format.
    pub fn error_response(self, failure: &Failure) -> Response<Body> {
        match self {
            Self::Grpc => proto::error::status(failure).into_http(),
            Self::Http => build_http_error_response(failure),
        }
    }
}

/// Returns whether a path has the gRPC form `/package.Service/Method`. No HTTP API path has this
/// form.
pub fn is_grpc_path(path: &str) -> bool {
    let parts = path.strip_prefix('/').and_then(|path| path.split_once('/'));
    parts.is_some_and(|(service, method)| service.contains('.') && !method.contains('/'))
}

fn is_grpc_content_type(content_type: &HeaderValue) -> bool {
    let suffix = content_type.as_bytes().strip_prefix(b"application/grpc");
    matches!(suffix, Some([] | [b'+' | b';', ..]))
}

fn build_http_error_response(failure: &Failure) -> Response<Body> {
    let status = if failures::is_upload_timeout(failure) { 408 } else { http_status(failure) };
    let mut response = build_json_response(status, &error_to_json(failure));
    let headers = response.headers_mut();
    if status == 429 || status == 503 {
        headers.insert(RETRY_AFTER, HeaderValue::from_static("1"));
    }
    if status == 401 {
        let challenge = HeaderValue::from_static("Bearer realm=\"kvd\", error=\"invalid_token\"");
        headers.insert(WWW_AUTHENTICATE, challenge);
    } else if failure.code() == ErrorCode::CertificateWanted {
        headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer realm=\"kvd\""));
    }
    if failure.retry_after_ms > 0 {
        headers.insert(http::header::RETRY_AFTER, failure.retry_after_ms.div_ceil(1000).into());
    }
    if !failure.request_id.is_empty() {
        for (name, text) in build_retry_headers(failure) {
            if let Ok(value) = text.parse() {
                headers.insert(name, value);
            }
        }
    }
    response
}

/// Builds a response that contains a newline-terminated JSON document.
pub fn build_json_response(status: u16, document: &Value) -> Response<Body> {
    let mut response = Response::new(Body::new(format!("{document}\n")));
    *response.status_mut() =
        StatusCode::from_u16(status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

/// Returns the response headers that carry the causal context and request ID, which a client needs
/// to retry a write whose outcome is unknown.
fn build_retry_headers(failure: &ErrorDetail) -> [(HeaderName, String); 2] {
    let id = proto::format::hex(&failure.request_id);
    [(CONTEXT, context::to_text(&failure.context)), (REQUEST_ID, id)]
}

/// Converts an error to its JSON representation.
pub fn error_to_json(failure: &ErrorDetail) -> Value {
    let code = match failure.code() {
        ErrorCode::Unspecified => "INTERNAL",
        code => code_name(code),
    };
    let mut error = json!({ "code": code, "what": failure.what });
    let mut add = |name: &str, value: Value| error[name] = value;
    for (name, text) in
        [("why", &failure.why), ("state", &failure.state), ("advice", &failure.advice)]
    {
        if !text.is_empty() {
            add(name, json!(text));
        }
    }
    let outcome = match failure.outcome() {
        Outcome::Unspecified => None,
        Outcome::Applied => Some("applied"),
        Outcome::NotApplied => Some("not_applied"),
        Outcome::Unknown => Some("unknown"),
    };
    if let Some(outcome) = outcome {
        add("outcome", json!(outcome));
    }
    if failure.retry_after_ms > 0 {
        add("retry_after_ms", json!(failure.retry_after_ms));
    }
    if failure.needed > 0 {
        add("acks", json!(failure.acks));
        add("needed", json!(failure.needed));
    }
    if !failure.replicas.is_empty() {
        add("replicas", failure.replicas.iter().map(replica_to_json).collect());
    }
    if let Some(current) = &failure.current {
        match str::from_utf8(&current.value) {
            _ if current.value.len() as u64 != current.size => {} // the value was too large to include
            Ok(text) => add("value", json!(text)),
            Err(_) => add("value_b64", json!(STANDARD.encode(&current.value))),
        }
        add("context", json!(context::to_text(&current.context)));
        add("revision", json!(current.revision.to_string()));
    }
    if !failure.request_id.is_empty() {
        let [(_, context), (_, id)] = build_retry_headers(failure);
        add("context", json!(context));
        add("request_id", json!(id));
    }
    if failure.min_rank > 0 {
        add("min_rank", json!(failure.min_rank.to_string()));
    }
    error
}

fn replica_to_json(response: &ReplicaAnswer) -> Value {
    let verdict = response.verdict().as_str_name().to_lowercase();
    json!({ "node": response.node, "verdict": verdict, "error": response.error })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn make_request(method: &str, path: &str, kind: &str) -> Request<()> {
        Request::builder().method(method).uri(path).header(CONTENT_TYPE, kind).body(()).unwrap()
    }

    #[test]
    fn requests_are_classified_by_method_path_and_content_type() {
        use ClientRequestKind::{Read, Write};
        let grpc = "application/grpc+proto";
        for (method, path, kind, protocol, client) in [
            ("POST", "/kvd.v1.Kv/Get", grpc, Protocol::Grpc, Some(Read)),
            ("POST", "/kvd.v1.Kv/Put", "application/grpc", Protocol::Grpc, Some(Write)),
            ("POST", "/kvd.v1.Kv/Put", "", Protocol::Http, None),
            ("POST", "/kvd.v1.Kv/Put", "application/grpc-web", Protocol::Http, None),
            ("GET", "/kvd.v1.Kv/Put", grpc, Protocol::Http, None),
            ("POST", "/v1/kv/default", grpc, Protocol::Http, Some(Write)),
            ("POST", "/kvd.v1.Admin/Ops", grpc, Protocol::Grpc, None),
            ("POST", "/grpc.health.v1.Health/Check", grpc, Protocol::Grpc, None),
            ("GET", "/v1/kv/default/k", "", Protocol::Http, Some(Read)),
            ("HEAD", "/v1/kv/default/k", "", Protocol::Http, Some(Read)),
            ("PUT", "/v1/kv/default/k", "text/plain", Protocol::Http, Some(Write)),
            ("GET", "/healthz", "", Protocol::Http, None),
        ] {
            let request = make_request(method, path, kind);
            assert_eq!(Protocol::from_request(&request), protocol, "{path}");
            assert_eq!(protocol.classify_client_request(&request), client, "{path}");
        }
    }

    #[test]
    fn write_with_unknown_outcome_includes_retry_headers() {
        let mut failure =
            crate::errors::mark_outcome_unknown(crate::errors::node_overloaded("why"));
        failure = crate::errors::with_retry_info(failure, vec![1].into(), vec![0xab; 16].into());
        let response = Protocol::Http.error_response(&failure);
        assert_eq!(response.status(), 504);
        assert_eq!(response.headers()[CONTEXT], "kvc1.AQ");
        assert_eq!(response.headers()[REQUEST_ID], "ab".repeat(16));
        let json = error_to_json(&failure);
        assert_eq!((&json["outcome"], &json["context"]), (&json!("unknown"), &json!("kvc1.AQ")));
    }
}
