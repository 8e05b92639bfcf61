//! Read access to the log segments that hold large records.
//!
//! A segment is kept while it contains live records. It is recycled only after no durable pointer
//! refers to it and all readers that may hold a pointer into it have finished.

use super::disk::{Disk, DiskFile};
use super::locks::{lock, read, write};
use super::record::Place;
use super::wal::segment_name;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;

/// The maximum number of open segment files. Opening another one closes the least recently used.
const OPEN_MAX: usize = 256;

/// The maximum number of concurrent disk reads per scan. It is limited because a get may have to
/// queue behind them.
const READS_AT_ONCE: usize = 64;

/// A segment's unused tail is truncated if it exceeds the segment's length divided by this value.
const TAIL_PART: u64 = 8;

/// The interval between checks for remaining readers of segments that are being removed.
const RETIRE_LOOK: Duration = Duration::from_millis(1);

/// The set of existing log segments, with a cache of open files.
#[derive(Debug)]
pub struct Segments {
    disk: Arc<dyn Disk>,
    files: Mutex<Files>,
    /// The reference count of the current readers. It is replaced whenever segments are removed,
    /// because holders of the old value may have pointers into them.
    readers: RwLock<Arc<()>>,
}

/// The file length and the used length of a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Extent {
    /// The length of the segment file.
    length: u64,
    /// The number of bytes written, or the file length if that number is unknown.
    written: u64,
}

#[derive(Debug, Default)]
struct Files {
    there: BTreeMap<u64, Extent>,
    open: BTreeMap<u64, OpenFile>,
    uses: u64,
}

#[derive(Debug)]
struct OpenFile {
    file: Arc<dyn DiskFile>,
    last_use: u64,
}

impl Files {
    /// Returns the open file of a segment, if any, and marks it as most recently used.
    fn find(&mut self, number: u64) -> Option<Arc<dyn DiskFile>> {
        let open = self.open.get_mut(&number)?;
        self.uses += 1;
        open.last_use = self.uses;
        Some(Arc::clone(&open.file))
    }
}

