//! The byte format of a stored record, and the key order of records. This module performs no I/O.
//!
//! ```text
//! key:     token (16 B) · keyspace ID (8 B) · client key
//! record:  format u8 = 1 or 2 · crc32 u32 · flags u8 · [incarnation u128 · actor u64] · object
//! pointer: format u8 = 3 · crc32 u32 · flags u8 · segment u64 · offset u32 · length u32 ·
//!          [incarnation u128 · actor u64] · the object's outline
//! amended: format u8 = 4, otherwise the same as a pointer
//! ```
//!
//! Keys sort by token, so a partition is a contiguous key range.
//!
//! A large record is written only once, to the log, and stays there. The database stores a pointer
//! record, which holds its location and everything except the values. A change that keeps the
//! siblings, such as a touch, logs only an amended pointer to the same location. The pointer's
//! actor, clock and metadata override those of the record in the log.
//!
//! A partial copy uses format 2, and a complete copy uses format 1. A release that knows only
//! format 1 treats a partial copy as corrupt, which has the same effect.
//!
//! The checksum covers the key and all bytes after the checksum field, so it detects a flipped bit,
//! a torn page and a record stored under the wrong key. The flags are:
//!
//! - 1: the incarnation and actor under which this node coordinates writes to the key are present.
//! - 2: the copy is partial.
//! - 4: the record is a pointer (formats 3 and 4).
//! - 8: the pointer is amended (format 4).

mod log_record;

pub use log_record::LogRecord;

use bytes::{Buf, BufMut, Bytes};
use kvd_core::id::{Incarnation, KeyspaceId};
use kvd_core::key::Key;
use kvd_core::repair::merkle::Digest;
use kvd_core::version::object::{LocalActor, Object, Outline, Rank, WriteIntent};
use kvd_core::version::vector::{Actor, Dot};
use proto_base::token::Token;

const FORMAT: u8 = 1;
const FORMAT_PARTIAL: u8 = 2;
const FORMAT_POINTER: u8 = 3;
const FORMAT_AMENDED: u8 = 4;
const HEADER_BYTES: usize = 1 + 4 + 1;
const VALUE_POINTER_BYTES: usize = 8 + 4 + 4;
const LOCAL_ACTOR_BYTES: usize = 16 + 8;
const HAS_LOCAL_ACTOR: u8 = 1;
const IS_PARTIAL: u8 = 2;
const IS_POINTER: u8 = 4;
const IS_AMENDED: u8 = 8;

/// The minimum size, in bytes, of a record that is kept in the value log. Smaller records are
/// stored inline in the database. A record of at least this size is still stored inline if its
/// pointer record would be more than half as large as the full record.
const VALUE_LOG_RECORD_BYTES_MIN: usize = 256;

/// The minimum object size, in bytes, at which a metadata-only change is written as an amended
/// pointer record. Smaller objects are rewritten and replicated in full. Rewriting them is cheap,
/// and saves later reads from combining the pointer's metadata with the values in the log.
const AMENDED_BYTES_MIN: usize = 1024;

/// The placeholder stored for a record whose bytes have been lost entirely. It always fails
/// verification.
pub const LOST_RECORD: &[u8] = &[0];

/// The reason why a stored record is unusable. An unusable record is treated as absent: the
/// coordinator uses a new actor ID for the key, and the record is repaired from a healthy replica.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadRecord {
    /// The record's checksum does not match its contents.
    #[error("checksum mismatch: computed {found:08x}, expected {expected:08x}")]
    Checksum {
        /// The checksum computed from the stored bytes.
        found: u32,
        /// The checksum that was written with the record.
        expected: u32,
    },
    /// The record is truncated or has an unsupported format.
    #[error(
        "the record is truncated or has an unsupported format version (expected {FORMAT} or \
         {FORMAT_PARTIAL})"
    )]
    Format,
    /// The record is a pointer to a log location that is unreadable or holds another version.
    #[error(
        "the WAL segment that contained the record is missing, truncated, unreadable or overwritten"
    )]
    Missing,
    /// The checksum matches but the object cannot be decoded, which means that the data was already
    /// invalid when kvd wrote it.
    #[error("failed to decode the stored object: {0}")]
    Object(#[from] kvd_core::version::object::DecodeError),
}

