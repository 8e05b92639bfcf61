//! Reads every entry that can still be trusted from a damaged shard and its sorted runs.

use super::entries::{self, Entries, Entry};
use super::runs::{ListedRun, is_corrected_block, run_file_name};
use super::tables::Column;
use super::walk::{ALL_KEYS, PageReader, read_or_skip};
use super::{DatabaseError, UID_BYTES, shard_index};
use crate::damage::FilePlace;
use crate::disk::{Disk, DiskFile};
use crate::page::PageRef;
use crate::record;
use crate::run::{Block, RunHeader};
use crate::wal::Namespace;
use bytes::Bytes;
use kvd_core::quorum::scan::Order;
use std::cell::Cell;
use std::io;

/// The parts of a column that could not be read.
#[derive(Default)]
pub(super) struct Gaps {
    pub(super) in_table: Cell<bool>,
    /// A gap in a run also exposes the entries that the lost ones had superseded.
    pub(super) in_runs: Cell<bool>,
}

impl Gaps {
    pub(super) fn any(&self) -> bool {
        self.in_table.get() || self.in_runs.get()
    }
}

/// The sources of one column of a damaged shard.
pub(super) struct DamagedColumn<'a> {
    pub(super) disk: &'a dyn Disk,
    pub(super) reader: &'a PageReader<'a>,
    pub(super) shard: usize,
    pub(super) column: Column,
    pub(super) table: Option<PageRef>,
    /// The runs, newest first.
    pub(super) runs: &'a [ListedRun],
    pub(super) gaps: Gaps,
}

/// The entries of one page or block, and whether its checksum matched.
type Piece = (Vec<Entry>, bool);

impl DamagedColumn<'_> {
    /// Iterates over the newest readable entry of each key, including removals. [`Self::gaps`] is
    /// complete once the iterator has ended.
    pub(super) fn entries(&self) -> Result<Entries<'_>, DatabaseError> {
        let mut streams = Vec::new();
        for run in self.runs {
            streams.push(self.select(self.read_run(*run)?, &self.gaps.in_runs));
        }
        let leaves = self.reader.leaves(self.table, ALL_KEYS);
        let pieces = leaves.map(|leaf| leaf.map(|leaf| (leaf.entries, leaf.is_intact)));
        streams.push(self.select(pieces, &self.gaps.in_table));
        Ok(entries::merge(streams, Order::Ascending))
    }

    /// Returns the entries of `pieces` whose keys can be trusted, and sets `has_gap` if any may be
    /// missing.
    fn select<'a>(
        &'a self,
        pieces: impl Iterator<Item = io::Result<Piece>> + 'a,
        has_gap: &'a Cell<bool>,
    ) -> Entries<'a> {
        let mut last = Bytes::new();
        Box::new(pieces.flat_map(move |piece| {
            let (mut entries, is_intact) = match piece {
                Ok(piece) => piece,
                Err(error) => return vec![Err(error.into())],
            };
            let count = entries.len();
            entries.retain(|entry| {
                let is_kept = self.is_trusted(entry, is_intact) && (is_intact || entry.0 > last);
                if is_kept {
                    last = entry.0.clone();
                }
                is_kept
            });
            has_gap.set(has_gap.get() || !is_intact || entries.len() < count);
            entries.into_iter().map(Ok).collect()
        }))
    }

    /// Returns whether an entry's key is the one that was written. A corrupt record with such a key is
    /// kept, so that the key does not appear to be absent.
    fn is_trusted(&self, (key, value): &Entry, is_intact: bool) -> bool {
        let (space, prefix_bytes) = match self.column {
            Column::Records => (Namespace::Records, 0),
            Column::Hints => (Namespace::Hints, UID_BYTES),
            _ => return is_intact,
        };
        if shard_index(space, key) != self.shard {
            return false;
        }
        if value.is_empty() {
            return is_intact;
        }
        if record::has_valid_checksum(key, value) {
            return true;
        }
        // An older release may have copied a damaged key into an intact page. The token verifies a whole
        // key, but only the prefix of a key in a group, and not the target of a hint.
        key.get(prefix_bytes..).and_then(record::parse_consistent_key).is_some_and(|key| {
            is_intact || (space == Namespace::Records && key.keyspace().separator().is_none())
        })
    }

    /// Iterates over the blocks of a run. Without an intact header, each block reveals where the next
    /// one starts, so a damaged block makes the rest unreadable.
    fn read_run(&self, run: ListedRun) -> io::Result<impl Iterator<Item = io::Result<Piece>>> {
        let name = run_file_name(run.id);
        let file = self.disk.open(&name)?;
        let header_bytes = file.len()?.saturating_sub(run.header_offset);
        let header = RunHeader::decode(&read_or_skip(&*file, run.header_offset, header_bytes)?);
        let header = header.filter(|header| header.data_bytes() == run.header_offset);

        let (mut offset, mut index) = (0, 0);
        let mut read_next = move || {
            if offset >= run.header_offset {
                return Ok(None);
            }
            let end = match &header {
                Some(header) => Some(header.locate(index..index + 1).end),
                None => find_block_end(&*file, offset)?.filter(|end| *end <= run.header_offset),
            };
            let Some(end) = end else {
                offset = run.header_offset;
                return Ok(Some((Vec::new(), false)));
            };
            let place = FilePlace { file: &*file, name: &name, offset };
            let piece = self.read_block(place, end - offset, header.as_ref())?;
            (offset, index) = (end, index + 1);
            Ok(Some(piece))
        };
        Ok(std::iter::from_fn(move || read_next().transpose()))
    }

    fn read_block(
        &self,
        place: FilePlace<'_>,
        length: u64,
        header: Option<&RunHeader>,
    ) -> io::Result<Piece> {
        let mut bytes = read_or_skip(place.file, place.offset, length)?;
        let is_intact = Block::parse(&bytes).is_some()
            || header.is_some_and(|header| {
                self.reader
                    .correct_bit(place, &mut bytes, |bytes| is_corrected_block(bytes, header))
            });
        let bytes = Bytes::from(bytes);
        let share = |(key, value)| (bytes.slice_ref(key), bytes.slice_ref(value));
        let block = Block::parse_unverified(&bytes);
        Ok((block.iter().flat_map(Block::records).map(share).collect(), is_intact))
    }
}

/// Returns the end of the block at `offset`, according to the block's own offsets.
fn find_block_end(file: &dyn DiskFile, offset: u64) -> io::Result<Option<u64>> {
    let length = file.len()?.saturating_sub(offset).min(crate::run::BLOCK_BYTES_MAX as u64);
    Ok(Block::measure(&read_or_skip(file, offset, length)?).map(|length| offset + length))
}
