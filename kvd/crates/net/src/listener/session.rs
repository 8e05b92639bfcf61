//! Per-connection state for clients and peers: the remote identity, the memory charged to the
//! connection, and the timeouts that close it.

use super::fair_share::Share;
use super::{LINK_GREETING, ThrottledLog};
use kvd_runtime::clock;
use proto::dial::{PREFACE, sending_away};
use proto::tls::Facts;
use rustls::pki_types::CertificateDer;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Sleep, sleep};
use tonic::transport::server::Connected;

/// Time limit for receiving the first 24 bytes of a connection, which is the length of the HTTP/2
/// preface.
const PREFACE_MAX: Duration = Duration::from_secs(5);

/// Time after which a connection without requests is closed.
const IDLE_MAX: Duration = Duration::from_secs(600);

/// Time limit for the headers of an HTTP/1.1 request, counted from their first byte.
const HEAD_MAX: Duration = Duration::from_secs(30);

/// The value of `Session::head_started_ms` while no request headers are arriving.
const NO_HEAD: u64 = u64::MAX;

/// A connection with pending request or response data is closed if it transfers less than
/// [`PROGRESS_BYTES_MIN`] within this time.
const STALL_MAX: Duration = Duration::from_secs(30);
const PACE_BYTES: u64 = 64 * 1024;

/// Time that in-flight requests get to finish after a connection reaches its maximum age. The grace
/// period never exceeds that age.
const GRACE: Duration = Duration::from_secs(30);

/// Interval between checks of a connection's timeouts.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// Length of the HTTP/2 preface in bytes.
const PREFACE_BYTES: u64 = 24;

/// The state of one connection, shared by everything that serves it.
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
    open: AtomicU32,
    /// The bytes charged for requests and responses that are being transferred.
    held: AtomicUsize,
    /// Milliseconds after `opened` at which a request last began or ended.
    active_ms: AtomicU64,
    /// Milliseconds after `opened` at which an incomplete HTTP/1.1 request head began to arrive.
    head_started_ms: AtomicU64,
    /// Whether the connection began with something other than the HTTP/2 preface.
    is_http1: AtomicBool,
    /// The total bytes read from and written to the connection.
    read: AtomicU64,
    written: AtomicU64,
    /// The reason for closing the connection, if a close has been requested.
    ended: Mutex<Option<&'static str>>,
    /// Whether the connection is a peer link. Links have their own health checks and limits.
    is_link: AtomicBool,
    share: Share,
}

struct Identity {
    facts: Facts,
    chain: Vec<CertificateDer<'static>>,
}