/// Returns the database key under which the record of `key` is stored.
pub fn build_stored_key(key: &Key) -> Vec<u8> {
    stored_key_from_parts(key.token(), key.keyspace(), key.bytes())
}

/// Builds a database key from a token, a keyspace ID and a client key.
pub fn stored_key_from_parts(token: Token, keyspace: KeyspaceId, key: &[u8]) -> Vec<u8> {
    let mut out = Vec::with_capacity(16 + 8 + key.len());
    out.put_slice(&token.to_bytes());
    out.put_u64(keyspace.0);
    out.put_slice(key);
    out
}

/// Splits a stored key into its token, keyspace ID and client key. Returns `None` if it is too
/// short.
pub fn parse_key(mut stored: &[u8]) -> Option<(Token, KeyspaceId, &[u8])> {
    let token = Token(stored.try_get_u128().ok()?);
    let keyspace = KeyspaceId(stored.try_get_u64().ok()?);
    Some((token, keyspace, stored))
}

/// Returns the key that a stored key represents, unless its token shows that the key is damaged.
pub fn parse_consistent_key(stored: &[u8]) -> Option<Key> {
    let (token, keyspace, key) = parse_key(stored)?;
    Key::new(keyspace, Bytes::copy_from_slice(key)).ok().filter(|key| key.token() == token)
}

/// Returns whether a record or a pointer record is intact and belongs to `stored_key`.
pub fn has_valid_checksum(stored_key: &[u8], stored: &Bytes) -> bool {
    parse_value_pointer(stored_key, stored).is_some() || verify(stored_key, stored.clone()).is_ok()
}

/// Encodes `object` as the record to store under `stored_key`.
pub fn encode(stored_key: &[u8], object: &Object) -> Vec<u8> {
    let mut out = Vec::with_capacity(HEADER_BYTES + LOCAL_ACTOR_BYTES + object.encoded_len());
    let (format, partial) = match object.is_partial() {
        false => (FORMAT, 0),
        true => (FORMAT_PARTIAL, IS_PARTIAL),
    };
    out.put_u8(format);
    out.put_u32(0); // placeholder for the checksum
    out.put_u8(partial | if object.local_actor().is_some() { HAS_LOCAL_ACTOR } else { 0 });
    put_local_actor(&mut out, object.local_actor());
    object.encode_into(&mut out);
    write_checksum(stored_key, out)
}

fn put_local_actor(out: &mut Vec<u8>, local_actor: Option<LocalActor>) {
    if let Some(local_actor) = local_actor {
        out.put_u128(local_actor.incarnation.0);
        out.put_u64(local_actor.actor.0);
    }
}

/// Reads the incarnation and actor written by [`put_local_actor`], if the flags indicate that they
/// are present.
fn read_local_actor(flags: u8, bytes: &mut Bytes) -> Result<Option<LocalActor>, BadRecord> {
    match flags {
        0 => Ok(None),
        HAS_LOCAL_ACTOR if bytes.len() >= LOCAL_ACTOR_BYTES => {
            let incarnation = Incarnation(bytes.get_u128());
            Ok(Some(LocalActor { incarnation, actor: Actor(bytes.get_u64()) }))
        }
        _ => Err(BadRecord::Format),
    }
}

/// Computes the checksum and writes it into the record's header.
fn write_checksum(stored_key: &[u8], mut record: Vec<u8>) -> Vec<u8> {
    let checksum = compute_checksum(stored_key, &record[5..]);
    record[1..5].copy_from_slice(&checksum.to_be_bytes());
    record
}

/// Verifies the checksum of `record` and decodes its object.
pub fn decode(stored_key: &[u8], record: Bytes) -> Result<Object, BadRecord> {
    let VerifiedRecord { local_actor: mine, is_partial, object } = verify(stored_key, record)?;
    Ok(Object::decode(object)?.with_local_actor(mine).with_partial(is_partial))
}

