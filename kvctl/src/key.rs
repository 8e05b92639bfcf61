//! Parses and displays binary keys, and converts them to file names.

use crate::args::{KeyArg, KeyArgs};
use crate::encoding::{from_base64, from_hex};
use crate::error::Failure;
use bytes::Bytes;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use proto::KEY_BYTES_MAX;
use proto::format::hex;
pub(crate) use proto::format::key as to_display_string;
use proto::shell::quoted;
use sha2::{Digest, Sha256};
use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;

/// Maximum length, in bytes, of a file name derived from a key. The limit is low enough that the
/// name is valid on all common file systems even with a suffix appended.
const FILE_NAME_BYTES_MAX: usize = 200;

/// Parses and validates the key argument of a command that takes exactly one key.
pub(crate) fn parse_one(arg: KeyArg) -> Result<Bytes, Failure> {
    let many = KeyArgs {
        keys: arg.key.into_iter().collect(),
        key_b64: arg.key_b64.into_iter().collect(),
        key_hex: arg.key_hex.into_iter().collect(),
    };
    match <[Bytes; 1]>::try_from(self::parse_many(many)?) {
        Ok([key]) => Ok(key),
        Err(keys) => Err(Failure::usage(format!("expected one key, but got {}", keys.len()))),
    }
}

/// Parses and validates the key arguments of a command that takes multiple keys.
pub(crate) fn parse_many(arg: KeyArgs) -> Result<Vec<Bytes>, Failure> {
    let literal = arg.keys.into_iter().map(|key| Ok(key.into_vec()));
    let base64 = arg.key_b64.iter().map(|text| from_base64(text));
    let hex = arg.key_hex.iter().map(|text| from_hex(text));
    literal.chain(base64).chain(hex).map(|key| validate(key?)).collect()
}

/// Converts an optional key prefix argument to bytes. An absent prefix becomes an empty byte
/// string.
pub(crate) fn parse_prefix(arg: Option<OsString>) -> Bytes {
    arg.map_or_else(Bytes::new, |text| text.into_vec().into())
}

/// Rejects a key that is empty or too long.
pub(crate) fn validate(key: Vec<u8>) -> Result<Bytes, Failure> {
    match key.len() {
        0 => Err(Failure::usage("a key must not be empty")),
        1..=KEY_BYTES_MAX => Ok(key.into()),
        length => Err(Failure::usage(format!(
            "the key is {length} bytes long, but the maximum is {KEY_BYTES_MAX}"
        ))),
    }
}

/// Returns the text of a key for JSON output, or `None` if the key is not UTF-8. An escaped or
/// approximate text would name another key.
pub(crate) fn to_json_text(key: &[u8]) -> Option<String> {
    str::from_utf8(key).ok().map(str::to_owned)
}

/// Formats a key as a command-line argument, quoted or encoded as needed for use in a shell.
pub(crate) fn to_shell_argument(key: &[u8]) -> String {
    match std::str::from_utf8(key) {
        Ok(text) if !text.starts_with('-') && !text.chars().any(char::is_control) => quoted(text),
        _ => format!("--key-hex {}", hex(key)),
    }
}

/// Converts a key to a file name by percent-encoding it, or by hashing it if the encoded name would
/// be too long. A `~` in the key is always encoded, so that the name cannot be confused with one
/// that has a sibling index suffix such as `~0`.
pub(crate) fn to_file_name(key: &[u8]) -> String {
    const ESCAPED: &AsciiSet = &NON_ALPHANUMERIC.remove(b'_').remove(b'-').remove(b'.');
    let mut name = percent_encode(key, ESCAPED).to_string();
    // A leading dot would hide the file or refer to a directory.
    if name.starts_with('.') {
        name.replace_range(..1, "%2E");
    }
    if name.len() > FILE_NAME_BYTES_MAX {
        return format!("sha256-{}", proto::format::hex(&Sha256::digest(key)));
    }
    name
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn displayed_keys_escape_control_characters() {
        assert_eq!(to_display_string("user:42/ä".as_bytes()), "user:42/ä");
        assert_eq!(to_display_string(b"a\0b\x1b[2J\xff\\"), "a\\x00b\\x1b[2J\\xff\\\\");
        assert_eq!(to_display_string("\u{9b}".as_bytes()), "\\xc2\\x9b");
    }

    #[test]
    fn shell_arguments_preserve_the_key() {
        assert_eq!(to_shell_argument(b"user:42"), "user:42");
        assert_eq!(to_shell_argument(b"it's; a key"), r"'it'\''s; a key'");
        assert_eq!(to_shell_argument(b"-5"), "--key-hex 2d35");
        assert_eq!(to_shell_argument(b"a\n"), "--key-hex 610a");
        assert_eq!(to_shell_argument(b"\xff"), "--key-hex ff");
    }

    #[test]
    fn keys_are_encoded_as_file_names() {
        assert_eq!(to_file_name(b"user:42"), "user%3A42");
        assert_eq!(to_file_name(b"../etc/a~1"), "%2E.%2Fetc%2Fa%7E1");
        assert!(to_file_name(&[b'/'; 100]).starts_with("sha256-"));
    }

    #[test]
    fn key_length_is_validated() {
        assert!(validate(vec![]).is_err());
        assert!(validate(vec![0; KEY_BYTES_MAX]).is_ok());
        assert!(validate(vec![0; KEY_BYTES_MAX + 1]).is_err());
    }

    proptest! {
        #[test]
        fn distinct_short_keys_have_distinct_file_names_and_display_strings(
            a in prop::collection::vec(any::<u8>(), 1..30),
            b in prop::collection::vec(any::<u8>(), 1..30),
        ) {
            prop_assert_eq!(to_display_string(&a) == to_display_string(&b), a == b);
            prop_assert_eq!(to_file_name(&a) == to_file_name(&b), a == b);
            prop_assert!(!to_file_name(&a).contains(['/', '\0', '~']));
            prop_assert!(!to_display_string(&a).chars().any(char::is_control));
        }
    }
}