impl Session {
    /// Creates the state for a new connection. `is_node` indicates a node certificate. Without TLS
    /// it is always true, because any connection may be from a node.
    pub fn new(
        from: SocketAddr,
        is_node: bool,
        chain: Option<Vec<CertificateDer<'static>>>,
        age_max: Duration,
        share: Share,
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
            open: AtomicU32::new(0),
            held: AtomicUsize::new(0),
            active_ms: AtomicU64::new(0),
            head_started_ms: AtomicU64::new(NO_HEAD),
            is_http1: AtomicBool::new(false),
            read: AtomicU64::new(0),
            written: AtomicU64::new(0),
            ended: Mutex::new(None),
            is_link: AtomicBool::new(false),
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

    /// Returns whether the remote side is allowed to act as a node.
    pub fn may_be_node(&self) -> bool {
        self.is_node
    }

    /// Describes the remote side for messages, by certificate name and address.
    pub fn who(&self) -> String {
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
    pub fn carries_link(&self) {
        self.is_link.store(true, Ordering::Relaxed);
    }

    /// Acquires a fair-share permit for one request. Returns `None` if the request may proceed
    /// without one.
    pub async fn turn(&self) -> Option<OwnedSemaphorePermit> {
        self.share.next().await
    }

    /// Requests that the connection be closed, which happens within a second.
    pub fn end(&self, why: &'static str) {
        self.ended.lock().unwrap_or_else(PoisonError::into_inner).get_or_insert(why);
    }

    /// Records bytes read from the connection. On HTTP/1.1, bytes between requests start a request head.
    fn received(&self, bytes: &[u8]) {
        let offset = self.read.fetch_add(bytes.len() as u64, Ordering::Relaxed);
        if offset < PREFACE_BYTES
            && PREFACE[offset as usize..].iter().zip(bytes).any(|(expected, it)| expected != it)
        {
            self.is_http1.store(true, Ordering::Relaxed);
        }
        if !bytes.is_empty()
            && self.is_http1.load(Ordering::Relaxed)
            && self.open.load(Ordering::Relaxed) == 0
        {
            let now_ms = self.opened.elapsed().as_millis() as u64;
            self.head_started_ms.fetch_min(now_ms, Ordering::Relaxed);
        }
    }

    /// Records that the headers of a request are complete.
    pub(super) fn head_received(&self) {
        self.head_started_ms.store(NO_HEAD, Ordering::Relaxed);
        self.is_active();
    }

    pub(super) fn begins(&self) {
        self.open.fetch_add(1, Ordering::Relaxed);
        // hyper may read the start of the body before the handler first runs, and that is no new head.
        self.head_started_ms.store(NO_HEAD, Ordering::Relaxed);
    }

    pub(super) fn ends(&self) {
        self.open.fetch_sub(1, Ordering::Relaxed);
        self.is_active();
    }

    pub(super) fn holds(&self, bytes: usize) {
        self.held.fetch_add(bytes, Ordering::Relaxed);
    }

    pub(super) fn frees(&self, bytes: usize) {
        self.held.fetch_sub(bytes, Ordering::Relaxed);
    }

    fn is_active(&self) {
        let since = self.opened.elapsed().as_millis() as u64;
        self.active_ms.store(since, Ordering::Relaxed);
    }

    fn moved(&self) -> u64 {
        self.read.load(Ordering::Relaxed) + self.written.load(Ordering::Relaxed)
    }

    /// Returns the reason for closing the connection now, if there is one. `progress` tracks when
    /// the connection last transferred enough data.
    fn judge(&self, pace: &mut Pace) -> Option<&'static str> {
        if let Some(why) = *self.ended.lock().unwrap_or_else(PoisonError::into_inner) {
            return Some(why);
        }
        let age = self.opened.elapsed();
        if age > PREFACE_MAX && self.read.load(Ordering::Relaxed) < PREFACE_BYTES {
            return Some("timed out waiting for the first request");
        }
        if age > self.age_max + GRACE.min(self.age_max) {
            return Some("maximum connection age exceeded");
        }
        if self.is_link.load(Ordering::Relaxed) {
            return None;
        }
        let head_started = Duration::from_millis(self.head_started_ms.load(Ordering::Relaxed));
        if age.saturating_sub(head_started) > HEAD_MAX {
            return Some("timed out waiting for request headers");
        }
        let active = Duration::from_millis(self.active_ms.load(Ordering::Relaxed));
        if self.open.load(Ordering::Relaxed) == 0 && age.saturating_sub(active) > IDLE_MAX {
            return Some("idle timeout exceeded");
        }
        let moved = self.moved();
        if self.held.load(Ordering::Relaxed) == 0 || moved >= pace.moved + PACE_BYTES {
            *pace = Pace { moved, at: clock::now() };
        }
        (pace.at.elapsed() > STALL_MAX).then_some("the client is transferring data too slowly")
    }
}

struct Pace {
    moved: u64,
    at: Instant,
}

/// A stream wrapper that enforces the session's timeouts by returning an I/O error.
pub struct Guarded<S> {
    /// The underlying stream, or `None` after it was handed over to the peer link server.
    stream: Option<S>,
    session: Arc<Session>,
    look: Pin<Box<Sleep>>,
    pace: Pace,
    /// The state for protocol detection, present until the first byte has been read.
    unread: Option<Unread<S>>,
    /// Whether the client attempted TLS on a plaintext port and was rejected.
    sent_away: bool,
    /// The connection slot, which is released when this stream is dropped.
    place: Box<dyn Send>,
}

/// The destinations for connections whose first byte shows that they are not HTTP.
pub struct Unread<S> {
    /// The log for rejected TLS attempts. Set only if the port does not use TLS.
    pub in_the_clear: Option<Arc<ThrottledLog>>,
    /// The queue of the peer link server.
    pub links: mpsc::Sender<LinkCaller<S>>,
}

/// An inbound connection from a node that is opening a peer link.
pub struct LinkCaller<S> {
    /// The stream that carries the link.
    pub stream: Guarded<S>,
    /// The bytes already read from the connection.
    pub heard: Vec<u8>,
    /// The session that identifies the remote node.
    pub session: Arc<Session>,
}

impl<S> Guarded<S> {
    /// Wraps `stream` to enforce the timeouts of `session`. `slot` is dropped together with the
    /// stream.
    pub fn new(stream: S, unread: Unread<S>, session: Arc<Session>, place: Box<dyn Send>) -> Self {
        Self::of(stream, Some(unread), session, place)
    }

