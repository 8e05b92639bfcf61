//! A simulated disk that can fill up, fail, and tear its unsynced writes in a crash.

use crate::simulation::harness::page::{PAGE_BYTES, Page};
use crate::simulation::harness::trace;
use kvd::simulation::{Disk, DiskFile, DiskSpace, random_u64};
use parking_lot::Mutex;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;

pub(in crate::simulation) const INJECTED_ERROR: &str = "injected disk error";

const CAPACITY_BYTES: u64 = 100 << 30;

const SECTOR_BYTES: usize = 512;

/// A file's contents. Pages that were never written are absent and read as zeros.
#[derive(Clone, Default, Debug)]
struct Contents {
    len: u64,
    pages: BTreeMap<u64, Arc<Page>>,
}

#[derive(Clone, Default, Debug)]
struct File {
    current: Contents,
    synced: Contents,
    /// The numbers of the pages that have changed since the last sync.
    dirty: Vec<u64>,
    has_unsynced_writes: bool,
}

#[derive(Default, Debug)]
struct Faults {
    /// The free space, if other programs have filled the disk.
    free_bytes: Option<u64>,
    /// The number of syncs that succeed before all further ones fail.
    syncs_left: Option<u32>,
    are_values_unreadable: bool,
}

/// Directory operations are durable immediately. The storage crate's crash tests cover their loss.
#[derive(Default, Debug)]
pub(in crate::simulation) struct SimulatedDisk {
    files: Mutex<BTreeMap<String, Arc<Mutex<File>>>>,
    faults: Arc<Mutex<Faults>>,
}

impl File {
    /// Returns the synced contents, with a random selection of the sectors that were overwritten since.
    fn after_crash(&self) -> Self {
        let mut synced = self.synced.clone();
        for number in self.dirty.iter().filter(|it| (**it + 1) * PAGE_BYTES <= self.synced.len) {
            let Some(written) = self.current.pages.get(number) else { continue };
            for start in (0..PAGE_BYTES as usize).step_by(SECTOR_BYTES) {
                if !random_u64().is_multiple_of(4) {
                    let mut sector = [0; SECTOR_BYTES];
                    written.read(start, &mut sector);
                    let base = synced.pages.get(number).map(Arc::as_ref);
                    synced.pages.insert(*number, Arc::new(Page::patch(base, start, &sector)));
                }
            }
        }
        Self { current: synced.clone(), synced, ..Self::default() }
    }
}

impl SimulatedDisk {
    /// Returns the disk as it would be after a power failure, without any injected fault.
    pub(in crate::simulation) fn after_crash(&self) -> Self {
        let mut files = self.files.lock().clone();
        for file in files.values_mut() {
            let recovered = file.lock().after_crash();
            *file = Arc::new(Mutex::new(recovered));
        }
        Self { files: Mutex::new(files), faults: Arc::default() }
    }

    /// Sets whether other programs have filled the disk beyond the node's watermark.
    pub(in crate::simulation) fn set_full(&self, is_full: bool) {
        self.faults.lock().free_bytes = is_full.then_some(CAPACITY_BYTES / 100);
    }

    /// Fills the disk so far that the node needs its reserve, until `set_full` is called.
    pub(in crate::simulation) fn exhaust(&self) {
        self.faults.lock().free_bytes = Some(0);
    }

    /// Makes the reads of single values from the log fail. Reads of whole segments still succeed.
    pub(in crate::simulation) fn set_values_unreadable(&self, are_unreadable: bool) {
        self.faults.lock().are_values_unreadable = are_unreadable;
    }

    /// Returns whether a power failure could lose a write to the WAL.
    pub(in crate::simulation) fn has_unsynced_log_writes(&self) -> bool {
        let files = self.files.lock();
        files.iter().any(|(name, file)| name.starts_with("log-") && file.lock().has_unsynced_writes)
    }

    /// Flips one bit in the last byte of `needle`, in every page of the database files that contains
    /// it. Returns whether there was any. No daemon may be using the disk.
    pub(in crate::simulation) fn flip_bit_in_tables(&self, needle: &[u8]) -> bool {
        let mut is_found = false;
        for (_, file) in self.files.lock().iter().filter(|(name, _)| name.starts_with("shard-")) {
            let File { current, synced, .. } = &mut *file.lock();
            for page in current.pages.values_mut() {
                let mut bytes = [0; PAGE_BYTES as usize];
                page.read(0, &mut bytes);
                let Some(start) = memchr::memmem::find(&bytes, needle) else { continue };
                let last = start + needle.len() - 1;
                *page = Arc::new(Page::patch(Some(page), last, &[bytes[last] ^ 1]));
                is_found = true;
            }
            synced.clone_from(current);
        }
        is_found
    }