/// The contents of a record whose checksum has been verified.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VerifiedRecord {
    /// The incarnation and actor ID that this node uses when it coordinates writes to the key.
    pub local_actor: Option<LocalActor>,
    /// Whether the record is partial, meaning that it may be missing data that was lost to
    /// corruption.
    pub is_partial: bool,
    /// The encoded object. It shares the record's buffer and can be sent to peers unchanged.
    pub object: Bytes,
}

/// Verifies the checksum of `record` and parses its header, without decoding the object.
pub fn verify(stored_key: &[u8], mut record: Bytes) -> Result<VerifiedRecord, BadRecord> {
    if record.len() < HEADER_BYTES {
        return Err(if record == LOST_RECORD { BadRecord::Missing } else { BadRecord::Format });
    }
    let partial = match record.get_u8() {
        FORMAT => 0,
        FORMAT_PARTIAL => IS_PARTIAL,
        FORMAT_POINTER | FORMAT_AMENDED => {
            let expected = record.try_get_u32().map_err(|_| BadRecord::Format)?;
            return match compute_checksum(stored_key, &record) {
                found if found == expected => Err(BadRecord::Missing),
                found => Err(BadRecord::Checksum { found, expected }),
            };
        }
        _ => return Err(BadRecord::Format),
    };
    let expected = record.get_u32();
    let found = compute_checksum(stored_key, &record);
    if found != expected {
        return Err(BadRecord::Checksum { found, expected });
    }
    // The checksum covers the flag but not the format byte. Requiring them to agree ensures that a
    // corrupt format byte cannot turn a partial copy into a complete one.
    let local_actor = read_local_actor(record.get_u8() ^ partial, &mut record)?;
    Ok(VerifiedRecord { local_actor, is_partial: partial != 0, object: record })
}

/// Extracts the encoded outline (object metadata) from a pointer record. Returns `None` if the
/// record is marked as partial. `stored` must have been validated with [`parse_value_pointer`].
pub fn extract_outline(stored: &Bytes) -> Option<Bytes> {
    let flags = stored[HEADER_BYTES - 1];
    let mut rest = stored.slice(HEADER_BYTES + VALUE_POINTER_BYTES..);
    read_local_actor(flags & HAS_LOCAL_ACTOR, &mut rest).ok()?;
    (flags & IS_PARTIAL == 0).then_some(rest)
}

/// The location of a commit group or of an entry's value in the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct LogLocation {
    /// The number of the log segment.
    pub segment: u64,
    /// The byte offset within the segment.
    pub offset: u64,
}

/// The location of a record in the value log.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub struct ValuePointer {
    /// The number of the log segment.
    pub segment: u64,
    /// The byte offset of the record within the segment.
    pub offset: u32,
    /// The length of the record in bytes.
    pub full_length: u32,
}

/// The database entry for a record that is stored in the value log. It holds the record's location
/// and all of its contents except the values.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct PointerRecord {
    /// The location of the full record.
    pub location: ValuePointer,
    local_actor: Option<LocalActor>,
    is_partial: bool,
    outline: Outline,
}

impl PointerRecord {
    /// Returns the object without its values.
    pub fn outline(&self) -> &Outline {
        &self.outline
    }

    /// Builds the object that a client write is applied to, using only the metadata in this pointer
    /// record. Returns `None` if the write requires the stored values. See
    /// [`Outline::base_for_write`].
    pub fn base_for_write(&self, intent: &WriteIntent) -> Option<Object> {
        self.outline.base_for_write(intent).map(|copy| self.with_local_state(copy))
    }

    /// Builds the object that `other` is merged into, using only the metadata in this pointer
    /// record. Returns `None` if the merge requires the stored values. See
    /// [`Outline::base_for_merge`].
    pub fn base_for_merge(&self, other: &Object) -> Option<Object> {
        self.outline.base_for_merge(other).map(|copy| self.with_local_state(copy))
    }

