//! A blocking RESP2 client that reads replies one element at a time.
//!
//! The `redis` crate buffers each reply whole, without a size limit. `STRLEN` could guard a string,
//! but `HLEN` and its equivalents count only elements, so a hash with large fields could exhaust the
//! memory. This client discards oversized data as it arrives.

use super::url::RedisUrl;
use crate::error::Failure;
use crate::exit::Exit;
use crate::value::SENDABLE_BYTES_MAX;
use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{TcpStream, ToSocketAddrs};
use std::os::unix::ffi::OsStringExt;
use std::sync::Arc;
use std::time::Duration;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConnection, StreamOwned};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The maximum time without progress on an established connection.
const IO_TIMEOUT: Duration = Duration::from_secs(60);

/// The maximum length of a status, an error or a header, in bytes.
const LINE_BYTES_MAX: u64 = 64 * 1024;

/// The maximum number of elements in an array. A page of a `SCAN` is far smaller.
const ELEMENTS_MAX: i64 = 1 << 20;

trait Stream: Read + Write + Send {}

impl<S: Read + Write + Send> Stream for S {}

pub(super) struct Client {
    stream: BufReader<Box<dyn Stream>>,
    address: String,
}

/// One element of a reply.
pub(super) enum Reply {
    /// A status or a bulk string.
    Text(Vec<u8>),
    /// A bulk string of this length, which was discarded because kvd cannot store it.
    TooLarge(u64),
    Integer(i64),
    Null,
    /// The start of an array with this many elements.
    Array(usize),
    Error(String),
}

impl Client {
    /// Connects, authenticates and selects the database.
    pub(super) fn connect(url: &RedisUrl) -> Result<Self, Failure> {
        let address = format!("{}:{}", url.host, url.port);
        let stream = open_stream(url).map_err(|error| connection_error(&address, &error))?;
        let mut client = Self { stream: BufReader::new(stream), address };
        let from_environment = || std::env::var_os("REDISCLI_AUTH").map(OsStringExt::into_vec);
        if let Some(password) = url.password.clone().or_else(from_environment) {
            match url.user.is_empty() {
                true => client.send(&[&[b"AUTH", &password]])?,
                false => client.send(&[&[b"AUTH", &url.user, &password]])?,
            }
            client.receive_text()?;
        }
        if let Some(database @ 1..) = url.database {
            client.send(&[&[b"SELECT", database.to_string().as_bytes()]])?;
            client.receive_text()?;
        }
        Ok(client)
    }

    pub(super) fn send(&mut self, commands: &[&[&[u8]]]) -> Result<(), Failure> {
        let mut bytes = Vec::new();
        for command in commands {
            bytes.extend(format!("*{}\r\n", command.len()).as_bytes());
            for argument in *command {
                bytes.extend(
                    [format!("${}\r\n", argument.len()).as_bytes(), argument, b"\r\n"].concat(),
                );
            }
        }
        let stream = self.stream.get_mut();
        let sent = stream.write_all(&bytes).and_then(|()| stream.flush());
        sent.map_err(|error| connection_error(&self.address, &error))
    }

    pub(super) fn receive(&mut self) -> Result<Reply, Failure> {
        self.read_element().map_err(|error| connection_error(&self.address, &error))
    }

    pub(super) fn receive_text(&mut self) -> Result<Vec<u8>, Failure> {
        match self.receive()? {
            Reply::Text(text) => Ok(text),
            other => Err(self.reject(other)),
        }
    }

    /// Receives the start of an array, and returns its length.
    pub(super) fn receive_array(&mut self) -> Result<usize, Failure> {
        match self.receive()? {
            Reply::Array(length) => Ok(length),
            other => Err(self.reject(other)),
        }
    }

    /// Returns the error for a reply that the caller did not expect.
    pub(super) fn reject(&self, reply: Reply) -> Failure {
        let reason = match reply {
            Reply::Error(text) => text,
            Reply::TooLarge(bytes) => format!("a value of {bytes} bytes is too large for kvd"),
            _ => "the reply has an unexpected type".into(),
        };
        let what = format!("cannot read from Redis at {}", self.address);
        match ["NOAUTH", "NOPERM", "WRONGPASS"].iter().any(|code| reason.starts_with(code)) {
            true => Failure::new(Exit::NotPermitted, "NOT_PERMITTED", what)
                .why(reason)
                .advice("give the password in the URL or in REDISCLI_AUTH"),
            false => Failure::usage(what).why(reason),
        }
    }

    fn read_element(&mut self) -> io::Result<Reply> {
        let malformed = || io::Error::other("the server does not use the Redis protocol");
        let mut line = Vec::new();
        if self.stream.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut line)? == 0 {
            return Err(io::Error::other("the server closed the connection"));
        }
        let (marker, text) =
            line.strip_suffix(b"\r\n").and_then(<[u8]>::split_first).ok_or_else(malformed)?;
        let number = str::from_utf8(text).ok().and_then(|text| text.parse::<i64>().ok());
        Ok(match (marker, number) {
            (b'+', _) => Reply::Text(text.to_vec()),
            (b'-', _) => Reply::Error(String::from_utf8_lossy(text).into_owned()),
            (b':', Some(number)) => Reply::Integer(number),
            (b'$' | b'*', Some(-1)) => Reply::Null,
            (b'*', Some(length @ 0..=ELEMENTS_MAX)) => Reply::Array(length as usize),
            (b'$', Some(length)) if length > SENDABLE_BYTES_MAX as i64 => {
                io::copy(&mut self.stream.by_ref().take(length as u64 + 2), &mut io::sink())?;
                Reply::TooLarge(length as u64)
            }
            (b'$', Some(length @ 0..)) => {
                let mut bytes = vec![0; length as usize + 2];
                self.stream.read_exact(&mut bytes)?;
                bytes.truncate(length as usize);
                Reply::Text(bytes)
            }
            _ => return Err(malformed()),
        })
    }
}

fn open_stream(url: &RedisUrl) -> io::Result<Box<dyn Stream>> {
    let mut socket = Err(io::Error::other("the host name has no address"));
    for address in (url.host.as_str(), url.port).to_socket_addrs()? {
        socket = socket.or_else(|_| TcpStream::connect_timeout(&address, CONNECT_TIMEOUT));
    }
    let socket = socket?;
    socket.set_read_timeout(Some(IO_TIMEOUT))?;
    socket.set_write_timeout(Some(IO_TIMEOUT))?;
    socket.set_nodelay(true)?;
    if !url.uses_tls {
        return Ok(Box::new(socket));
    }
    let roots = proto::tls::system_roots().map_err(io::Error::other)?;
    let mut config = proto::tls::client_config(roots, None).map_err(io::Error::other)?;
    config.alpn_protocols.clear();
    let name = ServerName::try_from(url.host.clone()).map_err(io::Error::other)?;
    let session = ClientConnection::new(Arc::new(config), name).map_err(io::Error::other)?;
    Ok(Box::new(StreamOwned::new(session, socket)))
}

fn connection_error(address: &str, error: &io::Error) -> Failure {
    Failure::new(Exit::Unreachable, "UNREACHABLE", format!("cannot read from Redis at {address}"))
        .why(error.to_string())
}
