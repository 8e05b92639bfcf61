//! The files that store sorted runs, and the manifest that lists them.
//!
//! Inserting a few entries into a large table writes almost one page per entry. A checkpoint
//! therefore writes them contiguously, as a sorted run, which is merged into the table later
//! (O'Neil et al., "The Log-Structured Merge-Tree", 1996). An entry in a run supersedes the entries
//! for the same key in older runs and in the table.
//!
//! A run's file is synced before a transaction adds it to the manifest, and deleted after a
//! transaction has removed it. A crash can therefore leave only unlisted files, which startup
//! deletes.
//!
//! ```text
//! manifest: crc32 u32 · peak count u64 ·
//!           per column: key count u64 · run count u32 · per run, newest first: ID u64, header offset u64
//! ```

use super::backend::{describe_corruption, read_or_report};
use super::entries::{Entries, Entry, KeyRange};
use super::tables::{Column, PerColumn};
use super::{DatabaseError, ShardError};
use crate::damage::{DamageReporter, FilePlace};
use crate::disk::{Disk, DiskFile};
use crate::reserve::Reserve;
use crate::run::{Block, RunBuilder, RunHeader, hash_key};
use bytes::{Buf, BufMut, Bytes};
use kvd_core::quorum::scan::Order;
use kvd_runtime::clock;
use std::io;
use std::ops::{Bound, Range, RangeBounds};
use std::sync::Arc;

const FILE_PREFIX: &str = "run-";

/// The number of bytes written between syncs. It is small because a log sync may wait for these
/// bytes.
const SYNC_BYTES: usize = 2 * 1024 * 1024;

/// The maximum number of blocks that a scan reads from one run at a time.
const READ_BLOCKS_MAX: u64 = 64;

/// An immutable sorted run and its open file.
#[derive(Debug)]
pub(super) struct Run {
    pub(super) id: u64,
    pub(super) header: RunHeader,
    name: String,
    file: Box<dyn DiskFile>,
    damage: DamageReporter,
}

pub(super) fn run_file_name(id: u64) -> String {
    format!("{FILE_PREFIX}{id:016x}")
}

pub(super) fn is_run_file(name: &str) -> bool {
    name.starts_with(FILE_PREFIX)
}

/// Returns whether a block has been corrected. A CRC-32 can match by chance after one of thousands of
/// bits has been inverted, so the keys must also be in the run's Bloom filter.
pub(super) fn is_corrected_block(bytes: &[u8], header: &RunHeader) -> bool {
    Block::parse(bytes)
        .is_some_and(|block| block.records().all(|(key, _)| header.may_contain(hash_key(key))))
}

fn read_header(place: FilePlace<'_>, damage: &DamageReporter) -> io::Result<RunHeader> {
    let mut bytes = vec![0; place.file.len()?.saturating_sub(place.offset) as usize];
    read_or_report(place, &mut bytes, damage)?;
    let header = RunHeader::decode(&bytes).filter(|header| header.data_bytes() == place.offset);
    header.ok_or_else(|| damage.report(describe_corruption(place)))
}

impl Run {
    fn open(disk: &dyn Disk, listed: ListedRun, damage: &DamageReporter) -> io::Result<Self> {
        let name = run_file_name(listed.id);
        let file = disk.open(&name)?;
        let place = FilePlace { file: &*file, name: &name, offset: listed.header_offset };
        let header = read_header(place, damage)?;
        Ok(Self { id: listed.id, header, name, file, damage: damage.clone() })
    }

