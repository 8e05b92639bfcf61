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

/// The base size above which long-distance matching is used. The regular match finder has too small
/// a hash table to index a larger base.
const LONG_BASE_BYTES: usize = 128 * 1024;

/// Encodes `bytes` as a delta against `base`.
pub fn encode(bytes: &[u8], base: &[u8]) -> Vec<u8> {
    let compress = || -> io::Result<Vec<u8>> {
        let mut encoder =
            zstd::stream::write::Encoder::with_ref_prefix(Vec::new(), COMPRESSION_LEVEL, base)?;
        let window_log = (bytes.len() + base.len()).next_power_of_two().ilog2();
        encoder.window_log(window_log.clamp(10, WINDOW_LOG_MAX))?;
        encoder.long_distance_matching(base.len() > LONG_BASE_BYTES)?;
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

#[cfg(test)]
mod tests {
    use super::*;
    use sha2::{Digest, Sha256};

    #[test]
    fn small_change_to_a_large_incompressible_base_has_a_small_delta() {
        let base = Vec::from_iter((0..100_000_u32).flat_map(|it| Sha256::digest(it.to_be_bytes())));
        let changed = [&base[..1000], b"new member", &base[1000..]].concat();
        let delta = encode(&changed, &base);
        assert!(delta.len() < 2000, "{} bytes", delta.len());
        assert!(decode(&delta, &base) == Some(changed));
    }
}
