//! The encoding of object metadata. All integers are big-endian, and all lists are sorted.
//! ```text
//! touched until u64
//! n u32, then n × (dot, stamp u64, expiry u64)      touches of siblings and receipts
//! generation u32, completed mark u64, clock         retirement; the clock lists the marked entries
//! flags u8 (1: counter; 2: retry records, protocol level 5;
//!           4: receipts, 8: holes and 128: the counter was rewound, protocol level 10;
//!           16: initial values, protocol level 13)
//! rewound from u64                                  only with flag 128
//! counter:
//!   opened u64, folded stage u32, folded siblings u64
//!   n u32, then n × dot                             adopted siblings
//!   n u32, then n × shard:
//!     actor u64, latest position, span, request u128, reset position,
//!     u8: 1 if a touch follows (stamp u64, span, version u64), otherwise 0
//!   n u32, then n × dot                             initial values, only with flag 16
//! n u32, then n × (dot, request u128, forwarding ID u32)            retry records
//! n u32, then n × (write, superseded below u8, stamp u64)           receipts
//! n u32, then n × (first dot, last counter u64, expiry u64, stamp u64)   holes
//!
//! write:    writer u64, sequence u32, digest u32, attempt number u8, retried u8
//! position: version u64, length u8, total (two's complement, in as few bytes as possible)
//! span:     start position, window expiry u64, window opened u64
//! ```
//! Times are Unix milliseconds. An expiry of `u64::MAX` means none.

use super::{Metadata, MetadataFields, Retirement, Touch};
use crate::id::RequestId;
use crate::version::hlc::Counter;
use crate::version::object::counter::{
    ExpiryWindow, PnCounter, Shard, ShardHead, ShardPosition, ShardSpan, ShardTouch,
};
use crate::version::object::encoding::{
    DOT_BYTES, DecodeError, decode_clock, decode_count, decode_dot, decode_forwarding_id,
    encode_clock, encode_dot,
};
use crate::version::object::holes::{decode_holes, encode_holes};
use crate::version::object::legacy::Retry;
use crate::version::object::receipts::Receipts;
use crate::version::vector::{Actor, Dot};
use bytes::{Buf, BufMut, Bytes};
use std::collections::BTreeSet;
use std::sync::Arc;

const HAS_COUNTER: u8 = 1;
const HAS_RETRIES: u8 = 2;
const HAS_RECEIPTS: u8 = 4;
const HAS_HOLES: u8 = 8;
const HAS_INITIAL_VALUES: u8 = 16;
const IS_REWOUND: u8 = 128;

/// The encoding of the fields up to the flags, if the metadata has only receipts.
const ONLY_RECEIPTS: [u8; 33] = {
    let mut bytes = [0; 33];
    bytes[32] = HAS_RECEIPTS;
    bytes
};

impl MetadataFields {
    fn min_encoded_len(&self) -> usize {
        ONLY_RECEIPTS.len() + self.receipts.encoded_len()
    }
}

