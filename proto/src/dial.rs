//! Opens a connection to one node.
//!
//! A connection counts as established only after the TCP handshake and the optional TLS handshake
//! have completed and the server's first HTTP/2 frame has arrived. A TCP handshake alone is not
//! enough, because the port may belong to a suspended process or to a server that uses another
//! protocol.

use crate::channel::{self, Channel};
use crate::error::root_cause;
use crate::tls::{ClientTls, TlsProblem, words};
use bytes::Bytes;
use futures_util::TryFutureExt;
use futures_util::future::BoxFuture;
use hyper_util::rt::TokioIo;
use std::cell::RefCell;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::task::{Context, Poll, ready};
use std::time::Duration;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, ReadBuf};
use tokio::net::{TcpSocket, TcpStream, lookup_host};
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::ServerName;
use tonic::transport::Endpoint;

/// The HTTP/2 client connection preface.
pub const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Size, in bytes, of the buffer used to validate the first data that the server sends. Later data
/// is passed through without inspection.
const GREETING_BYTES: usize = 512;

const FRAME_HEADER_BYTES: usize = 9;
const FRAME_SETTINGS: u8 = 4;
const FRAME_GOAWAY: u8 = 7;

/// The content type of a TLS alert record, which a TLS server sends when it receives plaintext.
const TLS_ALERT: u8 = 21;

/// The HTTP/2 error code that a server sends to reject a client that does not use TLS.
const INADEQUATE_SECURITY: u8 = 12;

/// A replacement for TCP. It opens a stream from an optional source address to a `host:port`.
#[doc(hidden)]
pub type SimulatedNetwork =
    Box<dyn Fn(Option<IpAddr>, &str) -> BoxFuture<'static, io::Result<Box<dyn Stream>>>>;

thread_local! {
    static SIMULATED_NETWORK: RefCell<Option<SimulatedNetwork>> = const { RefCell::new(None) };
}

/// Routes all connections that the calling thread opens through `network`, without TLS. The
/// simulation tests use this to run nodes and clients on one thread.
#[doc(hidden)]
pub fn simulate_network(network: SimulatedNetwork) {
    SIMULATED_NETWORK.set(Some(network));
}

/// Settings for connecting to a node.
#[derive(Clone, Debug, Default)]
pub struct Dial {
    /// The TLS configuration, or `None` for a plaintext connection.
    pub tls: Option<ClientTls>,
    /// The source address to bind to, or `None` to let the operating system choose.
    pub from: Option<IpAddr>,
}

/// An error that occurred while connecting to a node. The message is a sentence fragment that is
/// displayed after the node's address.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[error("{why}")]
pub struct DialError {
    /// The error message.
    pub why: String,
    /// The cause if this is a TLS error, which a retry cannot fix.
    pub tls: Option<TlsProblem>,
}

impl DialError {
    pub(crate) fn new_tls(problem: TlsProblem, why: impl Into<String>) -> Self {
        Self { why: why.into(), tls: Some(problem) }
    }

    fn from_handshake(error: &io::Error) -> Self {
        Self { why: words(error), tls: TlsProblem::from_io_error(error) }
    }
}

impl From<String> for DialError {
    fn from(why: String) -> Self {
        Self { why, tls: None }
    }
}

/// A [`DialError`], together with the operating system's error if the TCP connection failed.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct StreamError {
    /// The error to display.
    pub error: DialError,
    /// The kind of the operating system's error.
    pub kind: Option<io::ErrorKind>,
}

impl From<DialError> for StreamError {
    fn from(error: DialError) -> Self {
        Self { error, kind: None }
    }
}

impl From<io::Error> for StreamError {
    fn from(error: io::Error) -> Self {
        Self { error: root_cause(&error).into(), kind: Some(error.kind()) }
    }
}

impl Dial {
    /// Opens a gRPC channel to the node at `address` (`host:port`), waiting at most `timeout`. The
    /// channel reconnects automatically. The `tune` callback can set additional endpoint options.
    ///
    /// # Errors
    ///
    /// Returns a [`DialError`] if the connection cannot be established.
    pub async fn channel(
        &self,
        address: &str,
        timeout: Duration,
        tune: impl FnOnce(Endpoint) -> Endpoint,
    ) -> Result<Channel, DialError> {
        self.counting_channel(address, timeout, tune, Arc::default()).await
    }

