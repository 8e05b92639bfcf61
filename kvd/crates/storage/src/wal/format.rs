//! The byte format of the write-ahead log, and the names of its files.
//!
//! ```text
//! segment header: magic "KVDW" · format u8 = 1 · number u64 · groups in the previous segment u32 ·
//!                 salt u64 · crc32 u32
//! commit group:   magic "GRUP" · segment u64 · index u32 · length u32 · crc32 u32 · entries
//! entry:          kind u8 (1 record, 2 node metadata, 3 hint) · key length u16 ·
//!                 value length u32 · key · value
//! ```
//!
//! Integers are big-endian. The header and each group are padded to whole blocks. A group's
//! checksum covers the segment's random salt, the fields between the magic and the checksum, and
//! the entries. The salt prevents replay from accepting leftovers in a recycled segment, or a
//! client's value that imitates a group.

use crate::bit_flip;
use crate::record::{self, LogLocation};
use bytes::{Buf, BufMut, Bytes};

/// The alignment of commit groups, in bytes. The value is chosen so that a disk sector or
/// page-cache page never spans two blocks.
pub(super) const BLOCK: usize = 4096;

/// The length of a log segment in bytes. Tests use smaller segments. A commit group that exceeds
/// this length is written to a dedicated, longer segment.
pub const SEGMENT_BYTES: u64 = 16 * 1024 * 1024;

/// The unit in which a write can be torn.
const SECTOR_BYTES: usize = 512;
/// The size up to which a group's checksum alone is enough evidence to correct a bit.
const SMALL_GROUP_BYTES: usize = 16 * 1024;

const FORMAT: u8 = 1;
const SEGMENT_HEADER_BYTES: usize = 4 + 1 + 8 + 4 + 8 + 4;
const SEGMENT_MAGIC: &[u8; 4] = b"KVDW";
const GROUP_MAGIC: &[u8; 4] = b"GRUP";
pub(super) const GROUP_HEADER_BYTES: usize = 4 + 8 + 4 + 4 + 4;
/// The size of the fields between a group's magic and its checksum.
const CHECKSUMMED_HEADER_BYTES: usize = 8 + 4 + 4;
const ENTRY_HEADER_BYTES: usize = 1 + 2 + 4;
/// The sentinel that a segment header stores if the number of commit groups in the previous segment
/// is unknown. This is the case for the first segment created at startup if its predecessor was not
/// replayed.
pub(super) const UNKNOWN_GROUP_COUNT: u32 = u32::MAX;
/// The number of low bits in a WAL position that hold the commit group count. The field is wide
/// enough for a segment in which every block is a separate commit group.
const POSITION_GROUP_BITS: u32 = 16;
const KIND_RECORD: u8 = 1;
const KIND_NODE_METADATA: u8 = 2;
const KIND_HINT: u8 = 3;

/// The namespace of a stored record: the node's own data, or hints for other nodes.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Namespace {
    /// The records that this node stores as a replica.
    Records,
    /// Hints awaiting delivery. A hint's key consists of the target node's UID and the record's
    /// stored key.
    Hints,
}

/// An entry in the write-ahead log.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Entry {
    /// A full record that replaces the previous state of its key.
    Record {
        /// The namespace of the record.
        space: Namespace,
        /// The record's key within its namespace.
        key: Bytes,
        /// The encoded record. An empty value marks a removed key.
        value: Bytes,
    },
    /// The new value of a node metadata entry.
    NodeMetadata {
        /// The name of the metadata entry.
        name: String,
        /// The value of the metadata entry. An empty value marks a removed entry.
        value: Bytes,
    },
}

impl Entry {
    /// Converts a WAL entry, whose value was written at `location`, to its database representation.
    pub fn into_database_entry(self, location: LogLocation) -> Self {
        match self {
            Self::Record { space, key, value } => {
                let value = record::to_database_entry(&key, &value, location);
                Self::Record { space, key, value }
            }
            metadata @ Self::NodeMetadata { .. } => metadata,
        }
    }

    /// Copies the entry's key and value into newly allocated buffers. Without the copy, a replayed
    /// entry would keep the buffer of its entire segment in memory.
    pub fn into_detached(self) -> Self {
        let detached = |bytes: Bytes| Bytes::copy_from_slice(&bytes);
        match self {
            Self::Record { space, key, value } => {
                Self::Record { space, key: detached(key), value: detached(value) }
            }
            Self::NodeMetadata { name, value } => {
                Self::NodeMetadata { name, value: detached(value) }
            }
        }
    }
}

