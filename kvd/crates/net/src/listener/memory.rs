//! Memory accounting for client requests and responses. A request's bytes are charged from their
//! arrival until the response is produced, and a response's bytes until the client has received
//! them. All clients share one limit, and a single address may use at most half of it. A request
//! that would exceed a limit is rejected immediately, and in-flight requests continue. Peer traffic
//! is limited separately.

use super::admission::AdmissionControl;
use super::protocol::{ClientRequestKind, Protocol};
use super::session::Session;
use super::timeout::ResponseDeadline;
use super::trace::Trace;
use crate::access::Credentials;
use crate::errors::{self, Failure};
use crate::stats::Stats;
use crate::stats::traffic::{Counts, FinishedRequest, Sender};
use bytes::Bytes;
use http::{Request, Response};
use http_body::{Body as HttpBody, Frame, SizeHint};
use kvd_core::admission::SMALL_BYTES_MAX;
use kvd_runtime::sync::Mutex;
use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll};
use tonic::body::Body;
use tower::{Layer, Service};

/// The reason for rejecting a response that exceeds the budget.
const SLOW_READERS: &str =
    "the client memory limit was reached because clients are reading responses too slowly";

/// The size of a response in bytes. A handler adds this value to the response's extensions to have
/// the response charged to the client memory budget. If the response exceeds the budget, it is
/// replaced with an error, unless the request may already have written data.
#[derive(Clone, Copy, Debug)]
pub struct ResponseBytes(pub usize);

/// The amount by which a charge may exceed the limits.
#[derive(Clone, Copy)]
enum Overdraft {
    None,
    /// 1/32 of the budget, so that large requests cannot lock out small ones.
    SmallRequest,
    Unlimited,
}

/// The memory budget shared by all clients.
pub struct ClientMemory {
    bytes_max: usize,
    used: AtomicUsize,
    by_address: Mutex<HashMap<IpAddr, usize>>,
}

impl ClientMemory {
    /// Creates a budget of `bytes_max` bytes.
    pub fn new(bytes_max: usize) -> Arc<Self> {
        Arc::new(Self { bytes_max, used: AtomicUsize::new(0), by_address: Mutex::default() })
    }

    /// Returns the size of the budget in bytes.
    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Charges `bytes` to `address` and returns `true`, or returns `false` if the charge would
    /// exceed a limit.
    fn try_charge(&self, address: IpAddr, bytes: usize, overdraft: Overdraft) -> bool {
        let extra = match overdraft {
            Overdraft::None => 0,
            Overdraft::SmallRequest => self.bytes_max / 32,
            Overdraft::Unlimited => usize::MAX - self.bytes_max,
        };
        let mut by_address = self.by_address.lock();
        let charged = self.used.load(Ordering::Relaxed);
        let address_bytes = by_address.entry(address).or_default();
        // An address's first charge is exempt from the per-address limit, because request size is
        // limited separately.
        let fits = *address_bytes == 0 || *address_bytes + bytes <= self.bytes_max / 2 + extra;
        if charged + bytes > self.bytes_max + extra || !fits {
            if *address_bytes == 0 {
                by_address.remove(&address);
            }
            return false;
        }
        *address_bytes += bytes;
        self.used.store(charged + bytes, Ordering::Relaxed);
        true
    }

    fn release(&self, address: IpAddr, bytes: usize) {
        let mut by_address = self.by_address.lock();
        let charged = self.used.load(Ordering::Relaxed);
        self.used.store(charged.saturating_sub(bytes), Ordering::Relaxed);
        if let Some(address_bytes) = by_address.get_mut(&address) {
            *address_bytes = address_bytes.saturating_sub(bytes);
            if *address_bytes == 0 {
                by_address.remove(&address);
            }
        }
    }
}

/// Number of bytes that a [`BufferLease`] may hold without a charge, so that small requests do not
/// contend for the budget's lock. The connection limit bounds the total.
const UNCHARGED_BYTES: usize = 16 * 1024;

/// The memory charged for a connection's buffers, released on drop.
pub struct BufferLease {
    memory: Arc<ClientMemory>,
    address: IpAddr,
    charged: usize,
}

