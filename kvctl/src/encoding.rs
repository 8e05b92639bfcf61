//! Converts bytes to and from base64 and hex.

use crate::error::Failure;
use base64::Engine;
use base64::engine::general_purpose::STANDARD;

/// Encodes bytes as padded base64 with the standard alphabet.
pub(crate) fn to_base64(bytes: &[u8]) -> String {
    STANDARD.encode(bytes)
}

/// Decodes base64 text.
pub(crate) fn from_base64(text: &str) -> Result<Vec<u8>, Failure> {
    STANDARD.decode(text.trim()).map_err(|error| Failure::usage(format!("invalid base64: {error}")))
}

/// Decodes hex text.
pub(crate) fn from_hex(text: &str) -> Result<Vec<u8>, Failure> {
    proto::format::from_hex(text.trim().as_bytes())
        .ok_or_else(|| Failure::usage("invalid hex: expected an even number of digits from 0-9a-f"))
}