    fn of(
        stream: S,
        unread: Option<Unread<S>>,
        session: Arc<Session>,
        place: Box<dyn Send>,
    ) -> Self {
        let pace = Pace { moved: 0, at: clock::now() };
        let look = Box::pin(sleep(LOOK_EVERY));
        Self { stream: Some(stream), session, look, pace, unread, sent_away: false, place }
    }

    /// Inspects the first bytes, and hands off a peer link or rejects an unexpected TLS handshake.
    /// Returns `true` if the connection is not HTTP, in which case the HTTP server sees it as
    /// closed.
    fn is_elsewhere(&mut self, unread: Unread<S>, heard: &[u8]) -> bool {
        const HANDSHAKE: u8 = 22;
        if heard[0] == LINK_GREETING[0] {
            let Some(stream) = self.stream.take() else { return true };
            let place = std::mem::replace(&mut self.place, Box::new(()));
            let session = Arc::clone(&self.session);
            let stream = Self::of(stream, None, Arc::clone(&session), place);
            // If the queue is full or closed, the connection is dropped and the peer sees it close.
            let _ = unread.links.try_send(LinkCaller { stream, heard: heard.to_vec(), session });
            return true;
        }
        let Some(log) = unread.in_the_clear.filter(|_| heard[0] == HANDSHAKE) else { return false };
        let from = self.session.ip().to_string();
        log.warn(&from, "rejected: the client uses TLS, but this port does not");
        self.sent_away = true;
        true
    }

    /// Checks the session's timeouts. Called whenever I/O is pending, so that the task is woken for
    /// the next check.
    fn look(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        while self.look.as_mut().poll(context).is_ready() {
            if let Some(why) = self.session.judge(&mut self.pace) {
                tracing::debug!(from = %self.session.who(), why, "closing connection");
                return Err(io::Error::new(io::ErrorKind::TimedOut, why));
            }
            self.look.set(sleep(LOOK_EVERY));
        }
        Ok(())
    }

    fn or_look<T>(
        &mut self,
        context: &mut Context<'_>,
        outcome: Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if outcome.is_pending() {
            self.look(context)?;
        }
        outcome
    }
}

fn handed_over() -> io::Error {
    io::Error::new(io::ErrorKind::BrokenPipe, "the connection was handed over to the peer link server")
}

impl<S> Connected for Guarded<S> {
    type ConnectInfo = Arc<Session>;