impl BufferLease {
    /// Creates an empty lease for the client at `address`.
    pub fn new(memory: &Arc<ClientMemory>, address: IpAddr) -> Self {
        Self { memory: Arc::clone(memory), address, charged: 0 }
    }

    /// Creates an empty lease that counts only toward the total, for memory that has its own limit.
    pub fn without_address(memory: &Arc<ClientMemory>) -> Self {
        Self::new(memory, Ipv4Addr::UNSPECIFIED.into())
    }

    /// Returns whether the buffers are large enough to be charged.
    pub fn is_charged(&self) -> bool {
        self.charged > 0
    }

    /// Returns whether the client may buffer more input although it is not reading its replies. The
    /// rest of the budget, and of the address's share, is left for the clients that do read.
    pub fn has_headroom(&self) -> bool {
        let ClientMemory { bytes_max, used, by_address } = &*self.memory;
        !self.is_charged()
            || (used.load(Ordering::Relaxed) < bytes_max / 2
                && by_address.lock().get(&self.address) < Some(&(bytes_max / 8 * 3)))
    }

    /// Returns another lease of `bytes` for the same client, or `None` if it would exceed a limit.
    pub fn try_lease_more(&self, bytes: usize) -> Option<Self> {
        let mut lease = Self::new(&self.memory, self.address);
        lease.resize(bytes, false).then_some(lease)
    }

    /// Sets the size of the buffers. Returns `false` and keeps the previous size if the new size
    /// would exceed a limit. The limits are ignored if `overdraw` is set.
    pub fn resize(&mut self, bytes: usize, overdraw: bool) -> bool {
        let bytes = bytes.saturating_sub(UNCHARGED_BYTES);
        let overdraft = if overdraw { Overdraft::Unlimited } else { Overdraft::None };
        if bytes < self.charged {
            self.memory.release(self.address, self.charged - bytes);
        } else if bytes > self.charged
            && !self.memory.try_charge(self.address, bytes - self.charged, overdraft)
        {
            return false;
        }
        self.charged = bytes;
        true
    }
}

impl Drop for BufferLease {
    fn drop(&mut self) {
        self.resize(0, false);
    }
}

/// The memory charged to one request, released on drop. The lease is stored in the request's
/// extensions so that background tasks can keep it after the client disconnects.
pub struct MemoryLease {
    memory: Arc<ClientMemory>,
    /// The request statistics in which to count a memory-limit rejection. `None` for requests other
    /// than key-value operations.
    failure_stats: Option<Arc<Stats>>,
    session: Arc<Session>,
    bytes: AtomicUsize,
    /// The number of charged bytes that are currently being received from or sent to the client.
    in_transit: AtomicUsize,
    /// Whether the request was admitted as a write and may therefore have stored data.
    is_write: AtomicBool,
}

impl MemoryLease {
    fn new(
        memory: &Arc<ClientMemory>,
        session: &Arc<Session>,
        failure_stats: Option<&Arc<Stats>>,
    ) -> Arc<Self> {
        session.begin_request();
        Arc::new(Self {
            memory: Arc::clone(memory),
            failure_stats: failure_stats.cloned(),
            session: Arc::clone(session),
            bytes: AtomicUsize::new(0),
            in_transit: AtomicUsize::new(0),
            is_write: AtomicBool::new(false),
        })
    }

    /// Marks the request as a write. The response to a write is sent even if it exceeds the memory
    /// limit, because an error would make the client retry a write that was already applied. The
    /// excess bytes are still charged to the budget, so new requests are rejected until that memory
    /// is released.
    pub fn begin_write(&self) {
        self.is_write.store(true, Ordering::Relaxed);
    }

    /// Charges one message of a response stream to the budget until the transport drops the returned
    /// bytes. Fails if the message would exceed the budget.
    pub fn charge_streamed(&self, message: Vec<u8>) -> Result<Bytes, Failure> {
        let lease = Self::new(&self.memory, &self.session, None);
        match lease.try_charge(message.len()) {
            true => Ok(Bytes::from_owner(LeasedBytes { bytes: message.into(), _lease: lease })),
            false => Err(self.reject(SLOW_READERS)),
        }
    }

