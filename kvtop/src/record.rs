//! The recording format: every feed event with its timestamp. Replaying a recording draws the same
//! frames as the original session.
//!
//! A file starts with `MAGIC`. Each record consists of a timestamp (u64), a kind (u8) and a body
//! length (u32), all little-endian, followed by the body. The body is a protobuf message, or JSON
//! for events that have no protobuf type.

use crate::event::Feed;
use crate::state::{Meanings, Millis};
use prost::Message;
use proto::v1::{GetSafetyRequest, QuorumMeaning};
use serde_json::json;
use std::io::{self, ErrorKind, Read, Write};

/// The file signature, including the format version.
const HEAD: &[u8; 8] = b"kvtop\0\0\x01";

/// Maximum length of a record body. No message that kvtop receives is larger, so a longer record
/// indicates corruption.
const BYTES_MAX: u32 = proto::MESSAGE_BYTES_MAX as u32;

/// Writes a recording.
#[derive(Debug)]
pub struct Recorder<W> {
    out: W,
}

impl<W: Write> Recorder<W> {
    pub fn new(mut out: W) -> io::Result<Self> {
        out.write_all(HEAD)?;
        Ok(Self { out })
    }

    /// Appends an event received at `now`. Flushes before returning, because the last events of a
    /// session are often the most important.
    pub fn keep(&mut self, feed: &Feed, now: Millis) -> io::Result<()> {
        let (kind, body) = packed(feed);
        let length =
            u32::try_from(body.len()).map_err(|_| io::Error::from(ErrorKind::FileTooLarge))?;
        let mut record = Vec::with_capacity(body.len() + 13);
        record.extend(now.to_le_bytes());
        record.push(kind);
        record.extend(length.to_le_bytes());
        record.extend(body);
        self.out.write_all(&record)?;
        self.out.flush()
    }
}

/// Reads a recording one record at a time.
#[derive(Debug)]
pub struct Recording<R> {
    from: R,
}

impl<R: Read> Recording<R> {
    /// Reads and validates the file header.
    ///
    /// # Errors
    ///
    /// Fails if the input is not a recording or uses a different format version.
    pub fn new(mut from: R) -> io::Result<Self> {
        let mut head = [0; HEAD.len()];
        let read = from.read_exact(&mut head);
        match read {
            Ok(()) if head == *HEAD => Ok(Self { from }),
            Ok(()) if head[..5] == HEAD[..5] => Err(damage("the recording was made by an incompatible version of kvtop")),
            Err(error) if error.kind() != ErrorKind::UnexpectedEof => Err(error),
            _ => Err(damage("the file is not a kvtop recording")),
        }
    }

    /// Returns the next record, or `None` at the end of the file. A truncated final record counts
    /// as the end.
    pub fn read(&mut self) -> io::Result<Option<(Millis, Feed)>> {
        let mut head = [0; 13];
        if !whole(self.from.read_exact(&mut head))? {
            return Ok(None);
        }
        let [time @ .., kind, a, b, c, d] = head;
        let length = u32::from_le_bytes([a, b, c, d]);
        if length > BYTES_MAX {
            return Err(damage("corrupt recording: a record exceeds the maximum message size"));
        }
        let mut body = Vec::new();
        let read = self.from.by_ref().take(length.into()).read_to_end(&mut body)?;
        if read < length as usize {
            return Ok(None);
        }
        let feed = unpacked(kind, &body).ok_or_else(|| damage("corrupt recording: failed to decode a record"))?;
        Ok(Some((Millis::from_le_bytes(time), feed)))
    }
}

fn whole(read: io::Result<()>) -> io::Result<bool> {
    match read {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|()| true),
    }
}

fn damage(why: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, why)
}

fn packed(feed: &Feed) -> (u8, Vec<u8>) {
    let text = |value: serde_json::Value| value.to_string().into_bytes();
    match feed {
        Feed::Sample(view) => (0, view.encode_to_vec()),
        Feed::Events(reply) => (1, reply.encode_to_vec()),
        Feed::Partitions(reply) => (2, reply.encode_to_vec()),
        Feed::Repair(reply) => (3, reply.encode_to_vec()),
        Feed::Layout(view) => (4, view.encode_to_vec()),
        Feed::Ops(reply) => (5, reply.encode_to_vec()),
        Feed::Safety(reply) => (6, reply.encode_to_vec()),
        Feed::Meanings(meanings) => {
            let keyspace = meanings.keyspace.clone();
            let of = GetSafetyRequest { keyspace, ..Default::default() };
            let mut body = of.encode_length_delimited_to_vec();
            for one in &meanings.all {
                body.extend(one.encode_length_delimited_to_vec());
            }
            (7, body)
        }
        Feed::Trying { endpoint, position, total } => (8, text(json!([endpoint, position, total]))),
        Feed::Failed { endpoint, why } => (9, text(json!([endpoint, why]))),
        Feed::Exhausted => (10, Vec::new()),
        Feed::Lost { endpoint, why } => (11, text(json!([endpoint, why]))),
    }
}

