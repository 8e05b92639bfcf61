//! Reads, verifies, encodes and displays binary values.

use crate::error::Failure;
use crate::exit::Exit;
use proto::MESSAGE_BYTES_MAX;
use proto::format::hex;
use proto::v1::Sibling;
use sha2::{Digest, Sha256};
use std::path::Path;

/// Maximum size, in bytes, of a value that kvctl can send. This is the gRPC message size limit
/// minus an allowance for the other request fields. The server separately enforces the keyspace's
/// value size limit.
pub(crate) const SENDABLE_BYTES_MAX: usize = MESSAGE_BYTES_MAX - 64 * 1024;

/// Rejects a value that is too large to fit in a request.
pub(crate) fn check_size(length: usize) -> Result<(), Failure> {
    if length <= SENDABLE_BYTES_MAX {
        return Ok(());
    }
    Err(Failure::new(
        Exit::Usage,
        "VALUE_TOO_LARGE",
        format!("the value exceeds the maximum size of {SENDABLE_BYTES_MAX} bytes"),
    )
    .state("nothing was sent"))
}

/// Computes the checksum that the server reports for this key and value.
pub(crate) fn compute_checksum(key: &[u8], value: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(key);
    hasher.update(value);
    hasher.finalize()
}

/// Fails if a value does not match the checksum recorded when it was written.
pub(crate) fn verify_checksum(key: &[u8], sibling: &Sibling) -> Result<(), Failure> {
    let found = compute_checksum(key, &sibling.value);
    if found == sibling.checksum {
        return Ok(());
    }
    let message = format!(
        "the value of {} is corrupt: its checksum is {found:08x}, expected {:08x}",
        crate::key::to_display_string(key),
        sibling.checksum
    );
    Err(Failure::new(Exit::Internal, "CHECKSUM_MISMATCH", message)
        .state("nothing was written to stdout")
        .advice("retry through another node with --endpoint HOST:PORT"))
}

/// Returns the SHA-256 hash in hex.
pub(crate) fn sha256_hex(bytes: &[u8]) -> String {
    hex(&Sha256::digest(bytes))
}

/// Returns whether the bytes are text that a terminal can display safely.
pub(crate) fn is_text(bytes: &[u8]) -> bool {
    std::str::from_utf8(bytes)
        .is_ok_and(|text| !text.chars().any(|c| c.is_control() && !"\n\t\r".contains(c)))
}

/// Returns a short single-line preview of a text value, or an empty string if the value is binary.
pub(crate) fn format_preview(bytes: &[u8]) -> String {
    const SHOWN: usize = 40;
    if !is_text(bytes) {
        return String::new();
    }
    let text = String::from_utf8_lossy(bytes);
    let mut shown: String =
        text.chars().map(|c| if c.is_control() { ' ' } else { c }).take(SHOWN).collect();
    if text.chars().nth(SHOWN).is_some() {
        shown.push('…');
    }
    shown
}

/// Returns the preview of a value, preceded by its type if it is a collection.
pub(crate) fn format_typed_preview(sibling: &Sibling) -> String {
    format_type_label(sibling) + &format_preview(&sibling.value)
}

/// Returns a whole value as a TSV field. The type label of a collection is an invalid escape, so that
/// `load` cannot mistake the collection for a string.
pub(crate) fn format_typed_value(sibling: &Sibling) -> String {
    let (label, value) = (format_type_label(sibling), crate::tsv::escape(&sibling.value));
    if label.is_empty() { value } else { format!("\\{label}{value}") }
}

fn format_type_label(sibling: &Sibling) -> String {
    sibling.stored_type().collection_name().map(|name| format!("({name}) ")).unwrap_or_default()
}

/// Writes `bytes` to a user-specified path. The file is replaced atomically unless the path is a
/// link, pipe or device. Only its owner can read a new file, because keys and values may be secrets.
pub(crate) fn write_file(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    proto::file::write(path, bytes, 0o600).map_err(|error| Failure::file(path, &error))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encoding::{from_base64, from_hex, to_base64};
    use bytes::Bytes;
    use proptest::prelude::*;

    proptest! {
        #[test]
        fn bytes_round_trip_through_hex_and_base64(bytes: Vec<u8>) {
            prop_assert_eq!(&from_hex(&hex(&bytes)).unwrap(), &bytes);
            prop_assert_eq!(&from_base64(&to_base64(&bytes)).unwrap(), &bytes);
        }
    }

    #[test]
    fn invalid_hex_or_base64_is_a_usage_error() {
        for bad in ["a", "zz", "0x00", "é"] {
            assert_eq!(from_hex(bad).unwrap_err().exit, Exit::Usage, "{bad}");
        }
        assert_eq!(from_base64("a*").unwrap_err().exit, Exit::Usage);
    }

    #[test]
    fn corrupt_value_is_rejected() {
        let mut sibling = Sibling {
            value: Bytes::from_static(b"value"),
            checksum: crc32fast::hash(b"keyvalue"),
            ..Default::default()
        };
        assert!(verify_checksum(b"key", &sibling).is_ok());
        assert_eq!(verify_checksum(b"yek", &sibling).unwrap_err().code(), "CHECKSUM_MISMATCH");
        sibling.checksum ^= 1;
        assert!(verify_checksum(b"key", &sibling).is_err());
    }

    #[test]
    fn preview_is_one_line_of_text_or_empty() {
        assert_eq!(format_preview(b"a\nb"), "a b");
        assert_eq!(format_preview(b"a\x1b[2J"), "");
        assert_eq!(format_preview(&[b'x'; 41]), format!("{}…", "x".repeat(40)));
    }
}