/// The encoded bytes of a commit group under construction.
#[derive(Debug)]
pub struct CommitGroup {
    bytes: Vec<u8>,
}

impl Default for CommitGroup {
    fn default() -> Self {
        Self { bytes: vec![0; GROUP_HEADER_BYTES] }
    }
}

impl CommitGroup {
    /// Appends a record, and returns the offset of its value within the group.
    pub fn push_record(&mut self, space: Namespace, key: &[u8], value: &[u8]) -> u64 {
        let kind = match space {
            Namespace::Records => KIND_RECORD,
            Namespace::Hints => KIND_HINT,
        };
        self.push_entry(kind, key, value);
        (self.bytes.len() - value.len()) as u64
    }

    /// Appends a node metadata entry.
    pub fn push_node_metadata(&mut self, name: &str, value: &[u8]) {
        self.push_entry(KIND_NODE_METADATA, name.as_bytes(), value);
    }

    /// Returns an empty group that reuses this group's buffer, shrinking the buffer if it is large.
    pub fn into_empty(mut self) -> Self {
        const KEPT_BYTES_MAX: usize = 1024 * 1024;
        self.bytes.truncate(GROUP_HEADER_BYTES);
        self.bytes.shrink_to(KEPT_BYTES_MAX);
        self
    }

    /// Returns the current length of the group in bytes.
    pub fn bytes(&self) -> usize {
        self.bytes.len()
    }

    /// Returns the length of the group in the log, including padding.
    pub(super) fn padded_bytes(&self) -> u64 {
        self.bytes.len().next_multiple_of(BLOCK) as u64
    }

    /// Returns whether the group has no entries.
    pub fn is_empty(&self) -> bool {
        self.bytes.len() == GROUP_HEADER_BYTES
    }

    fn push_entry(&mut self, kind: u8, key: &[u8], value: &[u8]) {
        assert!(
            key.len() <= usize::from(u16::MAX),
            "stored key is too long for a WAL entry (keys are limited to about 4 KiB)"
        );
        assert!(
            value.len() < u32::MAX as usize,
            "record is too large for a WAL entry (the limit is 4 GiB)"
        );
        self.bytes.put_u8(kind);
        self.bytes.put_u16(key.len() as u16);
        self.bytes.put_u32(value.len() as u32);
        self.bytes.put_slice(key);
        self.bytes.put_slice(value);
    }

    /// Writes the group's header and checksum, and returns its bytes padded to whole blocks.
    pub(super) fn seal(&mut self, salt: u64, segment: u64, index: u32) -> &[u8] {
        let length = (self.bytes.len() - GROUP_HEADER_BYTES) as u32;
        let (mut header, body) = self.bytes.split_at_mut(GROUP_HEADER_BYTES);
        header.put_slice(GROUP_MAGIC);
        header.put_u64(segment);
        header.put_u32(index);
        header.put_u32(length);
        header.put_u32(compute_group_checksum(salt, segment, index, body));
        self.bytes.resize(self.bytes.len().next_multiple_of(BLOCK), 0);
        &self.bytes
    }
}

pub(super) fn compute_group_checksum(salt: u64, segment: u64, index: u32, body: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(&salt.to_be_bytes());
    hasher.update(&segment.to_be_bytes());
    hasher.update(&index.to_be_bytes());
    hasher.update(&(body.len() as u32).to_be_bytes());
    hasher.update(body);
    hasher.finalize()
}

/// Encodes a WAL position from a segment `number` and the count of commit groups written to that
/// segment. Positions increase with every commit group. They also increase across restarts, because
/// segment numbers are never reused.
pub(super) fn encode_position(number: u64, groups: u32) -> u64 {
    let groups = u64::from(groups).min((1 << POSITION_GROUP_BITS) - 1);
    (number << POSITION_GROUP_BITS) | groups
}

/// Returns the number of bytes that an entry occupies in a segment.
pub fn encoded_entry_size(key_bytes: usize, value_bytes: u32) -> u64 {
    (ENTRY_HEADER_BYTES + key_bytes) as u64 + u64::from(value_bytes)
}