    fn try_charge(&self, bytes: usize) -> bool {
        let overdraft = match self.bytes.load(Ordering::Relaxed) + bytes {
            _ if self.is_write.load(Ordering::Relaxed) => Overdraft::Unlimited,
            ..=SMALL_BYTES_MAX => Overdraft::SmallRequest,
            _ => Overdraft::None,
        };
        let taken = bytes == 0 || self.memory.try_charge(self.session.ip(), bytes, overdraft);
        if taken {
            self.session.add_pending_bytes(bytes);
            self.bytes.fetch_add(bytes, Ordering::Relaxed);
            self.in_transit.fetch_add(bytes, Ordering::Relaxed);
        }
        taken
    }

    /// Returns an overload error for a request that exceeds the memory budget, and counts the
    /// failure in the statistics.
    fn reject(&self, reason: &str) -> Failure {
        let rejection = errors::node_overloaded(reason);
        if let Some(stats) = &self.failure_stats {
            stats.count_early_rejection(&rejection);
        }
        rejection
    }

    /// Records that the body transfer is complete, so that the stall timeout does not apply while
    /// the request is being processed.
    fn finish_transfer(&self) {
        self.session.remove_pending_bytes(self.in_transit.swap(0, Ordering::Relaxed));
    }
}

impl MemoryLease {
    /// Releases all memory charged so far.
    fn release(&self) {
        let bytes = self.bytes.swap(0, Ordering::Relaxed);
        self.finish_transfer();
        if bytes > 0 {
            self.memory.release(self.session.ip(), bytes);
        }
    }
}

impl Drop for MemoryLease {
    fn drop(&mut self) {
        self.release();
        self.session.end_request();
    }
}

/// A layer that charges request and response bodies to the client memory budget.
#[derive(Clone)]
pub struct MemoryLayer {
    pub memory: Arc<ClientMemory>,
    /// Admission control, used to reject requests before their bodies are decoded.
    pub admission: Arc<AdmissionControl>,
    /// The statistics in which rejected requests are counted.
    pub stats: Arc<Stats>,
}

impl<S> Layer<S> for MemoryLayer {
    type Service = MemoryService<S>;

    fn layer(&self, inner: S) -> MemoryService<S> {
        MemoryService {
            inner,
            memory: Arc::clone(&self.memory),
            admission: Arc::clone(&self.admission),
            stats: Arc::clone(&self.stats),
        }
    }
}

/// A service whose request and response bodies are charged to the client memory budget.
#[derive(Clone)]
pub struct MemoryService<S> {
    inner: S,
    memory: Arc<ClientMemory>,
    admission: Arc<AdmissionControl>,
    stats: Arc<Stats>,
}

