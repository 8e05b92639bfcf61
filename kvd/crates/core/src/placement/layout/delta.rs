//! Delta encoding of a layout relative to a base layout that the receiver already has.
//!
//! The metadata and the tables are compressed separately, each with the corresponding part of the
//! base layout as the dictionary. The base's tables are first relabelled with the slots of the new
//! members, because adding a member shifts most slots by one even though few replicas move.
//!
//! ```text
//! metadata length u32, metadata (Zstandard), tables (Zstandard)
//! ```

use super::encoding::Reader;
use super::{Layout, LayoutError};
use std::io::{self, Read, Write};

/// The Zstandard compression level. A fast level is sufficient, because the dictionary already
/// matches most of the data.
const COMPRESSION_LEVEL: i32 = 3;

/// The maximum decompressed size of a layout's metadata or tables, in bytes.
const PART_BYTES_MAX: usize = 64 * 1024 * 1024;

/// The base-2 logarithm of the maximum Zstandard window, which must cover both the dictionary and
/// the data.
const WINDOW_LOG_MAX: u32 = 27;

impl Layout {
    /// Encodes this layout as a delta from `base`.
    pub fn encode_delta(&self, base: &Self) -> Vec<u8> {
        let metadata = compress(&self.encode_metadata(), &base.encode_metadata());
        let tables = compress(&self.encode_tables(), &base.build_table_dictionary(self));
        let mut out = (metadata.len() as u32).to_be_bytes().to_vec();
        out.extend(metadata);
        out.extend(tables);
        out
    }

    /// Decodes a layout from a delta against `base`.
    ///
    /// # Errors
    ///
    /// Fails if the bytes are not a delta from `base` or do not describe a valid layout.
    pub fn from_delta(base: &Self, delta: &[u8]) -> Result<Self, LayoutError> {
        let (length, rest) = delta.split_first_chunk().ok_or(LayoutError::Delta)?;
        let length = u32::from_be_bytes(*length) as usize;
        let (metadata, tables) = rest.split_at_checked(length).ok_or(LayoutError::Delta)?;
        let mut bytes = decompress(metadata, &base.encode_metadata())?;
        let (bare, _) = Self::read_metadata(&mut Reader::new(&bytes))?;
        bytes.extend(decompress(tables, &base.build_table_dictionary(&bare))?);
        Self::decode(&bytes)
    }

    /// Builds the compression dictionary for the partition tables of layout `next`. The dictionary
    /// consists of this layout's tables, re-encoded with the member indexes and partition count of
    /// `next`.
    fn build_table_dictionary(&self, next: &Self) -> Vec<u8> {
        let mut out = vec![self.tables.len() as u8];
        for table in self.tables.values() {
            let moved = table.relabelled(&self.members, &next.members);
            moved.split_to(next.partition_bits).encode(&mut out);
        }
        out
    }
}

fn compress(bytes: &[u8], dictionary: &[u8]) -> Vec<u8> {
    let work = || -> io::Result<Vec<u8>> {
        let mut encoder = zstd::stream::write::Encoder::with_ref_prefix(
            Vec::new(),
            COMPRESSION_LEVEL,
            dictionary,
        )?;
        let all = (bytes.len() + dictionary.len()).next_power_of_two().ilog2();
        encoder.window_log(all.clamp(10, WINDOW_LOG_MAX))?;
        encoder.write_all(bytes)?;
        encoder.finish()
    };
    work().expect("in-memory compression should fail only if memory is exhausted")
}

fn decompress(bytes: &[u8], dictionary: &[u8]) -> Result<Vec<u8>, LayoutError> {
    let work = || -> io::Result<Vec<u8>> {
        let mut decoder = zstd::stream::read::Decoder::with_ref_prefix(bytes, dictionary)?;
        decoder.window_log_max(WINDOW_LOG_MAX)?;
        let mut out = Vec::new();
        decoder.take(PART_BYTES_MAX as u64 + 1).read_to_end(&mut out)?;
        Ok(out)
    };
    let out = work().map_err(|_| LayoutError::Delta)?;
    if out.len() > PART_BYTES_MAX { Err(LayoutError::Delta) } else { Ok(out) }
}
