//! Sends one benchmark client's gets, puts and deletes over gRPC or HTTP.

use super::records::RecordGenerator;
use crate::connection::server_timeout_ms;
use crate::error::Failure;
use crate::exit::Exit;
use crate::http;
use crate::value::from_base64;
use bytes::Bytes;
use hyper::{Method, StatusCode};
use proto::client::Client;
use proto::context;
use proto::error::code_name;
use proto::rpc::Rpc;
use proto::v1::{DeleteRequest, ErrorCode, GetRequest, PutRequest};
use serde_json::Value;
use std::future::Future;
use std::time::Duration;
use tonic::Status;

/// The HTTP header that carries the causal context.
const CONTEXT: &str = "kvd-context";

/// The values and causal context of a key.
#[derive(Debug, Default)]
pub(super) struct StoredValues {
    pub values: Vec<Bytes>,
    pub context: Bytes,
}

/// Options applied to every request of a benchmark run.
#[derive(Clone, Debug)]
pub(super) struct RequestOptions {
    pub locality: crate::region::Locality,
    pub keyspace: String,
    pub r: Option<u32>,
    pub w: Option<u32>,
    pub timeout: Duration,
    pub records: RecordGenerator,
}

/// A connection to a node.
pub(super) enum Transport {
    Grpc(Client),
    Http(http::Connection),
}

impl Transport {
    pub(super) async fn get(
        &mut self,
        options: &RequestOptions,
        key: u64,
    ) -> Result<StoredValues, Failure> {
        let key = options.records.key(key);
        match self {
            Self::Grpc(client) => {
                let request = GetRequest {
                    keyspace: options.keyspace.clone(),
                    key,
                    r: options.r,
                    timeout_ms: server_timeout_ms(options.timeout),
                    explain: false,
                    ..Default::default()
                };
                let reply = call_grpc(options, "get", client, request).await?;
                let values = reply.siblings.into_iter().map(|sibling| sibling.value);
                Ok(StoredValues { values: values.collect(), context: reply.context })
            }
            Self::Http(connection) => {
                let path = options.build_http_path(&key, "r", options.r);
                let response = connection.send(Method::GET, &path, &[], Bytes::new());
                parse_stored_values(await_http_response(options, response).await?)
            }
        }
    }

    /// Writes the benchmark value generated from a key index and a put sequence number. The write
    /// replaces the siblings covered by the causal context `context`, or all siblings if `context`
    /// is `None`.
    pub(super) async fn put(
        &mut self,
        options: &RequestOptions,
        (number, put): (u64, u32),
        context: Option<Bytes>,
    ) -> Result<(), Failure> {
        let (key, value) =
            (options.records.key(number), options.records.generate_value(number, put));
        match self {
            Self::Grpc(client) => {
                let request = PutRequest {
                    keyspace: options.keyspace.clone(),
                    key,
                    value,
                    w: options.w,
                    timeout_ms: server_timeout_ms(options.timeout),
                    replace: context.is_none(),
                    context: context.unwrap_or_default(),
                    request_id: options.records.request_id(number, put),
                    ..Default::default()
                };
                call_grpc(options, "put", client, request).await.map(drop)
            }
            Self::Http(connection) => {
                let context = context.map(|context| context::to_text(&context));
                let header = context.as_deref().map(|context| (CONTEXT, context));
                let (path, headers) =
                    (options.build_http_path(&key, "w", options.w), header.as_slice());
                let response = connection.send(Method::PUT, &path, headers, value);
                check_success(&await_http_response(options, response).await?)
            }
        }
    }

    /// Deletes all values of a key.
    pub(super) async fn delete(
        &mut self,
        options: &RequestOptions,
        key: Bytes,
    ) -> Result<(), Failure> {
        match self {
            Self::Grpc(client) => {
                let request = DeleteRequest {
                    keyspace: options.keyspace.clone(),
                    key,
                    timeout_ms: server_timeout_ms(options.timeout),
                    replace: true,
                    ..Default::default()
                };
                call_grpc(options, "delete", client, request).await.map(drop)
            }
            Self::Http(connection) => {
                let path = options.build_http_path(&key, "w", None);
                let response = connection.send(Method::DELETE, &path, &[], Bytes::new());
                check_success(&await_http_response(options, response).await?)
            }
        }
    }
}

impl RequestOptions {
    /// Builds the URL path of an HTTP request for `key`. The key is not percent-encoded, because
    /// benchmark keys contain no characters that require it.
    fn build_http_path(&self, key: &[u8], quorum: &str, count: Option<u32>) -> String {
        let keyspace: String = self.keyspace.bytes().map(percent_encode).collect();
        let (key, timeout_ms) = (String::from_utf8_lossy(key), server_timeout_ms(self.timeout));
        let count = count.map(|count| format!("&{quorum}={count}")).unwrap_or_default();
        format!(
            "/v1/kv/{keyspace}/{key}?timeout={timeout_ms}ms{count}{}",
            self.locality.to_query(percent_encode)
        )
    }
}