    pub(in crate::simulation) fn fail_after_syncs(&self, syncs: u32) {
        self.faults.lock().syncs_left = Some(syncs);
    }
}

impl Disk for SimulatedDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.files.lock().keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let mut files = self.files.lock();
        let file = Arc::clone(files.entry(name.into()).or_default());
        Ok(Box::new(SimulatedFile {
            file,
            is_log: name.starts_with("log-"),
            faults: Arc::clone(&self.faults),
        }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut files = self.files.lock();
        let file = files.remove(from).ok_or(io::ErrorKind::NotFound)?;
        files.insert(to.into(), file);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.files.lock().remove(name).map(drop).ok_or(io::ErrorKind::NotFound.into())
    }

    fn sync_directory(&self) -> io::Result<()> {
        Ok(())
    }

    fn len(&self, name: &str) -> io::Result<u64> {
        let files = self.files.lock();
        Ok(files.get(name).ok_or(io::ErrorKind::NotFound)?.lock().current.len)
    }

    fn disk_space(&self) -> DiskSpace {
        let free_bytes = self.faults.lock().free_bytes.unwrap_or(CAPACITY_BYTES / 100 * 90);
        DiskSpace { total_bytes: CAPACITY_BYTES, free_bytes, root_reserved_bytes: 0 }
    }

    fn location(&self) -> String {
        "a simulated disk".into()
    }
}

#[derive(Debug)]
struct SimulatedFile {
    file: Arc<Mutex<File>>,
    is_log: bool,
    faults: Arc<Mutex<Faults>>,
}

/// Splits `len` bytes at `offset` into pieces that each lie within one page. Yields the page number,
/// the offset in the page and the range in the caller's buffer.
fn split_into_pages(
    offset: u64,
    len: usize,
) -> impl Iterator<Item = (u64, usize, std::ops::Range<usize>)> {
    let end = offset + len as u64;
    (offset / PAGE_BYTES..end.div_ceil(PAGE_BYTES)).map(move |page| {
        let (from, to) = (offset.max(page * PAGE_BYTES), end.min((page + 1) * PAGE_BYTES));
        (page, (from % PAGE_BYTES) as usize, (from - offset) as usize..(to - offset) as usize)
    })
}

impl DiskFile for SimulatedFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.lock().current.len)
    }

    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        if self.is_log && offset > 0 && self.faults.lock().are_values_unreadable {
            return Err(rustix::io::Errno::IO.into());
        }
        let contents = &self.file.lock().current;
        if offset + out.len() as u64 > contents.len {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        for (page, start, range) in split_into_pages(offset, out.len()) {
            match contents.pages.get(&page) {
                Some(page) => page.read(start, &mut out[range]),
                None => out[range].fill(0),
            }
        }
        Ok(())
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        trace::record(format_args!("disk {offset}"), data);
        let File { current: contents, dirty, has_unsynced_writes, .. } = &mut *self.file.lock();
        *has_unsynced_writes = true;
        contents.len = contents.len.max(offset + data.len() as u64);
        for (page, start, range) in split_into_pages(offset, data.len()) {
            let base = contents.pages.get(&page).map(Arc::as_ref);
            contents.pages.insert(page, Arc::new(Page::patch(base, start, &data[range])));
            dirty.push(page);
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let File { current: contents, dirty, .. } = &mut *self.file.lock();
        contents.len = len;
        dirty.extend(contents.pages.split_off(&len.div_ceil(PAGE_BYTES)).into_keys());
        if let Some(last) = contents.pages.get_mut(&(len / PAGE_BYTES)) {
            let start = (len % PAGE_BYTES) as usize;
            *last = Arc::new(Page::patch(Some(last), start, &[0; PAGE_BYTES as usize][start..]));
            dirty.push(len / PAGE_BYTES);
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        if let Some(left) = &mut self.faults.lock().syncs_left {
            *left = left.checked_sub(1).ok_or(io::Error::other(INJECTED_ERROR))?;
        }
        let File { current, synced, dirty, has_unsynced_writes } = &mut *self.file.lock();
        *has_unsynced_writes = false;
        synced.len = current.len;
        for number in dirty.drain(..) {
            match current.pages.get(&number) {
                Some(page) => synced.pages.insert(number, Arc::clone(page)),
                None => synced.pages.remove(&number),
            };
        }
        Ok(())
    }

    fn zero_fill(&self, len: u64) -> io::Result<()> {
        self.allocate(len).and_then(|()| self.sync())
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.set_len(0).and_then(|()| self.set_len(len))
    }

    fn can_grow(&self, _: u64) -> io::Result<bool> {
        Ok(true)
    }
}
