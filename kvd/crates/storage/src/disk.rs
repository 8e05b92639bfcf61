//! The files of one data directory, as the log and the database see them: a real directory, or in
//! tests a simulated one that loses power, tears writes and lies about syncs.

use kvd_runtime::permissions::{create_private_dir, private_file, restrict};
use kvd_runtime::platform;
use std::fmt;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use tokio::runtime::{Handle, RuntimeFlavor};

/// A page of zeros.
const PAGE: [u8; 4096] = [0; 4096];

/// Bytes of a new file that are synced at once: what others sync meanwhile waits for it.
const FILLED_AT_ONCE: u64 = 2 * 1024 * 1024;

/// A flat set of named files.
pub trait Disk: Send + Sync + fmt::Debug + 'static {
    /// Every file's name, in no order.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Opens a file; makes an empty one if it is not there.
    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>>;
    /// Gives a file another name. Durable only after [`Disk::sync_names`].
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file. Durable only after [`Disk::sync_names`].
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes files that were made, renamed or removed so for good.
    fn sync_names(&self) -> io::Result<()>;
    /// Length of a file, bytes.
    fn len(&self, name: &str) -> io::Result<u64> {
        self.open(name)?.len()
    }
    /// What a file takes on the disk, bytes: less than its length where it has holes.
    fn used(&self, name: &str) -> io::Result<u64> {
        self.len(name)
    }
    /// What room there is.
    fn room(&self) -> Room {
        Room::default()
    }
    /// Where it is, for messages.
    fn place(&self) -> String;
}

/// A file system's room. Zero total: unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Room {
    /// In all, bytes.
    pub total_bytes: u64,
    /// Of that, what kvd may still use.
    pub free_bytes: u64,
    /// Of that, what is free for others alone: on most file systems a part is kept for root.
    pub withheld_bytes: u64,
}

impl Room {
    /// What is used, by whomever, and what kvd may still use: all that counts for how full it is.
    pub fn usable_bytes(&self) -> u64 {
        self.total_bytes.saturating_sub(self.withheld_bytes)
    }
}

/// One file.
#[allow(clippy::len_without_is_empty, reason = "a file is no collection")]
pub trait DiskFile: Send + Sync + fmt::Debug {
    /// Length, bytes.
    fn len(&self) -> io::Result<u64>;
    /// Fills `out` from `offset` on.
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()>;
    /// The same if the system has it in memory; says whether it did. If not, the system begins to fetch it.
    fn read_or_prefetch(&self, _offset: u64, _out: &mut [u8]) -> bool {
        false
    }
    /// Writes all of `data` at `offset`. Durable only after [`DiskFile::sync`].
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()>;
    /// Cuts the file, or extends it with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Makes all writes durable, and the length.
    fn sync(&self) -> io::Result<()>;
    /// Has the next reads come from the disk and not from the system's cache, as far as it can be
    /// had: after a sync that failed, what was to be synced is in the cache, marked clean, and not on
    /// the disk (Rebello et al., "Can Applications Recover from fsync Failures?", 2020).
    fn forget_cached(&self) -> io::Result<()> {
        Ok(())
    }
    /// Makes a new file `len` bytes of zeros that were written to the disk: later syncs then have no metadata to
    /// write.
    fn fill(&self, len: u64) -> io::Result<()>;
    /// Makes it `len` bytes of zeros that take their room on the disk at once.
    fn allocate(&self, len: u64) -> io::Result<()>;
    /// Whether it could have `more` bytes, by trying: [`Disk::room`] knows of no quota. Where it cannot be
    /// tried, yes. The file stays as it is.
    fn can_grow(&self, more: u64) -> io::Result<bool>;
}

/// Whether an error says that there is no room: on the disk, or for this user, project or volume on it.
pub fn is_full(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// [`DiskFile::allocate`] where nothing better is known.
pub fn write_zeros(file: &dyn DiskFile, len: u64) -> io::Result<()> {
    file.set_len(0)?;
    for at in (0..len).step_by(PAGE.len()) {
        file.write_at(at, &PAGE[..PAGE.len().min((len - at) as usize)])?;
    }
    Ok(())
}

/// [`DiskFile::fill`] where nothing better is known. A page at a time: a longer write makes the page cache keep the
/// file in longer pieces, and each is then written whole again.
pub fn fill_by_pages(file: &dyn DiskFile, len: u64) -> io::Result<()> {
    for at in (0..len).step_by(PAGE.len()) {
        file.write_at(at, &PAGE)?;
        if (at + PAGE.len() as u64).is_multiple_of(FILLED_AT_ONCE) {
            file.sync()?;
        }
    }
    file.set_len(len)?;
    file.sync()
}

/// A directory of the operating system.
#[derive(Debug)]
pub struct RealDisk {
    path: PathBuf,
}

impl RealDisk {
    /// The directory at `path`, made if it is not there.
    pub fn new(path: &Path) -> io::Result<Self> {
        create_private_dir(path)?;
        restrict(path, |_| true);
        if let Some(parent) = path.parent() {
            File::open(parent)?.sync_all()?;
        }
        Ok(Self { path: path.to_owned() })
    }
}

impl Disk for RealDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let names = fs::read_dir(&self.path)?.map(|entry| Ok(entry?.file_name()));
        names.map(|name| name.map(|name| name.to_string_lossy().into_owned())).collect()
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let path = self.path.join(name);
        let file = private_file().read(true).write(true).create(true).truncate(false).open(path)?;
        platform::disable_readahead(&file);
        Ok(Box::new(RealFile(file)))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path.join(name))
    }

    fn sync_names(&self) -> io::Result<()> {
        File::open(&self.path)?.sync_all()
    }

    fn len(&self, name: &str) -> io::Result<u64> {
        // Not by opening it: that would make a file again that was just renamed.
        Ok(fs::metadata(self.path.join(name))?.len())
    }

    fn used(&self, name: &str) -> io::Result<u64> {
        Ok(fs::metadata(self.path.join(name))?.blocks() * 512)
    }

    fn room(&self) -> Room {
        match rustix::fs::statvfs(&self.path) {
            Ok(fs) => Room {
                total_bytes: fs.f_blocks * fs.f_frsize,
                free_bytes: fs.f_bavail * fs.f_frsize,
                withheld_bytes: fs.f_bfree.saturating_sub(fs.f_bavail) * fs.f_frsize,
            },
            Err(_) => Room::default(), // shown as unknown
        }
    }

    fn place(&self) -> String {
        self.path.display().to_string()
    }
}