    /// Encodes a new version of this pointer record with the metadata of `copy`, so that the values
    /// do not have to be rewritten. Returns `None` if `copy` has different siblings or should be
    /// written in full instead.
    pub fn encode_amendment_for(&self, stored_key: &[u8], copy: &Object) -> Option<Bytes> {
        let outline = Outline::from_object(copy);
        if self.is_partial || !is_worth_amending(copy) || !outline.has_same_siblings(&self.outline)
        {
            return None;
        }
        Some(Self { outline, local_actor: copy.local_actor(), ..*self }.encode_amended(stored_key))
    }

    /// Merges another replica's object metadata into this pointer record, without reading any
    /// values. Returns `None` if the merge requires the other replica's full object.
    pub fn merged_with(&self, other: &Outline) -> Option<Self> {
        if self.is_partial || other.metadata().is_empty() {
            return None;
        }
        let (outline, local_actor) = self.outline.merge(self.local_actor, other)?;
        Some(Self { outline, local_actor, ..*self })
    }

    /// Encodes this pointer record in the amended format, in which the pointer's metadata overrides
    /// the metadata stored in the value log.
    pub fn encode_amended(&self, stored_key: &[u8]) -> Bytes {
        write_checksum(stored_key, self.encode_without_checksum(FORMAT_AMENDED)).into()
    }

    fn encode_without_checksum(&self, format: u8) -> Vec<u8> {
        let flag = |is_set: bool, flag: u8| if is_set { flag } else { 0 };
        let mut out = Vec::with_capacity(
            VALUE_LOG_RECORD_BYTES_MIN / 2 + self.outline.metadata().encoded_len(),
        );
        out.put_u8(format);
        out.put_u32(0); // placeholder for the checksum
        out.put_u8(
            IS_POINTER
                | flag(format == FORMAT_AMENDED, IS_AMENDED)
                | flag(self.is_partial, IS_PARTIAL)
                | flag(self.local_actor.is_some(), HAS_LOCAL_ACTOR),
        );
        out.put_u64(self.location.segment);
        out.put_u32(self.location.offset);
        out.put_u32(self.location.full_length);
        put_local_actor(&mut out, self.local_actor);
        self.outline.encode_into(&mut out);
        out
    }

    fn with_local_state(&self, copy: Object) -> Object {
        copy.with_local_actor(self.local_actor).with_partial(self.is_partial)
    }
}

/// The properties of a record that the Merkle tree, the tombstone index and the expiry index need.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RecordSummary {
    /// The digest that the record contributes to its Merkle leaf.
    pub digest: Digest,
    /// Whether the record is a tombstone: it has no value and is not marked as partial.
    pub is_tombstone: bool,
    /// Whether at least one sibling is a tombstone.
    pub has_tombstone: bool,
    /// The latest expiry time among the record's values, or `None` if any value has no expiry time.
    pub expiry_ms: Option<u64>,
    /// An upper bound on the timestamps of the writes that the record reflects (see
    /// [`Outline::horizon_ms`]), or `u64::MAX` if the record is partial or corrupt.
    pub horizon_ms: u64,
    /// Whether the record is corrupt. The other fields then describe an empty object that is marked
    /// as partial.
    pub is_corrupt: bool,
}

impl RecordSummary {
    /// Returns whether the record is a tombstone or all of its values have expired.
    pub fn is_deleted_or_expired(&self, now_ms: u64) -> bool {
        self.is_tombstone || self.expiry_ms.is_some_and(|expiry_ms| expiry_ms <= now_ms)
    }
}

/// Returns the database entry for a record that was written to the log at `location`. The entry is
/// the record itself if it is small, and otherwise a pointer record.
pub fn to_database_entry(stored_key: &[u8], record: &Bytes, location: LogLocation) -> Bytes {
    LogRecord::from_bytes(stored_key, record.clone()).into_database_entry(stored_key, location)
}

