//! Per-connection state for clients and peers: the remote identity, the memory charged to the
//! connection, and the timeouts that close it.

use super::fair_share::ConnectionShare;
use super::flows::Flow;
use super::{LINK_GREETING, ThrottledLog};
use futures_util::task::AtomicWaker;
use kvd_runtime::clock;
use kvd_runtime::sync::Mutex;
use proto::dial::{PREFACE, sending_away};
use proto::tls::Facts;
use rustls::pki_types::CertificateDer;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, Sleep, sleep};
use tonic::transport::server::Connected;

/// Time limit for receiving the first 24 bytes of a connection, which is the length of the HTTP/2
/// preface.
const PREFACE_MAX: Duration = Duration::from_secs(5);

/// Time after which a connection without requests is closed.
const IDLE_MAX: Duration = Duration::from_secs(600);

/// The idle timeout of a connection in an overflow slot. Its client may get a regular slot later.
const OVERFLOW_IDLE_MAX: Duration = Duration::from_secs(10);

/// Time limit for the headers of an HTTP/1.1 request, counted from their first byte.
const HEAD_MAX: Duration = Duration::from_secs(30);

/// The sentinel value of `Session::head_started_ms` when no request headers are being received.
const NO_HEAD: u64 = u64::MAX;

/// Stall timeout. A connection with pending request or response data is closed if it transfers
/// fewer than [`PROGRESS_BYTES_MIN`] bytes within this time.
const STALL_MAX: Duration = Duration::from_secs(30);
const PROGRESS_BYTES_MIN: u64 = 64 * 1024;

/// Time allowed for in-flight requests to finish after a connection reaches its maximum age. If the
/// configured maximum age is shorter than this value, the maximum age is used as the grace period
/// instead.
const GRACE: Duration = Duration::from_secs(30);

/// Time allowed for a client to read the last response and disconnect after the node has announced
/// that it will close the connection.
const LINGER_MAX: Duration = Duration::from_secs(5);

/// Interval between checks of a connection's timeouts, unless it is idle.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Interval between checks of a plaintext peer link, to which only the maximum age applies.
const PLAINTEXT_LINK_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Length of the HTTP/2 preface in bytes.
const PREFACE_BYTES: u64 = 24;

/// The state of one connection, shared by all tasks that serve the connection.
pub struct Session {
    /// The remote socket address.
    pub from: SocketAddr,
    /// The remote certificate chain and its parsed fields, or `None` if no certificate was
    /// presented.
    identity: Option<Identity>,
    is_node: bool,
    opened: Instant,
    age_max: Duration,
    /// The number of in-flight requests, including those whose response bodies are still being
    /// sent.
    in_flight: AtomicU32,
    /// The number of request and response bytes in transit on this connection, as charged to the
    /// client memory budget.
    pending_bytes: AtomicUsize,
    /// The time at which a request last began or ended, in milliseconds since `opened`.
    active_ms: AtomicU64,
    /// The time at which the first byte of the pending HTTP/1.1 request headers arrived, in
    /// milliseconds since `opened`.
    head_started_ms: AtomicU64,
    /// Whether the connection is assumed to be HTTP/1.1 because it did not start with the HTTP/2
    /// preface.
    is_http1: AtomicBool,
    /// The total bytes read from and written to the connection.
    read: AtomicU64,
    written: AtomicU64,
    /// The reason for closing the connection, if a close has been requested.
    close_reason: Mutex<Option<&'static str>>,
    /// Wakes the connection's task when a close is requested.
    close_waker: AtomicWaker,
    /// Whether the connection exceeds a connection limit, which restricts its requests.
    is_overflow: AtomicBool,
    /// Whether a response has announced that the connection will close because of its age.
    is_close_announced: AtomicBool,
    /// Whether the connection is a peer link. Links have their own health checks and limits.
    is_link: AtomicBool,
    /// Whether the connection uses the Redis protocol, which has no preface and no headers.
    is_redis: AtomicBool,
    exemption: AtomicU8,
    share: ConnectionShare,
    first_flow: OnceLock<Flow>,
    has_several_flows: AtomicBool,
}

/// The limits that do not apply to a connection. Redis clients expect their connections to stay open.
#[derive(Clone, Copy)]
pub enum Exemption {
    /// All limits apply.
    None,
    /// The connection may be idle until it reaches the maximum age.
    IdleTime,
    /// The connection may stay open indefinitely.
    IdleTimeAndAge,
}