    /// Opens a channel like [`Self::channel`], and increments `disconnects` whenever one of its
    /// connections closes.
    pub(crate) async fn counting_channel(
        &self,
        address: &str,
        timeout: Duration,
        tune: impl FnOnce(Endpoint) -> Endpoint,
        disconnects: Arc<AtomicU64>,
    ) -> Result<Channel, DialError> {
        // The connector handles TLS itself, so tonic sees a plaintext connection.
        let endpoint = Endpoint::from_shared(format!("http://{address}"));
        let mut endpoint =
            tune(endpoint.map_err(|_| "is not a valid host:port address".to_owned())?);
        if SIMULATED_NETWORK.with_borrow(Option::is_some) {
            // h2 measures this duration in real time, which would differ in a replay.
            endpoint = endpoint.http2_reset_stream_duration(Duration::MAX);
        }
        self.open_channel(address, timeout, endpoint, disconnects).await
    }

    /// The future is boxed so that the HTTP/2 client is compiled only here, and not for each caller.
    fn open_channel(
        &self,
        address: &str,
        timeout: Duration,
        endpoint: Endpoint,
        disconnects: Arc<AtomicU64>,
    ) -> BoxFuture<'static, Result<Channel, DialError>> {
        let (dial, to) = (self.clone(), address.to_owned());
        let connector = tower::service_fn(move |_| {
            let (dial, to, disconnects) = (dial.clone(), to.clone(), Arc::clone(&disconnects));
            async move {
                let mut connection = dial.connect(&to, timeout).await?;
                connection.disconnects = Some(disconnects);
                Ok::<_, DialError>(TokioIo::new(connection))
            }
        });
        let connected =
            async move { endpoint.connect_with_connector(connector).await.map(channel::wrap) };
        Box::pin(connected.map_err(|error| {
            let mut cause: &dyn std::error::Error = &error;
            loop {
                if let Some(refused) = cause.downcast_ref::<DialError>() {
                    return refused.clone();
                }
                match cause.source() {
                    Some(source) => cause = source,
                    None => return root_cause(&error).into(),
                }
            }
        }))
    }

    /// Opens a raw stream to the node at `address` within `timeout`, for protocols other than HTTP.
    /// No application data is exchanged, so the caller must validate the peer's first message.
    ///
    /// # Errors
    ///
    /// Returns a [`DialError`] if the connection cannot be established.
    pub async fn stream(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Result<Box<dyn Stream>, DialError> {
        self.try_stream(address, timeout).await.map_err(|failure| failure.error)
    }

    /// Like [`Self::stream`], but also reports why the TCP connection failed.
    ///
    /// # Errors
    ///
    /// Returns a [`StreamError`] if the connection cannot be established.
    pub async fn try_stream(
        &self,
        address: &str,
        timeout: Duration,
    ) -> Result<Box<dyn Stream>, StreamError> {
        with_timeout(timeout, self.open_stream(address)).await
    }

    async fn connect(&self, address: &str, timeout: Duration) -> Result<Connection, DialError> {
        let greeted = async {
            let stream = self.open_stream(address).await.map_err(|failure| failure.error)?;
            exchange_greetings(stream, self.tls.is_some()).await
        };
        with_timeout(timeout, greeted).await
    }

    async fn open_stream(&self, address: &str) -> Result<Box<dyn Stream>, StreamError> {
        let simulated = SIMULATED_NETWORK.with_borrow(|it| Some(it.as_ref()?(self.from, address)));
        if let Some(connecting) = simulated {
            return Ok(connecting.await?);
        }
        let tcp = self.connect_tcp(address).await?;
        let Some(tls) = &self.tls else { return Ok(Box::new(tcp)) };
        let connector = TlsConnector::from(tls.config());
        let name = match tls.name() {
            Some(name) => name.clone(),
            None => parse_server_name(address)?,
        };
        match connector.connect(name, tcp).await {
            Ok(uses_tls) => Ok(Box::new(uses_tls)),
            Err(error) => Err(DialError::from_handshake(&error).into()),
        }
    }

    async fn connect_tcp(&self, address: &str) -> io::Result<TcpStream> {
        let mut failed = None;
        for to in lookup_host(address).await? {
            match self.connect_tcp_to(to).await {
                Ok(stream) => return Ok(stream),
                Err(error) => failed = Some(error),
            }
        }
        Err(failed.unwrap_or_else(|| io::Error::other("did not resolve to any address")))
    }

    async fn connect_tcp_to(&self, to: SocketAddr) -> io::Result<TcpStream> {
        let socket = if to.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
        if let Some(from) = self.from.filter(|from| from.is_ipv4() == to.is_ipv4())
            && find_default_source(to).ok() != Some(from)
        {
            socket.bind(SocketAddr::new(from, 0))?;
        }
        let stream = socket.connect(to).await?;
        // With Nagle's algorithm, a small request could wait 40 ms for the ACK of the previous one.
        stream.set_nodelay(true)?;
        Ok(stream)
    }
}