    fn place(&self, offset: u64) -> FilePlace<'_> {
        FilePlace { file: &*self.file, name: &self.name, offset }
    }

    /// Verifies the header in the file, which is otherwise read only at startup.
    pub(super) fn verify_header(&self) -> Result<(), DatabaseError> {
        Ok(read_header(self.place(self.header.data_bytes()), &self.damage).map(drop)?)
    }

    fn read_blocks(&self, blocks: Range<usize>) -> io::Result<Vec<u8>> {
        let at = self.header.locate(blocks);
        let mut bytes = vec![0; (at.end - at.start) as usize];
        read_or_report(self.place(at.start), &mut bytes, &self.damage)?;
        Ok(bytes)
    }

    /// Verifies the block with the given index, and passes it and its bytes to `read`.
    fn open_block<T>(
        &self,
        index: usize,
        bytes: Bytes,
        read: impl FnOnce(&Bytes, Block<'_>) -> T,
    ) -> io::Result<T> {
        if let Some(block) = Block::parse(&bytes) {
            return Ok(read(&bytes, block));
        }
        let place = self.place(self.header.locate(index..index + 1).start);
        let mut corrected = bytes.to_vec();
        let is_corrected = self
            .damage
            .correct_bit(place, &mut corrected, |bytes| is_corrected_block(bytes, &self.header));
        let bytes = Bytes::from(corrected);
        let block = Block::parse(&bytes).filter(|_| is_corrected);
        block
            .map(|block| read(&bytes, block))
            .ok_or_else(|| self.damage.report(describe_corruption(place)))
    }

    /// Looks up a key. An empty value marks a removal.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, DatabaseError> {
        let Some(index) = self.header.find_block(key) else { return Ok(None) };
        let bytes = self.read_blocks(index..index + 1)?.into();
        Ok(self.open_block(index, bytes, |_, block| block.get(key).map(Bytes::copy_from_slice))?)
    }

    fn read_entries(&self, blocks: Range<usize>) -> Result<Vec<Entry>, DatabaseError> {
        let (mut rest, mut entries) = (Bytes::from(self.read_blocks(blocks.clone())?), Vec::new());
        for index in blocks {
            let at = self.header.locate(index..index + 1);
            self.open_block(index, rest.split_to((at.end - at.start) as usize), |bytes, block| {
                let share = |(key, value)| (bytes.slice_ref(key), bytes.slice_ref(value));
                entries.extend(block.records().map(share));
            })?;
        }
        Ok(entries)
    }

    /// Iterates over the entries in a key range. `share` is the fraction of the run that the caller
    /// expects to consume, which determines the size of each read.
    pub(super) fn entries<'a>(
        &'a self,
        range: KeyRange<'a>,
        order: Order,
        share: f64,
    ) -> Entries<'a> {
        let find = |bound: Bound<&[u8]>| match bound {
            Bound::Included(key) | Bound::Excluded(key) => Some(self.header.find_block(key)),
            Bound::Unbounded => None,
        };
        let blocks = self.header.block_count();
        let first = find(range.0).flatten().unwrap_or(0);
        let end = find(range.1).map_or(blocks, |last| last.map_or(0, |last| last + 1));
        let step = ((blocks as f64 * share) as u64 + 1).min(READ_BLOCKS_MAX) as usize;
        let mut starts = (first..end).step_by(step);
        let starts = std::iter::from_fn(move || match order {
            Order::Ascending => starts.next(),
            Order::Descending => starts.next_back(),
        });
        Box::new(starts.flat_map(move |start| {
            let (mut entries, error) = match self.read_entries(start..end.min(start + step)) {
                Ok(entries) => (entries, None),
                Err(error) => (Vec::new(), Some(Err(error))),
            };
            entries.retain(|(key, _)| RangeBounds::<[u8]>::contains(&range, &key[..]));
            if order == Order::Descending {
                entries.reverse();
            }
            entries.into_iter().map(Ok).chain(error)
        }))
    }
}

/// A sorted run that is being written.
pub(super) struct RunWriter {
    pub(super) id: u64,
    file: Box<dyn DiskFile>,
    reserve: Arc<Reserve>,
    builder: RunBuilder,
    buffer: Vec<u8>,
    written: u64,
}

impl RunWriter {
    pub(super) fn create(
        disk: &dyn Disk,
        reserve: &Arc<Reserve>,
        tier: u8,
        entries_max: u64,
    ) -> io::Result<Self> {
        // With sequential IDs, a shard that was restored from a copy could adopt an unrelated run.
        let id = clock::random_u64();
        let file = reserve.retry_if_full(|| disk.open(&run_file_name(id)))?;
        let builder = RunBuilder::new(tier, entries_max);
        Ok(Self { id, file, reserve: Arc::clone(reserve), builder, buffer: Vec::new(), written: 0 })
    }

