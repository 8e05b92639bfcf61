//! Message framing for peer links.
//!
//! A link carries length-prefixed messages over a dedicated connection, which costs less CPU time than
//! gRPC.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kvd_net::errors::{self, Failure};
use kvd_net::listener::LINK_GREETING;
use prost::Message;
use proto::PEER_MESSAGE_BYTES_MAX;
use proto::dial::Stream;
use proto::v1::ErrorDetail;
use std::io;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tonic::Status;

/// Size of a frame header: one byte for the frame type and four for the length.
const HEADER_BYTES: usize = 5;

/// The frame type of a regular link message.
const MESSAGE: u8 = 1;

/// Frame type of the error message that a node sends before closing a link that it has rejected.
const REFUSAL: u8 = 2;

/// The range of free space that is reserved in the receive buffer before each read. A link starts at
/// the minimum, because most links of a large cluster carry only heartbeats.
const READ_BYTES_MIN: usize = 1024;
const READ_BYTES_MAX: usize = 16 * 1024;

/// Maximum size, in bytes, of a write buffer that is kept for reuse. Larger buffers are freed.
const RETAINED_BUFFER_BYTES: usize = 64 * 1024;

/// An error that occurred while reading from a link.
#[derive(Debug)]
pub enum FrameError {
    /// The peer rejected the link.
    Refused(Failure),
    /// The connection failed or delivered invalid data.
    Lost(io::Error),
}

impl From<io::Error> for FrameError {
    fn from(error: io::Error) -> Self {
        Self::Lost(error)
    }
}

/// Reads frames from a stream, reassembling partial reads.
pub struct FrameReader {
    stream: ReadHalf<Box<dyn Stream>>,
    buffer: BytesMut,
    read_bytes: usize,
}

/// Writes frames to a stream.
pub struct FrameWriter {
    stream: WriteHalf<Box<dyn Stream>>,
    /// The bytes that have not been written yet.
    buffer: BytesMut,
}

/// Splits a stream into a frame reader and a frame writer. `received` holds the bytes already read
/// from it.
pub fn split_stream(stream: Box<dyn Stream>, received: &[u8]) -> (FrameReader, FrameWriter) {
    let (reading, writing) = tokio::io::split(stream);
    let reader = FrameReader {
        stream: reading,
        buffer: BytesMut::from(received),
        read_bytes: READ_BYTES_MIN,
    };
    (reader, FrameWriter { stream: writing, buffer: BytesMut::new() })
}

impl FrameReader {
    /// Reads the handshake message. Returns `false` if the peer uses a different
    /// protocol.
    ///
    /// An HTTP/2 response starts with the same byte as the handshake message but is longer, so this
    /// read does not hang when the peer speaks HTTP/2.
    pub async fn read_greeting(&mut self) -> Result<bool, FrameError> {
        loop {
            match self.buffer.first() {
                Some(&REFUSAL) => return self.next().await.map(|_| false),
                Some(first) if *first != LINK_GREETING[0] => return Ok(false),
                _ if self.buffer.len() >= LINK_GREETING.len() => {
                    let greeting = self.buffer.split_to(LINK_GREETING.len());
                    return Ok(greeting[..] == *LINK_GREETING);
                }
                _ => {}
            }
            if !self.fill_buffer(LINK_GREETING.len()).await? {
                return Err(io::Error::from(io::ErrorKind::ConnectionReset).into());
            }
        }
    }

    /// Returns the next message, or `None` if the peer closed the link. This method is cancellation
    /// safe.
    pub async fn receive<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        match self.next().await {
            Ok(None) => Ok(None),
            Ok(Some(message)) => {
                M::decode(message).map(Some).map_err(|error| Status::internal(error.to_string()))
            }
            Err(FrameError::Refused(reason)) => Err(proto::error::status(&reason)),
            Err(FrameError::Lost(error)) => Err(Status::from_error(Box::new(error))),
        }
    }

    async fn next(&mut self) -> Result<Option<Bytes>, FrameError> {
        loop {
            let mut needed = HEADER_BYTES;
            if let Some(mut header) = self.buffer.get(..HEADER_BYTES) {
                let (kind, length) = (header.get_u8(), header.get_u32() as usize);
                if !matches!(kind, MESSAGE | REFUSAL) || length > PEER_MESSAGE_BYTES_MAX {
                    let reason = "invalid frame on peer link";
                    return Err(io::Error::new(io::ErrorKind::InvalidData, reason).into());
                }
                needed += length;
                if self.buffer.len() >= needed {
                    self.buffer.advance(HEADER_BYTES);
                    let message = self.buffer.split_to(length).freeze();
                    if length > READ_BYTES_MAX && self.buffer.is_empty() {
                        self.buffer = BytesMut::new(); // the link may stay idle for a long time
                    }
                    return match kind {
                        MESSAGE => Ok(Some(message)),
                        _ => Err(FrameError::Refused(decode_rejection(message))),
                    };
                }
            }
            if !self.fill_buffer(needed).await? {
                return match self.buffer.is_empty() {
                    true => Ok(None),
                    false => Err(io::Error::from(io::ErrorKind::ConnectionReset).into()),
                };
            }
        }
    }

    /// Reads more data from the stream into the buffer. `needed` is the total number of bytes that
    /// the caller is waiting for. Returns `false` at the end of the stream.
    ///
    /// The buffer grows in proportion to the bytes actually received, not to the declared frame
    /// length.
    async fn fill_buffer(&mut self, needed: usize) -> io::Result<bool> {
        let buffered = self.buffer.len();
        self.buffer.reserve(needed.saturating_sub(buffered).min(buffered).max(self.read_bytes));
        match self.stream.read_buf(&mut self.buffer).await {
            // A peer that crashes does not send a TLS `close_notify`.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
            Err(error) => Err(error),
            Ok(read) => {
                self.read_bytes = (2 * read).clamp(self.read_bytes, READ_BYTES_MAX);
                Ok(read > 0)
            }
        }
    }
}

