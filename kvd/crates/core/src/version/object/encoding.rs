//! The binary encoding of an object, used both on disk and between nodes. All integers are
//! big-endian.
//!
//! ```text
//! version u8 = 1 to 5
//! n u32, then n × (actor u64, counter u64)     clock: version vector, actors ascending
//! n u32, then n × (actor u64, counter u64)     clock: individual dots, ascending
//! n u32, then n × sibling, dots ascending:
//!   actor u64, counter u64, request u128, checksum u32,
//!   codec u8 (0 none, 1 lz4, 2 zstd)           since version 2; the high 4 bits are the value type (level 10)
//!   flags u8                                   since version 3
//!   rank u64                                   only with flag 2
//!   expiry u64 (Unix ms)                       only with flag 4
//!   forwarding ID u32, nonzero                 only with flag 8 (protocol level 5)
//!   writer u64, sequence u32, attempt u8       only with flag 16 (level 10), which excludes flag 8
//!   length u32 (u32::MAX: tombstone),
//!   uncompressed length u32                    only with a codec
//!   value
//! length u32, request history                  only in version 4
//! metadata                                     only in version 5; see `metadata/encoding.rs`
//! ```
//!
//! An object is written in the lowest version that can represent it, so equal objects have equal
//! bytes and older nodes can read any object that uses no newer feature. Version 2 adds compressed
//! values, version 3 the optional sibling fields, version 4 the request history of a linearizable
//! register, and version 5 metadata.

use super::{AttemptTag, ForwardingId, Metadata, Object, Rank, Record};
use crate::id::RequestId;
use crate::small_map::{SmallMap, SmallSet};
use crate::value::{Codec, Value};
use crate::version::hlc::Counter;
use crate::version::vector::{Actor, Clock, Dot};
use bytes::{Buf, BufMut, Bytes, TryGetError};
use proto_base::value_type::ValueType;

/// The latest encoding version, which adds object metadata.
const VERSION: u8 = 5;
/// The encoding version that adds the request history.
const VERSION_HISTORY: u8 = 4;
/// The encoding version that adds last-write-wins timestamps and expiry times.
const VERSION_RANK_EXPIRY: u8 = 3;
/// The encoding version that adds compressed values.
const VERSION_COMPRESSED: u8 = 2;
/// The first encoding version, which has no optional fields.
const VERSION_PLAIN: u8 = 1;
pub(super) const DOT_BYTES: usize = 16;
pub(super) const SIBLING_BYTES: usize = DOT_BYTES + 16 + 4 + 4;
const IS_RANKED: u8 = 2;
const HAS_EXPIRY: u8 = 4;
const HAS_FORWARDING_ID: u8 = 8;
const HAS_ATTEMPT: u8 = 16;
const TOMBSTONE: u32 = u32::MAX;

/// An error decoding an object.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum DecodeError {
    /// The input ended before the object was complete.
    #[error("the encoded data is truncated")]
    Truncated,
    /// The version is unknown, because a newer release wrote the object or the bytes are corrupt.
    #[error(
        "unsupported encoding version {0}: this build supports versions {VERSION_PLAIN} to \
         {VERSION}"
    )]
    UnknownVersion(u8),
    /// The input has trailing bytes after the object.
    #[error("{0} unexpected trailing bytes after the encoded data")]
    Trailing(usize),
    /// The decoded data violates an object invariant.
    #[error("{0}")]
    Malformed(&'static str),
}

impl From<TryGetError> for DecodeError {
    fn from(_: TryGetError) -> Self {
        Self::Truncated
    }
}

impl Object {
    /// Returns the length of the object's encoding, in bytes. See [`Object::encode`].
    pub fn encoded_len(&self) -> usize {
        let value = |value: &Value| match value {
            Value::Plain(bytes) => bytes.len(),
            Value::Compressed { bytes, .. } => 4 + bytes.len(),
        };
        let version = self.min_encoding_version();
        let optional_fields = |record: &Record| match version {
            VERSION_PLAIN => 0,
            VERSION_COMPRESSED => 1,
            _ => 1 + record.optional_fields().encoded_len(),
        };
        let optional_fields: usize = self.siblings.values().map(optional_fields).sum();
        let history = if version == VERSION_HISTORY { 4 + self.history.len() } else { 0 };
        let metadata = self.metadata.encoded_len();
        self.len_without_values()
            + optional_fields
            + history
            + metadata
            + self.values().map(value).sum::<usize>()
    }

