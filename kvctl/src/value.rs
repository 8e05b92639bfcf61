//! Reads, verifies, encodes and displays binary values.

use crate::args::PutArgs;
use crate::encoding::{from_base64, from_hex};
use crate::error::Failure;
use crate::exit::Exit;
use bytes::Bytes;
use proto::MESSAGE_BYTES_MAX;
use proto::format::hex;
use proto::v1::Sibling;
use sha2::{Digest, Sha256};
use std::fs::File;
use std::io::{self, IsTerminal, Seek};
use std::os::fd::AsFd;
use std::os::unix::ffi::OsStringExt;
use std::os::unix::fs::{FileTypeExt, MetadataExt};
use std::path::Path;
use tokio::io::AsyncReadExt;

/// Maximum size, in bytes, of a value that kvctl can send. This is the gRPC message size limit
/// minus an allowance for the other request fields. The server separately enforces the keyspace's
/// value size limit.
pub(crate) const SENDABLE_BYTES_MAX: usize = MESSAGE_BYTES_MAX - 64 * 1024;

/// Reads the value for a put from the argument, a file, an encoded flag or stdin. Fails if more
/// than one source was specified.
pub(crate) async fn read_put_value(put: &mut PutArgs) -> Result<Bytes, Failure> {
    let literal = put.value.take();
    let flags = put.value_file.is_some() || put.value_b64.is_some() || put.value_hex.is_some();
    if literal.is_some() && flags {
        return Err(Failure::usage("the value was specified more than once"));
    }
    let value: Bytes = match (literal, &put.value_file, &put.value_b64, &put.value_hex) {
        (Some(value), ..) => value.into_vec().into(),
        (_, Some(path), ..) if path.as_os_str() != "-" => read_file(path).await?,
        (_, _, Some(text), _) => from_base64(text)?.into(),
        (_, _, _, Some(text)) => from_hex(text)?.into(),
        _ => read_stdin(put.value_file.is_some()).await?,
    };
    check_size(value.len())?;
    Ok(value)
}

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

async fn read_file(path: &Path) -> Result<Bytes, Failure> {
    let name = path.display();
    let value = tokio::fs::read(path)
        .await
        .map_err(|error| Failure::usage(format!("failed to read value file {name}: {error}")))?;
    // A path such as /dev/stdin or a shell's process substitution is a pipe.
    if value.is_empty() && !path.is_file() {
        return Err(empty_stream_error(&name.to_string()));
    }
    Ok(value.into())
}

async fn read_stdin(is_explicit: bool) -> Result<Bytes, Failure> {
    if !is_explicit && let Some(reason) = stdin_rejection_reason() {
        return Err(Failure::usage("no value was given")
            .why(reason)
            .advice("kvctl put KEY VALUE\nkvctl put KEY < FILE"));
    }
    let mut value = Vec::new();
    tokio::io::stdin()
        .take(SENDABLE_BYTES_MAX as u64 + 1)
        .read_to_end(&mut value)
        .await
        .map_err(|error| Failure::usage(format!("failed to read stdin: {error}")))?;
    if value.is_empty() {
        return Err(empty_stream_error("standard input"));
    }
    Ok(value.into())
}

fn empty_stream_error(name: &str) -> Failure {
    Failure::usage(format!("no value was given, because {name} is empty"))
        .why("the command that should have produced the value may have failed")
        .state("nothing was written")
        .advice(
            "to store an empty value, pass '', or a regular file with --value-file\n\
             kvctl put KEY ''",
        )
}

/// Returns the reason why a value must not be read from stdin, or `None` if stdin is usable.
///
/// Stdin is rejected if it is a terminal, the null device or a partially read file. A partially
/// read file may be the input of an enclosing shell loop, which kvctl should not consume. A pipe is
/// always read, because kvctl cannot tell whether another process has already read from it.
fn stdin_rejection_reason() -> Option<&'static str> {
    if io::stdin().is_terminal() {
        return Some("standard input is a terminal");
    }
    let mut stdin = File::from(io::stdin().as_fd().try_clone_to_owned().ok()?);
    let found = stdin.metadata().ok()?;
    let null = || Path::new("/dev/null").metadata().is_ok_and(|null| null.rdev() == found.rdev());
    if found.file_type().is_char_device() && null() {
        return Some("standard input is the null device; use '' to store an empty value");
    }
    // The file position is shared with the process that opened the file.
    let read_before = found.is_file() && stdin.stream_position().is_ok_and(|at| at > 0);
    read_before.then_some(
        "standard input is a partly read file, such as the input of an enclosing shell loop",
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encoding::to_base64;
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