impl Metadata {
    /// Returns the canonical encoding, which is empty if the metadata is empty.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::new();
        self.encode_into(&mut out);
        out
    }

    /// Returns the length of the encoding, in bytes.
    pub fn encoded_len(&self) -> usize {
        match self.fields() {
            None => 0,
            Some(fields) if fields.has_only_receipts() => fields.min_encoded_len(),
            Some(_) => self.encode().len(),
        }
    }

    pub(in crate::version::object) fn encode_into(&self, out: &mut Vec<u8>) {
        let Some(fields) = self.fields() else { return };
        out.reserve(fields.min_encoded_len());
        out.put_u64(fields.touched_until_ms);
        out.put_u32(fields.touches.len() as u32);
        for (dot, touch) in &fields.touches {
            encode_dot(out, *dot);
            out.put_u64(touch.stamp);
            out.put_u64(touch.expires_at_ms);
        }
        out.put_u32(fields.retirement.generation);
        out.put_u64(fields.retirement.completed);
        encode_clock(out, &fields.retirement.marked);
        let rewound_from_ms = self.counter().map(|it| it.rewound_from_ms).filter(|it| *it > 0);
        let initial_values =
            self.counter().map(|counter| &counter.initial_values).filter(|dots| !dots.is_empty());
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        out.put_u8(
            flag(fields.counter.is_some(), HAS_COUNTER)
                | flag(!fields.retries.is_empty(), HAS_RETRIES)
                | flag(!fields.receipts.is_empty(), HAS_RECEIPTS)
                | flag(self.has_holes(), HAS_HOLES)
                | flag(initial_values.is_some(), HAS_INITIAL_VALUES)
                | flag(rewound_from_ms.is_some(), IS_REWOUND),
        );
        rewound_from_ms.into_iter().for_each(|it| out.put_u64(it));
        fields.counter.iter().for_each(|counter| encode_counter(out, counter));
        initial_values.into_iter().for_each(|dots| encode_dots(out, dots));
        if !fields.retries.is_empty() {
            encode_retries(out, &fields.retries);
        }
        if !fields.receipts.is_empty() {
            fields.receipts.encode(out);
        }
        if self.has_holes() {
            encode_holes(out, &fields.holes);
        }
    }

    /// Decodes non-empty metadata from the start of `bytes` and advances past it.
    pub(in crate::version::object) fn decode(bytes: &mut Bytes) -> Result<Self, DecodeError> {
        if bytes.starts_with(&ONLY_RECEIPTS) {
            bytes.advance(ONLY_RECEIPTS.len());
            let fields =
                MetadataFields { receipts: Receipts::decode(bytes)?, ..Default::default() };
            return Ok(Self(Some(Arc::new(fields))));
        }
        let start = bytes.clone();
        let touched_until_ms = bytes.try_get_u64()?;
        let touches = (0..decode_count(bytes, DOT_BYTES)?).map(|_| {
            let dot = decode_dot(bytes)?;
            Ok((dot, Touch { stamp: bytes.try_get_u64()?, expires_at_ms: bytes.try_get_u64()? }))
        });
        let touches = touches.collect::<Result<_, DecodeError>>()?;
        let retirement = Retirement {
            generation: bytes.try_get_u32()?,
            completed: bytes.try_get_u64()?,
            marked: decode_clock(bytes)?,
        };
        let flags = bytes.try_get_u8()?;
        let rewound_from_ms = if flags & IS_REWOUND != 0 { bytes.try_get_u64()? } else { 0 };
        let counter = (flags & HAS_COUNTER != 0)
            .then(|| decode_counter(bytes, flags, rewound_from_ms))
            .transpose()?;
        let retries = (flags & HAS_RETRIES != 0).then(|| decode_retries(bytes)).transpose()?;
        let retries = retries.unwrap_or_default();
        let receipts = (flags & HAS_RECEIPTS != 0).then(|| Receipts::decode(bytes)).transpose()?;
        let receipts = receipts.unwrap_or_default();
        let holes = if flags & HAS_HOLES != 0 { decode_holes(bytes)? } else { Vec::new() };
        let fields = MetadataFields {
            touches,
            touched_until_ms,
            counter,
            retirement,
            retries,
            receipts,
            holes,
        };
        let metadata = Self((fields != MetadataFields::default()).then(|| Arc::new(fields)));
        // Digests hash the encoding, so a second encoding of the same state must not exist.
        match metadata.encode() == start[..start.len() - bytes.len()] {
            true => Ok(metadata),
            false => Err(DecodeError::Malformed("object metadata is not in canonical form")),
        }
    }
}

fn encode_retries(out: &mut Vec<u8>, retries: &BTreeSet<Retry>) {
    out.put_u32(retries.len() as u32);
    for retry in retries {
        encode_dot(out, retry.dot);
        out.put_u128(retry.request.0);
        out.put_u32(retry.forwarding_id.get());
    }
}

fn decode_retries(bytes: &mut Bytes) -> Result<BTreeSet<Retry>, DecodeError> {
    let retries = (0..decode_count(bytes, DOT_BYTES)?).map(|_| {
        let (dot, request) = (decode_dot(bytes)?, RequestId(bytes.try_get_u128()?));
        Ok(Retry { dot, request, forwarding_id: decode_forwarding_id(bytes)? })
    });
    retries.collect()
}