/// Returns whether a metadata-only change to `object` should be stored and replicated without its
/// values.
///
/// The object must be large and must not be partial. In addition:
///
/// - It must have metadata, which is written only at protocol level 4 or higher. This ensures that
///   releases without support for amended pointer records never encounter one.
/// - It must have no request history (used by linearizable keyspaces), because a pointer record
///   does not store that history.
/// - It must not be a counter, because the store needs a counter's increments to detect retries.
pub fn is_worth_amending(object: &Object) -> bool {
    let metadata = object.metadata();
    !metadata.is_empty()
        && !metadata.has_counter()
        && !object.is_partial()
        && object.history().is_empty()
        && object.encoded_len() >= AMENDED_BYTES_MIN
}

/// Encodes `object` without its values, for sending to replicas that probably already store those
/// values. Returns `None` if the full object should be sent instead.
pub fn encode_outline_for_replicas(object: &Object) -> Option<Bytes> {
    is_worth_amending(object).then(|| {
        let mut out = Vec::new();
        Outline::from_object(object).encode_into(&mut out);
        out.into()
    })
}

/// Returns whether a pointer record is amended, meaning that its metadata overrides the metadata
/// stored in the value log. The pointer record must be valid.
pub fn is_amended(pointer: &[u8]) -> bool {
    pointer.first() == Some(&FORMAT_AMENDED)
}

/// Reconstructs the full record from a pointer record. `found` holds the bytes that were read from
/// the value log at the pointer's location. If those bytes are missing, corrupt or another
/// version of the key, the returned record fails [`verify`].
pub fn resolve_pointer(stored_key: &[u8], pointer: Bytes, found: Option<Bytes>) -> Bytes {
    let Some(found) = found else { return pointer };
    if !is_amended(&pointer) {
        return if is_other_version(stored_key, &pointer, &found) { pointer } else { found };
    }
    let Ok(logged) = decode(stored_key, found.clone()) else { return found };
    let current = decode_pointer_record(stored_key, &pointer).and_then(|pointer_record| {
        Some(pointer_record.with_local_state(pointer_record.outline.with_values_of(&logged)?))
    });
    current.map_or(pointer, |current| encode(stored_key, &current).into())
}

/// Returns whether `found` is an intact record of the key, but not the one that `pointer` describes.
/// A misdirected write can have this effect, and the record's own checksum cannot detect it.
fn is_other_version(stored_key: &[u8], pointer: &Bytes, found: &Bytes) -> bool {
    // The caller verifies the record, so its checksum is computed here only after a mismatch.
    let agrees = || {
        let flags = *found.get(HEADER_BYTES - 1)?;
        let mut encoded = found.slice(HEADER_BYTES..);
        read_local_actor(flags & HAS_LOCAL_ACTOR, &mut encoded).ok()?;
        let logged = Object::decode(encoded).ok()?;
        Some(decode_pointer_record(stored_key, pointer)?.outline.agrees_with(&logged))
    };
    agrees() == Some(false) && verify(stored_key, found.clone()).is_ok()
}

/// Returns the log location in a pointer record. Returns `None` if `stored` is not a pointer record
/// or is corrupt.
pub fn parse_value_pointer(stored_key: &[u8], stored: &[u8]) -> Option<ValuePointer> {
    let (mut head, rest) = stored.split_at_checked(HEADER_BYTES)?;
    let (format, expected, flags) = (head.get_u8(), head.get_u32(), head.get_u8());
    // The checksum covers the flags but not the format byte, so check that they agree.
    let format_flags = match format {
        FORMAT_POINTER => IS_POINTER,
        FORMAT_AMENDED => IS_POINTER | IS_AMENDED,
        _ => return None,
    };
    if flags & (IS_POINTER | IS_AMENDED) != format_flags
        || expected != compute_checksum(stored_key, &stored[5..])
    {
        return None;
    }
    let mut rest = rest;
    let segment = rest.try_get_u64().ok()?;
    Some(ValuePointer {
        segment,
        offset: rest.try_get_u32().ok()?,
        full_length: rest.try_get_u32().ok()?,
    })
}