    /// Appends entries, which must follow all earlier ones in key order.
    pub(super) fn append(&mut self, entries: &[Entry]) -> io::Result<()> {
        for (key, value) in entries {
            self.builder.push(key, value, &mut self.buffer);
            if self.buffer.len() >= SYNC_BYTES {
                self.reserve.retry_if_full(|| self.file.write_at(self.written, &self.buffer))?;
                self.file.sync()?;
                self.written += self.buffer.len() as u64;
                self.buffer.clear();
            }
        }
        Ok(())
    }

    /// Completes and syncs the file. The caller must sync the directory before it adds the run to
    /// the manifest.
    pub(super) fn finish(self, damage: &DamageReporter) -> io::Result<Arc<Run>> {
        let Self { id, file, reserve, builder, mut buffer, written } = self;
        let header = builder.finish(&mut buffer);
        reserve.retry_if_full(|| file.write_at(written, &buffer))?;
        file.sync()?;
        Ok(Arc::new(Run { id, header, name: run_file_name(id), file, damage: damage.clone() }))
    }
}

/// The sorted runs of one shard.
#[derive(Clone, Default)]
pub(super) struct Manifest {
    /// Whether the shard has the format of protocol level 11. An older shard has no manifest and no
    /// runs, so that an older release can still open it.
    pub(super) is_enabled: bool,
    /// The runs of each column, newest first.
    pub(super) runs: PerColumn<Vec<Arc<Run>>>,
    /// The number of keys in each column, in the table and the runs together.
    pub(super) counts: PerColumn<u64>,
    /// The highest number of records and hints since the shard's file was created.
    pub(super) peak_count: u64,
}

impl Manifest {
    pub(super) fn all_runs(&self) -> impl Iterator<Item = &Arc<Run>> {
        self.runs.0.iter().flatten()
    }

    /// Returns the number of records and hints.
    pub(super) fn live_count(&self) -> u64 {
        self.counts[Column::Records] + self.counts[Column::Hints]
    }

    pub(super) fn encode(&self) -> Vec<u8> {
        let mut out = self.peak_count.to_be_bytes().to_vec();
        for column in Column::ALL {
            out.put_u64(self.counts[column]);
            out.put_u32(self.runs[column].len() as u32);
            for run in &self.runs[column] {
                out.put_u64(run.id);
                out.put_u64(run.header.data_bytes());
            }
        }
        [&crc32fast::hash(&out).to_be_bytes()[..], &out].concat()
    }

    /// Opens the runs of a stored manifest.
    pub(super) fn open(
        disk: &dyn Disk,
        listing: Listing,
        damage: &DamageReporter,
    ) -> io::Result<Self> {
        let Listing { runs, counts, peak_count } = listing;
        let mut manifest = Self { is_enabled: true, counts, peak_count, ..Self::default() };
        for column in Column::ALL {
            for run in &runs[column] {
                manifest.runs[column].push(Arc::new(Run::open(disk, *run, damage)?));
            }
        }
        Ok(manifest)
    }
}

/// A manifest as it is stored.
#[derive(Default)]
pub(super) struct Listing {
    pub(super) runs: PerColumn<Vec<ListedRun>>,
    counts: PerColumn<u64>,
    peak_count: u64,
}

/// A run's entry in a stored manifest.
#[derive(Clone, Copy)]
pub(super) struct ListedRun {
    pub(super) id: u64,
    pub(super) header_offset: u64,
}

impl Listing {
    /// Decodes the output of [`Manifest::encode`]. Returns `None` if it is corrupt.
    pub(super) fn decode(mut bytes: &[u8]) -> Option<Self> {
        if bytes.try_get_u32().ok()? != crc32fast::hash(bytes) {
            return None;
        }
        let mut read = |length| bytes.try_get_uint(length).ok();
        let mut listing = Self { peak_count: read(8)?, ..Self::default() };
        for column in Column::ALL {
            listing.counts[column] = read(8)?;
            for _ in 0..read(4)? {
                listing.runs[column].push(ListedRun { id: read(8)?, header_offset: read(8)? });
            }
        }
        Some(listing)
    }

    /// Fails if the file of any run is missing or empty.
    pub(super) fn require_files(&self, disk: &dyn Disk) -> Result<(), ShardError> {
        self.runs
            .0
            .iter()
            .flatten()
            .try_for_each(|run| super::require_file(disk, &run_file_name(run.id)))
    }
}