fn encode_counter(out: &mut Vec<u8>, counter: &PnCounter) {
    out.put_u64(counter.opened_ms);
    out.put_u32(counter.folded_stage);
    out.put_u64(counter.folded_siblings.0);
    encode_dots(out, &counter.adopted);
    out.put_u32(counter.shards.len() as u32);
    for (actor, Shard { head, reset, touch }) in &counter.shards {
        out.put_u64(actor.0);
        encode_position(out, head.latest);
        encode_span(out, head.span);
        out.put_u128(head.request.0);
        encode_position(out, *reset);
        out.put_u8(touch.is_some().into());
        if let Some(touch) = touch {
            out.put_u64(touch.stamp);
            encode_span(out, touch.span);
            out.put_u64(touch.version.0);
        }
    }
}

fn decode_counter(
    bytes: &mut Bytes,
    flags: u8,
    rewound_from_ms: u64,
) -> Result<PnCounter, DecodeError> {
    let (opened_ms, folded_stage) = (bytes.try_get_u64()?, bytes.try_get_u32()?);
    let folded_siblings = Counter(bytes.try_get_u64()?);
    let adopted = decode_dots(bytes)?;
    let shards = (0..decode_count(bytes, DOT_BYTES)?).map(|_| decode_shard(bytes));
    let shards = shards.collect::<Result<_, _>>()?;
    let initial_values =
        if flags & HAS_INITIAL_VALUES != 0 { decode_dots(bytes)? } else { BTreeSet::new() };
    Ok(PnCounter {
        opened_ms,
        rewound_from_ms,
        shards,
        adopted,
        initial_values,
        folded_stage,
        folded_siblings,
    })
}

fn encode_dots(out: &mut Vec<u8>, dots: &BTreeSet<Dot>) {
    out.put_u32(dots.len() as u32);
    dots.iter().for_each(|dot| encode_dot(out, *dot));
}

fn decode_dots(bytes: &mut Bytes) -> Result<BTreeSet<Dot>, DecodeError> {
    (0..decode_count(bytes, DOT_BYTES)?).map(|_| decode_dot(bytes)).collect()
}

fn decode_shard(bytes: &mut Bytes) -> Result<(Actor, Shard), DecodeError> {
    let actor = Actor(bytes.try_get_u64()?);
    let (latest, span) = (decode_position(bytes)?, decode_span(bytes)?);
    let head = ShardHead { latest, span, request: RequestId(bytes.try_get_u128()?) };
    let reset = decode_position(bytes)?;
    let touch = match bytes.try_get_u8()? {
        0 => None,
        _ => Some(ShardTouch {
            stamp: bytes.try_get_u64()?,
            span: decode_span(bytes)?,
            version: Counter(bytes.try_get_u64()?),
        }),
    };
    Ok((actor, Shard { head, reset, touch }))
}

fn encode_span(out: &mut Vec<u8>, span: ShardSpan) {
    encode_position(out, span.from);
    out.put_u64(span.window.expires_at_ms);
    out.put_u64(span.window.opened_ms);
}

fn decode_span(bytes: &mut Bytes) -> Result<ShardSpan, DecodeError> {
    let from = decode_position(bytes)?;
    let window =
        ExpiryWindow { expires_at_ms: bytes.try_get_u64()?, opened_ms: bytes.try_get_u64()? };
    Ok(ShardSpan { from, window })
}

/// Appends an encoded counter shard position to `out`. The running total uses a variable-length
/// encoding to keep causal contexts short.
pub(crate) fn encode_position(out: &mut Vec<u8>, ShardPosition { version, total }: ShardPosition) {
    let sign_bits = if total < 0 { total.leading_ones() } else { total.leading_zeros() };
    let length = (i128::BITS - sign_bits) as usize / 8 + 1;
    out.put_u64(version.0);
    out.put_u8(length as u8);
    out.put_slice(&total.to_be_bytes()[size_of::<i128>() - length..]);
}

/// Decodes a counter shard position written by [`encode_position`].
pub(crate) fn decode_position(bytes: &mut Bytes) -> Result<ShardPosition, DecodeError> {
    let version = Counter(bytes.try_get_u64()?);
    let length = usize::from(bytes.try_get_u8()?);
    if !(1..=size_of::<i128>()).contains(&length) {
        return Err(DecodeError::Malformed("a counter total has an invalid length"));
    }
    let mut total = i128::from(bytes.try_get_i8()?);
    for _ in 1..length {
        total = total << 8 | i128::from(bytes.try_get_u8()?);
    }
    Ok(ShardPosition { version, total })
}
