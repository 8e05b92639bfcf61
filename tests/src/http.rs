//! A minimal byte-level HTTP/1.1 client that lets tests send malformed requests.

use futures_util::FutureExt;
use proto::dial::{Dial, Stream};
use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

/// An HTTP response.
#[derive(Debug)]
pub struct HttpResponse {
    /// The HTTP status code.
    pub status: u16,
    /// The headers, keyed by lowercase name.
    pub headers: BTreeMap<String, String>,
    /// The complete response body.
    pub body: Vec<u8>,
}

impl HttpResponse {
    /// Parses the status line and headers, and returns them with the offset of the body. Returns
    /// `None` if the headers have not been fully received.
    fn parse_head(received: &[u8]) -> Option<(Self, usize)> {
        let end = received.windows(4).position(|four| four == b"\r\n\r\n")?;
        let head = String::from_utf8_lossy(&received[..end]);
        let mut lines = head.lines();
        let status = lines.next()?.split(' ').nth(1)?.parse().ok()?;
        let headers: BTreeMap<String, String> = lines
            .filter_map(|line| line.split_once(": "))
            .map(|(name, value)| (name.to_lowercase(), value.to_owned()))
            .collect();
        Some((Self { status, headers, body: Vec::new() }, end + 4))
    }

    /// Returns the value of the `Content-Length` header, if present.
    fn content_length(&self) -> Option<usize> {
        self.header("content-length").parse().ok()
    }

    /// Returns a header's value, or an empty string if the header is absent.
    pub fn header(&self, name: &str) -> &str {
        self.headers.get(name).map_or("", String::as_str)
    }

    /// Parses the body as JSON.
    ///
    /// # Panics
    /// If the body is not valid JSON.
    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// Sends one request on a new connection.
pub fn send_request(
    address: &str,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> HttpResponse {
    send_request_on(&mut connect(address), method, path, headers, body)
}

/// Opens a connection with a read timeout.
///
/// # Panics
/// If the connection fails.
pub fn connect(address: &str) -> TcpStream {
    let stream = TcpStream::connect(address).expect("failed to connect to the node");
    stream.set_read_timeout(Some(Duration::from_secs(60))).expect("failed to set the read timeout");
    stream
}

/// Sends one request with `Connection: close` on an existing connection.
pub fn send_request_on(
    stream: &mut (impl Read + Write),
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> HttpResponse {
    let head = format_head(method, path, &[&[("connection", "close")], headers].concat(), body);
    send_raw(stream, &[head.as_bytes(), body].concat(), method == "HEAD")
}

/// Sends raw bytes, which need not be valid HTTP, and reads the response.
///
/// # Panics
/// If no response arrives.
pub fn send_raw(stream: &mut (impl Read + Write), bytes: &[u8], is_head: bool) -> HttpResponse {
    let _ = stream.write_all(bytes); // the server may reject the request before it is fully sent
    let _ = stream.flush();
    let mut received = Vec::new();
    let ended = stream.read_to_end(&mut received);
    let (mut response, body_at) = HttpResponse::parse_head(&received)
        .unwrap_or_else(|| panic!("no response: {ended:?} {received:?}"));
    response.body = received.split_off(body_at);
    if !is_head && let Some(length) = response.content_length() {
        assert_eq!(response.body.len(), length, "truncated response: {response:?}");
    }
    response
}

/// A keep-alive connection, like those in an application's connection pool.
pub struct Connection {
    address: String,
    /// The socket, or `None` while an in-flight request owns it. Cancelling the request drops the
    /// socket, so the next request cannot receive a stale response.
    stream: Option<Box<dyn Stream>>,
}

impl Connection {
    /// Connects to `address`.
    pub async fn open(address: &str) -> io::Result<Self> {
        let stream = Dial::default().stream(address, crate::WAIT_TIMEOUT).await;
        let stream = stream.map_err(io::Error::other)?;
        Ok(Self { address: address.to_owned(), stream: Some(stream) })
    }

    /// Sends one request, reconnecting first if the node has closed the connection.
    pub async fn send(
        &mut self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> io::Result<HttpResponse> {
        // Nodes close idle connections. Like a connection pool, check for that before sending.
        let is_open = |stream: &mut Box<dyn Stream>| stream.read_u8().now_or_never().is_none();
        if !self.stream.as_mut().is_some_and(is_open) {
            *self = Self::open(&self.address).await?;
        }
        let mut stream = self.stream.take().ok_or(io::ErrorKind::NotConnected)?;
        let head = format_head(method, path, headers, body);
        stream.write_all(&[head.as_bytes(), body].concat()).await?;
        let mut received = Vec::with_capacity(2048);
        let (mut response, body_at) = loop {
            read_more(&mut stream, &mut received).await?;
            if let Some(begun) = HttpResponse::parse_head(&received) {
                break begun;
            }
        };
        let length = if method == "HEAD" { 0 } else { response.content_length().unwrap_or(0) };
        while received.len() < body_at + length {
            read_more(&mut stream, &mut received).await?;
        }
        response.body = received.split_off(body_at);
        self.stream = (response.header("connection") != "close").then_some(stream);
        Ok(response)
    }
}

async fn read_more(stream: &mut Box<dyn Stream>, received: &mut Vec<u8>) -> io::Result<()> {
    match stream.read_buf(received).await? {
        0 => Err(io::ErrorKind::UnexpectedEof.into()),
        _ => Ok(()),
    }
}

/// Formats the request line and headers.
fn format_head(method: &str, path: &str, headers: &[(&str, &str)], body: &[u8]) -> String {
    let mut head = format!("{method} {path} HTTP/1.1\r\nhost: kvd\r\n");
    if !body.is_empty() || method == "PUT" {
        head += &format!("content-length: {}\r\n", body.len());
    }
    headers.iter().for_each(|(name, value)| head += &format!("{name}: {value}\r\n"));
    head + "\r\n"
}