fn unpacked(kind: u8, body: &[u8]) -> Option<Feed> {
    let two = || serde_json::from_slice::<(String, String)>(body).ok();
    Some(match kind {
        0 => Feed::Sample(message(body)?),
        1 => Feed::Events(message(body)?),
        2 => Feed::Partitions(message(body)?),
        3 => Feed::Repair(message(body)?),
        4 => Feed::Layout(message(body)?),
        5 => Feed::Ops(message(body)?),
        6 => Feed::Safety(message(body)?),
        7 => {
            let mut rest = body;
            let of = GetSafetyRequest::decode_length_delimited(&mut rest).ok()?;
            let mut all = Vec::new();
            while !rest.is_empty() {
                all.push(QuorumMeaning::decode_length_delimited(&mut rest).ok()?);
            }
            Feed::Meanings(Meanings { keyspace: of.keyspace, all })
        }
        8 => {
            let (endpoint, position, total) = serde_json::from_slice(body).ok()?;
            Feed::Trying { endpoint, position, total }
        }
        9 => two().map(|(endpoint, why)| Feed::Failed { endpoint, why })?,
        10 => Feed::Exhausted,
        11 => two().map(|(endpoint, why)| Feed::Lost { endpoint, why })?,
        _ => return None,
    })
}

fn message<M: Message + Default>(body: &[u8]) -> Option<Box<M>> {
    M::decode(body).ok().map(Box::new)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn feeds() -> Vec<Feed> {
        let text = || "n1:7400".to_owned();
        vec![
            Feed::Trying { endpoint: text(), position: 1, total: 3 },
            Feed::Failed { endpoint: text(), why: "\u{1b}ä".into() },
            Feed::Exhausted,
            Feed::Sample(Box::default()),
            Feed::Partitions(Box::default()),
            Feed::Repair(Box::default()),
            Feed::Layout(Box::default()),
            Feed::Ops(Box::default()),
            Feed::Safety(Box::default()),
            Feed::Events(Box::default()),
            Feed::Meanings(Meanings {
                keyspace: "k".into(),
                all: vec![QuorumMeaning::default(), QuorumMeaning { n: 3, ..Default::default() }],
            }),
            Feed::Lost { endpoint: text(), why: String::new() },
        ]
    }

    fn recorded() -> Vec<u8> {
        let mut file = Vec::new();
        let mut recorder = Recorder::new(&mut file).unwrap();
        for (at, feed) in (0..).zip(feeds()) {
            recorder.keep(&feed, at).unwrap();
        }
        file
    }

    #[test]
    fn everything_that_was_told_is_told_again() {
        let file = recorded();
        let mut recording = Recording::new(&file[..]).unwrap();
        for (at, feed) in (0..).zip(feeds()) {
            let (then, again) = recording.read().unwrap().expect("the recording has another record");
            assert_eq!((then, format!("{again:?}")), (at, format!("{feed:?}")));
        }
        assert!(recording.read().unwrap().is_none());
    }

    #[test]
    fn a_cut_or_damaged_file_is_no_panic() {
        let file = recorded();
        for length in HEAD.len()..file.len() {
            let mut recording = Recording::new(&file[..length]).unwrap();
            while recording.read().unwrap().is_some() {}
        }
        assert!(Recording::new(&b"kvtop\0\0\x09"[..]).is_err());
        assert!(
            Recording::new(&b"ELF"[..]).is_err() && Recording::new(&b"something else"[..]).is_err()
        );
        let mut wrong = file;
        wrong[HEAD.len() + 8] = 99;
        assert!(Recording::new(&wrong[..]).unwrap().read().is_err(), "unknown record kind");
        wrong[HEAD.len() + 9..HEAD.len() + 13].fill(0xff);
        assert!(Recording::new(&wrong[..]).unwrap().read().is_err(), "invalid record length");
    }
}
