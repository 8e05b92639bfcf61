//! Delta compression of byte strings. A delta encodes data relative to a base, which is a byte
//! string that the receiver already has. The delta is a Zstandard frame that uses the base as its
//! dictionary. With an empty base, delta compression is equivalent to ordinary compression.

use std::io::{self, Read, Write};

/// The Zstandard compression level for deltas. A fast level is sufficient, because most of the data
/// usually matches the base.
const COMPRESSION_LEVEL: i32 = 3;

/// The maximum decompressed size of a delta, in bytes.
pub const DECODED_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The base-2 logarithm of the maximum Zstandard window, which must cover both the base and the
/// data.
const WINDOW_LOG_MAX: u32 = 27;

/// Encodes `bytes` as a delta against `base`.
pub fn encode(bytes: &[u8], base: &[u8]) -> Vec<u8> {
    let compress = || -> io::Result<Vec<u8>> {
        let mut encoder =
            zstd::stream::write::Encoder::with_ref_prefix(Vec::new(), COMPRESSION_LEVEL, base)?;
        let window_log = (bytes.len() + base.len()).next_power_of_two().ilog2();
        encoder.window_log(window_log.clamp(10, WINDOW_LOG_MAX))?;
        encoder.write_all(bytes)?;
        encoder.finish()
    };
    compress().expect("in-memory compression should fail only if memory is exhausted")
}

/// Decodes a delta against `base`. Returns `None` if the delta is malformed or would expand beyond
/// [`DECODED_BYTES_MAX`].
///
/// Decoding against the wrong base does not always fail, so the caller must verify that `base` is
/// the one used for encoding.
pub fn decode(delta: &[u8], base: &[u8]) -> Option<Vec<u8>> {
    let mut decoder = zstd::stream::read::Decoder::with_ref_prefix(delta, base).ok()?;
    decoder.window_log_max(WINDOW_LOG_MAX).ok()?;
    let mut bytes = Vec::new();
    decoder.take(DECODED_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).ok()?;
    (bytes.len() <= DECODED_BYTES_MAX).then_some(bytes)
}
