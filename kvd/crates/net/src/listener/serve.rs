//! Serves HTTP/1.1 and HTTP/2 on accepted connections.
//!
//! This module uses hyper directly because tonic's server treats every request as gRPC. For
//! example, tonic reports a timeout as `200 OK` with a `grpc-status` header, which an HTTP client
//! would interpret as success.

use super::IncomingConnection;
use super::browser::BrowserPolicy;
use super::overflow;
use super::request::{self, Handler};
use crate::access::token::PresentedToken;
use futures_util::{FutureExt, Stream, StreamExt};
use http::header::CONNECTION;
use http::{HeaderValue, Request, Response, Version};
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::server::conn::auto::Builder;
use kvd_runtime::{simulation, task};
use proto::health::AVOID_HEADER;
use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::transport::server::Connected;

/// Maximum number of concurrent HTTP/2 streams per connection. The value is half of admission
/// control's minimum concurrency limit, so that one connection cannot starve the others. Additional
/// requests queue at the client.
const STREAMS_MAX: u32 = 128;

/// Maximum size of an HTTP/2 request's headers, in bytes. Exceeding the limit closes the
/// connection.
const HEADER_BYTES_MAX: u32 = 16 * 1024;

/// Maximum number of streams that a client may reset before the server has accepted them. Exceeding
/// the limit closes the connection.
const RESETS_MAX: usize = 20;

/// Maximum number of streams that the server resets because of protocol errors before it closes the
/// connection. Each reset uses memory until the client reads it (RUSTSEC-2024-0003).
const PROTOCOL_ERRORS_MAX: usize = 1024;

/// An HTTP/1.1 and HTTP/2 server for a single listening port.
#[derive(Clone)]
pub struct Server<H> {
    /// The handler for all requests on this port.
    pub handler: H,
    /// The policy that decides which browser requests are accepted.
    pub browsers: Arc<BrowserPolicy>,
    /// Returns the cluster's active protocol level.
    pub active_level: Arc<dyn Fn() -> u32 + Send + Sync>,
    /// Returns the percentage of requests that clients should send to other nodes.
    pub avoid_percent: Arc<dyn Fn() -> u8 + Send + Sync>,
    /// Age at which a connection is shut down gracefully.
    pub connection_age: Duration,
    /// A token whose cancellation starts a graceful shutdown of all connections.
    pub stop: CancellationToken,
}

impl<H: Handler> Server<H> {
    /// Serves connections until `stop` is cancelled, then waits for them to close.
    pub async fn run(self, incoming: impl Stream<Item = io::Result<IncomingConnection>>) {
        let (open, mut all_closed) = mpsc::channel::<Infallible>(1);
        {
            let mut incoming = pin!(incoming.take_until(self.stop.cancelled()));
            while let Some(connection) = incoming.next().await {
                if let Ok(connection) = connection {
                    self.spawn(connection, open.clone());
                }
                // Serve established connections first, so that a connection storm cannot delay them.
                tokio::task::yield_now().await;
            }
        }
        drop(open);
        all_closed.recv().await;
    }

    /// Spawns a task that serves one connection. The task drops `open` when the connection closes,
    /// which lets the server wait for all connections to finish.
    fn spawn(&self, connection: IncomingConnection, open: mpsc::Sender<Infallible>) {
        let (session, handler) = (connection.connect_info(), self.handler.clone());
        let browsers = Arc::clone(&self.browsers);
        let active_level = Arc::clone(&self.active_level);
        let avoid_percent = Arc::clone(&self.avoid_percent);
        // A child token, because polling the shared one would take a lock that all connections contend for.
        let (stop, age) = (self.stop.child_token(), self.connection_age);
        let close = stop.clone();
        let service = service_fn(move |request: Request<hyper::body::Incoming>| {
            session.record_headers_received();
            let mut request = request.map(Body::new);
            let admission = overflow::check_request(&session, request.uri().path());
            if admission.is_err() {
                session.record_close_announced();
                close.cancel(); // the client may get a regular slot when it reconnects
            }
            let avoid_percent = avoid_percent();
            request.extensions_mut().insert(Arc::clone(&session));
            if let Some(token) = PresentedToken::take_from(request.headers_mut()) {
                request.extensions_mut().insert(token);
            }
            // gRPC clients learn the level and the clock from the admin calls with which they discover
            // and probe nodes.
            let level = request.uri().path().starts_with("/kvd.v1.Admin/").then(&*active_level);
            let version = request.version();
            let http1_session = (version < Version::HTTP_2).then(|| Arc::clone(&session));
            request::handle_request(
                handler.clone(),
                Arc::clone(&browsers),
                level,
                admission,
                request,
            )
            .map(move |mut response| {
                if let Some(session) = http1_session.filter(|it| it.is_past_half_of_max_age()) {
                    session.record_close_announced();
                    close_after(&mut response, version);
                }
                if avoid_percent > 0 {
                    response.headers_mut().insert(AVOID_HEADER, u16::from(avoid_percent).into());
                }
                Ok::<_, Infallible>(response)
            })
            .boxed()
        });
        let connection = http_connection_builder()
            .serve_connection(TokioIo::new(connection), service)
            .into_owned();
        task::spawn(async move {
            let mut connection = pin!(connection);
            let outcome = tokio::select! {
                outcome = &mut connection => outcome,
                _ = tokio::time::timeout(age, stop.cancelled()) => {
                    connection.as_mut().graceful_shutdown();
                    connection.await
                }
            };
            if let Err(error) = outcome {
                tracing::trace!(%error, "connection failed");
            }
            drop(open);
        });
    }
}

/// Makes `response` the last one on its HTTP/1 connection.
///
/// HTTP/1 has no equivalent of GOAWAY. If the connection were closed between two requests at its
/// maximum age, a request in transit would fail, and the client could not tell whether it took effect.
fn close_after(response: &mut Response<Body>, request_version: Version) {
    response.headers_mut().insert(CONNECTION, HeaderValue::from_static("close"));
    // hyper appends `keep-alive` to an HTTP/1.1 response if an HTTP/1.0 client requested it.
    *response.version_mut() = request_version;
}

/// Spawns the tasks of HTTP/2 streams.
#[derive(Clone)]
struct Executor;

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, stream: F) {
        task::spawn(stream);
    }
}

fn http_connection_builder() -> Builder<Executor> {
    let mut builder = Builder::new(Executor);
    if simulation::is_active() {
        // hyper reads the real clock for this header.
        builder.http1().auto_date_header(false).http2().auto_date_header(false);
    }
    // hyper's timeout also runs between requests, and would close idle connections. The session limits
    // both idle time and the time that request headers may take.
    builder.http1().header_read_timeout(None);
    builder
        .http2()
        .timer(TokioTimer::new())
        .keep_alive_interval(Duration::from_secs(10))
        .keep_alive_timeout(Duration::from_secs(5))
        .max_pending_accept_reset_streams(RESETS_MAX)
        .max_local_error_reset_streams(PROTOCOL_ERRORS_MAX)
        .max_header_list_size(HEADER_BYTES_MAX)
        .max_concurrent_streams(STREAMS_MAX)
        .initial_stream_window_size(4 * 1024 * 1024)
        .initial_connection_window_size(16 * 1024 * 1024);
    builder
}
