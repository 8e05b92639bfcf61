//! Coalesces small writes on an HTTP/2 connection. The `h2` crate flushes after every data frame of
//! 256 bytes or more, which costs one or two system calls and packets per response even when many
//! responses are ready.
//!
//! This module defers each flush until the thread has run its other ready tasks, without using a
//! timer. The connection's task is then woken, and its next read or flush sends the buffered data.
//! This works because `h2` both reads and flushes whenever it is woken.

use bytes::{Buf, BytesMut};
use kvd_runtime::task;
use proto::dial::PREFACE;
use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::task::{JoinHandle, yield_now};
use tonic::transport::server::Connected;

/// Maximum number of buffered bytes. A full buffer is flushed.
const BUFFER_BYTES_MAX: usize = 32 * 1024;

/// Size in bytes of the largest write that is buffered. Larger writes bypass the buffer to avoid
/// the cost of copying.
const SMALL_BYTES_MAX: usize = 8 * 1024;

/// A stream wrapper that coalesces writes. Connections that do not start with the HTTP/2 preface
/// pass through unchanged.
///
/// A fragmented preface is returned in one read, because hyper would otherwise reject its first
/// part as an invalid HTTP/1 request.
pub struct CoalescingStream<S> {
    stream: S,
    /// Whether the connection is HTTP/2, or `None` until enough bytes have arrived.
    is_http2: Option<bool>,
    /// The bytes that were read to detect the protocol and have not been returned yet.
    unread: BytesMut,
    buffer: BytesMut,
    /// A task that only yields, spawned to defer a flush. It completes once the thread's other
    /// ready tasks have run.
    yield_task: Option<JoinHandle<()>>,
    /// Whether data has been written since the underlying stream was last flushed.
    is_unflushed: bool,
}

impl<S: AsyncWrite + Unpin> CoalescingStream<S> {
    /// Wraps a stream that has not been read from yet.
    pub fn new(stream: S) -> Self {
        Self {
            stream,
            is_http2: None,
            unread: BytesMut::new(),
            buffer: BytesMut::new(),
            yield_task: None,
            is_unflushed: false,
        }
    }