fn percent_encode(byte: u8) -> String {
    match byte {
        b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' | b'-' | b'_' | b'.' => (byte as char).to_string(),
        _ => format!("%{byte:02X}"),
    }
}

async fn call_grpc<R: Rpc>(
    options: &RequestOptions,
    action: &str,
    client: &Client,
    request: R,
) -> Result<R::Reply, Failure> {
    let call = client.call(options.locality.apply(request), Some(options.timeout));
    let response = tokio::time::timeout(options.timeout, call).await;
    let response = response.unwrap_or_else(|_| Err(Status::deadline_exceeded("request timed out")));
    response.map_err(|status| Failure::from_status(&status, action))
}

async fn await_http_response(
    options: &RequestOptions,
    call: impl Future<Output = Result<http::HttpResponse, String>>,
) -> Result<http::HttpResponse, Failure> {
    match tokio::time::timeout(options.timeout, call).await {
        Ok(Ok(response)) => Ok(response),
        Ok(Err(reason)) => Err(connection_lost_error(&reason)),
        Err(_) => Err(Failure::new(Exit::TimedOut, "DEADLINE_EXCEEDED", "request timed out")),
    }
}

/// Returns the error for a lost connection.
pub(super) fn connection_lost_error(reason: &str) -> Failure {
    Failure::new(Exit::Unreachable, "CONNECTION_LOST", "the connection was lost").why(reason)
}

fn parse_stored_values(response: http::HttpResponse) -> Result<StoredValues, Failure> {
    let context = response.headers.get(CONTEXT).and_then(|context| context.to_str().ok());
    let context = context.and_then(context::from_text).unwrap_or_default();
    let values = match response.status {
        StatusCode::OK => vec![response.body],
        StatusCode::NOT_FOUND if parse_error_code(&response) == "NOT_FOUND" => Vec::new(),
        StatusCode::CONFLICT => {
            let found: Value = serde_json::from_slice(&response.body).unwrap_or_default();
            let values = found["values"].as_array().into_iter().flatten();
            let decoded =
                values.map(|it| from_base64(it["value_b64"].as_str().unwrap_or_default()));
            decoded.map(|value| value.map(Bytes::from)).collect::<Result<_, _>>()?
        }
        _ => return Err(parse_http_error(&response)),
    };
    Ok(StoredValues { values, context })
}

fn check_success(response: &http::HttpResponse) -> Result<(), Failure> {
    if response.status.is_success() { Ok(()) } else { Err(parse_http_error(response)) }
}

fn parse_http_error(response: &http::HttpResponse) -> Failure {
    let found = ErrorCode::from_str_name(&format!("ERROR_CODE_{}", parse_error_code(response)));
    match found {
        Some(found) => {
            Failure::new(Exit::from_code(found), code_name(found), "the request was rejected")
        }
        None => Failure::new(Exit::Internal, "INTERNAL", format!("HTTP {}", response.status)),
    }
}

fn parse_error_code(response: &http::HttpResponse) -> String {
    let found: Value = serde_json::from_slice(&response.body).unwrap_or_default();
    found["code"].as_str().unwrap_or_default().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;
    use hyper::HeaderMap;

    fn make_http_response(status: u16, body: &'static str) -> http::HttpResponse {
        let status = StatusCode::from_u16(status).unwrap();
        http::HttpResponse {
            status,
            headers: HeaderMap::new(),
            body: Bytes::from_static(body.as_bytes()),
        }
    }

    #[test]
    fn http_responses_map_to_the_same_results_as_grpc() {
        let values = |response| parse_stored_values(response).map(|held| held.values);
        assert_eq!(values(make_http_response(200, "x")).unwrap(), ["x"]);
        assert!(values(make_http_response(404, r#"{"code":"NOT_FOUND"}"#)).unwrap().is_empty());
        let several =
            r#"{"code":"SEVERAL_VALUES","values":[{"value_b64":"YQ=="},{"value_b64":"Yg=="}]}"#;
        assert_eq!(values(make_http_response(409, several)).unwrap(), ["a", "b"]);
        let unknown =
            values(make_http_response(404, r#"{"code":"KEYSPACE_UNKNOWN"}"#)).unwrap_err();
        assert_eq!((unknown.code(), unknown.exit), ("KEYSPACE_UNKNOWN", Exit::NotFound));
        let unmet =
            check_success(&make_http_response(503, r#"{"code":"QUORUM_UNMET"}"#)).unwrap_err();
        assert_eq!((unmet.code(), unmet.exit), ("QUORUM_UNMET", Exit::QuorumUnmet));
        assert_eq!(check_success(&make_http_response(500, "oops")).unwrap_err().code(), "INTERNAL");
        assert!(check_success(&make_http_response(204, "")).is_ok());
    }
}