impl<S> Service<Request<Body>> for MemoryService<S>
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
        let protocol = Protocol::from_request(&request);
        if protocol.is_from_peer(&request) {
            if !session.may_be_node() {
                let rejection =
                    proto::error::status(&errors::node_certificate_required(&session.describe()));
                return Box::pin(async move { Ok(rejection.into_http()) });
            }
            return Box::pin(self.inner.call(request));
        }
        let client = protocol.classify_client_request(&request);
        // Keep rejections cheap under overload: the request body is neither buffered nor decoded.
        let can_drain = protocol.can_drain_body(&request);
        if let Some(client) = client
            && let Err(rejection) = self.admission.check_capacity(session.expected_flow())
        {
            self.stats.count_early_rejection(&rejection);
            self.stats.refused.increment();
            if rejection.code() == proto::v1::ErrorCode::Overloaded {
                let credentials = Credentials {
                    certificate: session.name(),
                    token: request.extensions().get().copied(),
                };
                let throttled = FinishedRequest {
                    sender: Sender { credentials, address: Some(session.ip()) },
                    flow: session.expected_flow().map(|it| it.keyspace).unwrap_or_default(),
                    keyspace: "",
                    counts: Counts { requests: 1, throttled: 1, ..Counts::default() },
                    largest: None,
                };
                self.stats.traffic.record(&throttled, kvd_runtime::clock::now());
            }
            let is_read = client == ClientRequestKind::Read;
            let rejection = if is_read { errors::into_read_failure(rejection) } else { rejection };
            let charged = MemoryLease::new(&self.memory, &session, None);
            return Box::pin(async move {
                if can_drain {
                    drain_body(request.into_body()).await;
                }
                drop(charged);
                Ok(protocol.error_response(&rejection))
            });
        }
        let charged = MemoryLease::new(&self.memory, &session, client.map(|_| &self.stats));
        let rest: UnreadBody = Arc::default();
        let mut counted = {
            let (charged, rest) = (Arc::clone(&charged), can_drain.then(|| Arc::clone(&rest)));
            request
                .map(|body| Body::new(LeasedBody { body, lease: charged, is_request: true, rest }))
        };
        counted.extensions_mut().insert(Arc::clone(&charged));
        if let Some(until) = ResponseDeadline::from_headers(counted.headers()) {
            counted.extensions_mut().insert(until);
        }
        if let Some(trace) = Trace::from_headers(counted.headers()) {
            counted.extensions_mut().insert(trace);
        }
        let response_future = self.inner.call(counted);
        Box::pin(async move {
            let response = response_future.await?;
            charged.release();
            let left = rest.lock().take();
            if let Some(left) = left {
                drain_body(left).await;
            }
            let bytes = response.extensions().get::<ResponseBytes>().map_or(0, |bytes| bytes.0);
            if !charged.try_charge(bytes) {
                let rejection = charged.reject(SLOW_READERS);
                return Ok(protocol.error_response(&errors::into_read_failure(rejection)));
            }
            Ok(response.map(|body| {
                Body::new(LeasedBody { body, lease: charged, is_request: false, rest: None })
            }))
        })
    }
}

/// A shared slot that receives the part of a request body that the handler did not read.
type UnreadBody = Arc<Mutex<Option<Body>>>;

/// Maximum number of bytes to read and discard from the body of a rejected request. The limit is
/// larger than any valid request. Draining the body lets the client receive the error. Beyond the
/// limit, the connection is closed.
const DRAINED_MAX: usize = 64 * 1024 * 1024;

/// Reads and discards the remaining body of a rejected request. Otherwise, data arriving after the
/// response would count as an HTTP/2 error, and repeated errors would close the connection and all
/// of its streams.
async fn drain_body(mut body: Body) {
    let mut bytes = 0;
    while let Some(Ok(frame)) = read_next_frame(&mut body).await {
        bytes += frame.data_ref().map_or(0, Bytes::len);
        if bytes > DRAINED_MAX {
            return;
        }
    }
}

async fn read_next_frame(body: &mut Body) -> Option<Result<Frame<Bytes>, tonic::Status>> {
    std::future::poll_fn(|context| Pin::new(&mut *body).poll_frame(context)).await
}

/// A chunk of a response body that holds the request's memory lease until the chunk is dropped.
struct LeasedBytes {
    bytes: Bytes,
    _lease: Arc<MemoryLease>,
}