/// Returns the number of the segment that contains a log position.
pub fn segment_of_position(position: u64) -> u64 {
    position >> POSITION_GROUP_BITS
}

/// Returns whether `name` is the name of a log segment file.
pub fn is_segment_file(name: &str) -> bool {
    name.starts_with("log-")
}

/// Returns the numbers of the log segments among `files`, in ascending order.
pub fn list_segments(files: &[String]) -> Vec<u64> {
    let mut numbers: Vec<u64> =
        files.iter().filter_map(|name| name.strip_prefix("log-")?.parse().ok()).collect();
    numbers.sort_unstable();
    numbers
}

pub(crate) fn segment_file_name(number: u64) -> String {
    format!("log-{number:020}")
}

/// Encodes the header block of a segment.
pub(super) fn encode_segment_header(number: u64, groups_before: u32, salt: u64) -> Vec<u8> {
    let mut header = Vec::with_capacity(BLOCK);
    header.put_slice(SEGMENT_MAGIC);
    header.put_u8(FORMAT);
    header.put_u64(number);
    header.put_u32(groups_before);
    header.put_u64(salt);
    header.put_u32(crc32fast::hash(&header));
    header.resize(BLOCK, 0);
    header
}

/// Parses the header of segment `number`. Returns the number of groups in the previous segment (0 if
/// unknown) and the salt, or `None` if the header is corrupt or belongs to another segment.
pub(super) fn parse_segment_header(segment: &[u8], number: u64) -> Option<(u32, u64)> {
    let (mut header, mut checksum) =
        segment.get(..SEGMENT_HEADER_BYTES)?.split_at(SEGMENT_HEADER_BYTES - 4);
    if crc32fast::hash(header) != checksum.get_u32() {
        return None;
    }
    header = header.strip_prefix(SEGMENT_MAGIC)?;
    if header.get_u8() != FORMAT || header.get_u64() != number {
        return None;
    }
    let (groups, salt) = (header.get_u32(), header.get_u64());
    Some((if groups == UNKNOWN_GROUP_COUNT { 0 } else { groups }, salt))
}

/// The header of a commit group. Its fields are unverified until the checksum has been checked.
pub(super) struct GroupHeader {
    pub(super) index: u32,
    /// The length of the group in bytes, including the header but not the padding.
    pub(super) length: usize,
    checksum: u32,
}

/// Parses the commit group header at the start of `bytes`, or returns `None` if there is no header
/// that belongs to segment `number`.
pub(super) fn parse_group_header(bytes: &[u8], number: u64) -> Option<GroupHeader> {
    let mut header = bytes.get(..GROUP_HEADER_BYTES)?.strip_prefix(GROUP_MAGIC)?;
    if header.get_u64() != number {
        return None;
    }
    let (index, body_length, checksum) = (header.get_u32(), header.get_u32(), header.get_u32());
    let length = GROUP_HEADER_BYTES.checked_add(body_length as usize)?;
    Some(GroupHeader { index, length, checksum })
}

/// The entries of a commit group, each with the offset of its value within the group.
type Entries = Vec<(usize, Entry)>;

/// Parses and verifies the commit group at the start of `bytes`, which must belong to segment
/// `number`. Returns the group's index, entries and padded length.
pub(super) fn parse_group(bytes: &Bytes, salt: u64, number: u64) -> Option<(u32, Entries, usize)> {
    let GroupHeader { index, length: end, checksum } = parse_group_header(bytes, number)?;
    if end > bytes.len() {
        return None;
    }
    let mut body = bytes.slice(GROUP_HEADER_BYTES..end);
    if compute_group_checksum(salt, number, index, &body) != checksum {
        return None;
    }
    let mut entries = Vec::new();
    while !body.is_empty() {
        let (length, entry) = parse_entry(&mut body)?;
        entries.push((end - body.len() - length, entry));
    }
    Some((index, entries, end.next_multiple_of(BLOCK)))
}

/// Corrects a single flipped bit in the header of segment `number`, and returns the offset of its byte.
pub(super) fn correct_segment_header(segment: &mut [u8], number: u64) -> Option<usize> {
    let is_valid = |bytes: &[u8]| parse_segment_header(bytes, number).is_some();
    let header = segment.get_mut(..SEGMENT_HEADER_BYTES).filter(|header| !is_valid(header))?;
    bit_flip::correct(header, 0..SEGMENT_HEADER_BYTES, is_valid)
}

