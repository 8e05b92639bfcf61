//! Delta compression of byte strings. A delta is a Zstandard frame that uses a base, which the
//! receiver already has, as its dictionary. With an empty base, it is ordinary compression.

use std::io::{self, Read, Write};

/// A fast Zstandard compression level. A matching base leaves little to compress.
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
/// [`DECODED_BYTES_MAX`]. A wrong base is not always detected, so the caller must identify it.
pub fn decode(delta: &[u8], base: &[u8]) -> Option<Vec<u8>> {
    let mut decoder = zstd::stream::read::Decoder::with_ref_prefix(delta, base).ok()?;
    decoder.window_log_max(WINDOW_LOG_MAX).ok()?;
    let mut bytes = Vec::new();
    decoder.take(DECODED_BYTES_MAX as u64 + 1).read_to_end(&mut bytes).ok()?;
    (bytes.len() <= DECODED_BYTES_MAX).then_some(bytes)
}
