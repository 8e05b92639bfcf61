//! Request middleware: browser security checks, timeouts, panic recovery and HEAD handling.

use super::browser::BrowserPolicy;
use super::failures;
use super::protocol::Protocol;
use super::timeout::get_grpc_timeout;
use super::window::{WriteWindow, report_time};
use crate::errors::{self, Failure};
use bytes::Bytes;
use http::header::CONTENT_LENGTH;
use http::{Method, Request, Response};
use http_body::{Body as HttpBody, Frame, SizeHint};
use kvd_runtime::{clock, panics};
use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use tonic::body::Body;
use tower::{Service, ServiceExt};

/// Maximum time between receiving a request's headers and sending the response headers. It is
/// longer than any request deadline. On a timeout, HTTP returns 408 and `not_applied` if the body
/// is incomplete, and otherwise 504 and `unknown`. gRPC returns `CANCELLED`. A shorter
/// `grpc-timeout` header also limits an HTTP upload.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(90);

/// An infallible, cloneable HTTP service that handles the requests on a port.
pub trait Handler:
    Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send>
    + Clone
    + Send
    + Sync
    + 'static
{
}

impl<S> Handler for S where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible, Future: Send>
        + Clone
        + Send
        + Sync
        + 'static
{
}

/// Handles one request and returns its response. Errors are encoded as gRPC or plain HTTP to match
/// the request. `admission` is an error if the connection may not make the request.
pub(super) async fn handle_request(
    handler: impl Handler,
    browsers: Arc<BrowserPolicy>,
    reported_level: Option<u32>,
    admission: Result<(), Failure>,
    mut request: Request<Body>,
) -> Response<Body> {
    let mut reports_time = reported_level.is_some();
    if let Some(window) = WriteWindow::from_headers(request.headers()) {
        request.extensions_mut().insert(window);
        reports_time = true;
    }
    let protocol = Protocol::from_request(&request);
    let is_read = protocol.is_read(&request);
    let refuse = |failure| {
        protocol.error_response(&if is_read { errors::into_read_failure(failure) } else { failure })
    };
    let is_head = request.method() == Method::HEAD;
    let mut response = match admission.and_then(|()| browsers.check(&request)) {
        Ok(sender) => {
            let mut response = match sender.preflight_response(&request) {
                Some(response) => response,
                None => {
                    call_with_time_limit(handler, protocol, request).await.unwrap_or_else(refuse)
                }
            };
            if reports_time {
                report_time(response.headers_mut());
            }
            if let Some(level) = reported_level {
                response.headers_mut().insert(proto::window::LEVEL_HEADER, level.into());
            }
            sender.add_headers(response.headers_mut());
            response
        }
        Err(failure) => refuse(failure),
    };
    if is_head {
        remove_body(&mut response);
    }
    response
}

/// Removes the body from a GET response to produce the HEAD response. hyper does this automatically
/// only for HTTP/1.1.
fn remove_body(response: &mut Response<Body>) {
    let body = std::mem::take(response.body_mut());
    if let Some(length @ 1..) = body.size_hint().exact() {
        response.headers_mut().entry(CONTENT_LENGTH).or_insert(length.into());
    }
}

async fn call_with_time_limit(
    handler: impl Handler,
    protocol: Protocol,
    request: Request<Body>,
) -> Result<Response<Body>, Failure> {
    let started = clock::now();
    let limit =
        get_grpc_timeout(request.headers()).map_or(RESPONSE_TIMEOUT, |it| it.min(RESPONSE_TIMEOUT));
    let deadline = started + limit;
    let request = match protocol {
        Protocol::Grpc => request,
        Protocol::Http => request.map(|body| Body::new(DeadlineBody { body, deadline, limit })),
    };
    let mut response = pin!(call_handler(handler, protocol, request));
    if let Ok(response) = timeout_at(deadline, &mut response).await {
        return response;
    }
    match protocol {
        Protocol::Grpc => Ok(Status::cancelled("Timeout expired").into_http()),
        // A handler that is still waiting for the body now fails on its own and knows that it
        // stored nothing. Any other handler is bounded by its own deadline, and its response is
        // more precise than "unknown".
        Protocol::Http => timeout_at(started + RESPONSE_TIMEOUT, response)
            .await
            .unwrap_or_else(|_| Err(failures::request_timed_out(RESPONSE_TIMEOUT))),
    }
}

async fn call_handler(
    handler: impl Handler,
    protocol: Protocol,
    request: Request<Body>,
) -> Result<Response<Body>, Failure> {
    // These calls change the node's membership in place, so a panic in them must abort.
    let is_fail_stop = protocol.is_from_peer(&request);
    let response = pin!(handler.oneshot(request));
    let Ok(response) = match is_fail_stop {
        true => response.await,
        false => panics::contain(response).await.map_err(|_| failures::handler_panicked())?,
    };
    Ok(response)
}

/// A request body that returns an error if it is still incomplete at its deadline. It needs no
/// timer, because [`call_with_time_limit`] wakes the reading task at the deadline.
struct DeadlineBody {
    body: Body,
    deadline: Instant,
    limit: Duration,
}

impl HttpBody for DeadlineBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match Pin::new(&mut self.body).poll_frame(context) {
            Poll::Pending if clock::now() >= self.deadline => {
                let failure = failures::upload_timed_out(self.limit);
                Poll::Ready(Some(Err(proto::error::status(&failure))))
            }
            frame => frame,
        }
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