/// Returns the source address that the routing table selects for `to`. No packet is sent.
///
/// Binding a socket to that address is best avoided. A bound socket reserves its ephemeral port for
/// all destinations, so a node that dials thousands of peers per minute would run out of ports.
fn find_default_source(to: SocketAddr) -> io::Result<IpAddr> {
    let any = if to.is_ipv4() { IpAddr::from([0_u8; 4]) } else { IpAddr::from([0_u8; 16]) };
    let probe = std::net::UdpSocket::bind((any, 0))?;
    probe.connect(to)?;
    Ok(probe.local_addr()?.ip())
}

async fn with_timeout<T, E: From<DialError>>(
    timeout: Duration,
    connecting: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    let timed_out =
        || DialError::from(format!("did not respond within {} ms", timeout.as_millis()));
    tokio::time::timeout(timeout, connecting).await.unwrap_or_else(|_| Err(timed_out().into()))
}

/// Returns the host part of `host:port` as a TLS server name.
fn parse_server_name(address: &str) -> Result<ServerName<'static>, DialError> {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    ServerName::try_from(host.to_owned()).map_err(|_| {
        let why = format!("cannot be used with TLS: {host:?} is not a valid server name");
        DialError::new_tls(TlsProblem::Other, why)
    })
}

/// Sends the HTTP/2 client preface, then reads and validates the server's initial response.
async fn exchange_greetings(
    mut stream: Box<dyn Stream>,
    uses_tls: bool,
) -> Result<Connection, DialError> {
    let mut greeting = Vec::with_capacity(GREETING_BYTES);
    // An HTTP/2 server sends its greeting unprompted, but a TLS-only server responds only after it
    // has received plaintext.
    let exchange = async {
        stream.write_all(PREFACE).await?;
        stream.flush().await?;
        // The greeting may arrive in several reads.
        while !is_greeting_complete(&greeting) && stream.read_buf(&mut greeting).await? > 0 {}
        Ok::<_, io::Error>(())
    };
    // In TLS 1.3, a rejected client certificate surfaces here. A server that closes without reading
    // our preface resets the connection, so prefer any bytes received before the error.
    if let Err(error) = exchange.await
        && greeting.is_empty()
    {
        return Err(DialError::from_handshake(&error));
    }
    match greeting.get(3) {
        Some(&FRAME_SETTINGS) => {
            // A server that rejects the connection immediately sends SETTINGS and GOAWAY together.
            let next = greeting
                .get(FRAME_HEADER_BYTES + decode_payload_length(&greeting)..)
                .unwrap_or_default();
            if next.get(3) == Some(&FRAME_GOAWAY) {
                return Err(goaway_to_error(next));
            }
        }
        Some(&FRAME_GOAWAY) => return Err(goaway_to_error(&greeting)),
        _ if greeting.is_empty() && uses_tls => {
            let why = "closed the connection: it may be at its connection limit or shutting down";
            return Err(why.to_owned().into());
        }
        _ if greeting.is_empty() => return Err("closed the connection".to_owned().into()),
        _ if greeting[0] == TLS_ALERT => {
            return Err(DialError::new_tls(
                TlsProblem::TlsRequired,
                "requires TLS: specify the CA that signed its certificate",
            ));
        }
        _ => return Err("is not a kvd node: it does not use HTTP/2".to_owned().into()),
    }
    Ok(Connection {
        stream,
        unread_greeting: greeting.into(),
        preface_bytes_skipped: 0,
        disconnects: None,
    })
}

