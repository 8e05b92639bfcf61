//! Memory accounting for client requests and responses. A request's bytes are charged from their
//! arrival until the response is produced, and a response's bytes until the client has received
//! them. All clients share one limit, and a single address may use at most half of it. A request
//! that would exceed a limit is rejected immediately, and in-flight requests continue. Peer traffic
//! is limited separately.

use super::admission::Intake;
use super::protocol::{ClientRequest, Protocol};
use super::session::Session;
use super::timeout::AnswerBy;
use super::trace::Trace;
use crate::errors::{self, Failure};
use crate::stats::Stats;
use bytes::Bytes;
use http::{Request, Response};
use http_body::{Body as HttpBody, Frame, SizeHint};
use std::collections::HashMap;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use tonic::body::Body;
use tower::{Layer, Service};

/// The memory that a response occupies until it is sent. The handler stores this in the response's
/// extensions. A response that does not fit is replaced with an error, unless the request may have
/// written data.
#[derive(Clone, Copy, Debug)]
pub struct AnswerBytes(pub usize);

/// The memory budget shared by all clients.
pub struct ClientMemory {
    bytes_max: usize,
    held: AtomicUsize,
    of_address: Mutex<HashMap<IpAddr, usize>>,
}

impl ClientMemory {
    /// Creates a budget of `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { bytes_max, held: AtomicUsize::new(0), of_address: Mutex::default() })
    }

    /// Charges `bytes` to an address if they fit, or regardless of the limits if `overdraw` is set.
    fn charge(&self, address: IpAddr, bytes: usize, overdraw: bool) -> bool {
        let mut of_address = self.of_address.lock().unwrap_or_else(PoisonError::into_inner);
        let held = self.held.load(Ordering::Relaxed);
        let its = of_address.entry(address).or_default();
        // An address's first charge is exempt from the per-address limit, because request size is
        // limited separately.
        let fits = *its == 0 || *its + bytes <= self.bytes_max / 2;
        if !overdraw && (held + bytes > self.bytes_max || !fits) {
            if *its == 0 {
                of_address.remove(&address);
            }
            return false;
        }
        *its += bytes;
        self.held.store(held + bytes, Ordering::Relaxed);
        true
    }

    fn give_back(&self, address: IpAddr, bytes: usize) {
        let mut of_address = self.of_address.lock().unwrap_or_else(PoisonError::into_inner);
        let held = self.held.load(Ordering::Relaxed);
        self.held.store(held.saturating_sub(bytes), Ordering::Relaxed);
        if let Some(its) = of_address.get_mut(&address) {
            *its = its.saturating_sub(bytes);
            if *its == 0 {
                of_address.remove(&address);
            }
        }
    }
}

/// The memory charged to one request, released on drop. It is stored in the request's extensions,
/// so that a task that outlives the client connection can keep it.
pub struct Lease {
    memory: Arc<ClientMemory>,
    /// The statistics in which to count an out-of-memory rejection, or `None` if this is not a
    /// key-value request.
    counts_at: Option<Arc<Stats>>,
    session: Arc<Session>,
    bytes: AtomicUsize,
    /// The part of `bytes` that is currently being received or sent.
    in_transit: AtomicUsize,
    /// Whether the request was admitted as a write and may therefore have stored data.
    is_write: AtomicBool,
}

impl Lease {
    fn new(
        memory: &Arc<ClientMemory>,
        session: &Arc<Session>,
        counts_at: Option<&Arc<Stats>>,
    ) -> Arc<Self> {
        session.begins();
        Arc::new(Self {
            memory: Arc::clone(memory),
            counts_at: counts_at.cloned(),
            session: Arc::clone(session),
            bytes: AtomicUsize::new(0),
            in_transit: AtomicUsize::new(0),
            is_write: AtomicBool::new(false),
        })
    }

    /// Records that the request is about to write. Its response is then sent even if it exceeds the
    /// memory limit, because a rejection would tell the client to repeat a write that was applied.
    /// The excess is charged, so new requests are rejected until it is released.
    pub fn begin_write(&self) {
        self.is_write.store(true, Ordering::Relaxed);
    }

    fn take(&self, bytes: usize) -> bool {
        let overdraw = self.is_write.load(Ordering::Relaxed);
        let taken = bytes == 0 || self.memory.charge(self.session.ip(), bytes, overdraw);
        if taken {
            self.session.holds(bytes);
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
            self.in_transit.fetch_add(bytes, Ordering::Relaxed);
        }
        taken
    }

    /// Counts and returns an overload error for a request that does not fit in the budget.
    fn refuse(&self, why: &str) -> Failure {
        let refused = errors::overloaded(why);
        if let Some(stats) = &self.counts_at {
            stats.count_failure(&refused);
        }
        refused
    }

    /// Records that the transfer is complete, so that processing time is not mistaken for a stalled
    /// client.
    fn has_arrived(&self) {
        self.session.frees(self.in_transit.swap(0, Ordering::Relaxed));
    }
}