    fn poll_write_buffer(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.buffer.is_empty() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.buffer))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                // Free the buffer so that an idle connection holds no memory.
                all if all == self.buffer.len() => self.buffer = BytesMut::new(),
                some => self.buffer.advance(some),
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> CoalescingStream<S> {
    /// Reads until the connection has sent the whole preface, has sent something else, or has ended.
    fn poll_detect_protocol(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.is_http2.is_none() {
            let mut space = [0; PREFACE.len()];
            let mut fragment = ReadBuf::new(&mut space[self.unread.len()..]);
            ready!(Pin::new(&mut self.stream).poll_read(context, &mut fragment))?;
            self.unread.extend_from_slice(fragment.filled());

            if self.unread == PREFACE {
                self.is_http2 = Some(true);
            } else if fragment.filled().is_empty() || !PREFACE.starts_with(&self.unread) {
                self.is_http2 = Some(false);
            }
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for CoalescingStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        ready!(self.poll_detect_protocol(context))?;
        if !self.unread.is_empty() {
            let length = self.unread.len().min(into.remaining());
            into.put_slice(&self.unread.split_to(length));
            return Poll::Ready(Ok(()));
        }

        if self.is_unflushed {
            let _ = self.as_mut().poll_flush(context)?; // a full socket does not stop reading
        }
        if let Err(error) = ready!(Pin::new(&mut self.stream).poll_read(context, into)) {
            // HTTP/2 now drops the connection and assumes that everything it flushed has been sent.
            self.yield_task = None;
            let _ = self.poll_flush(context);
            return Poll::Ready(Err(error));
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescingStream<S> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let bytes: usize = slices.iter().map(|slice| slice.len()).sum();
        if self.is_http2 != Some(true) || bytes > SMALL_BYTES_MAX {
            ready!(self.poll_write_buffer(context))?;
            return Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        }
        if self.buffer.len() + bytes > BUFFER_BYTES_MAX {
            ready!(self.poll_write_buffer(context))?;
        }
        if !std::mem::replace(&mut self.is_unflushed, true) {
            self.yield_task = Some(task::spawn(yield_now()));
            self.buffer.reserve(SMALL_BYTES_MAX);
        }
        slices.iter().for_each(|slice| self.buffer.extend_from_slice(slice));
        Poll::Ready(Ok(bytes))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if self
            .yield_task
            .as_mut()
            .is_some_and(|others| Pin::new(others).poll(context).is_pending())
        {
            return Poll::Ready(Ok(()));
        }
        self.yield_task = None;
        ready!(self.poll_write_buffer(context))?;
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        self.is_unflushed = false;
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_write_buffer(context))?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

impl<S: Connected> Connected for CoalescingStream<S> {
    type ConnectInfo = S::ConnectInfo;

    fn connect_info(&self) -> S::ConnectInfo {
        self.stream.connect_info()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures_util::FutureExt;
    use hyper::{Response, service::service_fn};
    use hyper_util::rt::{TokioExecutor, TokioIo};
    use hyper_util::server::conn::auto::Builder;
    use proptest::prelude::*;
    use std::time::Duration;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};

    /// Creates an in-memory duplex stream with a `capacity`-byte buffer and returns its server and
    /// client ends. The server end has already read `initial_bytes` from the client.
    async fn make_stream_pair(
        initial_bytes: &[u8],
        capacity: usize,
    ) -> (CoalescingStream<DuplexStream>, DuplexStream) {
        let (server, mut client) = duplex(capacity);
        client.write_all(initial_bytes).await.unwrap();
        let mut server = CoalescingStream::new(server);
        server.read_exact(&mut vec![0; initial_bytes.len()]).await.unwrap();
        (server, client)
    }

    async fn write_and_flush(server: &mut (impl AsyncWrite + Unpin), bytes: &[u8]) {
        server.write_all(bytes).await.unwrap();
        server.flush().await.unwrap();
    }

    #[tokio::test]
    async fn coalesced_responses_are_sent_without_another_flush() {
        let (mut server, mut client) = make_stream_pair(PREFACE, 100).await;
        write_and_flush(&mut server, b"a").await;
        write_and_flush(&mut server, b"b").await;
        assert!(client.read_u8().now_or_never().is_none());
        tokio::spawn(async move { server.read_u8().await });
        let received = tokio::time::timeout(Duration::from_secs(30), client.read_u16()).await;
        assert_eq!(&received.unwrap().unwrap().to_be_bytes(), b"ab");
    }

    #[tokio::test]
    async fn hyper_accepts_a_preface_that_is_split_at_any_byte() {
        const SETTINGS: u8 = 4;
        for split in 1..PREFACE.len() {
            let (server, mut client) = duplex(1024);
            let (reader, writer) = tokio::io::split(server);
            let (first, second) = PREFACE.split_at(split);
            let fragments = AsyncReadExt::chain(first, second).chain(reader);
            let stream = TokioIo::new(CoalescingStream::new(tokio::io::join(fragments, writer)));
            let service = service_fn(|_| std::future::pending::<io::Result<Response<String>>>());
            tokio::spawn(
                Builder::new(TokioExecutor::new()).serve_connection(stream, service).into_owned(),
            );

            let mut frame_header = [0; 9];
            client.read_exact(&mut frame_header).await.unwrap();
            assert_eq!(frame_header[3], SETTINGS, "split at byte {split}");
        }
    }

    #[tokio::test]
    async fn http1_writes_are_not_buffered() {
        let (mut server, mut client) =
            make_stream_pair(b"GET /health HTTP/1.1\r\nHost: a\r\n", 100).await;
        write_and_flush(&mut server, b"a").await;
        assert_eq!(client.read_u8().now_or_never().unwrap().unwrap(), b'a');
    }

    #[tokio::test]
    async fn flushed_data_is_sent_when_read_fails() {
        let initial_bytes =
            futures_util::stream::iter([Ok(PREFACE), Err(io::Error::other("too old"))]);
        let stream = tokio::io::join(tokio_util::io::StreamReader::new(initial_bytes), Vec::new());
        let mut server = CoalescingStream::new(stream);
        server.read_exact(&mut [0; PREFACE.len()]).await.unwrap();
        write_and_flush(&mut server, b"a").await;
        server.read_u8().await.unwrap_err();
        assert_eq!(server.stream.writer(), b"a");
    }

    proptest! {
        #[test]
        fn writes_stay_ordered_and_buffer_stays_bounded_with_slow_reader(
            lengths in prop::collection::vec(1..SMALL_BYTES_MAX + 1000, 0..30),
            capacity in 100..50_000_usize,
        ) {
            let writes: Vec<_> = (0_u8..).zip(lengths).map(|(byte, n)| vec![byte; n]).collect();
            let mut received = Vec::new();
            tokio::runtime::Builder::new_current_thread().build().unwrap().block_on(async {
                let (mut server, mut client) = make_stream_pair(PREFACE, capacity).await;
                let serve = async {
                    for bytes in &writes {
                        write_and_flush(&mut server, bytes).await;
                        assert!(server.buffer.len() <= BUFFER_BYTES_MAX);
                    }
                    server.shutdown().await
                };
                tokio::try_join!(serve, client.read_to_end(&mut received)).unwrap();
            });
            prop_assert!(received == writes.concat());
        }
    }
}
