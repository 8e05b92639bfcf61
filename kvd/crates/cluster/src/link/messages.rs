//! The messages of a link, as they travel. Each goes behind its length, on a connection that carries nothing else.
//! To and from a kvd that does not know this they go by gRPC: the same messages, for more processor time.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kvd_net::errors::{self, Failure};
use kvd_net::listener::LINK_GREETING;
use prost::Message;
use proto::MESSAGE_BYTES_MAX;
use proto::dial::Stream;
use proto::v1::ErrorDetail;
use std::io;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::mpsc;
use tonic::{Status, Streaming};

/// What a message is, and its length.
const HEADER_BYTES: usize = 5;

/// One of the link's own.
const MESSAGE: u8 = 1;

/// The last one: why the link is refused.
const REFUSAL: u8 = 2;

/// There is room for so much when more is read, at least.
const READ_BYTES: usize = 16 * 1024;

/// What is kept for the next message to be written into.
const KEPT_BYTES: usize = 64 * 1024;

/// Those that come.
pub enum Receiving<M> {
    /// By gRPC.
    Grpc(Streaming<M>),
    /// By themselves.
    Plain(Reader),
}

/// Those that go.
pub enum Sending<M> {
    /// By gRPC.
    Grpc(mpsc::Sender<Result<M, Status>>),
    /// By themselves.
    Plain(Writer),
}

impl<M: Message + Default + 'static> Receiving<M> {
    /// The next; `None`: the other side has ended the link. Whoever leaves while it waits misses nothing.
    pub async fn next(&mut self) -> Result<Option<M>, Status> {
        let reader = match self {
            Self::Grpc(messages) => return messages.message().await,
            Self::Plain(reader) => reader,
        };
        match reader.next().await {
            Ok(None) => Ok(None),
            Ok(Some(message)) => {
                M::decode(message).map(Some).map_err(|error| Status::internal(error.to_string()))
            }
            Err(Ended::Refused(why)) => Err(proto::error::status(&why)),
            Err(Ended::Lost(error)) => Err(Status::from_error(Box::new(error))),
        }
    }
}

impl<M: Message> Sending<M> {
    /// Sends one. Returns whether the other side is still there.
    pub async fn send(&mut self, message: M) -> bool {
        match self {
            Self::Grpc(messages) => messages.send(Ok(message)).await.is_ok(),
            Self::Plain(writer) => writer.send(MESSAGE, &message).await.is_ok(),
        }
    }

    /// Says why the link ends.
    pub async fn refuse(&mut self, why: &Failure) {
        match self {
            Self::Grpc(messages) => drop(messages.send(Err(proto::error::status(why))).await),
            Self::Plain(writer) => drop(writer.send(REFUSAL, &**why).await),
        }
    }

    /// Sends what is left of a message that nobody waited for to the end.
    pub async fn finish(&mut self) {
        if let Self::Plain(writer) = self {
            let _ = writer.flush().await; // whoever reads the answers finds out
        }
    }
}

/// Why no message comes any more.
#[derive(Debug)]
pub enum Ended {
    /// The other side does not want the link.
    Refused(Failure),
    /// The connection is no more, or what comes is none of this.
    Lost(io::Error),
}

impl From<io::Error> for Ended {
    fn from(error: io::Error) -> Self {
        Self::Lost(error)
    }
}

/// Reads messages, whatever pieces they come in.
pub struct Reader {
    stream: ReadHalf<Box<dyn Stream>>,
    heard: BytesMut,
}

/// Writes messages.
pub struct Writer {
    stream: WriteHalf<Box<dyn Stream>>,
    /// What is still to be sent.
    left: BytesMut,
}

/// Both ends of a connection of which something was `heard` already.
pub fn split(stream: Box<dyn Stream>, heard: &[u8]) -> (Reader, Writer) {
    let (reading, writing) = tokio::io::split(stream);
    let reader = Reader { stream: reading, heard: BytesMut::from(heard) };
    (reader, Writer { stream: writing, left: BytesMut::new() })
}

impl Reader {
    /// Hears the greeting; `false`: this is something else. HTTP/2 begins with the same byte, and says more
    /// than a greeting is long.
    pub async fn greeted(&mut self) -> Result<bool, Ended> {
        loop {
            match self.heard.first() {
                Some(&REFUSAL) => return self.next().await.map(|_| false),
                Some(first) if *first != LINK_GREETING[0] => return Ok(false),
                _ if self.heard.len() >= LINK_GREETING.len() => {
                    let greeting = self.heard.split_to(LINK_GREETING.len());
                    return Ok(greeting[..] == *LINK_GREETING);
                }
                _ => {}
            }
            if !self.more(LINK_GREETING.len()).await? {
                return Err(io::Error::from(io::ErrorKind::ConnectionReset).into());
            }
        }
    }

    async fn next(&mut self) -> Result<Option<Bytes>, Ended> {
        loop {
            let mut wanted = HEADER_BYTES;
            if let Some(mut header) = self.heard.get(..HEADER_BYTES) {
                let (kind, length) = (header.get_u8(), header.get_u32() as usize);
                if !matches!(kind, MESSAGE | REFUSAL) || length > MESSAGE_BYTES_MAX {
                    let why = "what it says is no message of a link";
                    return Err(io::Error::new(io::ErrorKind::InvalidData, why).into());
                }
                wanted += length;
                if self.heard.len() >= wanted {
                    self.heard.advance(HEADER_BYTES);
                    let message = self.heard.split_to(length).freeze();
                    return match kind {
                        MESSAGE => Ok(Some(message)),
                        _ => Err(Ended::Refused(refusal(message))),
                    };
                }
            }
            if !self.more(wanted).await? {
                return match self.heard.is_empty() {
                    true => Ok(None),
                    false => Err(io::Error::from(io::ErrorKind::ConnectionReset).into()),
                };
            }
        }
    }

