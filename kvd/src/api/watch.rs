//! The `kvd.v1.Watch` gRPC service, and the access checks that it shares with the HTTP long poll.
//!
//! The service frames its responses itself. tonic would allocate an 8 KiB buffer for each stream,
//! which is more than an idle watcher otherwise needs, and could not charge streamed replies to the
//! client memory budget.

use super::caller::{check_http_right, retain_credentials};
use super::daemon::Daemon;
use bytes::{BufMut, Bytes};
use futures_util::future::BoxFuture;
use futures_util::stream;
use http::header::CONTENT_TYPE;
use http::{Extensions, HeaderMap, HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, Limited, StreamBody};
use kvd_cluster::node::Node;
use kvd_coordinator::watch::Watcher;
use kvd_net::access::Permission;
use kvd_net::errors::{self, Failure};
use kvd_net::listener::failures::catch_panic;
use kvd_net::listener::memory::MemoryLease;
use kvd_net::listener::protocol::Protocol;
use prost::Message;
use proto::v1::{WatchReply, WatchRequest, watch_server};
use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};
use tonic::Status;
use tonic::body::Body;
use tonic::server::NamedService;
use tower::Service;

/// The path of the service's only method.
const METHOD_PATH: &str = "/kvd.v1.Watch/Watch";

/// The maximum size of a request. The largest key and cursor need less than a quarter of it.
const REQUEST_BYTES_MAX: usize = 64 * 1024;

/// The size of the header of a gRPC message: a compression flag and a 32-bit length.
const MESSAGE_HEADER_BYTES: usize = 5;

/// A watch and the credentials of its client, which are checked again for every reply.
pub(super) struct ClientWatch {
    node: Arc<Node>,
    credentials: Extensions,
    pub(super) watcher: Watcher,
}

impl ClientWatch {
    pub(super) fn open(
        daemon: &Daemon,
        extensions: Extensions,
        request: WatchRequest,
    ) -> Result<Self, Failure> {
        check_http_right(&daemon.node, &extensions, Permission::Read, &request.keyspace)?;
        let watcher = Watcher::open(&daemon.watches, request)?;
        let credentials =
            retain_credentials(tonic::Request::from_parts(Default::default(), extensions, ()));
        Ok(Self {
            node: Arc::clone(&daemon.node),
            credentials: credentials.into_parts().1,
            watcher,
        })
    }

    /// Returns the next reply, or `None` if the client is up to date.
    pub(super) async fn read(&mut self) -> Result<Option<WatchReply>, Failure> {
        // The read is boxed so that an idle watcher does not keep its memory.
        let outcome = Box::pin(catch_panic(self.watcher.read())).await;
        check_http_right(&self.node, &self.credentials, Permission::Read, self.watcher.keyspace())?;
        outcome
    }
}

/// Implementation of the `kvd.v1.Watch` gRPC service.
#[derive(Clone)]
pub struct WatchService {
    /// The node that serves the watches.
    pub daemon: Arc<Daemon>,
}

impl NamedService for WatchService {
    const NAME: &'static str = watch_server::SERVICE_NAME;
}

impl Service<Request<Body>> for WatchService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let daemon = Arc::clone(&self.daemon);
        Box::pin(async move {
            if request.uri().path() != METHOD_PATH {
                return Ok(Status::unimplemented("unknown method").into_http());
            }
            let response = start_stream(&daemon, request).await.map_err(errors::into_read_failure);
            Ok(response.unwrap_or_else(|failure| Protocol::Grpc.error_response(&failure)))
        })
    }
}

/// The state of a response stream.
struct ReplyStream {
    watch: ClientWatch,
    memory: Option<Arc<MemoryLease>>,
    /// The first reply, until it is sent.
    first: Option<Bytes>,
}

async fn start_stream(daemon: &Daemon, request: Request<Body>) -> Result<Response<Body>, Failure> {
    let (head, body) = request.into_parts();
    let memory = head.extensions.get::<Arc<MemoryLease>>().cloned();
    let watch = ClientWatch::open(daemon, head.extensions, decode_request(body).await?)?;
    let mut replies = Box::new(ReplyStream { watch, memory, first: None });
    let first =
        replies.watch.read().await?.map_or_else(|| replies.watch.watcher.empty_reply(), Ok)?;
    replies.first = Some(replies.encode(&first)?);
    let frames = stream::unfold(Some(replies), |replies| async move {
        let mut replies = replies?;
        let (frame, rest) = match replies.next().await {
            Ok(message) => (Frame::data(message), Some(replies)),
            Err(failure) => (Frame::trailers(build_trailers(failure)), None),
        };
        Some((Ok::<_, Infallible>(frame), rest))
    });
    let mut response = Response::new(Body::new(StreamBody::new(frames)));
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
    Ok(response)
}

impl ReplyStream {
    async fn next(&mut self) -> Result<Bytes, Failure> {
        if let Some(first) = self.first.take() {
            return Ok(first);
        }
        loop {
            self.watch.watcher.wait().await;
            if let Some(reply) = self.watch.read().await? {
                return self.encode(&reply);
            }
        }
    }

    fn encode(&self, reply: &WatchReply) -> Result<Bytes, Failure> {
        let length = reply.encoded_len();
        let mut message = Vec::with_capacity(MESSAGE_HEADER_BYTES + length);
        message.put_u8(0);
        message.put_u32(length as u32);
        reply.encode(&mut message).map_err(|error| errors::internal_error(error.to_string()))?;
        match &self.memory {
            Some(memory) => memory.charge_streamed(message),
            None => Ok(message.into()),
        }
    }
}

async fn decode_request(body: Body) -> Result<WatchRequest, Failure> {
    let invalid = |reason: String| errors::invalid_argument("invalid watch request", reason);
    let body = Limited::new(body, REQUEST_BYTES_MAX).collect().await.map_err(|error| {
        match error.downcast_ref::<Status>().and_then(proto::error::detail) {
            Some(refused) => Box::new(refused),
            None => {
                invalid(format!("expected a message of at most {REQUEST_BYTES_MAX} bytes: {error}"))
            }
        }
    });
    match body?.to_bytes().split_first_chunk::<MESSAGE_HEADER_BYTES>() {
        Some(([0, length @ ..], message))
            if u32::from_be_bytes(*length) as usize == message.len() =>
        {
            WatchRequest::decode(message).map_err(|error| invalid(error.to_string()))
        }
        _ => Err(invalid("expected exactly one uncompressed gRPC message".into())),
    }
}

fn build_trailers(failure: Failure) -> HeaderMap {
    let mut trailers =
        Protocol::Grpc.error_response(&errors::into_read_failure(failure)).into_parts().0.headers;
    trailers.remove(CONTENT_TYPE);
    trailers
}
