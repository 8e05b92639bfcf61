//! The HTTP API for applications and health probes. It uses the same port and the same request
//! handlers as the gRPC API.

mod batch;
mod batch_body;
mod headers;
mod kv;
mod metrics;
mod query;
mod ring;
mod routes;
mod watch;

use super::caller::get_credentials;
use super::daemon::Daemon;
use crate::health;
use futures_util::future::{BoxFuture, Either};
use http::header::{ALLOW, CACHE_CONTROL, CONTENT_TYPE};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use kvd_net::errors::{self, Failure};
use kvd_net::listener::protocol::{KV_PATH, Protocol, is_grpc_path};
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::body::Body;
use tower::{Layer, Service};

/// The OpenAPI document served at `/openapi.json`.
const OPENAPI: &str = include_str!("openapi.json");

/// The list of available endpoints, included in 404 responses.
const ENDPOINT_LIST: &str = "/v1/kv/KEYSPACE/KEY, /v1/kv/KEYSPACE?prefix=, POST /v1/kv/KEYSPACE, /v1/watch/KEYSPACE/KEY, /v1/watch/KEYSPACE?prefix=, /v1/ring, /healthz, /readyz, /metrics, /openapi.json";

/// A tower layer that handles plain HTTP requests and passes gRPC requests to the inner service.
#[derive(Clone)]
pub struct HttpLayer {
    /// The node that handles the requests.
    pub daemon: Arc<Daemon>,
    /// The set of HTTP endpoints to serve on this listener.
    pub endpoints: EndpointSet,
}

/// The set of endpoints that a port exposes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum EndpointSet {
    /// All endpoints, subject to access control.
    All,
    /// Only metrics and health probes, without access control.
    Metrics,
}

impl<S> Layer<S> for HttpLayer {
    type Service = HttpGrpcService<S>;

    fn layer(&self, grpc: S) -> HttpGrpcService<S> {
        HttpGrpcService { grpc, http: self.clone() }
    }
}

/// A gRPC service that also handles plain HTTP requests.
#[derive(Clone)]
pub struct HttpGrpcService<S> {
    grpc: S,
    http: HttpLayer,
}

impl<S> Service<Request<Body>> for HttpGrpcService<S>
where
    S: Service<Request<Body>, Response = Response<Body>>,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Either<S::Future, BoxFuture<'static, Result<Response<Body>, S::Error>>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.grpc.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if Protocol::from_request(&request) == Protocol::Grpc {
            return Either::Left(self.grpc.call(request));
        }
        let http = self.http.clone();
        Either::Right(Box::pin(async move { Ok(route_request(&http, request).await) }))
    }
}

async fn route_request(http: &HttpLayer, request: Request<Body>) -> Response<Body> {
    let HttpLayer { daemon, endpoints: serves } = http;
    let (path, serves_all) = (request.uri().path(), *serves == EndpointSet::All);
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    if serves_all && path.starts_with(KV_PATH) {
        let outcome = routes::handle_kv_request(daemon, request).await;
        return outcome.unwrap_or_else(|failure| {
            Protocol::Http.error_response(&if is_read {
                errors::into_read_failure(failure)
            } else {
                failure
            })
        });
    }
    if serves_all && path.starts_with(watch::WATCH_PATH) {
        let outcome = watch::handle_watch_request(daemon, request).await;
        let respond = |failure| Protocol::Http.error_response(&errors::into_read_failure(failure));
        return outcome.unwrap_or_else(respond);
    }
    match path {
        "/healthz" | "/readyz" | "/metrics" | "/openapi.json" if !is_read => {
            build_method_not_allowed_response("GET, HEAD")
        }
        // Liveness only means that the process is running and responding.
        "/healthz" => build_text_response("text/plain", "ok\n"),
        "/readyz" => match check_readiness(daemon, request.uri().query()) {
            Ok(()) => build_text_response("text/plain", "ok\n"),
            Err(reason) => Protocol::Http.error_response(&errors::into_read_failure(reason)),
        },
        "/metrics" => match check_metrics_access(daemon, &request) {
            Err(refused) if serves_all => Protocol::Http.error_response(&refused),
            _ => build_text_response(metrics::CONTENT_TYPE, metrics::render_metrics(daemon)),
        },
        "/v1/ring" if serves_all && !is_read => build_method_not_allowed_response("GET, HEAD"),
        "/v1/ring" if serves_all => ring::handle_ring_request(&daemon.node, &request)
            .unwrap_or_else(|it| Protocol::Http.error_response(&errors::into_read_failure(it))),
        "/openapi.json" if serves_all => build_text_response("application/json", OPENAPI),
        _ if serves_all && is_grpc_path(path) => match *request.method() {
            Method::POST => build_unsupported_media_type_response(path),
            _ => build_method_not_allowed_response("POST"),
        },
        _ => build_not_found_response(&errors::invalid_argument(
            &format!("no endpoint at {path}"),
            ENDPOINT_LIST,
        )),
    }
}

/// Checks the node's readiness, for one keyspace if the query names it. Any other query is ignored,
/// because existing probes may send one.
fn check_readiness(daemon: &Daemon, query: Option<&str>) -> Result<(), Failure> {
    let Some(query) = query.filter(|query| query.contains("keyspace")) else {
        return health::check_ready(&daemon.node);
    };
    if !query.starts_with("keyspace=") || query.contains('&') {
        return Err(errors::invalid_argument("unsupported query", "use only keyspace=NAME"));
    }
    let parameters = query::QueryParameters::from_query(Some(query), &["keyspace"])?;
    health::check_keyspace_ready(&daemon.node, parameters.get_text("keyspace")?.unwrap_or_default())
}

/// Checks that the client is allowed to read metrics. This requires the same permission as viewing
/// cluster status.
fn check_metrics_access(daemon: &Daemon, request: &Request<Body>) -> Result<(), Failure> {
    daemon.node.security.access.load().check_status_access(get_credentials(request.extensions()))
}

fn build_text_response(content_type: &'static str, text: impl Into<String>) -> Response<Body> {
    let mut response = Response::new(Body::new(text.into()));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static(content_type));
    response.headers_mut().insert(CACHE_CONTROL, HeaderValue::from_static("no-store"));
    response
}

fn build_not_found_response(failure: &Failure) -> Response<Body> {
    let mut response = Protocol::Http.error_response(failure);
    *response.status_mut() = StatusCode::NOT_FOUND;
    response
}

fn build_unsupported_media_type_response(path: &str) -> Response<Body> {
    let reason = format!("{path} is a gRPC path and requires Content-Type: application/grpc");
    let mut failure = errors::invalid_argument("unsupported content type", reason);
    failure.advice = format!("use a gRPC client, or the HTTP API under {KV_PATH}");
    let mut response = Protocol::Http.error_response(&failure);
    *response.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
    response
}

fn build_method_not_allowed_response(methods: &'static str) -> Response<Body> {
    let reason = format!("allowed methods: {methods}");
    let mut response =
        Protocol::Http.error_response(&errors::invalid_argument("method not allowed", reason));
    *response.status_mut() = StatusCode::METHOD_NOT_ALLOWED;
    response.headers_mut().insert(ALLOW, HeaderValue::from_static(methods));
    response
}
