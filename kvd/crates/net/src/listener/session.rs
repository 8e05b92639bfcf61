//! One connection of a client or a node: who is at the other end, what is kept for it in memory, and
//! when it has to end although neither side closed it.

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

/// A connection on which the HTTP/2 preface is not complete after so long ends.
const PREFACE_MAX: Duration = Duration::from_secs(5);

/// One on which nothing was asked for so long ends.
const IDLE_MAX: Duration = Duration::from_secs(600);

/// Time limit for the headers of an HTTP/1.1 request, counted from their first byte.
const HEAD_MAX: Duration = Duration::from_secs(30);

/// The value of `Session::head_started_ms` while no request headers are arriving.
const NO_HEAD: u64 = u64::MAX;

/// One for which memory is held and that moves less than [`PACE_BYTES`] in so long ends.
const STALL_MAX: Duration = Duration::from_secs(30);
const PACE_BYTES: u64 = 64 * 1024;

/// After its age is over a connection may go on for so long with what is under way, and no longer than
/// it was old.
const GRACE: Duration = Duration::from_secs(30);

/// How often all that is looked at.
const LOOK_EVERY: Duration = Duration::from_secs(1);

/// The preface of HTTP/2, bytes.
const PREFACE_BYTES: u64 = 24;

/// One connection, as all that serves it sees it.
pub struct Session {
    /// Where it comes from.
    pub from: SocketAddr,
    /// Its certificate and what that says; none: it showed none.
    identity: Option<Identity>,
    is_node: bool,
    opened: Instant,
    age_max: Duration,
    /// Requests under way, bodies of their answers included.
    open: AtomicU32,
    /// Bytes kept in memory for them.
    held: AtomicUsize,
    /// Milliseconds after `opened` at which a request last began or ended.
    active_ms: AtomicU64,
    /// Milliseconds after `opened` at which an incomplete HTTP/1.1 request head began to arrive.
    head_started_ms: AtomicU64,
    /// The connection did not begin with the HTTP/2 preface.
    is_http1: AtomicBool,
    /// Bytes read from it and written to it.
    read: AtomicU64,
    written: AtomicU64,
    /// It is to end now, and why.
    ended: Mutex<Option<&'static str>>,
    /// Nodes' links are watched by the nodes, and have bounds of their own.
    is_link: AtomicBool,
    share: Share,
}

struct Identity {
    facts: Facts,
    chain: Vec<CertificateDer<'static>>,
}

impl Session {
    /// One that begins. `is_node`: what its certificate says; where nothing is secured everybody may
    /// be one.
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

    /// The address it comes from.
    pub fn ip(&self) -> IpAddr {
        self.from.ip()
    }

    /// The name in its certificate; none: it showed none.
    pub fn name(&self) -> Option<&str> {
        self.identity.as_ref().map(|identity| identity.facts.name.as_str())
    }

    /// Whether a node may be at the other end.
    pub fn may_be_node(&self) -> bool {
        self.is_node
    }

    /// Who that is, for people.
    pub fn who(&self) -> String {
        match self.name() {
            Some(name) => format!("{name} ({})", self.from),
            None => self.from.to_string(),
        }
    }

    /// The certificates it showed.
    pub fn chain(&self) -> &[CertificateDer<'static>] {
        self.identity.as_ref().map_or(&[], |identity| &identity.chain)
    }

    /// It carries a node's link.
    pub fn carries_link(&self) {
        self.is_link.store(true, Ordering::Relaxed);
    }

    /// The turn of one of its requests, as long as it is held; none: it needs none, or has waited long
    /// enough.
    pub async fn turn(&self) -> Option<OwnedSemaphorePermit> {
        self.share.next().await
    }

    /// It ends, at the latest in a second.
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

    /// Why it has to end now, if it has to. `pace` is when it last moved enough.
    fn judge(&self, pace: &mut Pace) -> Option<&'static str> {
        if let Some(why) = *self.ended.lock().unwrap_or_else(PoisonError::into_inner) {
            return Some(why);
        }
        let age = self.opened.elapsed();
        if age > PREFACE_MAX && self.read.load(Ordering::Relaxed) < PREFACE_BYTES {
            return Some("it did not say what it wants in time");
        }
        if age > self.age_max + GRACE.min(self.age_max) {
            return Some("it is too old");
        }
        if self.is_link.load(Ordering::Relaxed) {
            return None;
        }
        let head_started = Duration::from_millis(self.head_started_ms.load(Ordering::Relaxed));
        if age.saturating_sub(head_started) > HEAD_MAX {
            return Some("its request headers did not arrive in time");
        }
        let active = Duration::from_millis(self.active_ms.load(Ordering::Relaxed));
        if self.open.load(Ordering::Relaxed) == 0 && age.saturating_sub(active) > IDLE_MAX {
            return Some("it was idle for too long");
        }
        let moved = self.moved();
        if self.held.load(Ordering::Relaxed) == 0 || moved >= pace.moved + PACE_BYTES {
            *pace = Pace { moved, at: clock::now() };
        }
        (pace.at.elapsed() > STALL_MAX).then_some("it takes what it asked for too slowly")
    }
}