/// Returns whether `greeting`, the data received from the server so far, is long enough to identify
/// the server's protocol. If the data starts with a SETTINGS or GOAWAY frame, the entire frame is
/// required.
fn is_greeting_complete(greeting: &[u8]) -> bool {
    match greeting {
        [TLS_ALERT, ..] => true,
        [_, _, _, FRAME_SETTINGS | FRAME_GOAWAY, ..] => {
            greeting.len()
                >= FRAME_HEADER_BYTES + decode_payload_length(greeting).min(GREETING_BYTES / 2)
        }
        _ => greeting.len() > 3,
    }
}

/// Returns the payload length of the HTTP/2 frame at the start of `frame`.
fn decode_payload_length(frame: &[u8]) -> usize {
    frame.iter().take(3).fold(0, |length, byte| length << 8 | usize::from(*byte))
}

/// Encodes the HTTP/2 frames that a server sends to reject a plaintext client. The result is an
/// empty SETTINGS frame followed by a GOAWAY frame that carries `message` as its debug data.
pub fn sending_away(message: &str) -> Vec<u8> {
    let message = &message.as_bytes()[..message.len().min(GREETING_BYTES / 2)];
    let length = (8 + message.len()) as u16;
    let mut frames = vec![0, 0, 0, FRAME_SETTINGS, 0, 0, 0, 0, 0];
    frames.extend([0]);
    frames.extend(length.to_be_bytes());
    frames.extend([FRAME_GOAWAY, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, INADEQUATE_SECURITY]);
    frames.extend(message);
    frames
}

/// Converts a GOAWAY frame to an error, using its debug data as the message.
fn goaway_to_error(goaway: &[u8]) -> DialError {
    // The debug data follows the header, the last stream ID and the error code.
    let end = goaway.len().min(FRAME_HEADER_BYTES + decode_payload_length(goaway));
    let message = goaway.get(FRAME_HEADER_BYTES + 8..end);
    let message = String::from_utf8_lossy(message.unwrap_or_default());
    let why =
        if message.is_empty() { "closed the connection".into() } else { message.into_owned() };
    let is_tls = goaway.get(FRAME_HEADER_BYTES + 7) == Some(&INADEQUATE_SECURITY);
    DialError { why, tls: is_tls.then_some(TlsProblem::TlsRequired) }
}

/// A bidirectional byte stream.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send {}
impl<T: AsyncRead + AsyncWrite + Unpin + Send> Stream for T {}

/// A stream wrapper that hands an already validated connection to the HTTP/2 client.
///
/// To validate the connection, this module has already sent the client preface and read the
/// server's first bytes, but the HTTP/2 client expects an unused connection. The wrapper therefore
/// replays the server's bytes on read, and discards the duplicate preface that the HTTP/2 client
/// writes.
struct Connection {
    stream: Box<dyn Stream>,
    unread_greeting: Bytes,
    preface_bytes_skipped: usize,
    /// The counter to increment when the connection closes.
    disconnects: Option<Arc<AtomicU64>>,
}

