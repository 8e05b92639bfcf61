//! The recording file format. A recording stores every feed event with its timestamp, so replaying
//! it draws the same frames as the original session.
//!
//! A file starts with `MAGIC`. Each record consists of a timestamp (u64), a kind (u8) and a body
//! length (u32), all little-endian, followed by the body. The body is a protobuf message, or JSON
//! for events that have no protobuf type.

use crate::event::FeedEvent;
use crate::state::{Millis, QuorumOptions};
use prost::Message;
use proto::v1::{GetSafetyRequest, QuorumMeaning};
use serde_json::json;
use std::fs::File;
use std::io::{self, ErrorKind, Read, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;

/// The file signature, including the format version.
const MAGIC: &[u8; 8] = b"kvtop\0\0\x01";

/// Maximum length of a record body, in bytes. It equals the maximum gRPC message size, so a longer
/// body indicates a corrupt recording.
const RECORD_BYTES_MAX: u32 = proto::MESSAGE_BYTES_MAX as u32;

/// Creates a file for a new recording. Only its owner can read it, because recordings contain keys.
/// An existing pipe or device is opened instead.
///
/// # Errors
///
/// Fails if a regular file already exists at `path`.
pub fn create_file(path: &Path) -> io::Result<File> {
    match File::options().write(true).create_new(true).mode(0o600).open(path) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists && path.is_file() => {
            let reason =
                "the file already exists and was not changed; remove it or choose another name";
            Err(io::Error::new(ErrorKind::AlreadyExists, reason))
        }
        Err(error) if error.kind() == ErrorKind::AlreadyExists => {
            File::options().write(true).open(path)
        }
        created => created,
    }
}

/// A writer that appends feed events to a recording.
#[derive(Debug)]
pub struct Recorder<W> {
    out: W,
}

impl<W: Write> Recorder<W> {
    pub fn new(mut out: W) -> io::Result<Self> {
        out.write_all(MAGIC)?;
        Ok(Self { out })
    }