impl AsRef<[u8]> for LeasedBytes {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

/// Response chunks smaller than this many bytes are not wrapped in [`LeasedBytes`], to avoid the
/// overhead of wrapping.
const SMALL_BYTES: usize = 4096;

/// An HTTP body whose bytes are charged to a memory lease. A request body is charged as it arrives,
/// and a response body is charged in advance. The memory is released when the body is consumed or
/// dropped.
struct LeasedBody {
    body: Body,
    lease: Arc<MemoryLease>,
    is_request: bool,
    /// The slot that receives the unread remainder of the body if the body is dropped early.
    rest: Option<UnreadBody>,
}

impl HttpBody for LeasedBody {
    type Data = Bytes;
    type Error = tonic::Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, tonic::Status>>> {
        let this = self.get_mut();
        let frame = std::task::ready!(Pin::new(&mut this.body).poll_frame(context));
        let bytes = match &frame {
            Some(Ok(frame)) if this.is_request => frame.data_ref().map_or(0, Bytes::len),
            _ => 0,
        };
        if !this.lease.try_charge(bytes) {
            let reason = "the memory limit for client requests has been reached";
            return Poll::Ready(Some(Err(proto::error::status(&this.lease.reject(reason)))));
        }
        if this.is_request {
            if frame.is_none() || this.body.is_end_stream() {
                this.lease.finish_transfer();
            }
            return Poll::Ready(frame);
        }
        // The transport may buffer these bytes for a long time, so they stay charged until it drops
        // them.
        let charged = &this.lease;
        Poll::Ready(frame.map(|frame| {
            let kept = |bytes| match bytes {
                small if Bytes::len(&small) < SMALL_BYTES => small,
                bytes => Bytes::from_owner(LeasedBytes { bytes, _lease: Arc::clone(charged) }),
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

impl Drop for LeasedBody {
    fn drop(&mut self) {
        if self.is_request {
            self.lease.finish_transfer();
        }
        if let Some(rest) = self.rest.take().filter(|_| !self.body.is_end_stream()) {
            let body = std::mem::take(&mut self.body);
            *rest.lock() = Some(body);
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

    /// A test body that yields four-byte frames and counts the frames that have been read.
    struct CountingBody {
        left: usize,
        frames_read: Arc<AtomicUsize>,
    }

    impl HttpBody for CountingBody {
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
            self.frames_read.fetch_add(1, Ordering::Relaxed);
            Poll::Ready(Some(Ok(Frame::data(Bytes::from_static(b"four")))))
        }
    }

    #[tokio::test]
    async fn request_rejected_midway_is_drained() {
        let (memory, admission, stats) = (ClientMemory::new(10), Arc::default(), Arc::default());
        let layer = MemoryLayer { memory, admission, stats };
        // Like a unary handler, this responds with the error from reading the body.
        let mut service = layer.layer(service_fn(|request: Request<Body>| async move {
            let mut body = request.into_body();
            loop {
                match read_next_frame(&mut body).await {
                    Some(Ok(_)) => {}
                    Some(Err(rejection)) => return Ok::<_, Infallible>(rejection.into_http()),
                    None => return Ok(Response::new(Body::empty())),
                }
            }
        }));
        let from = "127.0.0.1:2".parse().unwrap();
        let age = Duration::from_secs(60);
        let session = Session::new(from, false, None, age, FairShare::new().register()).unwrap();
        for (frames, is_refused) in [(1, false), (1000, true), (1, false)] {
            let frames_read = Arc::new(AtomicUsize::new(0));
            let body =
                Body::new(CountingBody { left: frames, frames_read: Arc::clone(&frames_read) });
            let mut request = Request::post("/kvd.v1.Kv/Put").body(body).unwrap();
            request.extensions_mut().insert(Arc::clone(&session));
            let response = service.call(request).await.unwrap();
            assert_eq!(response.headers().contains_key("grpc-status"), is_refused);
            assert_eq!(frames_read.load(Ordering::Relaxed), frames);
        }
    }

    #[test]
    fn per_address_and_total_limits_are_enforced() {
        let memory = ClientMemory::new(100);
        let [a, b, c] = [1, 2, 3].map(|last| IpAddr::from([10, 0, 0, last]));
        assert!(
            memory.try_charge(a, 30, Overdraft::None) && memory.try_charge(a, 20, Overdraft::None)
        );
        assert!(
            !memory.try_charge(a, 1, Overdraft::None),
            "one address may use at most half of the budget"
        );
        assert!(memory.try_charge(b, 50, Overdraft::None));
        assert!(!memory.try_charge(c, 1, Overdraft::None), "the budget is exhausted");
        assert!(memory.try_charge(a, 3, Overdraft::SmallRequest));
        assert!(!memory.try_charge(c, 1, Overdraft::SmallRequest));
        memory.release(a, 3);
        memory.release(a, 50);
        assert!(memory.try_charge(c, 50, Overdraft::None));
        memory.release(c, 50);
        assert!(memory.try_charge(a, 50, Overdraft::None), "released memory is available again");
        memory.release(a, 50);
        memory.release(b, 50);
        assert!(
            memory.try_charge(a, 80, Overdraft::None),
            "a single request may exceed the per-address limit"
        );
        assert_eq!(memory.by_address.lock().len(), 1);
    }
}