impl Lease {
    /// Releases all memory charged so far.
    fn give_back(&self) {
        let bytes = self.bytes.swap(0, Ordering::Relaxed);
        self.has_arrived();
        if bytes > 0 {
            self.memory.give_back(self.session.ip(), bytes);
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.give_back();
        self.session.ends();
    }
}

/// A layer that charges request and response bodies to the client memory budget.
#[derive(Clone)]
pub struct MemoryLayer {
    /// The memory budget.
    pub memory: Arc<ClientMemory>,
    /// Admission control, used to reject requests before their bodies are decoded.
    pub intake: Arc<Intake>,
    /// The statistics in which rejected requests are counted.
    pub stats: Arc<Stats>,
}

impl<S> Layer<S> for MemoryLayer {
    type Service = Counted<S>;

    fn layer(&self, inner: S) -> Counted<S> {
        Counted {
            inner,
            memory: Arc::clone(&self.memory),
            intake: Arc::clone(&self.intake),
            stats: Arc::clone(&self.stats),
        }
    }
}

/// A service whose request and response bodies are charged to the client memory budget.
#[derive(Clone)]
pub struct Counted<S> {
    inner: S,
    memory: Arc<ClientMemory>,
    intake: Arc<Intake>,
    stats: Arc<Stats>,
}

impl<S> Service<Request<Body>> for Counted<S>
where
    S: Service<Request<Body>, Response = Response<Body>> + Clone + Send + 'static,
    S::Future: Send,
{
    type Response = Response<Body>;
    type Error = S::Error;
    type Future = Pin<Box<dyn Future<Output = Result<Response<Body>, S::Error>> + Send>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let Some(session) = request.extensions().get::<Arc<Session>>().cloned() else {
            return Box::pin(self.inner.call(request));
        };
        let protocol = Protocol::of(&request);
        if protocol.is_from_peer(&request) {
            if !session.may_be_node() {
                let refused = proto::error::status(&errors::no_node(&session.who()));
                return Box::pin(async move { Ok(refused.into_http()) });
            }
            return Box::pin(self.inner.call(request));
        }
        let client = protocol.client_request(&request);
        // Keep rejections cheap under overload: the request body is neither buffered nor decoded.
        let ends = protocol.request_ends(&request);
        if let Some(client) = client
            && let Err(refused) = self.intake.has_place()
        {
            self.stats.count_failure(&refused);
            self.stats.refused.add();
            let is_read = client == ClientRequest::Read;
            let refused = if is_read { errors::of_a_read(refused) } else { refused };
            let held = Lease::new(&self.memory, &session, None);
            return Box::pin(async move {
                if ends {
                    drain(request.into_body()).await;
                }
                drop(held);
                Ok(protocol.refuse(&refused))
            });
        }
        let held = Lease::new(&self.memory, &session, client.map(|_| &self.stats));
        let rest: Rest = Arc::default();
        let mut counted = {
            let (held, rest) = (Arc::clone(&held), ends.then(|| Arc::clone(&rest)));
            request.map(|body| Body::new(HeldBody { body, held, counts: true, rest }))
        };
        counted.extensions_mut().insert(Arc::clone(&held));
        if let Some(until) = AnswerBy::of(counted.headers()) {
            counted.extensions_mut().insert(until);
        }
        if let Some(trace) = Trace::of(counted.headers()) {
            counted.extensions_mut().insert(trace);
        }
        let answered = self.inner.call(counted);
        Box::pin(async move {
            let answer = answered.await?;
            held.give_back();
            let left = rest.lock().unwrap_or_else(PoisonError::into_inner).take();
            if let Some(left) = left {
                drain(left).await;
            }
            let bytes = answer.extensions().get::<AnswerBytes>().map_or(0, |bytes| bytes.0);
            if !held.take(bytes) {
                let refused = held.refuse("the client memory limit was reached because clients are reading responses \
                     too slowly");
                return Ok(protocol.refuse(&errors::of_a_read(refused)));
            }
            Ok(answer.map(|body| Body::new(HeldBody { body, held, counts: false, rest: None })))
        })
    }
}

/// The part of a request body that was still unread when the response was produced.
type Rest = Arc<Mutex<Option<Body>>>;

/// Maximum bytes drained from a rejected request. This exceeds the size of any valid request.
const DRAINED_MAX: usize = 64 * 1024 * 1024;

/// Reads and discards the rest of a rejected request. Data that arrives after the response counts
/// as an HTTP/2 error, and too many of those close the connection with all of its streams.
async fn drain(mut body: Body) {
    let mut bytes = 0;
    while let Some(Ok(frame)) = next_frame(&mut body).await {
        bytes += frame.data_ref().map_or(0, Bytes::len);
        if bytes > DRAINED_MAX {
            return;
        }
    }
}

async fn next_frame(body: &mut Body) -> Option<Result<Frame<Bytes>, tonic::Status>> {
    std::future::poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await
}

/// Outgoing bytes that keep their memory lease alive.
struct KeptBytes {
    bytes: Bytes,
    _held: Arc<Lease>,
}