struct Identity {
    facts: Facts,
    chain: Vec<CertificateDer<'static>>,
}

impl Session {
    /// Creates the state for a new connection. `is_node` indicates that the remote side presented a
    /// node certificate. Without TLS, `is_node` is always true, because nodes cannot be
    /// distinguished from clients.
    pub fn new(
        from: SocketAddr,
        is_node: bool,
        chain: Option<Vec<CertificateDer<'static>>>,
        age_max: Duration,
        share: ConnectionShare,
    ) -> io::Result<Arc<Self>> {
        let identity = match chain {
            Some(chain) if !chain.is_empty() => {
                let facts = Facts::of(&chain[0]).map_err(io::Error::other)?;
                Some(Identity { facts, chain })
            }
            _ => None,
        };
        Ok(Arc::new(Self {
            from,
            identity,
            is_node,
            opened: clock::now(),
            age_max,
            in_flight: AtomicU32::new(0),
            pending_bytes: AtomicUsize::new(0),
            active_ms: AtomicU64::new(0),
            head_started_ms: AtomicU64::new(NO_HEAD),
            is_http1: AtomicBool::new(false),
            read: AtomicU64::new(0),
            written: AtomicU64::new(0),
            close_reason: Mutex::new(None),
            close_waker: AtomicWaker::new(),
            is_overflow: AtomicBool::new(false),
            is_close_announced: AtomicBool::new(false),
            is_link: AtomicBool::new(false),
            is_redis: AtomicBool::new(false),
            exemption: AtomicU8::new(Exemption::None as u8),
            first_flow: OnceLock::new(),
            has_several_flows: AtomicBool::new(false),
            share,
        }))
    }

    /// Returns the remote IP address.
    pub fn ip(&self) -> IpAddr {
        self.from.ip()
    }

    /// Returns the common name in the remote certificate, or `None` if no certificate was
    /// presented.
    pub fn name(&self) -> Option<&str> {
        self.identity.as_ref().map(|identity| identity.facts.name.as_str())
    }

    /// Returns whether the remote endpoint is allowed to send node-to-node requests.
    pub fn may_be_node(&self) -> bool {
        self.is_node
    }

    /// Formats the remote endpoint's certificate name and address for use in log and error
    /// messages.
    pub fn describe(&self) -> String {
        match self.name() {
            Some(name) => format!("{name} ({})", self.from),
            None => self.from.to_string(),
        }
    }