struct Pace {
    moved: u64,
    at: Instant,
}

/// What the connection's bytes go through. It ends by an error when the session has to.
pub struct Guarded<S> {
    /// None: it was handed over.
    stream: Option<S>,
    session: Arc<Session>,
    look: Pin<Box<Sleep>>,
    pace: Pace,
    /// There while nothing was read from it.
    unread: Option<Unread<S>>,
    /// It speaks TLS, and was told that nobody here does.
    sent_away: bool,
    /// Its place among the connections, given back with it.
    place: Box<dyn Send>,
}

/// Who does not speak HTTP is known by the first byte.
pub struct Unread<S> {
    /// Nothing secures the connection: where to tell of who thinks otherwise.
    pub in_the_clear: Option<Arc<ThrottledLog>>,
    /// Who serves links.
    pub links: mpsc::Sender<LinkCaller<S>>,
}

/// A node that makes a link.
pub struct LinkCaller<S> {
    /// The connection.
    pub stream: Guarded<S>,
    /// What it has said already.
    pub heard: Vec<u8>,
    /// Who it is.
    pub session: Arc<Session>,
}

impl<S> Guarded<S> {
    /// Watches over `stream`. `place` is dropped with it.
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

    /// Looks at what was said first. Returns whether it is none of HTTP's, which is then told that the connection
    /// is closed.
    fn is_elsewhere(&mut self, unread: Unread<S>, heard: &[u8]) -> bool {
        const HANDSHAKE: u8 = 22;
        if heard[0] == LINK_GREETING[0] {
            let Some(stream) = self.stream.take() else { return true };
            let place = std::mem::replace(&mut self.place, Box::new(()));
            let session = Arc::clone(&self.session);
            let stream = Self::of(stream, None, Arc::clone(&session), place);
            // Were nobody there to take it, the other side would find it closed.
            let _ = unread.links.try_send(LinkCaller { stream, heard: heard.to_vec(), session });
            return true;
        }
        let Some(log) = unread.in_the_clear.filter(|_| heard[0] == HANDSHAKE) else { return false };
        let from = self.session.ip().to_string();
        log.warn(&from, "is refused: it speaks TLS, and this port does not");
        self.sent_away = true;
        true
    }

    /// Called where the connection waits, so that it is woken to be judged.
    fn look(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        while self.look.as_mut().poll(context).is_ready() {
            if let Some(why) = self.session.judge(&mut self.pace) {
                tracing::debug!(from = %self.session.who(), why, "a connection is closed");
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
    io::Error::new(io::ErrorKind::BrokenPipe, "the connection was handed over")
}

impl<S> Connected for Guarded<S> {
    type ConnectInfo = Arc<Session>;

    fn connect_info(&self) -> Arc<Session> {
        Arc::clone(&self.session)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Guarded<S> {
    /// Says in the clear that nobody speaks TLS here, which is itself no TLS.
    fn send_away(&mut self, context: &mut Context<'_>) {
        let words = sending_away("speaks no TLS: connect over http");
        if let Some(stream) = &mut self.stream {
            let _ = Pin::new(stream).poll_write(context, &words); // there is room for the first
        }
        self.session.end("it speaks TLS, and this port does not");
    }

    /// Hears who was sent away to the end: closed over what it still says, the answer would be lost.
    fn hear_out(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut bytes = [0; 1024];
        loop {
            let mut heard = ReadBuf::new(&mut bytes);
            let Some(stream) = &mut self.stream else { return Poll::Ready(Ok(())) };
            match Pin::new(stream).poll_read(context, &mut heard) {
                Poll::Ready(Ok(())) if !heard.filled().is_empty() => {}
                Poll::Ready(_) => return Poll::Ready(Err(io::Error::other("it was sent away"))),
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
