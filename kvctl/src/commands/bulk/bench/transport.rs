//! Sends one benchmark client's gets, puts and deletes over gRPC or HTTP.

use super::records::RecordGenerator;
use super::router::Router;
use crate::connection::{RetryPolicy, Route, server_timeout_ms};
use crate::encoding::from_base64;
use crate::error::Failure;
use crate::exit::Exit;
use crate::http;
use bytes::Bytes;
use hyper::{Method, StatusCode};
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use proto::client::Client;
use proto::context;
use proto::error::code_name;
use proto::rpc::Rpc;
use proto::v1::{DeleteRequest, ErrorCode, GetRequest, PutRequest};
use serde_json::Value;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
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

/// A connection to one node, or a router that selects a node for each request.
pub(super) enum Transport {
    Grpc(Client),
    Http(http::Connection),
    Routed(Arc<Router>),
}

/// The parts of an HTTP request.
struct HttpRequest<'a> {
    method: Method,
    path: String,
    headers: &'a [(&'static str, &'a str)],
    body: Bytes,
}

impl Transport {
    pub(super) async fn get(
        &mut self,
        options: &RequestOptions,
        key: u64,
    ) -> Result<StoredValues, Failure> {
        let key = options.records.key(key);
        let route = Route::Key { keyspace: &options.keyspace, key: &key };
        if let Some(grpc) = self.as_grpc() {
            let request = |budget| GetRequest {
                keyspace: options.keyspace.clone(),
                key: key.clone(),
                r: options.r,
                timeout_ms: server_timeout_ms(budget),
                ..Default::default()
            };
            let reply = grpc.call(options, "get", RetryPolicy::Read, route, request).await?;
            let values = reply.siblings.into_iter().map(|sibling| sibling.value);
            return Ok(StoredValues { values: values.collect(), context: reply.context });
        }
        let path = options.build_http_path(&key, "r", options.r);
        let request = HttpRequest { method: Method::GET, path, headers: &[], body: Bytes::new() };
        parse_stored_values(self.send_http(options, route, request).await?)
    }

    /// Writes the benchmark value generated from a key index and a put sequence number. The write
    /// replaces the siblings covered by the causal context `context`, or all siblings if `context`
    /// is `None`.
    pub(super) async fn put(
        &mut self,
        options: &RequestOptions,
        client: usize,
        number: u64,
        put: u32,
        context: Option<Bytes>,
    ) -> Result<(), Failure> {
        let (key, value) =
            (options.records.key(number), options.records.generate_value(number, put));
        let route = Route::Key { keyspace: &options.keyspace, key: &key };
        if let Some(grpc) = self.as_grpc() {
            let was_sent = AtomicBool::new(false);
            let request = |budget| PutRequest {
                keyspace: options.keyspace.clone(),
                key: key.clone(),
                value: value.clone(),
                w: options.w,
                timeout_ms: server_timeout_ms(budget),
                replace: context.is_none(),
                context: context.clone().unwrap_or_default(),
                request_id: options.records.request_id(client, number, put),
                retry: was_sent.swap(true, Relaxed),
                ..Default::default()
            };
            return grpc.call(options, "put", RetryPolicy::Write, route, request).await.map(drop);
        }
        let context = context.map(|context| context::to_text(&context));
        let header = context.as_deref().map(|context| (CONTEXT, context));
        let (path, headers) = (options.build_http_path(&key, "w", options.w), header.as_slice());
        let request = HttpRequest { method: Method::PUT, path, headers, body: value };
        check_success(&self.send_http(options, route, request).await?)
    }

    /// Deletes all values of a key.
    pub(super) async fn delete(
        &mut self,
        options: &RequestOptions,
        key: Bytes,
    ) -> Result<(), Failure> {
        let route = Route::Key { keyspace: &options.keyspace, key: &key };
        if let Some(grpc) = self.as_grpc() {
            let request = |budget| DeleteRequest {
                keyspace: options.keyspace.clone(),
                key: key.clone(),
                timeout_ms: server_timeout_ms(budget),
                replace: true,
                ..Default::default()
            };
            let reply = grpc.call(options, "delete", RetryPolicy::Write, route, request);
            return reply.await.map(drop);
        }
        let path = options.build_http_path(&key, "w", None);
        let request =
            HttpRequest { method: Method::DELETE, path, headers: &[], body: Bytes::new() };
        check_success(&self.send_http(options, route, request).await?)
    }

    fn as_grpc(&self) -> Option<Grpc<'_>> {
        match self {
            Self::Grpc(client) => Some(Grpc::Direct(client)),
            Self::Routed(router) if router.http.is_none() => Some(Grpc::Routed(router)),
            _ => None,
        }
    }

    async fn send_http(
        &mut self,
        options: &RequestOptions,
        route: Route<'_>,
        HttpRequest { method, path, headers, body }: HttpRequest<'_>,
    ) -> Result<http::HttpResponse, Failure> {
        let router = match self {
            Self::Http(connection) => {
                let response = connection.send(method, &path, headers, body);
                return await_http_response(options, response).await;
            }
            Self::Routed(router) => Some(&**router),
            Self::Grpc(_) => None,
        };
        let Some((router, dialer)) = router.and_then(|it| Some((it, it.http.as_ref()?))) else {
            return Err(Failure::internal("the benchmark client does not use HTTP"));
        };
        let (link, idle) = router.check_out(route).await?;
        let exchange = async {
            let mut connection = match idle {
                Some(connection) => connection,
                None => dialer.connect(link.endpoint()).await?,
            };
            let response = connection.send(method, &path, headers, body).await?;
            if response.status == StatusCode::SERVICE_UNAVAILABLE
                && parse_error_code(&response) == "DRAINING"
            {
                router.discard(&link);
            } else {
                router.check_in(&link, connection);
            }
            Ok(response)
        };
        await_http_response(options, exchange).await.inspect_err(|_| router.discard(&link))
    }
}

/// A transport that uses gRPC.
enum Grpc<'a> {
    Direct(&'a Client),
    Routed(&'a Router),
}

impl Grpc<'_> {
    async fn call<R: Rpc>(
        &self,
        options: &RequestOptions,
        action: &str,
        policy: RetryPolicy,
        route: Route<'_>,
        request: impl Fn(Duration) -> R + Send + Sync,
    ) -> Result<R::Reply, Failure> {
        match self {
            Self::Direct(client) => {
                call_grpc(options, action, client, request(options.timeout)).await
            }
            Self::Routed(it) => it.connection.call_routed(action, policy, route, request).await,
        }
    }
}

impl RequestOptions {
    /// Builds the URL path of an HTTP request for `key`. The key is not percent-encoded, because
    /// benchmark keys contain no characters that require it.
    fn build_http_path(&self, key: &[u8], quorum: &str, count: Option<u32>) -> String {
        let keyspace = utf8_percent_encode(&self.keyspace, NON_ALPHANUMERIC);
        let (key, timeout_ms) = (String::from_utf8_lossy(key), server_timeout_ms(self.timeout));
        let count = count.map(|count| format!("&{quorum}={count}")).unwrap_or_default();
        format!("/v1/kv/{keyspace}/{key}?timeout={timeout_ms}ms{count}{}", self.locality.to_query())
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