/// Decodes a pointer record. Returns `None` if `stored` is not a pointer record or is corrupt.
pub fn decode_pointer_record(stored_key: &[u8], stored: &Bytes) -> Option<PointerRecord> {
    let location = parse_value_pointer(stored_key, stored)?;
    let flags = stored[HEADER_BYTES - 1];
    let mut rest = stored.slice(HEADER_BYTES + VALUE_POINTER_BYTES..);
    let local_actor = read_local_actor(flags & HAS_LOCAL_ACTOR, &mut rest).ok()?;
    let outline = Outline::decode(rest).ok()?;
    Some(PointerRecord { location, local_actor, is_partial: flags & IS_PARTIAL != 0, outline })
}

/// Returns the last-write-wins rank and the dot (version ID) of the current version in a stored
/// record.
pub fn decode_lww_version(stored_key: &[u8], stored: &Bytes) -> Option<(Rank, Dot)> {
    match decode_pointer_record(stored_key, stored) {
        Some(pointer_record) => pointer_record.outline.ranked_write(),
        None => decode(stored_key, stored.clone()).ok()?.ranked_write(),
    }
}

/// Returns the length of the full record, given its database entry, which may be a pointer record.
pub fn full_record_length(stored_key: &[u8], stored: &[u8]) -> usize {
    parse_value_pointer(stored_key, stored)
        .map_or(stored.len(), |location| location.full_length as usize)
}

/// Computes a record's digest, tombstone status and expiry time. A full record and its pointer
/// record produce the same summary.
pub fn summarize(stored_key: &[u8], stored: &Bytes) -> RecordSummary {
    if let Some(PointerRecord { outline, is_partial, .. }) =
        decode_pointer_record(stored_key, stored)
    {
        return summarize_outline(stored_key, &outline, is_partial);
    }
    let object = decode(stored_key, stored.clone());
    let is_corrupt = object.is_err();
    let object = object.unwrap_or_else(|_| Object::corrupt());
    RecordSummary {
        is_corrupt,
        ..summarize_outline(stored_key, &Outline::from_object(&object), object.is_partial())
    }
}

fn summarize_outline(stored_key: &[u8], outline: &Outline, is_partial: bool) -> RecordSummary {
    RecordSummary {
        digest: Digest::from_outline(stored_key, outline, is_partial),
        is_tombstone: !outline.has_value() && !is_partial,
        has_tombstone: outline.has_tombstone(),
        expiry_ms: outline.expires_at_ms().filter(|_| !is_partial),
        horizon_ms: if is_partial { u64::MAX } else { outline.horizon_ms() },
        is_corrupt: false,
    }
}

/// Computes the end-to-end checksum of a value, which is the CRC-32 (IEEE) of the client's key
/// followed by the uncompressed value. The coordinator of the write computes the checksum. Clients
/// and the coordinators of later requests can verify it.
pub fn compute_value_checksum(key: &[u8], value: Option<&[u8]>) -> u32 {
    compute_checksum(key, value.unwrap_or_default())
}

fn compute_checksum(first: &[u8], second: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(first);
    hasher.update(second);
    hasher.finalize()
}

#[cfg(test)]
mod tests {
    use super::*;
    use kvd_core::id::RequestId;
    use kvd_core::value::Value;
    use kvd_core::version::hlc::Counter;
    use kvd_core::version::object::Record;
    use kvd_core::version::vector::Clock;
    use proptest::prelude::*;

    fn sample_key() -> Vec<u8> {
        build_stored_key(
            &Key::new(KeyspaceId::from_name("default"), Bytes::from_static(b"k")).unwrap(),
        )
    }

    fn sample_object() -> Object {
        let dot = Dot { actor: Actor(5), counter: Counter::at_ms(9) };
        let mut clock = Clock::new();
        clock.advance(dot);
        let record = Record {
            value: Some(Value::Plain("value".into())),
            request: RequestId(3),
            checksum: 1,
            rank: None,
            expires_at_ms: None,
            attempt_tag: None,
            value_type: Default::default(),
        };
        let local_actor = LocalActor { incarnation: Incarnation(8), actor: Actor(5) };
        Object::from_parts(clock, [(dot, record)]).with_local_actor(Some(local_actor))
    }