    /// Returns the approximate encoded length of the object with all values uncompressed. This is
    /// the message size needed to return the values to a client.
    pub fn uncompressed_len(&self) -> usize {
        self.len_without_values() + self.values().map(Value::length).sum::<usize>()
    }

    /// Returns the encoded length without the values and optional fields.
    fn len_without_values(&self) -> usize {
        let dots = self.clock.upto().len() + self.clock.dots().len();
        1 + 3 * 4 + dots * DOT_BYTES + self.siblings.len() * SIBLING_BYTES
    }

    fn values(&self) -> impl Iterator<Item = &Value> {
        self.siblings.values().filter_map(|record| record.value.as_ref())
    }

    /// Returns the oldest encoding version that can represent this object.
    fn min_encoding_version(&self) -> u8 {
        match () {
            () if !self.metadata.is_empty() => VERSION,
            () if !self.history.is_empty() => VERSION_HISTORY,
            () if self.siblings.values().any(Record::has_optional_fields) => VERSION_RANK_EXPIRY,
            () if self.values().any(|value| value.codec().is_some()) => VERSION_COMPRESSED,
            () if self.siblings.values().any(|it| it.value_type.is_collection()) => {
                VERSION_COMPRESSED
            }
            () => VERSION_PLAIN,
        }
    }

    /// Encodes the object for storage or transfer. The encoding is canonical, so equal objects have
    /// equal bytes. It does not include the local actor.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.encoded_len());
        self.encode_into(&mut out);
        out
    }

    /// Appends the object's encoding to `out`. See [`Object::encode`].
    pub fn encode_into(&self, out: &mut Vec<u8>) {
        let version = self.min_encoding_version();
        out.put_u8(version);
        encode_clock(out, &self.clock);
        out.put_u32(self.siblings.len() as u32);
        for (dot, record) in &self.siblings {
            encode_dot(out, *dot);
            out.put_u128(record.request.0);
            out.put_u32(record.checksum);
            encode_value(out, record, version);
        }
        if version == VERSION_HISTORY {
            out.put_u32(self.history.len() as u32);
            out.put_slice(&self.history);
        }
        self.metadata.encode_into(out);
    }

    /// Decodes an object produced by [`Object::encode`]. The values are zero-copy slices of
    /// `bytes`.
    pub fn decode(mut bytes: Bytes) -> Result<Self, DecodeError> {
        let version = match bytes.try_get_u8().map_err(|_| DecodeError::Truncated)? {
            version @ VERSION_PLAIN..=VERSION => version,
            other => return Err(DecodeError::UnknownVersion(other)),
        };
        let clock = decode_clock(&mut bytes)?;
        let count = decode_count(&mut bytes, SIBLING_BYTES)?;
        let mut siblings = SmallMap::new();
        for _ in 0..count {
            let (dot, record) = decode_sibling(&mut bytes, version)?;
            if siblings.last_key_value().is_some_and(|(last, _)| dot <= *last) {
                return Err(DecodeError::Malformed("siblings are out of order"));
            }
            if !clock.covers(dot) {
                return Err(DecodeError::Malformed(
                    "a sibling is not covered by the object's clock",
                ));
            }
            siblings.insert(dot, record);
        }
        let is_ranked = siblings.values().any(|record: &Record| record.rank.is_some());
        if is_ranked && siblings.len() != 1 {
            return Err(DecodeError::Malformed(
                "a last-write-wins or linearizable object has more than one sibling",
            ));
        }
        let mut history = Bytes::new();
        if version == VERSION_HISTORY {
            if !is_ranked {
                return Err(DecodeError::Malformed(
                    "request history is only valid in a linearizable object",
                ));
            }
            let length = decode_count(&mut bytes, 1)?;
            history = bytes.split_to(length);
        }
        let metadata = match version {
            VERSION => Metadata::decode(&mut bytes)?,
            _ => Metadata::default(),
        };
        let object =
            Self { clock, siblings, history, metadata, local_actor: None, is_partial: false };
        match bytes.len() {
            0 if object.min_encoding_version() != version => Err(DecodeError::Malformed(
                "the encoding version is newer than the object requires",
            )),
            0 => Ok(object),
            more => Err(DecodeError::Trailing(more)),
        }
    }
}

