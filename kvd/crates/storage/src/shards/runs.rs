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

use super::DatabaseError;
use super::entries::{Entries, Entry, KeyRange};
use super::tables::{Column, PerColumn};
use crate::disk::{Disk, DiskFile, describe_read_error};
use crate::reserve::Reserve;
use crate::run::{Block, RunBuilder, RunHeader};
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
    file: Box<dyn DiskFile>,
}

pub(super) fn run_file_name(id: u64) -> String {
    format!("{FILE_PREFIX}{id:016x}")
}

pub(super) fn is_run_file(name: &str) -> bool {
    name.starts_with(FILE_PREFIX)
}

fn corrupt_run_error(id: u64) -> DatabaseError {
    DatabaseError::Corrupted(format!("{} is missing, truncated or corrupt", run_file_name(id)))
}

impl Run {
    fn open(disk: &dyn Disk, id: u64, header_offset: u64) -> Result<Self, DatabaseError> {
        let name = run_file_name(id);
        let length = match disk.len(&name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            length => length?.checked_sub(header_offset),
        };
        let mut header = vec![0; length.ok_or_else(|| corrupt_run_error(id))? as usize];
        let file = disk.open(&name)?;
        file.read_at(header_offset, &mut header)?;
        let header = RunHeader::decode(&header).filter(|it| it.data_bytes() == header_offset);
        Ok(Self { id, header: header.ok_or_else(|| corrupt_run_error(id))?, file })
    }

    fn read_blocks(&self, blocks: Range<usize>) -> io::Result<Vec<u8>> {
        let at = self.header.locate(blocks);
        let mut bytes = vec![0; (at.end - at.start) as usize];
        self.file.read_at(at.start, &mut bytes).map_err(|error| {
            let reason = describe_read_error(&run_file_name(self.id), at.start, &error);
            io::Error::new(error.kind(), reason)
        })?;
        Ok(bytes)
    }

    /// Looks up a key. An empty value marks a removal.
    pub(super) fn get(&self, key: &[u8]) -> Result<Option<Bytes>, DatabaseError> {
        let Some(block) = self.header.find_block(key) else { return Ok(None) };
        let bytes = self.read_blocks(block..block + 1)?;
        let block = Block::parse(&bytes).ok_or_else(|| corrupt_run_error(self.id))?;
        Ok(block.get(key).map(Bytes::copy_from_slice))
    }

    fn read_entries(&self, blocks: Range<usize>) -> Result<Vec<Entry>, DatabaseError> {
        let (mut rest, mut entries) = (Bytes::from(self.read_blocks(blocks.clone())?), Vec::new());
        for at in blocks.map(|block| self.header.locate(block..block + 1)) {
            let bytes = rest.split_to((at.end - at.start) as usize);
            let block = Block::parse(&bytes).ok_or_else(|| corrupt_run_error(self.id))?;
            let share = |(key, value)| (bytes.slice_ref(key), bytes.slice_ref(value));
            entries.extend(block.records().map(share));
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
    pub(super) fn finish(self) -> io::Result<Arc<Run>> {
        let Self { id, file, reserve, builder, mut buffer, written } = self;
        let header = builder.finish(&mut buffer);
        reserve.retry_if_full(|| file.write_at(written, &buffer))?;
        file.sync()?;
        Ok(Arc::new(Run { id, header, file }))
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

    /// Decodes a manifest and opens its runs.
    pub(super) fn load(disk: &dyn Disk, mut bytes: &[u8]) -> Result<Self, DatabaseError> {
        let corrupt = || DatabaseError::Corrupted("the list of sorted runs is corrupt".into());
        if bytes.try_get_u32().ok() != Some(crc32fast::hash(bytes)) {
            return Err(corrupt());
        }
        let mut read = |length| bytes.try_get_uint(length).map_err(|_| corrupt());
        let mut manifest = Self { is_enabled: true, peak_count: read(8)?, ..Self::default() };
        for column in Column::ALL {
            manifest.counts[column] = read(8)?;
            for _ in 0..read(4)? {
                manifest.runs[column].push(Arc::new(Run::open(disk, read(8)?, read(8)?)?));
            }
        }
        Ok(manifest)
    }
}
