//! A record that is about to be appended to the log. Its pointer record is encoded in advance, so
//! that only the location has to be filled in after the append.

use super::{
    FORMAT_POINTER, HEADER_BYTES, LogLocation, PointerRecord, VALUE_LOG_RECORD_BYTES_MIN,
    ValuePointer, decode, decode_pointer_record, encode, is_worth_amending, write_checksum,
};
use bytes::{BufMut, Bytes};
use kvd_core::version::object::{Object, Outline};

/// An encoded record whose location in the log is not known yet. The default value is a removal.
#[derive(Default, Debug)]
pub struct LogRecord {
    bytes: Bytes,
    /// The pointer record without its location and checksum, unless the record is stored inline.
    pointer: Option<Box<[u8]>>,
}

impl LogRecord {
    /// Encodes `object` as the record to store under `stored_key`.
    pub fn encode(stored_key: &[u8], object: &Object) -> Self {
        let bytes = Bytes::from(encode(stored_key, object));
        Self { pointer: encode_pointer(object, bytes.len()), bytes }
    }

    /// Builds a metadata-only update of a key's `entry`, which avoids rewriting the values of `object`.
    /// Returns `None` unless the entry is a pointer record with the same siblings. The caller must have
    /// verified the stored record's integrity.
    pub fn amend(stored_key: &[u8], entry: Option<&Bytes>, object: &Object) -> Option<Self> {
        let entry = entry.filter(|_| is_worth_amending(object))?;
        let bytes =
            decode_pointer_record(stored_key, entry)?.encode_amendment_for(stored_key, object)?;
        Some(Self { bytes, pointer: None })
    }

    /// Wraps a record that is already encoded. Corrupt records and amended pointers are stored inline.
    pub fn from_bytes(stored_key: &[u8], bytes: Bytes) -> Self {
        if bytes.len() < VALUE_LOG_RECORD_BYTES_MIN {
            return Self { bytes, pointer: None };
        }
        let object = decode(stored_key, bytes.clone()).ok();
        Self { pointer: object.and_then(|object| encode_pointer(&object, bytes.len())), bytes }
    }

    /// Returns the bytes to append to the log.
    pub fn bytes(&self) -> &Bytes {
        &self.bytes
    }

    /// Returns the database entry for the record, which was appended at `location`.
    pub fn into_database_entry(self, stored_key: &[u8], location: LogLocation) -> Bytes {
        let (Some(mut pointer), Ok(offset)) = (self.pointer, u32::try_from(location.offset)) else {
            return self.bytes;
        };
        let mut fields = &mut pointer[HEADER_BYTES..];
        fields.put_u64(location.segment);
        fields.put_u32(offset);
        write_checksum(stored_key, pointer.into()).into()
    }
}

/// Encodes the pointer to a record of `length` bytes, unless it would save too little space.
fn encode_pointer(object: &Object, length: usize) -> Option<Box<[u8]>> {
    if length < VALUE_LOG_RECORD_BYTES_MIN {
        return None;
    }
    let pointer = PointerRecord {
        location: ValuePointer { segment: 0, offset: 0, full_length: length as u32 },
        local_actor: object.local_actor(),
        is_partial: object.is_partial(),
        outline: Outline::from_object(object),
    };
    let pointer = pointer.encode_without_checksum(FORMAT_POINTER);
    (2 * pointer.len() <= length).then(|| pointer.into())
}