impl AsRef<[u8]> for KeptBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Chunks smaller than this are not worth wrapping in [`LeasedBytes`].
const SMALL_BYTES: usize = 4096;

/// A request body, which is charged as it arrives, or a response body, which was charged in
/// advance. The memory is released when the body has been consumed or dropped.
struct HeldBody {
    body: Body,
    held: Arc<Lease>,
    counts: bool,
    /// Receives the body if it is dropped before being read to the end.
    rest: Option<Rest>,
}

impl HttpBody for HeldBody {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        let this = self.get_mut();
        let frame = std::task::ready!(Pin::new(&mut this.body).poll_frame(context));
        let bytes = match &frame {
            Some(Ok(frame)) if this.counts => frame.data_ref().map_or(0, Bytes::len),
            _ => 0,
        };
        if !this.held.take(bytes) {
            let why = "the memory limit for client requests has been reached";
            return Poll::Ready(Some(Err(proto::error::status(&this.held.refuse(why)))));
        }
        if this.counts {
            if frame.is_none() || this.body.is_end_stream() {
                this.held.has_arrived();
            }
            return Poll::Ready(frame);
        }
        // The transport may buffer these bytes for a long time, so they stay charged until it drops
        // them.
        let held = &this.held;
        Poll::Ready(frame.map(|frame| {
            let kept = |bytes| match bytes {
                small if Bytes::len(&small) < SMALL_BYTES => small,
                bytes => Bytes::from_owner(KeptBytes { bytes, _held: Arc::clone(held) }),
            };
            frame.map(|frame| frame.map_data(kept))
        }))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for HeldBody {
    fn drop(&mut self) {
        if self.counts {
            self.held.has_arrived();
        }
        if let Some(rest) = self.rest.take().filter(|_| !self.body.is_end_stream()) {
            let body = std::mem::take(&mut self.body);
            *rest.lock().unwrap_or_else(PoisonError::into_inner) = Some(body);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fair_share::FairShare;
    use super::*;
    use std::convert::Infallible;
    use std::time::Duration;
    use tower::service_fn;

    /// A body of four-byte frames that counts how many have been read.
    struct Frames {
        left: usize,
        heard: Arc<AtomicUsize>,
    }

    impl HttpBody for Frames {
        type Data = Bytes;
        type Error = tonic::Status;

        fn poll_frame(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
            if self.left == 0 {
                return Poll::Ready(None);
            }
            self.left -= 1;
            self.heard.fetch_add(1, Ordering::Relaxed);
            Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(b"four")))))
        }
    }

    #[tokio::test]
    async fn a_request_that_is_refused_in_the_middle_is_heard_to_its_end() {
        let (memory, intake, stats) = (ClientMemory::new(10), Arc::default(), Arc::default());
        let layer = MemoryLayer { memory, intake, stats };
        // Like a unary handler, this responds with the error from reading the body.
        let mut service = layer.layer(service_fn(|request: Request<Body>| async move {
            let mut body = request.into_body();
            loop {
                match next_frame(&mut body).await {
                    Some(Ok(_)) => {}
                    Some(Err(refused)) => return Ok::<_, Infallible>(refused.into_http()),
                    None => return Ok(Response::new(Body::empty())),
                }
            }
        }));
        let from = "127.0.0.1:2".parse().unwrap();
        let age = Duration::from_secs(60);
        let session = Session::new(from, false, None, age, FairShare::new().join()).unwrap();
        for (frames, is_refused) in [(1, false), (1000, true), (1, false)] {
            let heard = Arc::new(AtomicUsize::new(0));
            let body = Body::new(Frames { left: frames, heard: Arc::clone(&heard) });
            let mut request = Request::post("/kvd.v1.Kv/Put").body(body).unwrap();
            request.extensions_mut().insert(Arc::clone(&session));
            let answer = service.call(request).await.unwrap();
            assert_eq!(answer.headers().contains_key("grpc-status"), is_refused);
            assert_eq!(heard.load(Ordering::Relaxed), frames);
        }
    }

    #[test]
    fn no_address_has_more_than_half_and_all_have_no_more_than_there_is() {
        let memory = ClientMemory::new(100);
        let [a, b, c] = [1, 2, 3].map(|last| IpAddr::from([10, 0, 0, last]));
        assert!(memory.charge(a, 30, false) && memory.charge(a, 20, false));
        assert!(!memory.charge(a, 1, false), "one address may use at most half of the budget");
        assert!(memory.charge(b, 50, false));
        assert!(!memory.charge(c, 1, false), "the budget is exhausted");
        memory.give_back(a, 50);
        assert!(memory.charge(c, 50, false));
        memory.give_back(c, 50);
        assert!(memory.charge(a, 50, false), "released memory is available again");
        memory.give_back(a, 50);
        memory.give_back(b, 50);
        assert!(memory.charge(a, 80, false), "a single request may exceed the per-address limit");
        assert_eq!(memory.of_address.lock().unwrap().len(), 1);
    }
}