pub(super) fn encode_dot(out: &mut Vec<u8>, dot: Dot) {
    out.put_u64(dot.actor.0);
    out.put_u64(dot.counter.0);
}

/// Appends an encoded clock. Causal contexts use the same encoding.
pub(crate) fn encode_clock(out: &mut Vec<u8>, clock: &Clock) {
    out.put_u32(clock.upto().len() as u32);
    for (&actor, &counter) in clock.upto() {
        encode_dot(out, Dot { actor, counter });
    }
    out.put_u32(clock.dots().len() as u32);
    clock.dots().iter().for_each(|dot| encode_dot(out, *dot));
}

/// Decodes a clock written by [`encode_clock`].
pub(crate) fn decode_clock(bytes: &mut Bytes) -> Result<Clock, DecodeError> {
    let mut upto = SmallMap::new();
    for _ in 0..decode_count(bytes, DOT_BYTES)? {
        let Dot { actor, counter } = decode_dot(bytes)?;
        if upto.last_key_value().is_some_and(|(last, _)| actor <= *last) {
            return Err(DecodeError::Malformed("clock actors are out of order"));
        }
        upto.insert(actor, counter);
    }
    let mut dots = SmallSet::new();
    for _ in 0..decode_count(bytes, DOT_BYTES)? {
        let dot = decode_dot(bytes)?;
        if dots.last().is_some_and(|last| dot <= *last) {
            return Err(DecodeError::Malformed("clock dots are out of order"));
        }
        dots.insert(dot);
    }
    let known = dots.len();
    let clock = Clock::from_parts(upto, dots);
    if clock.dots().len() != known {
        return Err(DecodeError::Malformed("a clock dot is already covered by the version vector"));
    }
    Ok(clock)
}

pub(super) fn decode_dot(bytes: &mut Bytes) -> Result<Dot, DecodeError> {
    let actor = Actor(bytes.try_get_u64().map_err(|_| DecodeError::Truncated)?);
    let counter = Counter(bytes.try_get_u64().map_err(|_| DecodeError::Truncated)?);
    Ok(Dot { actor, counter })
}

fn decode_sibling(bytes: &mut Bytes, version: u8) -> Result<(Dot, Record), DecodeError> {
    let dot = decode_dot(bytes)?;
    let request = RequestId(bytes.try_get_u128().map_err(|_| DecodeError::Truncated)?);
    let checksum = bytes.try_get_u32().map_err(|_| DecodeError::Truncated)?;
    let (value_type, codec) = decode_format(bytes, version)?;
    let (fields, has_unknown_flag) = match version {
        VERSION_RANK_EXPIRY.. => OptionalFields::decode(bytes)?,
        _ => Default::default(),
    };
    if has_unknown_flag {
        return Err(DecodeError::Malformed("a sibling has unknown flags"));
    }
    let value = decode_value(bytes, codec)?;
    let OptionalFields { rank, expires_at_ms, attempt_tag } = fields;
    Ok((dot, Record { value, value_type, request, checksum, rank, expires_at_ms, attempt_tag }))
}

impl Record {
    pub(super) fn optional_fields(&self) -> OptionalFields {
        let Self { rank, expires_at_ms, attempt_tag, .. } = *self;
        OptionalFields { rank, expires_at_ms, attempt_tag }
    }

    fn has_optional_fields(&self) -> bool {
        self.optional_fields() != OptionalFields::default()
    }
}

/// The fields of a sibling whose presence is indicated by its flags byte.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct OptionalFields {
    pub(super) rank: Option<Rank>,
    pub(super) expires_at_ms: Option<u64>,
    pub(super) attempt_tag: Option<AttemptTag>,
}

impl OptionalFields {
    fn encoded_len(self) -> usize {
        1 + self.rank.map_or(0, |_| 8)
            + self.expires_at_ms.map_or(0, |_| 8)
            + self.attempt_tag.map_or(0, |tag| match tag {
                AttemptTag::Legacy(_) => 4,
                AttemptTag::Numbered { .. } => 13,
            })
    }

