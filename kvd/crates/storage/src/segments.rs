//! Segments of the log as readers have them. A segment stays as long as records lie in it, and is given
//! up only when nothing durable points to it and nobody who may have its place still reads.

use super::disk::{Disk, DiskFile};
use super::locks::{lock, read, write};
use super::record::Place;
use super::wal::segment_name;
use bytes::Bytes;
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, RwLock};
use std::time::Duration;

/// Files that are kept open, at most. One more closes the one that was not used for longest.
const OPEN_MAX: usize = 256;

/// Reads of one scan that wait for the disk together, at most: a get may have to queue behind them.
const READS_AT_ONCE: usize = 64;

/// What was not written of a segment is given back if it is more than one part in so many.
const TAIL_PART: u64 = 8;

/// How often it is looked whether somebody still reads what was given up.
const RETIRE_LOOK: Duration = Duration::from_millis(1);

/// The segments there are.
#[derive(Debug)]
pub struct Segments {
    disk: Arc<dyn Disk>,
    files: Mutex<Files>,
    /// Replaced whenever segments are given up: who holds an older one may have places in them.
    readers: RwLock<Arc<()>>,
}

/// How long a segment is.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
struct Extent {
    /// As a file.
    length: u64,
    /// As far as something was written, if that is known, and else the same.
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
    /// One that is open, as being used now.
    fn find(&mut self, number: u64) -> Option<Arc<dyn DiskFile>> {
        let open = self.open.get_mut(&number)?;
        self.uses += 1;
        open.last_use = self.uses;
        Some(Arc::clone(&open.file))
    }
}

/// As long as it is held, no segment is given up of which a place was learned meanwhile.
pub struct Reading(#[allow(dead_code, reason = "it is counted")] Arc<()>);

impl Segments {
    /// None yet.
    pub fn new(disk: Arc<dyn Disk>) -> Self {
        Self { disk, files: Mutex::default(), readers: RwLock::default() }
    }

    /// One more is there. Its file has its name by now.
    pub fn add(&self, number: u64) -> io::Result<()> {
        let length = self.disk.len(&segment_name(number))?;
        lock(&self.files).there.insert(number, Extent { length, written: length });
        Ok(())
    }

    /// One is written up to here.
    pub fn wrote(&self, number: u64, written: u64) -> io::Result<()> {
        if let Some(extent) = lock(&self.files).there.get_mut(&number) {
            extent.written = written;
            return Ok(());
        }
        let length = self.disk.len(&segment_name(number))?;
        lock(&self.files).there.insert(number, Extent { length, written });
        Ok(())
    }

    /// Gives back what was never written of a segment that ended, if it is much. It must be in the database: a
    /// shorter one would be taken for damaged when it is read back.
    pub fn cut(&self, number: u64) -> io::Result<()> {
        let extent = lock(&self.files).there.get(&number).copied();
        let is_much = |it: &Extent| (it.length - it.written) * TAIL_PART > it.length;
        let Some(Extent { written, .. }) = extent.filter(is_much) else { return Ok(()) };
        self.disk.open(&segment_name(number))?.set_len(written)?;
        lock(&self.files).there.insert(number, Extent { length: written, written });
        Ok(())
    }

    /// Whether the file of one that was not added yet has nothing in it.
    pub fn is_empty(&self, number: u64) -> io::Result<bool> {
        Ok(self.disk.len(&segment_name(number))? == 0)
    }

    /// Whether it is there.
    pub fn has(&self, number: u64) -> bool {
        lock(&self.files).there.contains_key(&number)
    }

    /// What all take of the disk, bytes.
    pub fn bytes(&self) -> u64 {
        lock(&self.files).there.values().map(|extent| extent.length).sum()
    }

    /// To be held from before a place is looked up until what lies there was read.
    pub fn reading(&self) -> Reading {
        Reading(Arc::clone(&read(&self.readers)))
    }

    /// The bytes in a place; `None`: there is no such place any more.
    pub fn read(&self, place: Place) -> io::Result<Option<Bytes>> {
        let Some(file) = self.file(place.segment)? else { return Ok(None) };
        let mut bytes = vec![0; place.length as usize];
        match file.read_at(place.offset.into(), &mut bytes) {
            Ok(()) => Ok(Some(bytes.into())),
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// The same of many places. The disk is asked for several at once: records that are neighbours by their keys are far
    /// apart in the log, and one by one each would take a round trip.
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

    /// Whoever calls holds a [`Reading`]: what is there stays.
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
        // Not under the lock, which every read and every group written takes.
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

    /// How many bytes were written to each of those up to a number.
    pub fn written(&self, through: u64) -> BTreeMap<u64, u64> {
        let files = lock(&self.files);
        files.there.range(..=through).map(|(number, extent)| (*number, extent.written)).collect()
    }

    /// Nothing durable points to these any more: waits for who may still read in them. Then they are the
    /// caller's.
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