impl Drop for Connection {
    fn drop(&mut self) {
        if let Some(disconnects) = &self.disconnects {
            disconnects.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl AsyncRead for Connection {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.unread_greeting.is_empty() {
            return Pin::new(&mut this.stream).poll_read(context, into);
        }
        let again = this.unread_greeting.len().min(into.remaining());
        into.put_slice(&this.unread_greeting.split_to(again));
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        let again = bytes.len().min(PREFACE.len() - this.preface_bytes_skipped);
        if again > 0 {
            this.preface_bytes_skipped += again;
            return Poll::Ready(Ok(again));
        }
        Pin::new(&mut this.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        if self.preface_bytes_skipped < PREFACE.len() {
            let first = slices.iter().find(|slice| !slice.is_empty());
            return self.poll_write(context, first.map_or(&[], |slice| slice));
        }
        Pin::new(&mut self.get_mut().stream).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().stream).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(Pin::new(&mut self.get_mut().stream).poll_shutdown(context))?;
        Poll::Ready(Ok(()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::net::TcpListener;

    const SETTINGS: &[u8] = &[0, 0, 0, FRAME_SETTINGS, 0, 0, 0, 0, 0];

    /// Connects to a test server that responds with the given bytes.
    async fn connect_to_server_sending(frames: &'static [u8]) -> Result<Connection, DialError> {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let serve = async {
            let (mut stream, _) = listener.accept().await.unwrap();
            let mut preface = vec![0; PREFACE.len()];
            stream.read_exact(&mut preface).await.unwrap();
            // Send the greeting in two parts, the first too short to classify.
            let (first, rest) = frames.split_at(frames.len().min(2));
            stream.set_nodelay(true).unwrap();
            stream.write_all(first).await.unwrap();
            tokio::task::yield_now().await;
            stream.write_all(rest).await.unwrap();
        };
        let dial = Dial::default();
        let connect = dial.connect(&address, Duration::from_secs(10));
        tokio::join!(connect, serve).0
    }

    #[tokio::test]
    async fn connecting_requires_an_http2_server() {
        assert!(connect_to_server_sending(SETTINGS).await.is_ok());
        let why = async |frames| connect_to_server_sending(frames).await.err().unwrap().why;
        assert!(why(b"HTTP/1.1 400 Bad Request\r\n").await.contains("not a kvd node"));
        assert!(why(b"\x15\x03\x01\0\x02\x02\x46").await.contains("requires TLS"));
        assert!(why(b"").await.contains("closed the connection"));
        let goaway = b"\0\0\x0d\x07\0\0\0\0\0\0\0\0\0\0\0\0\x0cwords";
        assert_eq!(why(goaway).await, "words");
        let rejected = connect_to_server_sending(sending_away("reworded").leak()).await.err();
        assert_eq!(rejected, Some(DialError::new_tls(TlsProblem::TlsRequired, "reworded")));
    }

    #[cfg(target_os = "linux")] // other systems have only one IPv4 loopback address
    #[tokio::test]
    async fn connection_has_the_requested_source_address() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let to = listener.local_addr().unwrap();
        let [default, other] = [1, 2].map(|host| IpAddr::from([127, 0, 0, host]));
        assert_eq!(find_default_source(to).unwrap(), default);
        for from in [default, other] {
            let _stream = Dial { tls: None, from: Some(from) }.connect_tcp_to(to).await.unwrap();
            assert_eq!(listener.accept().await.unwrap().1.ip(), from);
        }
    }

    #[tokio::test]
    async fn preface_is_not_sent_twice() {
        let (near, mut far) = tokio::io::duplex(64);
        let received = Bytes::from_static(b"heard");
        let mut connection = Connection {
            disconnects: None,
            stream: Box::new(near),
            unread_greeting: received,
            preface_bytes_skipped: 0,
        };
        for part in PREFACE.chunks(7) {
            connection.write_all(part).await.unwrap();
        }
        connection.write_all(b"and on").await.unwrap();
        let mut received = [0; 6];
        far.read_exact(&mut received).await.unwrap();
        assert_eq!(&received, b"and on");
        far.write_all(b" it all").await.unwrap();
        let mut received = [0; 12];
        connection.read_exact(&mut received).await.unwrap();
        assert_eq!(&received, b"heard it all");
    }

    #[test]
    fn server_name_excludes_the_port() {
        let name = |address| parse_server_name(address).map(|name| name.to_str().into_owned());
        assert_eq!(name("db1.example.net:7400").unwrap(), "db1.example.net");
        assert_eq!(name("127.0.0.1:7400").unwrap(), "127.0.0.1");
        assert_eq!(name("[::1]:7400").unwrap(), "::1");
        assert!(name("not a host:1").is_err());
    }
}
