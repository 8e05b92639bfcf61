//! Read access to the log segments that hold large records.
//!
//! A segment is kept while it contains live records. It is recycled only after no durable pointer
//! refers to it and all readers that may hold a pointer into it have finished.

use super::disk::{Disk, DiskFile, describe_read_error, is_bad_block_error};
use super::record::ValuePointer;
use super::wal::segment_file_name;
use bytes::Bytes;
use kvd_runtime::sync::{Mutex, RwLock};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;
use std::time::Duration;

/// The maximum number of open segment files. At the limit, opening another file closes the least
/// recently used one.
const OPEN_MAX: usize = 256;

/// The maximum number of concurrent disk reads per scan. The limit bounds the latency of point
/// reads, which may be queued behind the scan's reads.
const CONCURRENT_READS_MAX: usize = 64;

/// A segment's unused tail is truncated only if it exceeds `1 / TAIL_DIVISOR` of the segment's
/// length.
const TAIL_DIVISOR: u64 = 8;

/// The polling interval used while waiting for readers to finish before segments are removed.
const READER_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The number of unreadable records after which the disk is considered to have failed. The count
/// starts at 0 whenever the store is opened.
const UNREADABLE_MAX: usize = 100;

/// The set of existing log segments, with a cache of open files.
#[derive(Debug)]
pub struct Segments {
    disk: Arc<dyn Disk>,
    files: Mutex<SegmentFiles>,
    /// A reference count of the active readers, each of which holds a clone of this `Arc`. Segment
    /// removal swaps in a new `Arc` and waits until all clones of the old one are dropped. It must
    /// wait because readers that started before the swap may still hold pointers into the segments
    /// being removed.
    readers: RwLock<Arc<()>>,
    unreadable: Mutex<BTreeSet<ValuePointer>>,
}

/// The number of bytes written to each segment, live or dead, by segment number.
#[derive(Debug)]
pub struct WrittenBytes(pub BTreeMap<u64, u64>);

/// The size of the records and hints that the database still points to, by segment number. A
/// segment without live records has no entry.
#[derive(PartialEq, Eq, Debug)]
pub struct LiveBytes(pub BTreeMap<u64, u64>);

impl LiveBytes {
    /// Returns the live bytes of a segment, or `None` if it has no live records.
    pub fn get(&self, segment: u64) -> Option<u64> {
        self.0.get(&segment).copied()
    }
}

/// The file length and the used length of a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Extent {
    /// The length of the segment file.
    length: u64,
    /// The number of bytes written to the segment, or the file length if that number is unknown.
    written: u64,
}

#[derive(Debug, Default)]
struct SegmentFiles {
    extents: BTreeMap<u64, Extent>,
    open: BTreeMap<u64, OpenFile>,
    uses: u64,
}

#[derive(Debug)]
struct OpenFile {
    file: Arc<dyn DiskFile>,
    last_use: u64,
}

impl SegmentFiles {
    /// Returns the open file of a segment, if any, and marks it as most recently used.
    fn find(&mut self, number: u64) -> Option<Arc<dyn DiskFile>> {
        let open = self.open.get_mut(&number)?;
        self.uses += 1;
        open.last_use = self.uses;
        Some(Arc::clone(&open.file))
    }
}