    /// Appends the flags byte and the fields that are present. `flag` is stored in the lowest bit of
    /// the flags byte.
    pub(super) fn encode(self, out: &mut Vec<u8>, flag: bool) {
        let flags = self.rank.map_or(0, |_| IS_RANKED)
            | self.expires_at_ms.map_or(0, |_| HAS_EXPIRY)
            | self.attempt_tag.map_or(0, |tag| match tag {
                AttemptTag::Legacy(_) => HAS_FORWARDING_ID,
                AttemptTag::Numbered { .. } => HAS_ATTEMPT,
            });
        out.put_u8(flags | u8::from(flag));
        self.rank.into_iter().for_each(|rank| out.put_u64(rank.0));
        self.expires_at_ms.into_iter().for_each(|expires_at_ms| out.put_u64(expires_at_ms));
        match self.attempt_tag {
            None => {}
            Some(AttemptTag::Legacy(id)) => out.put_u32(id.get()),
            Some(AttemptTag::Numbered { writer, sequence, number }) => {
                out.put_u64(writer);
                out.put_u32(sequence);
                out.put_u8(number);
            }
        }
    }

    /// Decodes the output of [`Self::encode`].
    pub(super) fn decode(bytes: &mut Bytes) -> Result<(Self, bool), DecodeError> {
        let flags = bytes.try_get_u8()?;
        if flags > IS_RANKED | HAS_EXPIRY | HAS_ATTEMPT | 1 {
            return Err(DecodeError::Malformed("a sibling has unknown flags"));
        }
        let has = |flag| flags & flag != 0;
        let rank = has(IS_RANKED).then(|| bytes.try_get_u64().map(Rank)).transpose()?;
        let expires_at_ms = has(HAS_EXPIRY).then(|| bytes.try_get_u64()).transpose()?;
        let attempt_tag = if has(HAS_ATTEMPT) {
            Some(AttemptTag::Numbered {
                writer: bytes.try_get_u64()?,
                sequence: bytes.try_get_u32()?,
                number: bytes.try_get_u8()?,
            })
        } else {
            has(HAS_FORWARDING_ID)
                .then(|| decode_forwarding_id(bytes).map(AttemptTag::Legacy))
                .transpose()?
        };
        Ok((Self { rank, expires_at_ms, attempt_tag }, has(1)))
    }
}

pub(super) fn decode_forwarding_id(bytes: &mut Bytes) -> Result<ForwardingId, DecodeError> {
    ForwardingId::new(bytes.try_get_u32()?).ok_or(DecodeError::Malformed("a forwarding ID is zero"))
}

fn encode_value(out: &mut Vec<u8>, record: &Record, version: u8) {
    let value = record.value.as_ref();
    if version > VERSION_PLAIN {
        out.put_u8((record.value_type as u8) << 4 | Codec::to_byte(value.and_then(Value::codec)));
    }
    if version >= VERSION_RANK_EXPIRY {
        record.optional_fields().encode(out, false);
    }
    let Some(value) = value else { return out.put_u32(TOMBSTONE) };
    out.put_u32(value.stored_bytes().len() as u32);
    if let Value::Compressed { length, .. } = value {
        out.put_u32(*length);
    }
    out.put_slice(value.stored_bytes());
}

fn decode_format(
    bytes: &mut Bytes,
    version: u8,
) -> Result<(ValueType, Option<Codec>), DecodeError> {
    let byte = if version == VERSION_PLAIN { 0 } else { bytes.try_get_u8()? };
    let codec = Codec::from_byte(byte & 0xf)
        .map_err(|_| DecodeError::Malformed("a value has an unknown codec"))?;
    let value_type = ValueType::from_number((byte >> 4).into());
    Ok((value_type.ok_or(DecodeError::Malformed("a value has an unknown type"))?, codec))
}

fn decode_value(bytes: &mut Bytes, codec: Option<Codec>) -> Result<Option<Value>, DecodeError> {
    let stored = bytes.try_get_u32().map_err(|_| DecodeError::Truncated)?;
    if stored == TOMBSTONE {
        let rule = DecodeError::Malformed("a tombstone is marked as compressed");
        return if codec.is_none() { Ok(None) } else { Err(rule) };
    }
    let length = match codec {
        None => stored,
        Some(_) => bytes.try_get_u32().map_err(|_| DecodeError::Truncated)?,
    };
    // Check the length, because decompression allocates this much memory.
    if codec.is_some() && length > proto_base::VALUE_BYTES_MAX {
        return Err(DecodeError::Malformed(
            "a compressed value exceeds the maximum uncompressed length",
        ));
    }
    if codec.is_some() && stored >= length {
        return Err(DecodeError::Malformed("a compressed value is not shorter than its original"));
    }
    if bytes.len() < stored as usize {
        return Err(DecodeError::Truncated);
    }
    let bytes = bytes.split_to(stored as usize);
    Ok(Some(match codec {
        None => Value::Plain(bytes),
        Some(codec) => Value::Compressed { codec, bytes, length },
    }))
}