    /// Reads on towards `wanted` bytes; `false`: there is no more. Room is made as bytes come, not as they are told of.
    async fn more(&mut self, wanted: usize) -> io::Result<bool> {
        let there = self.heard.len();
        self.heard.reserve(wanted.saturating_sub(there).min(there).max(READ_BYTES));
        match self.stream.read_buf(&mut self.heard).await {
            // Whoever dies takes no leave of TLS.
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
            read => Ok(read? > 0),
        }
    }
}

fn refusal(message: Bytes) -> Failure {
    let unknown = |_| errors::stranger("it gave no reason that this kvd knows");
    ErrorDetail::decode(message).map_or_else(unknown, Box::new)
}

impl Writer {
    /// Says that this is a link.
    pub async fn greet(&mut self) -> io::Result<()> {
        self.left.put_slice(LINK_GREETING);
        self.flush().await
    }

    async fn send(&mut self, kind: u8, message: &impl Message) -> io::Result<()> {
        let length = message.encoded_len();
        if length > MESSAGE_BYTES_MAX {
            return Err(io::Error::new(io::ErrorKind::InvalidInput, "a message is too long"));
        }
        self.left.reserve(HEADER_BYTES + length);
        self.left.put_u8(kind);
        self.left.put_u32(length as u32);
        message.encode(&mut self.left).map_err(io::Error::other)?;
        self.flush().await
    }

    /// Whoever leaves meanwhile has the rest sent before the next message.
    async fn flush(&mut self) -> io::Result<()> {
        let is_large = self.left.len() > KEPT_BYTES;
        while !self.left.is_empty() {
            if self.stream.write_buf(&mut self.left).await? == 0 {
                return Err(io::ErrorKind::WriteZero.into());
            }
        }
        if is_large {
            self.left = BytesMut::new();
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

    /// What one side says, the other hears, through a pipe that holds `room` bytes.
    async fn pass_on(lengths: Vec<usize>, room: usize) {
        let (near, far) = duplex(room);
        let (_, mut writer) = split(Box::new(near), &[]);
        let (mut reader, _writer) = split(Box::new(far), &[]);
        let said: Vec<_> = (1..).zip(&lengths).map(|(id, length)| message(id, *length)).collect();
        let say = async {
            writer.greet().await.unwrap();
            let mut sending = Sending::Plain(writer);
            for message in said.clone() {
                assert!(sending.send(message).await);
            }
            sending.refuse(&errors::stranger("enough")).await;
        };
        let hear = async {
            assert!(reader.greeted().await.unwrap());
            let (mut receiving, mut heard) = (Receiving::<LinkReply>::Plain(reader), Vec::new());
            loop {
                // Time and again nobody waits for it.
                let next = tokio::time::timeout(Duration::ZERO, receiving.next()).await;
                match next {
                    Ok(Ok(message)) => heard.push(message.unwrap()),
                    Ok(Err(why)) => return (heard, proto::error::detail(&why).unwrap()),
                    Err(_) => tokio::task::yield_now().await,
                }
            }
        };
        let ((), (heard, why)) = tokio::join!(say, hear);
        assert_eq!(heard, said);
        assert_eq!(why.why, "enough");
    }

    fn message(id: u64, length: usize) -> LinkReply {
        let scan =
            ScanAnswer { through_key: vec![id as u8; length].into(), ..ScanAnswer::default() };
        let answer = Answer { id, body: Some(answer::Body::Scan(scan)) };
        LinkReply { stamp: None, answers: vec![answer] }
    }

    fn run(work: impl Future<Output = ()>) {
        tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(work);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn messages_arrive_as_they_were_sent(
            lengths in vec(prop_oneof![0..100_usize, 0..100_000_usize], 0..20),
            room in 1..50_000_usize,
        ) {
            run(pass_on(lengths, room));
        }

        #[test]
        fn whatever_comes_it_ends(bytes in vec(prop_oneof![Just(MESSAGE), Just(0), any::<u8>()], 0..200)) {
            run(async {
                let (near, far) = duplex(16);
                drop(near);
                let (reader, _writer) = split(Box::new(far), &bytes);
                let mut receiving = Receiving::<LinkReply>::Plain(reader);
                while let Ok(Some(_)) = receiving.next().await {}
            });
        }
    }

    #[test]
    fn what_is_no_link_is_known_by_its_first_byte() {
        run(async {
            let heard = async |bytes: &[u8]| {
                let (near, far) = duplex(16);
                let (mut reader, _writer) = split(Box::new(far), bytes);
                let greeted = reader.greeted().await;
                drop(near);
                greeted
            };
            assert!(!heard(b"HTTP/1.1 400 Bad Request").await.unwrap());
            assert!(heard(LINK_GREETING).await.unwrap());
            let refused = heard(&[REFUSAL, 0, 0, 0, 0]).await;
            assert!(matches!(refused, Err(Ended::Refused(_))));
        });
    }
}