/// A guard that prevents the removal of any segment for which its holder obtains a pointer.
pub struct Reading(#[allow(dead_code, reason = "only the reference count is used")] Arc<()>);

impl Segments {
    /// Creates an empty set of segments.
    pub fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk, files: Mutex::default(), readers: RwLock::default() }
    }

    /// Registers a segment. Its file must already have its final name.
    pub fn add(&self, number: u64) -> io::Result<()> {
        let length = self.disk.len(&segment_name(number))?;
        lock(&self.files).there.insert(number, Extent { length, written: length });
        Ok(())
    }

    /// Records that a segment has been written up to the offset `written`, and registers it if it
    /// is new.
    pub fn wrote(&self, number: u64, written: u64) -> io::Result<()> {
        if let Some(extent) = lock(&self.files).there.get_mut(&number) {
            extent.written = written;
            return Ok(());
        }
        let length = self.disk.len(&segment_name(number))?;
        lock(&self.files).there.insert(number, Extent { length, written });
        Ok(())
    }

    /// Truncates the unused tail of a closed segment if the tail is large. The segment must have
    /// been flushed, because replay would treat a short segment as corrupt.
    pub fn cut(&self, number: u64) -> io::Result<()> {
        let extent = lock(&self.files).there.get(&number).copied();
        let is_much = |it: &Extent| (it.length - it.written) * TAIL_PART > it.length;
        let Some(Extent { written, .. }) = extent.filter(is_much) else { return Ok(()) };
        self.disk.open(&segment_name(number))?.set_len(written)?;
        lock(&self.files).there.insert(number, Extent { length: written, written });
        Ok(())
    }

    /// Returns whether the file of a segment is empty. The segment does not have to be registered.
    pub fn is_empty(&self, number: u64) -> io::Result<bool> {
        Ok(self.disk.len(&segment_name(number))? == 0)
    }

    /// Returns whether a segment is registered.
    pub fn has(&self, number: u64) -> bool {
        lock(&self.files).there.contains_key(&number)
    }

    /// Returns the total length of all segment files, in bytes.
    pub fn bytes(&self) -> u64 {
        lock(&self.files).there.values().map(|extent| extent.length).sum()
    }

    /// Returns a guard that must be held from before a pointer is looked up until its record has
    /// been read.
    pub fn reading(&self) -> Reading {
        Reading(Arc::clone(&read(&self.readers)))
    }

    /// Reads the bytes at a location. Returns `None` if the segment is missing or too short.
    pub fn read(&self, place: Place) -> io::Result<Option<Bytes>> {
        let Some(file) = self.file(place.segment)? else { return Ok(None) };
        let mut bytes = vec![0; place.length as usize];
        match file.read_at(place.offset.into(), &mut bytes) {
            Ok(()) => Ok(Some(bytes.into())),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Reads the bytes at several locations, prefetching them concurrently. Records with adjacent
    /// keys are far apart in the log, so sequential reads would each cost a disk round trip.
    pub fn read_all(&self, places: &[Place]) -> io::Result<Vec<Option<Bytes>>> {
        let mut found = Vec::with_capacity(places.len());
        for places in places.chunks(READS_AT_ONCE) {
            let cached = places.iter().map(|place| self.read_or_prefetch(*place));
            for (place, cached) in places.iter().zip(cached.collect::<io::Result<Vec<_>>>()?) {
                found.push(if cached.is_some() { cached } else { self.read(*place)? });
            }
        }
        Ok(found)
    }

    fn read_or_prefetch(&self, place: Place) -> io::Result<Option<Bytes>> {
        let Some(file) = self.file(place.segment)? else { return Ok(None) };
        let mut bytes = vec![0; place.length as usize];
        Ok(file.read_or_prefetch(place.offset.into(), &mut bytes).then(|| bytes.into()))
    }

    /// Returns the open file of a segment, or `None` if the segment does not exist. The caller must
    /// hold a [`ReadGuard`], which keeps the segment from being removed.
    fn file(&self, number: u64) -> io::Result<Option<Arc<dyn DiskFile>>> {
        {
            let mut files = lock(&self.files);
            if let Some(file) = files.find(number) {
                return Ok(Some(file));
            }
            if !files.there.contains_key(&number) {
                return Ok(None);
            }
        }
        // Open the file outside the lock, which every read and every commit needs.
        let file: Arc<dyn DiskFile> = self.disk.open(&segment_name(number))?.into();
        let mut files = lock(&self.files);
        if files.open.len() >= OPEN_MAX {
            let oldest = files.open.iter().min_by_key(|(_, open)| open.last_use);
            let oldest = oldest.map(|(number, _)| *number);
            oldest.and_then(|number| files.open.remove(&number));
        }
        let last_use = files.uses;
        files.open.insert(number, OpenFile { file: Arc::clone(&file), last_use });
        Ok(Some(file))
    }

    /// Returns the number of bytes written to each segment up to and including number `through`.
    pub fn written(&self, through: u64) -> BTreeMap<u64, u64> {
        let files = lock(&self.files);
        files.there.range(..=through).map(|(number, extent)| (*number, extent.written)).collect()
    }

    /// Unregisters segments to which no durable pointer refers, after waiting for all readers that
    /// may still use them. The caller may then recycle their files.
    pub fn give_up(&self, numbers: &[u64]) {
        if numbers.is_empty() {
            return;
        }
        let mut before = std::mem::take(&mut *write(&self.readers));
        while let Err(held) = Arc::try_unwrap(before) {
            before = held;
            std::thread::sleep(RETIRE_LOOK);
        }
        let mut files = lock(&self.files);
        for number in numbers {
            files.there.remove(number);
            files.open.remove(number);
        }
    }
}
