//! A simulated disk that loses all unsynced writes in a crash.

use super::page::{PAGE_BYTES, Page};
use kvd::simulation::{Disk, DiskFile};
use std::collections::BTreeMap;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};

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
}

/// Directory operations are durable immediately. The storage crate's crash tests cover their loss.
#[derive(Default, Debug)]
pub(super) struct SimulatedDisk(Mutex<BTreeMap<String, Arc<Mutex<File>>>>);

impl SimulatedDisk {
    /// Returns the disk as it would be after a power failure.
    pub(super) fn after_crash(&self) -> Self {
        let files = self.0.lock().unwrap();
        // Lock all files first, so that the copy reflects a single instant.
        let locked: Vec<_> =
            files.iter().map(|(name, file)| (name, file.lock().unwrap())).collect();
        let copy = |(name, file): &(&String, MutexGuard<'_, File>)| {
            let file = File { current: file.synced.clone(), synced: file.synced.clone() };
            ((*name).clone(), Arc::new(Mutex::new(file)))
        };
        Self(Mutex::new(locked.iter().map(copy).collect()))
    }

    fn find(&self, name: &str) -> io::Result<SimulatedFile> {
        let file = self.0.lock().unwrap().get(name).cloned();
        file.map(SimulatedFile).ok_or(io::ErrorKind::NotFound.into())
    }
}

impl Disk for SimulatedDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.0.lock().unwrap().keys().cloned().collect())
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let mut files = self.0.lock().unwrap();
        Ok(Box::new(SimulatedFile(Arc::clone(files.entry(name.into()).or_default()))))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut files = self.0.lock().unwrap();
        let file = files.remove(from).ok_or(io::ErrorKind::NotFound)?;
        files.insert(to.into(), file);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        self.0.lock().unwrap().remove(name).map(drop).ok_or(io::ErrorKind::NotFound.into())
    }

    fn sync_directory(&self) -> io::Result<()> {
        Ok(())
    }

    fn len(&self, name: &str) -> io::Result<u64> {
        self.find(name)?.len()
    }

    fn location(&self) -> String {
        "a simulated disk".into()
    }
}

#[derive(Debug)]
struct SimulatedFile(Arc<Mutex<File>>);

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
        Ok(self.0.lock().unwrap().current.len)
    }

    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        let contents = &self.0.lock().unwrap().current;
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
        let contents = &mut self.0.lock().unwrap().current;
        contents.len = contents.len.max(offset + data.len() as u64);
        for (page, start, range) in split_into_pages(offset, data.len()) {
            let base = contents.pages.get(&page).map(Arc::as_ref);
            contents.pages.insert(page, Arc::new(Page::patch(base, start, &data[range])));
        }
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        let contents = &mut self.0.lock().unwrap().current;
        contents.len = len;
        contents.pages.split_off(&len.div_ceil(PAGE_BYTES));
        if let Some(last) = contents.pages.get_mut(&(len / PAGE_BYTES)) {
            let start = (len % PAGE_BYTES) as usize;
            *last = Arc::new(Page::patch(Some(last), start, &[0; PAGE_BYTES as usize][start..]));
        }
        Ok(())
    }

    fn sync(&self) -> io::Result<()> {
        let mut file = self.0.lock().unwrap();
        file.synced = file.current.clone();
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