/// Decodes the item count of a list. `item` is the minimum encoded size of one item, in bytes.
/// Fails if the remaining input is too short to hold the items, so that a corrupt count cannot
/// cause a large allocation.
pub(super) fn decode_count(bytes: &mut Bytes, item: usize) -> Result<usize, DecodeError> {
    let count = bytes.try_get_u32().map_err(|_| DecodeError::Truncated)? as usize;
    match count.checked_mul(item) {
        Some(least) if least <= bytes.len() => Ok(count),
        _ => Err(DecodeError::Truncated),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::version::object::tests::{Replica, arbitrary_related_objects};
    use proptest::prelude::*;

    /// Returns the encoding of an object with one compressed sibling, and the offset of its codec
    /// byte. The stored and uncompressed lengths follow that byte.
    fn encode_compressed_sample() -> (Vec<u8>, usize) {
        let mut n1 = Replica::default();
        n1.put(None, "value", 1);
        let bytes = n1.copy().encode();
        let codec = bytes.len() - "value".len() - 4 - 4 - 1;
        assert_eq!(bytes[codec..], *b"\x01\x00\x00\x00\x05\x00\x00\x00\x64value");
        (bytes, codec)
    }

    #[test]
    fn invalid_compressed_value_is_rejected() {
        let refused = |change: &dyn Fn(&mut [u8])| {
            let (mut bytes, codec) = encode_compressed_sample();
            change(&mut bytes[codec..]);
            match Object::decode(bytes.into()) {
                Err(DecodeError::Malformed(reason)) => reason,
                other => panic!("{other:?}"),
            }
        };
        assert_eq!(refused(&|value| value[0] = 3), "a value has an unknown codec");
        assert_eq!(refused(&|value| value[1..5].fill(0xff)), "a tombstone is marked as compressed");
        assert_eq!(
            refused(&|value| value[8] = 5),
            "a compressed value is not shorter than its original"
        );
        let bomb = refused(&|value| value[5..9].fill(0xff));
        assert_eq!(bomb, "a compressed value exceeds the maximum uncompressed length");
        let (mut bytes, codec) = encode_compressed_sample();
        bytes[codec] = 0;
        bytes.drain(codec + 5..codec + 9);
        let needless =
            DecodeError::Malformed("the encoding version is newer than the object requires");
        assert_eq!(Object::decode(bytes.into()), Err(needless));
    }

    proptest! {
        #[test]
        fn encoding_round_trips((a, _, _) in arbitrary_related_objects()) {
            let bytes = a.encode();
            prop_assert_eq!(bytes.len(), a.encoded_len());
            prop_assert_eq!(Object::decode(bytes.into()), Ok(a));
        }

        #[test]
        fn random_bytes_are_rejected_without_panicking(
            version in VERSION_PLAIN..=VERSION, noise in prop::collection::vec(any::<u8>(), 0..200)
        ) {
            // Use a valid version, so that the rest of the input is what gets rejected.
            let versioned = [&[version][..], &noise].concat();
            prop_assert!(Object::decode(versioned.into()).is_err());
            prop_assert!(Object::decode(noise.into()).is_err());
        }

        #[test]
        fn bit_flip_is_rejected_or_decodes_to_a_different_object(
            (a, _, _) in arbitrary_related_objects(), at in any::<prop::sample::Index>(), bit in 0u8..8
        ) {
            let mut bytes = a.encode();
            let at = at.index(bytes.len());
            bytes[at] ^= 1 << bit;
            if let Ok(object) = Object::decode(bytes.clone().into()) {
                prop_assert_ne!(&object, &a);
                prop_assert_eq!(object.encode(), bytes, "an object should have only one encoding");
            }
        }
    }
}
