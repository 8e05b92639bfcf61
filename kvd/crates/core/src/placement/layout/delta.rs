//! Delta encoding of a layout relative to a base layout that the receiver already has.
//!
//! The metadata and the partition tables are compressed separately, each with the corresponding
//! part of the base layout as the dictionary. The base layout's tables are first translated to the
//! new layout's member indexes. Without this step the tables would have little in common, because
//! adding a member shifts the indexes of all later members even though few replicas move.
//!
//! ```text
//! metadata length u32, metadata (Zstandard), tables (Zstandard)
//! ```

use super::{Layout, LayoutError};
use crate::delta;

impl Layout {
    /// Encodes this layout as a delta from `base`.
    pub fn encode_delta(&self, base: &Self) -> Vec<u8> {
        let metadata = delta::encode(&self.encode_metadata(), &base.encode_metadata());
        let tables = delta::encode(&self.encode_tables(), &base.build_table_dictionary(self));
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
        let (bare, tables_at) = Self::read_metadata(&bytes)?;
        bytes.extend(decompress(tables, &base.build_table_dictionary(&bare))?);
        bare.read_tables(&bytes, tables_at)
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

fn decompress(bytes: &[u8], dictionary: &[u8]) -> Result<Vec<u8>, LayoutError> {
    delta::decode(bytes, dictionary).ok_or(LayoutError::Delta)
}