/// A guard that prevents log segments from being removed while a reader may hold value pointers
/// into them.
pub struct ReadGuard(#[allow(dead_code, reason = "only the reference count is used")] Arc<()>);

impl Segments {
    /// Creates an empty set of segments.
    pub fn new(disk: Arc<dyn Disk>) -> Self {
        Self {
            disk,
            files: Mutex::default(),
            readers: RwLock::default(),
            unreadable: Mutex::default(),
        }
    }

    /// Registers a segment. Its file must already have its final name.
    pub fn add(&self, number: u64) -> io::Result<()> {
        let length = self.disk.len(&segment_file_name(number))?;
        self.files.lock().extents.insert(number, Extent { length, written: length });
        Ok(())
    }

    /// Records that a segment has been written up to the offset `written`, and registers it if it
    /// is new.
    pub fn set_written(&self, number: u64, written: u64) -> io::Result<()> {
        if let Some(extent) = self.files.lock().extents.get_mut(&number) {
            extent.written = written;
            return Ok(());
        }
        let length = self.disk.len(&segment_file_name(number))?;
        self.files.lock().extents.insert(number, Extent { length, written });
        Ok(())
    }

    /// Truncates the unused tail of a closed segment if the tail exceeds `1 / TAIL_DIVISOR` of the
    /// segment's length. The segment's records must already have been flushed to the database,
    /// because WAL replay would treat a truncated segment as corrupt.
    pub fn truncate_tail(&self, number: u64) -> io::Result<()> {
        let extent = self.files.lock().extents.get(&number).copied();
        let has_large_tail = |it: &Extent| (it.length - it.written) * TAIL_DIVISOR > it.length;
        let Some(Extent { written, .. }) = extent.filter(has_large_tail) else { return Ok(()) };
        self.disk.open(&segment_file_name(number))?.set_len(written)?;
        self.files.lock().extents.insert(number, Extent { length: written, written });
        Ok(())
    }

    /// Returns whether the file of a segment is empty. The segment does not have to be registered.
    pub fn is_empty(&self, number: u64) -> io::Result<bool> {
        Ok(self.disk.len(&segment_file_name(number))? == 0)
    }

    /// Returns whether a segment is registered.
    pub fn contains(&self, number: u64) -> bool {
        self.files.lock().extents.contains_key(&number)
    }

    /// Returns the total length of all segment files, in bytes.
    pub fn bytes(&self) -> u64 {
        self.files.lock().extents.values().map(|extent| extent.length).sum()
    }

    /// Returns a guard that blocks segment removal. Acquire the guard before looking up a pointer,
    /// and hold it until the record has been read.
    pub fn read_guard(&self) -> ReadGuard {
        ReadGuard(Arc::clone(&self.readers.read()))
    }

    /// Reads the record that `pointer` refers to. Returns `None` if the segment is missing or too
    /// short, or if the record is in a bad block.
    pub fn read(&self, pointer: ValuePointer) -> io::Result<Option<Bytes>> {
        let Some(file) = self.open_file(pointer.segment)? else { return Ok(None) };
        let mut bytes = vec![0; pointer.full_length as usize];
        match file.read_at(pointer.offset.into(), &mut bytes) {
            Ok(()) => Ok(Some(bytes.into())),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            Err(error) => self.record_read_error(pointer, &error).map(|()| None),
        }
    }

    /// Returns an error unless the record can be treated as corrupt, and repaired from other replicas.
    fn record_read_error(&self, pointer: ValuePointer, error: &io::Error) -> io::Result<()> {
        let file = segment_file_name(pointer.segment);
        let mut reason = describe_read_error(&file, pointer.offset.into(), error);
        if is_bad_block_error(error) {
            let mut unreadable = self.unreadable.lock();
            if unreadable.insert(pointer) {
                tracing::error!(store = self.disk.location(), "{reason}");
            }
            if unreadable.len() <= UNREADABLE_MAX {
                return Ok(());
            }
            reason +=
                &format!("; more than {UNREADABLE_MAX} values are unreadable; replace the disk");
        }
        Err(io::Error::new(error.kind(), reason))
    }

    /// Returns whether a read of the record has failed with an I/O error.
    pub fn is_unreadable(&self, pointer: ValuePointer) -> bool {
        self.unreadable.lock().contains(&pointer)
    }

    /// Reads the records that `pointers` refer to, prefetching them concurrently. Records with
    /// adjacent keys are scattered across the value log, so without prefetching the disk reads
    /// would be serialized.
    pub fn read_all(&self, pointers: &[ValuePointer]) -> io::Result<Vec<Option<Bytes>>> {
        let mut found = Vec::with_capacity(pointers.len());
        for pointers in pointers.chunks(CONCURRENT_READS_MAX) {
            let cached = pointers.iter().map(|pointer| self.read_or_prefetch(*pointer));
            for (pointer, cached) in pointers.iter().zip(cached.collect::<io::Result<Vec<_>>>()?) {
                found.push(if cached.is_some() { cached } else { self.read(*pointer)? });
            }
        }
        Ok(found)
    }

    fn read_or_prefetch(&self, pointer: ValuePointer) -> io::Result<Option<Bytes>> {
        let Some(file) = self.open_file(pointer.segment)? else { return Ok(None) };
        let mut bytes = vec![0; pointer.full_length as usize];
        Ok(file.read_or_prefetch(pointer.offset.into(), &mut bytes).then(|| bytes.into()))
    }

    /// Returns the open file of a segment, or `None` if the segment does not exist. The caller must
    /// hold a [`ReadGuard`], which keeps the segment from being removed.
    fn open_file(&self, number: u64) -> io::Result<Option<Arc<dyn DiskFile>>> {
        {
            let mut files = self.files.lock();
            if let Some(file) = files.find(number) {
                return Ok(Some(file));
            }
            if !files.extents.contains_key(&number) {
                return Ok(None);
            }
        }
        // Open the file outside the lock, which every read and every commit needs.
        let file: Arc<dyn DiskFile> = self.disk.open(&segment_file_name(number))?.into();
        let mut files = self.files.lock();
        if files.open.len() >= OPEN_MAX {
            let oldest = files.open.iter().min_by_key(|(_, open)| open.last_use);
            let oldest = oldest.map(|(number, _)| *number);
            oldest.and_then(|number| files.open.remove(&number));
        }
        let last_use = files.uses;
        files.open.insert(number, OpenFile { file: Arc::clone(&file), last_use });
        Ok(Some(file))
    }

    /// Returns the number of bytes written to each segment whose number is at most `through`.
    pub fn written_bytes(&self, through: u64) -> WrittenBytes {
        let files = self.files.lock();
        let extents = files.extents.range(..=through);
        WrittenBytes(extents.map(|(number, extent)| (*number, extent.written)).collect())
    }

    /// Unregisters the given segments after waiting for all readers that may still be using them.
    /// The caller must ensure that no persisted value pointer refers to these segments. Their files
    /// can be recycled once this returns.
    pub fn remove(&self, numbers: &[u64]) {
        if numbers.is_empty() {
            return;
        }
        let mut before = std::mem::take(&mut *self.readers.write());
        while let Err(held) = Arc::try_unwrap(before) {
            before = held;
            std::thread::sleep(READER_POLL_INTERVAL);
        }
        let mut files = self.files.lock();
        for number in numbers {
            files.extents.remove(number);
            files.open.remove(number);
        }
    }
}