    /// Returns the certificate chain that the remote side presented.
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        self.identity.as_ref().map_or(&[], |identity| &identity.chain)
    }

    /// Marks the connection as a peer link, which exempts it from the idle, header and stall
    /// timeouts.
    pub fn mark_as_link(&self) {
        self.is_link.store(true, Ordering::Relaxed);
    }

    /// Exempts the connection from some limits, or ends an exemption.
    pub fn set_exemption(&self, exemption: Exemption) {
        self.exemption.store(exemption as u8, Ordering::Relaxed);
    }

    pub(super) fn is_exempt_from(&self, limits: Exemption) -> bool {
        self.exemption.load(Ordering::Relaxed) >= limits as u8
    }

    pub(super) fn mark_as_overflow(&self) {
        self.is_overflow.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_overflow(&self) -> bool {
        self.is_overflow.load(Ordering::Relaxed)
    }

    /// Returns whether closing the connection would interrupt neither a request nor a peer link.
    pub(super) fn is_evictable(&self) -> bool {
        self.in_flight.load(Ordering::Relaxed) == 0 && !self.is_link.load(Ordering::Relaxed)
    }

    pub(super) fn mark_as_redis(&self) {
        self.is_redis.store(true, Ordering::Relaxed);
    }

    /// Sets the number of bytes that a Redis connection is waiting to transfer. While it is not
    /// zero, the stall timeout applies.
    pub fn set_pending_bytes(&self, bytes: usize) {
        self.pending_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Records the flow of a decoded request, and returns it with `is_first_request` set.
    pub fn record_flow(&self, flow: Flow) -> Flow {
        let is_first_request = self.first_flow.get().is_none();
        if *self.first_flow.get_or_init(|| flow) != flow {
            self.has_several_flows.store(true, Ordering::Relaxed);
        }
        Flow { is_first_request, ..flow }
    }

    /// Predicts the flow of a request that has not been decoded, if all earlier requests had the same one.
    pub(super) fn expected_flow(&self) -> Option<Flow> {
        self.first_flow.get().copied().filter(|_| !self.has_several_flows.load(Ordering::Relaxed))
    }

    /// Acquires a fair-share permit for one request. Returns `None` if the request may proceed
    /// without one.
    pub async fn acquire_permit(&self) -> Option<OwnedSemaphorePermit> {
        self.share.acquire().await
    }

    /// Closes the connection as soon as it waits for I/O.
    pub fn close(&self, reason: &'static str) {
        self.close_reason.lock().get_or_insert(reason);
        self.close_waker.wake();
    }

    /// Records bytes read from the connection. On an idle HTTP/1.1 connection, this starts the
    /// request header timeout.
    fn record_received(&self, bytes: &[u8]) {
        let offset = self.read.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        if offset < PREFACE_BYTES
            && !self.is_redis.load(Ordering::Relaxed)
            && PREFACE[offset as usize..].iter().zip(bytes).any(|(expected, it)| expected != it)
        {
            self.is_http1.store(true, Ordering::Relaxed);
        }
        if !bytes.is_empty()
            && self.is_http1.load(Ordering::Relaxed)
            && self.in_flight.load(Ordering::Relaxed) == 0
        {
            let now_ms = self.opened.elapsed().as_millis() as u64;
            self.head_started_ms.fetch_min(now_ms, Ordering::Relaxed);
        }
    }

    /// Records that the headers of a request are complete.
    pub(super) fn record_headers_received(&self) {
        self.head_started_ms.store(NO_HEAD, Ordering::Relaxed);
        self.record_activity();
    }

    pub(super) fn begin_request(&self) {
        self.in_flight.fetch_add(1, Ordering::Relaxed);
        // hyper may read the start of the body before the handler first runs, and that is no new head.
        self.head_started_ms.store(NO_HEAD, Ordering::Relaxed);
    }

    pub(super) fn end_request(&self) {
        self.in_flight.fetch_sub(1, Ordering::Relaxed);
        self.record_activity();
    }

    pub(super) fn add_pending_bytes(&self, bytes: usize) {
        self.pending_bytes.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn remove_pending_bytes(&self, bytes: usize) {
        self.pending_bytes.fetch_sub(bytes, Ordering::Relaxed);
    }

    /// Restarts the idle timeout.
    pub fn record_activity(&self) {
        let since = self.opened.elapsed().as_millis() as u64;
        self.active_ms.store(since, Ordering::Relaxed);
    }

    /// Returns whether the connection is due for replacement. With the default maximum age, a
    /// connection that has no further request reaches its idle timeout first.
    pub(super) fn is_past_half_of_max_age(&self) -> bool {
        self.opened.elapsed() >= self.age_max / 2
    }

    pub(super) fn record_close_announced(&self) {
        self.is_close_announced.store(true, Ordering::Relaxed);
    }

    fn check_interval(&self) -> Duration {
        match self.identity.is_none() && self.is_link.load(Ordering::Relaxed) {
            true => PLAINTEXT_LINK_CHECK_INTERVAL,
            false => CHECK_INTERVAL,
        }
    }

    /// Returns whether only the idle timeout and the maximum age apply until more bytes are transferred.
    fn is_idle(&self) -> bool {
        let has_started = self.is_redis.load(Ordering::Relaxed)
            || self.read.load(Ordering::Relaxed) >= PREFACE_BYTES;
        has_started
            && self.is_evictable()
            && self.pending_bytes.load(Ordering::Relaxed) == 0
            && self.head_started_ms.load(Ordering::Relaxed) == NO_HEAD
    }

    /// Returns the age at which the connection is closed unless it starts another request.
    fn idle_deadline(&self) -> Duration {
        if self.is_exempt_from(Exemption::IdleTime) {
            return Duration::MAX;
        }
        let limit = if self.is_overflow() { OVERFLOW_IDLE_MAX } else { IDLE_MAX };
        Duration::from_millis(self.active_ms.load(Ordering::Relaxed)) + limit
    }

    /// Returns the age at which the connection is closed in any case.
    fn age_deadline(&self) -> Duration {
        if self.is_exempt_from(Exemption::IdleTimeAndAge) {
            return Duration::MAX;
        }
        self.age_max + GRACE.min(self.age_max)
    }

    fn bytes_transferred(&self) -> u64 {
        self.read.load(Ordering::Relaxed) + self.written.load(Ordering::Relaxed)
    }

    /// Returns the reason to close the connection if a timeout has expired, or `None`
    /// otherwise. `progress` tracks when the connection last met the minimum
    /// transfer rate.
    fn check_timeouts(&self, progress: &mut TransferProgress) -> Option<&'static str> {
        let age = self.opened.elapsed();
        let has_preface = !self.is_redis.load(Ordering::Relaxed);
        if has_preface && age > PREFACE_MAX && self.read.load(Ordering::Relaxed) < PREFACE_BYTES {
            return Some("timed out waiting for the first request");
        }
        if age > self.age_deadline() {
            return Some("maximum connection age exceeded");
        }
        if self.is_link.load(Ordering::Relaxed) {
            return None;
        }
        let head_started = Duration::from_millis(self.head_started_ms.load(Ordering::Relaxed));
        if age.saturating_sub(head_started) > HEAD_MAX {
            return Some("timed out waiting for request headers");
        }
        if self.in_flight.load(Ordering::Relaxed) == 0 && age > self.idle_deadline() {
            return Some("idle timeout exceeded");
        }
        let transferred = self.bytes_transferred();
        if self.pending_bytes.load(Ordering::Relaxed) == 0
            || transferred >= progress.bytes + PROGRESS_BYTES_MIN
        {
            *progress = TransferProgress { bytes: transferred, at: clock::now() };
        }
        (progress.at.elapsed() > STALL_MAX).then_some("the client is transferring data too slowly")
    }
}

struct TransferProgress {
    bytes: u64,
    at: Instant,
}

/// A stream wrapper that fails with an I/O error once one of the session's timeouts expires.
pub struct GuardedStream<S> {
    /// The underlying stream, or `None` after it was handed over to the peer link server.
    stream: Option<S>,
    session: Arc<Session>,
    check_timer: Pin<Box<Sleep>>,
    /// The number of bytes transferred, if `check_timer` is set to a deadline of an idle connection.
    idle_at_bytes: Option<u64>,
    /// The deadline of a lingering close, set once the write side has been shut down.
    linger_timer: Option<Pin<Box<Sleep>>>,
    progress: TransferProgress,
    /// The state for protocol detection, present until the first byte has been read.
    detection: Option<ProtocolDetection<S>>,
    /// Whether the client attempted TLS on a plaintext port and was rejected.
    is_rejected: bool,
    /// The connection slot, which is released when this stream is dropped.
    slot: Box<dyn Send>,
}

/// The state needed to handle a connection whose first byte shows that it is a peer link or an
/// unexpected TLS handshake rather than HTTP.
pub struct ProtocolDetection<S> {
    /// The log for rejected TLS attempts. Set only if the port does not use TLS.
    pub plaintext_log: Option<Arc<ThrottledLog>>,
    /// The channel that hands inbound peer links to the peer link server.
    pub links: mpsc::Sender<InboundLink<S>>,
}

/// An inbound connection on which another node has started the peer link handshake.
pub struct InboundLink<S> {
    /// The stream that carries the link.
    pub stream: GuardedStream<S>,
    /// The bytes already read from the connection.
    pub initial_bytes: Vec<u8>,
    /// The session that identifies the remote node.
    pub session: Arc<Session>,
}

impl<S> GuardedStream<S> {
    /// Wraps `stream` to enforce the timeouts of `session`. `slot` is dropped together with the
    /// stream.
    pub fn new(
        stream: S,
        detection: ProtocolDetection<S>,
        session: Arc<Session>,
        slot: Box<dyn Send>,
    ) -> Self {
        Self::from_parts(stream, Some(detection), session, slot)
    }

    pub(super) fn from_parts(
        stream: S,
        detection: Option<ProtocolDetection<S>>,
        session: Arc<Session>,
        slot: Box<dyn Send>,
    ) -> Self {
        let progress = TransferProgress { bytes: 0, at: clock::now() };
        let check_timer = Box::pin(clock::sleep_until_tick(CHECK_INTERVAL));
        Self {
            stream: Some(stream),
            session,
            check_timer,
            idle_at_bytes: None,
            linger_timer: None,
            progress,
            detection,
            is_rejected: false,
            slot,
        }
    }

    /// Restarts the stall timeout, because the client has completed a request.
    pub fn restart_stall_timeout(&mut self) {
        self.progress =
            TransferProgress { bytes: self.session.bytes_transferred(), at: clock::now() };
    }

    /// Inspects the first bytes of the connection, and either hands off a peer link or rejects an
    /// unexpected TLS handshake. Returns `true` if the connection is not HTTP, in which case the
    /// HTTP server sees it as closed.
    fn divert_non_http(&mut self, detection: ProtocolDetection<S>, received: &[u8]) -> bool {
        const HANDSHAKE: u8 = 22;
        if received[0] == LINK_GREETING[0] {
            let Some(stream) = self.stream.take() else { return true };
            let slot = std::mem::replace(&mut self.slot, Box::new(()));
            let session = Arc::clone(&self.session);
            let stream = Self::from_parts(stream, None, Arc::clone(&session), slot);
            // If the queue is full or closed, the connection is dropped and the peer sees it close.
            let _ = detection.links.try_send(InboundLink {
                stream,
                initial_bytes: received.to_vec(),
                session,
            });
            return true;
        }
        let Some(log) = detection.plaintext_log.filter(|_| received[0] == HANDSHAKE) else {
            return false;
        };
        let from = self.session.ip().to_string();
        log.warn(&from, "rejected: the client uses TLS, but this port does not");
        self.is_rejected = true;
        true
    }

    /// Checks the session's timeouts and schedules a wakeup for the next check. Must be called
    /// whenever a read or write returns `Pending`.
    fn poll_timeouts(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let session = &self.session;
        let has_resumed =
            |bytes: &mut u64| *bytes != session.bytes_transferred() || !session.is_idle();
        if self.idle_at_bytes.take_if(has_resumed).is_some() {
            self.progress.at = clock::now();
            self.check_timer.set(clock::sleep_until_tick(CHECK_INTERVAL));
        }
        session.close_waker.register(context.waker());
        let mut reason = *session.close_reason.lock();
        while reason.is_none() && self.check_timer.as_mut().poll(context).is_ready() {
            let was_silent = self.progress.bytes == session.bytes_transferred();
            reason = session.check_timeouts(&mut self.progress);
            // Thousands of idle connections must not wake the node every second.
            self.idle_at_bytes = (was_silent && session.is_idle()).then_some(self.progress.bytes);
            let due = match self.idle_at_bytes {
                Some(_) => {
                    let deadline = session.idle_deadline().min(session.age_deadline());
                    let left = deadline.saturating_sub(session.opened.elapsed()).min(IDLE_MAX);
                    clock::next_tick(clock::now() + left, CHECK_INTERVAL)
                }
                None => clock::next_tick(clock::now(), session.check_interval()),
            };
            self.check_timer.as_mut().reset(due);
        }
        let Some(reason) = reason else { return Ok(()) };
        tracing::debug!(from = %session.describe(), why = reason, "closing connection");
        Err(io::Error::new(io::ErrorKind::TimedOut, reason))
    }

    fn check_timeouts_if_pending<T>(
        &mut self,
        context: &mut Context<'_>,
        outcome: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if outcome.is_pending() {
            self.poll_timeouts(context)?;
        }
        outcome
    }
}

fn handed_over_error() -> io::Error {
    io::Error::new(
        io::ErrorKind::BrokenPipe,
        "the connection was handed over to the peer link server",
    )
}

impl<S> Connected for GuardedStream<S> {
    type ConnectInfo = Arc<Session>;

    fn connect_info(&self) -> Arc<Session> {
        Arc::clone(&self.session)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> GuardedStream<S> {
    /// Rejects a TLS handshake on a plaintext port. Sends a plaintext error message, which causes
    /// the client's handshake to fail.
    fn reject_tls(&mut self, context: &mut Context<'_>) {
        let reply = sending_away("does not use TLS: connect over http");
        if let Some(stream) = &mut self.stream {
            let _ = Pin::new(stream).poll_write(context, &reply); // the first write always fits in the socket buffer
        }
        self.session.close("the client uses TLS, but this port does not");
    }

    fn drain_rejected_client(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.drain_input(context))?;
        Poll::Ready(Err(io::Error::other("the connection was rejected")))
    }

    /// Discards input until the client disconnects. Closing a socket with unread data would reset
    /// the connection and discard the last response.
    fn drain_input(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut bytes = [0; 1024];
        loop {
            let mut received = ReadBuf::new(&mut bytes);
            let Some(stream) = &mut self.stream else { return Poll::Ready(Ok(())) };
            match Pin::new(stream).poll_read(context, &mut received) {
                Poll::Ready(Ok(())) if !received.filled().is_empty() => {}
                Poll::Ready(_) => return Poll::Ready(Ok(())),
                Poll::Pending => return self.check_timeouts_if_pending(context, Poll::Pending),
            }
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for GuardedStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.is_rejected {
            return this.drain_rejected_client(context);
        }
        let Some(stream) = &mut this.stream else { return Poll::Ready(Ok(())) };
        let before = into.filled().len();
        let outcome = Pin::new(stream).poll_read(context, into);
        let received = &into.filled()[before..];
        this.session.record_received(received);
        if !received.is_empty()
            && let Some(detection) = this.detection.take()
            && this.divert_non_http(detection, received)
        {
            into.set_filled(before);
            if !this.is_rejected {
                return Poll::Ready(Ok(()));
            }
            this.reject_tls(context);
            return this.drain_rejected_client(context);
        }
        this.check_timeouts_if_pending(context, outcome)
    }
}

impl<S: AsyncWrite + Unpin> GuardedStream<S> {
    fn record_written(
        &mut self,
        context: &mut Context<'_>,
        outcome: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(written)) = &outcome {
            self.session.written.fetch_add(*written as u64, Ordering::Relaxed);
        }
        self.check_timeouts_if_pending(context, outcome)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for GuardedStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let Some(stream) = &mut this.stream else { return Poll::Ready(Err(handed_over_error())) };
        let outcome = Pin::new(stream).poll_write(context, bytes);
        this.record_written(context, outcome)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let Some(stream) = &mut this.stream else { return Poll::Ready(Err(handed_over_error())) };
        let outcome = Pin::new(stream).poll_write_vectored(context, slices);
        this.record_written(context, outcome)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.as_ref().is_some_and(AsyncWrite::is_write_vectored)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let Some(stream) = &mut this.stream else { return Poll::Ready(Ok(())) };
        let outcome = Pin::new(stream).poll_flush(context);
        this.check_timeouts_if_pending(context, outcome)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.linger_timer.is_none() {
            let Some(stream) = &mut this.stream else { return Poll::Ready(Ok(())) };
            let outcome = Pin::new(stream).poll_shutdown(context);
            ready!(this.check_timeouts_if_pending(context, outcome))?;
        }
        if !this.session.is_close_announced.load(Ordering::Relaxed) {
            return Poll::Ready(Ok(()));
        }
        // The client may have pipelined requests before it saw the announcement (RFC 9112, 9.6).
        let timer = this.linger_timer.get_or_insert_with(|| Box::pin(sleep(LINGER_MAX)));
        match timer.as_mut().poll(context) {
            Poll::Ready(()) => Poll::Ready(Ok(())),
            Poll::Pending => this.drain_input(context),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fair_share::FairShare;
    use super::*;

    #[tokio::test]
    async fn header_timeout_starts_only_on_idle_http1_connections() {
        let new = || {
            let from = "127.0.0.1:2".parse().unwrap();
            Session::new(from, false, None, IDLE_MAX, FairShare::new().register()).unwrap()
        };
        let is_timed = |it: &Session| it.head_started_ms.load(Ordering::Relaxed) != NO_HEAD;
        let http2 = new();
        PREFACE.chunks(5).chain([&b"frames"[..]]).for_each(|bytes| http2.record_received(bytes));
        assert!(!is_timed(&http2));

        let http1 = new();
        http1.record_received(b"PUT /");
        assert!(is_timed(&http1));
        http1.record_headers_received();
        http1.record_received(b"body before the handler runs");
        http1.begin_request();
        http1.record_received(b"more body");
        http1.end_request();
        assert!(!is_timed(&http1));
        http1.record_received(b"G");
        assert!(is_timed(&http1));
    }
}
