//! Replies, and their encoding in RESP2 and RESP3.

use crate::error::Error;
use bytes::{BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use std::fmt::Write;

/// The maximum size of the reply to one command, in bytes.
pub(crate) const REPLY_BYTES_MAX: usize = 32 * 1024 * 1024;

/// The memory that a reply or an argument needs in addition to its contents, in bytes.
pub(crate) const OVERHEAD_BYTES: usize = 64;

/// The protocol version of a connection.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Protocol {
    Resp2 = 2,
    Resp3 = 3,
}

/// The reply to a command.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    Status(Bytes),
    /// An error, including its code.
    Error(String),
    Integer(i64),
    Bulk(Bytes),
    Null,
    /// The reply to an aborted `EXEC`, which differs from [`Self::Null`] only in RESP2.
    NullArray,
    Array(Vec<Reply>),
    Map(Vec<(Bytes, Reply)>),
    Set(Vec<Reply>),
    /// A formatted floating-point number.
    Double(Bytes),
    /// An array of pairs in RESP3, and a flat array in RESP2.
    Pairs(Vec<(Bytes, Reply)>),
}

impl Reply {
    pub(crate) const OK: Self = Self::status("OK");

    pub(crate) const fn status(text: &'static str) -> Self {
        Self::Status(Bytes::from_static(text.as_bytes()))
    }

    pub(crate) fn text(text: impl Into<String>) -> Self {
        Self::Bulk(text.into().into())
    }

    pub(crate) fn count(count: usize) -> Self {
        Self::Integer(count as i64)
    }

    pub(crate) fn map(entries: impl IntoIterator<Item = (&'static str, Self)>) -> Self {
        Self::Map(entries.into_iter().map(|(name, value)| (name.into(), value)).collect())
    }

    /// Converts the result of a command within a transaction or a script. A rejection is also stored
    /// in `rejection`, because an error reply has no kind.
    pub(crate) fn from_result(result: Result<Self, Error>, rejection: &mut Option<Error>) -> Self {
        result.unwrap_or_else(|error| {
            if error.is_rejection() {
                *rejection = Some(error.clone());
            }
            error.into()
        })
    }

    /// Returns the approximate memory that the reply needs, in bytes.
    pub(crate) fn size(&self) -> usize {
        OVERHEAD_BYTES
            + match self {
                Self::Status(bytes) | Self::Bulk(bytes) | Self::Double(bytes) => bytes.len(),
                Self::Error(text) => text.len(),
                Self::Integer(_) | Self::Null | Self::NullArray => 0,
                Self::Array(items) | Self::Set(items) => items.iter().map(Self::size).sum(),
                Self::Map(entries) | Self::Pairs(entries) => {
                    entries.iter().map(|(name, value)| name.len() + value.size()).sum()
                }
            }
    }

    pub(crate) fn encode(&self, protocol: Protocol, out: &mut BytesMut) {
        match self {
            Self::Status(text) => write_line(b'+', text, out),
            Self::Error(text) => write_line(b'-', text.as_bytes(), out),
            Self::Integer(number) => write_number(':', *number, out),
            Self::Double(text) if protocol == Protocol::Resp3 => write_line(b',', text, out),
            Self::Bulk(bytes) | Self::Double(bytes) => write_bulk(bytes, out),
            Self::Null | Self::NullArray if protocol == Protocol::Resp3 => out.put_slice(b"_\r\n"),
            Self::Null => out.put_slice(b"$-1\r\n"),
            Self::NullArray => out.put_slice(b"*-1\r\n"),
            Self::Array(items) | Self::Set(items) => {
                let is_set = protocol == Protocol::Resp3 && matches!(self, Self::Set(_));
                write_number(if is_set { '~' } else { '*' }, items.len() as i64, out);
                items.iter().for_each(|item| item.encode(protocol, out));
            }
            Self::Map(entries) | Self::Pairs(entries) => {
                let is_nested = protocol == Protocol::Resp3 && matches!(self, Self::Pairs(_));
                match protocol {
                    _ if is_nested => write_number('*', entries.len() as i64, out),
                    Protocol::Resp2 => write_number('*', 2 * entries.len() as i64, out),
                    Protocol::Resp3 => write_number('%', entries.len() as i64, out),
                }
                for (name, value) in entries {
                    if is_nested {
                        write_number('*', 2, out);
                    }
                    write_bulk(name, out);
                    value.encode(protocol, out);
                }
            }
        }
    }
}

impl From<Error> for Reply {
    fn from(error: Error) -> Self {
        Self::Error(error.to_string())
    }
}

impl From<bool> for Reply {
    fn from(flag: bool) -> Self {
        Self::Integer(flag.into())
    }
}

impl From<Option<Bytes>> for Reply {
    fn from(value: Option<Bytes>) -> Self {
        value.map_or(Self::Null, Self::Bulk)
    }
}

/// Checks that a reply of `bytes` bytes is within the limit.
pub(crate) fn check_reply_size(bytes: usize) -> Result<(), Error> {
    match bytes <= REPLY_BYTES_MAX {
        true => Ok(()),
        false => Err(Error::unsupported(format!(
            "the reply would exceed the limit of {} MiB; request fewer values at a time",
            REPLY_BYTES_MAX >> 20
        ))),
    }
}

/// Writes a status or an error. A line break in the text would start a forged reply.
fn write_line(marker: u8, text: &[u8], out: &mut BytesMut) {
    out.put_u8(marker);
    out.extend(text.iter().map(|byte| if b"\r\n".contains(byte) { b' ' } else { *byte }));
    out.put_slice(b"\r\n");
}

fn write_number(marker: char, number: i64, out: &mut BytesMut) {
    let _ = write!(out, "{marker}{number}\r\n"); // the buffer grows as needed
}

fn write_bulk(bytes: &[u8], out: &mut BytesMut) {
    write_number('$', bytes.len() as i64, out);
    out.reserve(bytes.len() + 2);
    out.put_slice(bytes);
    out.put_slice(b"\r\n");
}