    /// Appends an event received at `now` and flushes the writer. Flushing after every event keeps
    /// the end of the session, which is often the most important part, from being lost if kvtop is
    /// killed.
    pub fn append(&mut self, feed: &FeedEvent, now: Millis) -> io::Result<()> {
        let (kind, body) = encode_event(feed);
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

/// A streaming reader for recording files.
#[derive(Debug)]
pub struct RecordingReader<R> {
    input: R,
}

impl<R: Read> RecordingReader<R> {
    /// Reads and validates the file header.
    ///
    /// # Errors
    ///
    /// Fails if the input is not a recording or uses a different format version.
    pub fn new(mut from: R) -> io::Result<Self> {
        let mut head = [0; MAGIC.len()];
        let read = from.read_exact(&mut head);
        match read {
            Ok(()) if head == *MAGIC => Ok(Self { input: from }),
            Ok(()) if head[..5] == MAGIC[..5] => Err(invalid_data_error(
                "the recording was made by an incompatible version of kvtop",
            )),
            Err(error) if error.kind() != ErrorKind::UnexpectedEof => Err(error),
            _ => Err(invalid_data_error("the file is not a kvtop recording")),
        }
    }

    /// Returns the next record, or `None` at the end of the file. A truncated final record is
    /// treated as the end of the file.
    pub fn read_record(&mut self) -> io::Result<Option<(Millis, FeedEvent)>> {
        let mut head = [0; 13];
        if !was_fully_read(self.input.read_exact(&mut head))? {
            return Ok(None);
        }
        let [time @ .., kind, a, b, c, d] = head;
        let length = u32::from_le_bytes([a, b, c, d]);
        if length > RECORD_BYTES_MAX {
            return Err(invalid_data_error(
                "corrupt recording: a record exceeds the maximum message size",
            ));
        }
        let mut body = Vec::new();
        let read = self.input.by_ref().take(length.into()).read_to_end(&mut body)?;
        if read < length as usize {
            return Ok(None);
        }
        let feed = decode_event(kind, &body)
            .ok_or_else(|| invalid_data_error("corrupt recording: failed to decode a record"))?;
        Ok(Some((Millis::from_le_bytes(time), feed)))
    }
}

fn was_fully_read(read: io::Result<()>) -> io::Result<bool> {
    match read {
        Err(error) if error.kind() == ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|()| true),
    }
}

fn invalid_data_error(reason: &str) -> io::Error {
    io::Error::new(ErrorKind::InvalidData, reason)
}

fn encode_event(feed: &FeedEvent) -> (u8, Vec<u8>) {
    let text = |value: serde_json::Value| value.to_string().into_bytes();
    match feed {
        FeedEvent::Sample(view) => (0, view.encode_to_vec()),
        FeedEvent::Events(reply) => (1, reply.encode_to_vec()),
        FeedEvent::Partitions(reply) => (2, reply.encode_to_vec()),
        FeedEvent::Repair(reply) => (3, reply.encode_to_vec()),
        FeedEvent::Layout(view) => (4, view.encode_to_vec()),
        FeedEvent::Ops(reply) => (5, reply.encode_to_vec()),
        FeedEvent::Safety(reply) => (6, reply.encode_to_vec()),
        FeedEvent::QuorumOptions(meanings) => {
            let keyspace = meanings.keyspace.clone();
            let of = GetSafetyRequest { keyspace, ..Default::default() };
            let mut body = of.encode_length_delimited_to_vec();
            for one in &meanings.all {
                body.extend(one.encode_length_delimited_to_vec());
            }
            (7, body)
        }
        FeedEvent::Trying { endpoint, position, total } => {
            (8, text(json!([endpoint, position, total])))
        }
        FeedEvent::Failed { endpoint, reason: why } => (9, text(json!([endpoint, why]))),
        FeedEvent::Exhausted => (10, Vec::new()),
        FeedEvent::Lost { endpoint, reason: why } => (11, text(json!([endpoint, why]))),
        FeedEvent::Usage(reply) => (12, reply.encode_to_vec()),
        FeedEvent::Traffic(reply) => (13, reply.encode_to_vec()),
        FeedEvent::Denied(reason) => (14, text(json!(reason))),
        FeedEvent::History(update) => (15, update.encode_to_vec()),
    }
}

fn decode_event(kind: u8, body: &[u8]) -> Option<FeedEvent> {
    let two = || serde_json::from_slice::<(String, String)>(body).ok();
    Some(match kind {
        0 => FeedEvent::Sample(decode_message(body)?),
        1 => FeedEvent::Events(decode_message(body)?),
        2 => FeedEvent::Partitions(decode_message(body)?),
        3 => FeedEvent::Repair(decode_message(body)?),
        4 => FeedEvent::Layout(decode_message(body)?),
        5 => FeedEvent::Ops(decode_message(body)?),
        6 => FeedEvent::Safety(decode_message(body)?),
        7 => {
            let mut rest = body;
            let of = GetSafetyRequest::decode_length_delimited(&mut rest).ok()?;
            let mut all = Vec::new();
            while !rest.is_empty() {
                all.push(QuorumMeaning::decode_length_delimited(&mut rest).ok()?);
            }
            FeedEvent::QuorumOptions(QuorumOptions { keyspace: of.keyspace, all })
        }
        8 => {
            let (endpoint, position, total) = serde_json::from_slice(body).ok()?;
            FeedEvent::Trying { endpoint, position, total }
        }
        9 => two().map(|(endpoint, why)| FeedEvent::Failed { endpoint, reason: why })?,
        10 => FeedEvent::Exhausted,
        11 => two().map(|(endpoint, why)| FeedEvent::Lost { endpoint, reason: why })?,
        12 => FeedEvent::Usage(decode_message(body)?),
        13 => FeedEvent::Traffic(decode_message(body)?),
        14 => FeedEvent::Denied(serde_json::from_slice(body).ok()?),
        15 => FeedEvent::History(decode_message(body)?),
        _ => return None,
    })
}

fn decode_message<M: Message + Default>(body: &[u8]) -> Option<Box<M>> {
    M::decode(body).ok().map(Box::new)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_events() -> Vec<FeedEvent> {
        let text = || "n1:7400".to_owned();
        vec![
            FeedEvent::Trying { endpoint: text(), position: 1, total: 3 },
            FeedEvent::Failed { endpoint: text(), reason: "\u{1b}ä".into() },
            FeedEvent::Exhausted,
            FeedEvent::History(Box::default()),
            FeedEvent::Sample(Box::default()),
            FeedEvent::Partitions(Box::default()),
            FeedEvent::Repair(Box::default()),
            FeedEvent::Usage(Box::default()),
            FeedEvent::Layout(Box::default()),
            FeedEvent::Ops(Box::default()),
            FeedEvent::Safety(Box::default()),
            FeedEvent::Events(Box::default()),
            FeedEvent::QuorumOptions(QuorumOptions {
                keyspace: "k".into(),
                all: vec![QuorumMeaning::default(), QuorumMeaning { n: 3, ..Default::default() }],
            }),
            FeedEvent::Lost { endpoint: text(), reason: String::new() },
        ]
    }

    fn sample_recording() -> Vec<u8> {
        let mut file = Vec::new();
        let mut recorder = Recorder::new(&mut file).unwrap();
        for (at, feed) in (0..).zip(sample_events()) {
            recorder.append(&feed, at).unwrap();
        }
        file
    }

    #[test]
    fn every_event_kind_round_trips() {
        let file = sample_recording();
        let mut recording = RecordingReader::new(&file[..]).unwrap();
        for (at, feed) in (0..).zip(sample_events()) {
            let (then, again) =
                recording.read_record().unwrap().expect("the recording has another record");
            assert_eq!((then, format!("{again:?}")), (at, format!("{feed:?}")));
        }
        assert!(recording.read_record().unwrap().is_none());
    }

    #[test]
    fn truncated_or_corrupt_file_does_not_panic() {
        let file = sample_recording();
        for length in MAGIC.len()..file.len() {
            let mut recording = RecordingReader::new(&file[..length]).unwrap();
            while recording.read_record().unwrap().is_some() {}
        }
        assert!(RecordingReader::new(&b"kvtop\0\0\x09"[..]).is_err());
        assert!(
            RecordingReader::new(&b"ELF"[..]).is_err()
                && RecordingReader::new(&b"something else"[..]).is_err()
        );
        let mut corrupt = file;
        corrupt[MAGIC.len() + 8] = 99;
        assert!(
            RecordingReader::new(&corrupt[..]).unwrap().read_record().is_err(),
            "unknown record kind"
        );
        corrupt[MAGIC.len() + 9..MAGIC.len() + 13].fill(0xff);
        assert!(
            RecordingReader::new(&corrupt[..]).unwrap().read_record().is_err(),
            "invalid record length"
        );
    }
}
