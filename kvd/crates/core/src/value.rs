//! A stored value: the bytes that a client sent, optionally compressed. This module only tags the
//! bytes with their codec; `kvd/crates/coordinator/src/value.rs` compresses and decompresses them.

use bytes::Bytes;

/// A compression codec for the values of a keyspace.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Codec {
    /// An LZ4 block without framing. Optimized for speed.
    Lz4,
    /// A Zstandard frame. Optimized for size.
    Zstd,
}

impl Codec {
    /// Returns the byte that identifies the codec in encoded objects and layouts. Returns 0 for no
    /// compression.
    pub(super) fn to_byte(codec: Option<Self>) -> u8 {
        match codec {
            None => 0,
            Some(Self::Lz4) => 1,
            Some(Self::Zstd) => 2,
        }
    }

    /// Decodes a codec byte. Returns `Err(byte)` if this build does not support the codec.
    pub(super) fn from_byte(byte: u8) -> Result<Option<Self>, u8> {
        match byte {
            0 => Ok(None),
            1 => Ok(Some(Self::Lz4)),
            2 => Ok(Some(Self::Zstd)),
            unknown => Err(unknown),
        }
    }
}

/// A value in its storage and wire representation, which may be compressed.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Value {
    /// The uncompressed bytes that the client sent.
    Plain(Bytes),
    /// A value compressed by the coordinator. The compressed form is always shorter than the
    /// original.
    Compressed {
        /// The codec that compressed the value.
        codec: Codec,
        /// The compressed bytes.
        bytes: Bytes,
        /// The uncompressed length, in bytes.
        length: u32,
    },
}

impl Value {
    /// Returns the bytes that are stored and sent between nodes.
    pub fn stored_bytes(&self) -> &Bytes {
        match self {
            Self::Plain(bytes) | Self::Compressed { bytes, .. } => bytes,
        }
    }

    /// Returns the uncompressed length, in bytes.
    pub fn length(&self) -> usize {
        match self {
            Self::Plain(bytes) => bytes.len(),
            Self::Compressed { length, .. } => *length as usize,
        }
    }

    /// Returns the codec, or `None` if the value is not compressed.
    pub fn codec(&self) -> Option<Codec> {
        match self {
            Self::Plain(_) => None,
            Self::Compressed { codec, .. } => Some(*codec),
        }
    }
}