    fn connect_info(&self) -> Arc<Session> {
        Arc::clone(&self.session)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Guarded<S> {
    /// Replies in plaintext that this port does not use TLS, which makes the client's handshake
    /// fail.
    fn send_away(&mut self, context: &mut Context<'_>) {
        let words = sending_away("does not use TLS: connect over http");
        if let Some(stream) = &mut self.stream {
            let _ = Pin::new(stream).poll_write(context, &words); // the first write always fits in the socket buffer
        }
        self.session.end("the client uses TLS, but this port does not");
    }

    /// Discards input from a rejected client until it disconnects. Closing a socket with unread
    /// data would reset the connection and discard the reply.
    fn hear_out(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut bytes = [0; 1024];
        loop {
            let mut heard = ReadBuf::new(&mut bytes);
            let Some(stream) = &mut self.stream else { return Poll::Ready(Ok(())) };
            match Pin::new(stream).poll_read(context, &mut heard) {
                Poll::Ready(Ok(())) if !heard.filled().is_empty() => {}
                Poll::Ready(_) => return Poll::Ready(Err(io::Error::other("the connection was rejected"))),
                Poll::Pending => return self.or_look(context, Poll::Pending),
            }
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Guarded<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.sent_away {
            return this.hear_out(context);
        }
        let Some(stream) = &mut this.stream else { return Poll::Ready(Ok(())) };
        let before = into.filled().len();
        let outcome = Pin::new(stream).poll_read(context, into);
        let heard = &into.filled()[before..];
        this.session.received(heard);
        if !heard.is_empty()
            && let Some(unread) = this.unread.take()
            && this.is_elsewhere(unread, heard)
        {
            into.set_filled(before);
            if !this.sent_away {
                return Poll::Ready(Ok(()));
            }
            this.send_away(context);
            return this.hear_out(context);
        }
        this.or_look(context, outcome)
    }
}

impl<S: AsyncWrite + Unpin> Guarded<S> {
    fn wrote(
        &mut self,
        context: &mut Context<'_>,
        outcome: Poll<io::Result<usize>>,
    ) -> Poll<io::Result<usize>> {
        if let Poll::Ready(Ok(written)) = &outcome {
            self.session.written.fetch_add(*written as u64, Ordering::Relaxed);
        }
        self.or_look(context, outcome)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Guarded<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let Some(stream) = &mut this.stream else { return Poll::Ready(Err(handed_over())) };
        let outcome = Pin::new(stream).poll_write(context, bytes);
        this.wrote(context, outcome)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let Some(stream) = &mut this.stream else { return Poll::Ready(Err(handed_over())) };
        let outcome = Pin::new(stream).poll_write_vectored(context, slices);
        this.wrote(context, outcome)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.as_ref().is_some_and(AsyncWrite::is_write_vectored)
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let Some(stream) = &mut this.stream else { return Poll::Ready(Ok(())) };
        let outcome = Pin::new(stream).poll_flush(context);
        this.or_look(context, outcome)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let Some(stream) = &mut this.stream else { return Poll::Ready(Ok(())) };
        let outcome = Pin::new(stream).poll_shutdown(context);
        this.or_look(context, outcome)
    }
}

#[cfg(test)]
mod tests {
    use super::super::fair_share::FairShare;
    use super::*;

    #[tokio::test]
    async fn only_http1_bytes_between_requests_start_the_header_timeout() {
        let new = || {
            let from = "127.0.0.1:2".parse().unwrap();
            Session::new(from, false, None, IDLE_MAX, FairShare::new().join()).unwrap()
        };
        let is_timed = |it: &Session| it.head_started_ms.load(Ordering::Relaxed) != NO_HEAD;
        let http2 = new();
        PREFACE.chunks(5).chain([&b"frames"[..]]).for_each(|bytes| http2.received(bytes));
        assert!(!is_timed(&http2));

        let http1 = new();
        http1.received(b"PUT /");
        assert!(is_timed(&http1));
        http1.head_received();
        http1.received(b"body before the handler runs");
        http1.begins();
        http1.received(b"more body");
        http1.ends();
        assert!(!is_timed(&http1));
        http1.received(b"G");
        assert!(is_timed(&http1));
    }
}