/// Does what may have to wait for a disk: a thread that serves requests has another take its place meanwhile.
fn waiting<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|runtime| runtime.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}

#[derive(Debug)]
struct RealFile(File);

impl DiskFile for RealFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.0.metadata()?.len())
    }

    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        // Most is in the system's memory, and there at once.
        if platform::read_cached(&self.0, offset, out) {
            return Ok(());
        }
        waiting(|| self.0.read_exact_at(out, offset))
    }

    fn read_or_prefetch(&self, offset: u64, out: &mut [u8]) -> bool {
        let is_read = platform::read_cached(&self.0, offset, out);
        if !is_read {
            platform::prefetch(&self.0, offset, out.len() as u64);
        }
        is_read
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.0.write_all_at(data, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        self.0.sync_data()
    }

    fn forget_cached(&self) -> io::Result<()> {
        platform::evict_cached(&self.0)
    }

    fn fill(&self, len: u64) -> io::Result<()> {
        // Direct I/O needs a tenth of the CPU time, but is not available everywhere.
        match platform::write_zeros_direct(&self.0, len) {
            Err(error) if !is_full(&error) => fill_by_pages(self, len),
            filled => filled.and_then(|()| self.sync()),
        }
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.0.set_len(0)?;
        if platform::allocate(&self.0, 0, len)? { Ok(()) } else { write_zeros(self, len) }
    }

    fn can_grow(&self, more: u64) -> io::Result<bool> {
        let len = self.len()?;
        let tried = platform::allocate(&self.0, len, more);
        self.0.set_len(len)?; // a failed allocation may also have extended the file
        Ok(!tried.is_err_and(|error| is_full(&error)))
    }
}

/// A file as redb wants it. The first error is kept: redb tells it once, and from then on only
/// that there was one.
#[derive(Debug)]
pub struct Backend {
    /// The file.
    pub file: Box<dyn DiskFile>,
    /// Shared with whoever wants to say what went wrong.
    pub first_error: Arc<OnceLock<String>>,
}

impl Backend {
    fn noted<T>(&self, outcome: io::Result<T>) -> io::Result<T> {
        if let Err(error) = &outcome {
            self.first_error.get_or_init(|| error.to_string());
        }
        outcome
    }
}

impl redb::StorageBackend for Backend {
    fn len(&self) -> io::Result<u64> {
        self.noted(self.file.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.noted(self.file.read_at(offset, out))
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.noted(self.file.set_len(len))
    }

    fn sync_data(&self) -> io::Result<()> {
        self.noted(self.file.sync())
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.noted(self.file.write_at(offset, data))
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    /// What this thread has had written to disks.
    fn written() -> u64 {
        let io = fs::read_to_string("/proc/thread-self/io").unwrap();
        let line = io.lines().find_map(|line| line.strip_prefix("write_bytes: ")).unwrap();
        line.parse().unwrap()
    }

    #[test]
    fn a_new_file_is_filled_and_little_is_written_there_later() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::new(dir.path()).unwrap();
        for len in [PAGE.len(), 194 * PAGE.len()] {
            let file = disk.open("file").unwrap();
            file.fill(len as u64).unwrap();
            assert_eq!(file.len().unwrap(), len as u64);
            assert!(disk.used("file").unwrap() >= len as u64, "there are holes");
            let before = written();
            file.write_at(0, &[2; PAGE.len()]).unwrap();
            file.sync().unwrap();
            let more = written() - before;
            assert!(more <= 4 * PAGE.len() as u64, "{more} bytes for a page");
        }
    }

    #[test]
    fn little_is_written_where_much_was_read() {
        const PAGES: usize = 1024;
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::new(dir.path()).unwrap();
        let file = disk.open("file").unwrap();
        (0..PAGES).for_each(|page| file.write_at(page as u64 * 4096, &[1; 4096]).unwrap());
        file.sync().unwrap();
        file.forget_cached().unwrap();
        let file = disk.open("file").unwrap();
        let mut page = [0; 4096];
        (0..PAGES).for_each(|at| file.read_at(at as u64 * 4096, &mut page).unwrap());
        let before = written();
        file.write_at(PAGES as u64 / 2 * 4096, &[2; 4096]).unwrap();
        file.sync().unwrap();
        let more = written() - before;
        assert!(more <= 16 * 4096, "{more} bytes for a page");
    }
}