/// Derives a salt that is equivalent to the one in the lost header of segment `number`. It is solved
/// from the checksum of the first commit group, and accepted only if it verifies another group.
pub(super) fn recover_salt(segment: &Bytes, number: u64) -> Option<u64> {
    let first = segment.get(BLOCK..)?;
    let GroupHeader { index, length, checksum } = parse_group_header(first, number)?;
    let body = first.get(GROUP_HEADER_BYTES..length)?;
    let syndrome = compute_group_checksum(0, number, index, body) ^ checksum;
    let following = CHECKSUMMED_HEADER_BYTES + body.len();
    let salt = u32::from_be_bytes(bit_flip::solve_crc(syndrome, following)).into();

    let is_other_group =
        |at| parse_group(&segment.slice(at..), salt, number).is_some_and(|group| group.0 != index);
    let mut later = (BLOCK + length.next_multiple_of(BLOCK)..segment.len()).step_by(BLOCK);
    later.any(is_other_group).then_some(salt)
}

/// Locates a single flipped bit in the unreadable commit group at the start of `bytes`. Returns the
/// offset of the byte and its original value.
///
/// A torn write lacks whole sectors, so a group that is one bit away from its checksum was complete,
/// and may have been acknowledged.
pub(super) fn find_flipped_bit(bytes: &[u8], salt: u64, number: u64) -> Option<(usize, u8)> {
    let mut header = *bytes.first_chunk::<GROUP_HEADER_BYTES>()?;
    let expected_start = GROUP_MAGIC.iter().copied().chain(number.to_be_bytes());
    if expected_start.zip(header).map(|(a, b)| (a ^ b).count_ones()).sum::<u32>() > 1 {
        return None; // unused space
    }
    let compute_syndrome = |header: &[u8]| {
        let GroupHeader { index, length, checksum } = parse_group_header(header, number)?;
        let body = bytes.get(GROUP_HEADER_BYTES..length)?;
        Some((compute_group_checksum(salt, number, index, body) ^ checksum, length))
    };
    let is_valid = |header: &[u8]| matches!(compute_syndrome(header), Some((0, _)));
    if let Some(offset) = bit_flip::correct(&mut header, 0..GROUP_HEADER_BYTES, is_valid) {
        return Some((offset, header[offset]));
    }

    let (syndrome, length) = compute_syndrome(&header)?;
    let (in_body, mask) = bit_flip::locate_in_crc(syndrome, length - GROUP_HEADER_BYTES)?;
    let (offset, mut group) = (GROUP_HEADER_BYTES + in_body, bytes[..length].to_vec());
    group[offset] ^= mask;
    let original = group[offset];
    let (_, entries, _) = parse_group(&group.into(), salt, number)?;
    // The larger a torn group is, the more likely it is to match some bit by chance.
    let is_intact = |(_, entry): &(usize, Entry)| match entry {
        Entry::Record { key, value, .. } => {
            value.is_empty() || record::has_valid_checksum(key, value)
        }
        Entry::NodeMetadata { value, .. } => {
            value.len() < SECTOR_BYTES || length <= SMALL_GROUP_BYTES
        }
    };
    entries.iter().all(is_intact).then_some((offset, original))
}

/// Parses the entry at the start of `body`. Returns the length of its value and the entry.
fn parse_entry(body: &mut Bytes) -> Option<(usize, Entry)> {
    if body.len() < ENTRY_HEADER_BYTES {
        return None;
    }
    let (kind, key, value) = (body.get_u8(), body.get_u16() as usize, body.get_u32() as usize);
    if body.len() < key.checked_add(value)? {
        return None;
    }
    let (key, value) = (body.split_to(key), body.split_to(value));
    let length = value.len();
    let entry = match kind {
        KIND_RECORD => Entry::Record { space: Namespace::Records, key, value },
        KIND_HINT => Entry::Record { space: Namespace::Hints, key, value },
        KIND_NODE_METADATA => {
            Entry::NodeMetadata { name: String::from_utf8(key.to_vec()).ok()?, value }
        }
        _ => return None,
    };
    Some((length, entry))
}