    #[test]
    fn record_round_trips_with_its_actor() {
        let bytes = encode(&sample_key(), &sample_object());
        assert_eq!(decode(&sample_key(), bytes.into()), Ok(sample_object()));
        let foreign = sample_object().with_local_actor(None);
        assert_eq!(decode(&sample_key(), encode(&sample_key(), &foreign).into()), Ok(foreign));
        for partial in [sample_object(), Object::corrupt()].map(|copy| copy.with_partial(true)) {
            assert_eq!(decode(&sample_key(), encode(&sample_key(), &partial).into()), Ok(partial));
        }
    }

    #[test]
    fn lost_record_is_reported_as_missing() {
        assert_eq!(decode(&sample_key(), LOST_RECORD.into()), Err(BadRecord::Missing));
    }

    #[test]
    fn corrupt_format_byte_cannot_make_a_partial_copy_complete() {
        let mut bytes = encode(&sample_key(), &sample_object().with_partial(true));
        bytes[0] = FORMAT;
        assert_eq!(decode(&sample_key(), bytes.into()), Err(BadRecord::Format));
    }

    #[test]
    fn record_under_the_wrong_key_fails_verification() {
        let mut elsewhere = sample_key();
        elsewhere[0] ^= 1;
        let bytes = encode(&sample_key(), &sample_object());
        assert!(matches!(decode(&elsewhere, bytes.into()), Err(BadRecord::Checksum { .. })));
    }

    #[test]
    fn large_record_is_stored_as_a_pointer_with_the_same_summary() {
        let small = Bytes::from(encode(&sample_key(), &sample_object()));
        let location = LogLocation { segment: 7, offset: 4096 };
        assert_eq!(to_database_entry(&sample_key(), &small, location), small);
        let dot = Dot { actor: Actor(5), counter: Counter::at_ms(9) };
        let value = Some(Value::Plain(vec![7; VALUE_LOG_RECORD_BYTES_MIN].into()));
        let record = Record {
            value,
            request: RequestId(3),
            checksum: 1,
            rank: None,
            expires_at_ms: None,
            attempt_tag: None,
            value_type: Default::default(),
        };
        let local_actor = sample_object().local_actor();
        let large = Object::from_parts(sample_object().clock().clone(), [(dot, record)])
            .with_local_actor(local_actor);
        let large = Bytes::from(encode(&sample_key(), &large));
        let pointer_record = to_database_entry(&sample_key(), &large, location);
        let length = large.len() as u32;
        assert_eq!(
            parse_value_pointer(&sample_key(), &pointer_record),
            Some(ValuePointer { segment: 7, offset: 4096, full_length: length })
        );
        assert_eq!(summarize(&sample_key(), &pointer_record), summarize(&sample_key(), &large));
        assert_eq!(verify(&sample_key(), pointer_record.clone()), Err(BadRecord::Missing));
        assert_eq!(
            super::decode_pointer_record(&sample_key(), &pointer_record).unwrap().local_actor,
            local_actor
        );
        for bit in 0..pointer_record.len() * 8 {
            let mut damaged = pointer_record.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            assert_eq!(parse_value_pointer(&sample_key(), &damaged), None, "bit {bit}");
            assert!(verify(&sample_key(), damaged.clone().into()).is_err(), "bit {bit}");
            assert!(summarize(&sample_key(), &damaged.into()).is_corrupt, "bit {bit}");
        }
    }

    proptest! {
        #[test]
        fn every_flipped_bit_is_detected(at in any::<prop::sample::Index>(), bit in 0u8..8) {
            let mut bytes = encode(&sample_key(), &sample_object());
            let at = at.index(bytes.len());
            bytes[at] ^= 1 << bit;
            prop_assert!(decode(&sample_key(), bytes.into()).is_err());
        }

        #[test]
        fn random_bytes_are_rejected_without_panicking(bytes in prop::collection::vec(any::<u8>(), 0..100)) {
            prop_assert!(decode(&sample_key(), bytes.into()).is_err());
        }
    }
}