fn decode_rejection(message: Bytes) -> Failure {
    let unknown = |_| {
        errors::sender_not_a_member(
            "the peer rejected the link with an error that this node cannot decode",
        )
    };
    ErrorDetail::decode(message).map_or_else(unknown, Box::new)
}

impl FrameWriter {
    /// Sends the handshake message.
    pub async fn send_greeting(&mut self) -> io::Result<()> {
        self.buffer.put_slice(LINK_GREETING);
        self.flush().await
    }

    /// Sends a message. Returns `false` if the connection has failed.
    pub async fn send(&mut self, message: impl Message) -> bool {
        self.send_frame(MESSAGE, &message).await.is_ok()
    }

    /// Rejects the link by sending `reason` to the peer as an error.
    pub async fn reject(&mut self, reason: &Failure) {
        drop(self.send_frame(REFUSAL, &**reason).await);
    }

    /// Flushes the remainder of a partially written message after its send was cancelled.
    pub async fn flush_partial_message(&mut self) {
        let _ = self.flush().await; // the reading side will detect any error
    }

    async fn send_frame(&mut self, kind: u8, message: &impl Message) -> io::Result<()> {
        let length = message.encoded_len();
        if length > PEER_MESSAGE_BYTES_MAX {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                "message exceeds the maximum size for a peer link",
            ));
        }
        self.buffer.reserve(HEADER_BYTES + length);
        self.buffer.put_u8(kind);
        self.buffer.put_u32(length as u32);
        message.encode(&mut self.buffer).map_err(io::Error::other)?;
        self.flush().await
    }

    /// Writes all buffered bytes to the stream. If the future is cancelled, the unwritten bytes
    /// stay buffered and are sent before the next message.
    async fn flush(&mut self) -> io::Result<()> {
        let is_large = self.buffer.len() > RETAINED_BUFFER_BYTES;
        while !self.buffer.is_empty() {
            if self.stream.write_buf(&mut self.buffer).await? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        if is_large {
            self.buffer = BytesMut::new();
        }
        self.stream.flush().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use proto::v1::{Answer, LinkReply, ScanAnswer, answer};
    use std::time::Duration;
    use tokio::io::duplex;

    /// Checks that messages of the given lengths arrive intact through a pipe of `capacity` bytes.
    async fn assert_round_trip(lengths: Vec<usize>, capacity: usize) {
        let (near, far) = duplex(capacity);
        let (_, mut writer) = split_stream(Box::new(near), &[]);
        let (mut reader, _writer) = split_stream(Box::new(far), &[]);
        let sent: Vec<_> =
            (1..).zip(&lengths).map(|(id, length)| make_reply(id, *length)).collect();
        let send = async {
            writer.send_greeting().await.unwrap();
            for message in sent.clone() {
                assert!(writer.send(message).await);
            }
            writer.reject(&errors::sender_not_a_member("enough")).await;
        };
        let receive = async {
            assert!(reader.read_greeting().await.unwrap());
            let mut received = Vec::new();
            loop {
                // Cancel the read repeatedly to test cancellation safety.
                let next =
                    tokio::time::timeout(Duration::ZERO, reader.receive::<LinkReply>()).await;
                match next {
                    Ok(Ok(message)) => received.push(message.unwrap()),
                    Ok(Err(reason)) => return (received, proto::error::detail(&reason).unwrap()),
                    Err(_) => tokio::task::yield_now().await,
                }
            }
        };
        let ((), (received, reason)) = tokio::join!(send, receive);
        assert_eq!(received, sent);
        assert_eq!(reason.why, "enough");
    }

    fn make_reply(id: u64, length: usize) -> LinkReply {
        let scan =
            ScanAnswer { through_key: vec![id as u8; length].into(), ..ScanAnswer::default() };
        let answer = Answer { id, body: Some(answer::Body::Scan(scan)) };
        LinkReply { stamp: None, answers: vec![answer] }
    }

    fn block_on(work: impl Future<Output = ()>) {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn messages_round_trip(
            lengths in vec(prop_oneof![0..100_usize, 0..100_000_usize], 0..20),
            capacity in 1..50_000_usize,
        ) {
            block_on(assert_round_trip(lengths, capacity));
        }

        #[test]
        fn reader_terminates_on_arbitrary_input(bytes in vec(prop_oneof![Just(MESSAGE), Just(0), any::<u8>()], 0..200)) {
            block_on(async {
                let (near, far) = duplex(16);
                drop(near);
                let (mut reader, _writer) = split_stream(Box::new(far), &bytes);
                while let Ok(Some(_)) = reader.receive::<LinkReply>().await {}
            });
        }
    }

    #[test]
    fn other_protocols_are_detected_by_first_byte() {
        block_on(async {
            let received = async |bytes: &[u8]| {
                let (near, far) = duplex(16);
                let (mut reader, _writer) = split_stream(Box::new(far), bytes);
                let greeted = reader.read_greeting().await;
                drop(near);
                greeted
            };
            assert!(!received(b"HTTP/1.1 400 Bad Request").await.unwrap());
            assert!(received(LINK_GREETING).await.unwrap());
            let refused = received(&[REFUSAL, 0, 0, 0, 0]).await;
            assert!(matches!(refused, Err(FrameError::Refused(_))));
        });
    }
}
