//! The file system abstraction used by the WAL and the database.
//!
//! Production code uses a real directory. Tests use a simulated disk that can lose power, tear
//! writes and report success for syncs that it did not perform.

use crate::activity::{DiskActivity, Operation};
use kvd_runtime::permissions::{create_private_dir, private_file_options, restrict_to_owner};
use kvd_runtime::{blocking, clock, platform};
use rustix::io::Errno;
use std::fmt;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;

const ZERO_PAGE: [u8; 4096] = [0; 4096];

/// The number of bytes written between syncs while a new file is being zero-filled. The value is
/// small because syncs of other files stall until these bytes reach the disk.
const FILL_SYNC_BYTES: u64 = 2 * 1024 * 1024;

/// A directory of named files, with no subdirectories.
pub trait Disk: Send + Sync + fmt::Debug + 'static {
    /// Returns the names of all files, in unspecified order.
    fn list(&self) -> io::Result<Vec<String>>;
    /// Opens a file, creating an empty one if it does not exist.
    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>>;
    /// Renames a file. The change is durable only after [`Disk::sync_directory`].
    fn rename(&self, from: &str, to: &str) -> io::Result<()>;
    /// Removes a file. The change is durable only after [`Disk::sync_directory`].
    fn remove(&self, name: &str) -> io::Result<()>;
    /// Makes all preceding file creations, renames and removals durable.
    fn sync_directory(&self) -> io::Result<()>;
    /// Returns the length of a file in bytes.
    fn len(&self, name: &str) -> io::Result<u64> {
        self.open(name)?.len()
    }
    /// Returns the disk space allocated to a file, in bytes. For a sparse file, the allocated space
    /// is less than the file length.
    fn allocated_bytes(&self, name: &str) -> io::Result<u64> {
        self.len(name)
    }
    /// Returns the capacity and free space of the file system.
    fn disk_space(&self) -> DiskSpace {
        DiskSpace::default()
    }
    /// Makes [`Disk::disk_space`] reflect all preceding allocations and truncations. This can be
    /// slow.
    fn update_free_space(&self) {}
    /// Returns how much space the store allocates in advance.
    fn preallocation(&self) -> Preallocation {
        Preallocation::Full
    }
    /// Returns the tracker to which the files report their operations, if they do.
    fn activity(&self) -> Option<Arc<DiskActivity>> {
        None
    }
    /// Returns the location of the directory, for use in messages.
    fn location(&self) -> String;
}

/// How much disk space a store allocates in advance. The file formats do not depend on it, so it
/// can change at any restart.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Preallocation {
    /// WAL segments are zero-filled, and the disk reserve has its full size.
    Full,
    /// WAL segments are sparse files, which makes syncs slower, and the disk reserve has its
    /// minimum size.
    Minimal,
}

/// The capacity and free space of a file system. If `total_bytes` is zero, the values are unknown.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct DiskSpace {
    /// The capacity of the file system in bytes.
    pub total_bytes: u64,
    /// The free space available to kvd, in bytes.
    pub free_bytes: u64,
    /// The free space that is not available to kvd, in bytes. Most file systems reserve some space
    /// for root.
    pub root_reserved_bytes: u64,
}

impl DiskSpace {
    /// Returns the capacity that kvd can use, in bytes: used space plus available free space. This
    /// is the denominator for disk utilization.
    pub fn usable_bytes(&self) -> u64 {
        self.total_bytes.saturating_sub(self.root_reserved_bytes)
    }
}

/// An open file on a [`Disk`].
#[allow(clippy::len_without_is_empty, reason = "a file is not a collection")]
pub trait DiskFile: Send + Sync + fmt::Debug {
    /// Returns the length of the file in bytes.
    fn len(&self) -> io::Result<u64>;
    /// Reads exactly `out.len()` bytes starting at `offset`.
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()>;
    /// Reads `out.len()` bytes at `offset` and returns `true` if they are all in the page cache.
    /// Otherwise, starts prefetching those bytes and returns `false`.
    fn read_or_prefetch(&self, _offset: u64, _out: &mut [u8]) -> bool {
        false
    }
    /// Writes all of `data` at `offset`. The write is durable only after [`DiskFile::sync`].
    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()>;
    /// Truncates the file, or extends it with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;
    /// Makes all preceding writes and the file length durable.
    fn sync(&self) -> io::Result<()>;
    /// Evicts the file from the page cache, if possible, so that later reads come from the disk.
    ///
    /// After a failed sync, the page cache can hold pages that are marked clean but never reached
    /// the disk (Rebello et al., "Can Applications Recover from fsync Failures?", 2020).
    fn evict_cached(&self) -> io::Result<()> {
        Ok(())
    }
    /// Writes `len` zero bytes to a new file and syncs them, so that later syncs do not have to
    /// update file system metadata.
    fn zero_fill(&self, len: u64) -> io::Result<()>;
    /// Replaces the contents of the file with `len` zero bytes and allocates their disk space
    /// immediately.
    fn allocate(&self, len: u64) -> io::Result<()>;
    /// Returns whether there is enough disk space to extend the file by `more` bytes. The check
    /// performs a trial allocation, because [`Disk::disk_space`] does not reflect quotas, and it
    /// leaves the file unchanged. Returns `true` if the file system does not support preallocation.
    fn can_grow(&self, more: u64) -> io::Result<bool>;
}

/// Returns whether an error means that the disk is full or that a user, project or volume quota is
/// exhausted.
pub fn is_disk_full_error(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns whether a read failed because of a bad block. File systems with checksums have their own
/// error codes for one.
pub fn is_bad_block_error(error: &io::Error) -> bool {
    matches!(Errno::from_io_error(error), Some(Errno::IO | Errno::BADMSG | Errno::ILSEQ))
}

/// Describes a failed read.
pub fn describe_read_error(file: &str, offset: u64, error: &io::Error) -> String {
    format!("cannot read {file} at offset {offset}: {error}")
}

/// Implements [`DiskFile::allocate`] with ordinary writes, for systems without preallocation.
pub fn write_zeros(file: &dyn DiskFile, len: u64) -> io::Result<()> {
    file.set_len(0)?;
    for at in (0..len).step_by(ZERO_PAGE.len()) {
        file.write_at(at, &ZERO_PAGE[..ZERO_PAGE.len().min((len - at) as usize)])?;
    }
    Ok(())
}

/// Overwrites the first `len` bytes of a file with data that a file system can neither compress nor
/// deduplicate.
pub fn write_random_bytes(file: &dyn DiskFile, len: u64) -> io::Result<()> {
    let mut state = clock::random_u64() | 1;
    let mut chunk = vec![0; 256 * 1024];
    for at in (0..len).step_by(chunk.len()) {
        for word in chunk.as_chunks_mut::<8>().0 {
            // Marsaglia's xorshift64
            state ^= state << 13;
            state ^= state >> 7;
            state ^= state << 17;
            word.copy_from_slice(&state.to_be_bytes());
        }
        file.write_at(at, &chunk[..chunk.len().min((len - at) as usize)])?;
    }
    Ok(())
}

/// Implements [`DiskFile::zero_fill`] with buffered writes, for systems without direct I/O.
///
/// The file is written one page at a time. Larger writes would make the kernel cache the file in
/// larger folios, and each later small write would then write back a whole folio.
pub fn zero_fill_by_pages(file: &dyn DiskFile, len: u64) -> io::Result<()> {
    for at in (0..len).step_by(ZERO_PAGE.len()) {
        file.write_at(at, &ZERO_PAGE)?;
        if (at + ZERO_PAGE.len() as u64).is_multiple_of(FILL_SYNC_BYTES) {
            file.sync()?;
        }
    }
    file.set_len(len)?;
    file.sync()
}

/// A [`Disk`] backed by a directory in the local file system.
#[derive(Debug)]
pub struct RealDisk {
    path: PathBuf,
    preallocation: Preallocation,
    activity: Arc<DiskActivity>,
}

impl RealDisk {
    /// Opens the directory at `path`, creating it if it does not exist.
    pub fn new(path: &Path) -> io::Result<Self> {
        create_private_dir(path)?;
        restrict_to_owner(path, |_| true);
        if let Some(parent) = path.parent() {
            File::open(parent)?.sync_all()?;
        }
        Ok(Self {
            path: path.to_owned(),
            preallocation: Preallocation::Full,
            activity: Arc::default(),
        })
    }

    /// Sets how much space the store allocates in advance.
    pub fn with_preallocation(self, preallocation: Preallocation) -> Self {
        Self { preallocation, ..self }
    }
}

impl Disk for RealDisk {
    fn list(&self) -> io::Result<Vec<String>> {
        let names = fs::read_dir(&self.path)?.map(|entry| Ok(entry?.file_name()));
        names.map(|name| name.map(|name| name.to_string_lossy().into_owned())).collect()
    }

    fn open(&self, name: &str) -> io::Result<Box<dyn DiskFile>> {
        let path = self.path.join(name);
        let file = private_file_options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(false)
            .open(path)?;
        platform::disable_readahead(&file);
        Ok(Box::new(RealFile { file, activity: Arc::clone(&self.activity) }))
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        fs::rename(self.path.join(from), self.path.join(to))
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        fs::remove_file(self.path.join(name))
    }

    fn sync_directory(&self) -> io::Result<()> {
        File::open(&self.path)?.sync_all()
    }

    fn len(&self, name: &str) -> io::Result<u64> {
        // Opening the file would recreate it if it has just been renamed.
        Ok(fs::metadata(self.path.join(name))?.len())
    }

    fn allocated_bytes(&self, name: &str) -> io::Result<u64> {
        Ok(fs::metadata(self.path.join(name))?.blocks() * 512)
    }

    fn disk_space(&self) -> DiskSpace {
        match rustix::fs::statvfs(&self.path) {
            Ok(fs) => DiskSpace {
                total_bytes: fs.f_blocks * fs.f_frsize,
                free_bytes: fs.f_bavail * fs.f_frsize,
                root_reserved_bytes: fs.f_bfree.saturating_sub(fs.f_bavail) * fs.f_frsize,
            },
            Err(_) => DiskSpace::default(), // reported as unknown
        }
    }

    fn update_free_space(&self) {
        if let Ok(directory) = File::open(&self.path) {
            platform::update_free_space(&directory);
        }
    }

    fn preallocation(&self) -> Preallocation {
        self.preallocation
    }

    fn activity(&self) -> Option<Arc<DiskActivity>> {
        Some(Arc::clone(&self.activity))
    }

    fn location(&self) -> String {
        self.path.display().to_string()
    }
}

#[derive(Debug)]
struct RealFile {
    file: File,
    activity: Arc<DiskActivity>,
}

impl DiskFile for RealFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        // Fast path: most reads hit the page cache.
        if platform::read_cached(&self.file, offset, out) {
            return Ok(());
        }
        let _reading = self.activity.begin(Operation::Read, out.len());
        blocking::run_in_place(|| self.file.read_exact_at(out, offset))
    }

    fn read_or_prefetch(&self, offset: u64, out: &mut [u8]) -> bool {
        let is_read = platform::read_cached(&self.file, offset, out);
        if !is_read {
            platform::prefetch(&self.file, offset, out.len() as u64);
        }
        is_read
    }

    fn write_at(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        let _writing = self.activity.begin(Operation::Background, data.len());
        self.file.write_all_at(data, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.file.set_len(len)
    }

    fn sync(&self) -> io::Result<()> {
        let _syncing = self.activity.begin(Operation::Background, 0);
        self.file.sync_data()
    }

    fn evict_cached(&self) -> io::Result<()> {
        platform::evict_cached(&self.file)
    }

    fn zero_fill(&self, len: u64) -> io::Result<()> {
        // Direct I/O needs a tenth of the CPU time, but is not available everywhere.
        match platform::write_zeros_direct(&self.file, len) {
            Err(error) if !is_disk_full_error(&error) => zero_fill_by_pages(self, len),
            filled => filled.and_then(|()| self.sync()),
        }
    }

    fn allocate(&self, len: u64) -> io::Result<()> {
        self.file.set_len(0)?;
        if platform::allocate(&self.file, 0, len)? { Ok(()) } else { write_zeros(self, len) }
    }

    fn can_grow(&self, more: u64) -> io::Result<bool> {
        let len = self.len()?;
        let tried = platform::allocate(&self.file, len, more);
        self.file.set_len(len)?; // a failed allocation may also have extended the file
        Ok(!tried.is_err_and(|error| is_disk_full_error(&error)))
    }
}

#[cfg(test)]
#[cfg(target_os = "linux")]
mod tests {
    use super::*;

    /// Returns the number of bytes that this thread has caused to be written to disk.
    fn read_thread_write_bytes() -> u64 {
        let io = fs::read_to_string("/proc/thread-self/io").unwrap();
        let line = io.lines().find_map(|line| line.strip_prefix("write_bytes: ")).unwrap();
        line.parse().unwrap()
    }

    #[test]
    fn zero_fill_allocates_the_file_without_later_write_amplification() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::new(dir.path()).unwrap();
        for len in [ZERO_PAGE.len(), 194 * ZERO_PAGE.len()] {
            let file = disk.open("file").unwrap();
            file.zero_fill(len as u64).unwrap();
            assert_eq!(file.len().unwrap(), len as u64);
            assert!(disk.allocated_bytes("file").unwrap() >= len as u64, "the file is sparse");
            let before = read_thread_write_bytes();
            file.write_at(0, &[2; ZERO_PAGE.len()]).unwrap();
            file.sync().unwrap();
            let more = read_thread_write_bytes() - before;
            assert!(
                more <= 4 * ZERO_PAGE.len() as u64,
                "a one-page write caused {more} bytes of disk writes"
            );
        }
    }

    #[test]
    fn sequential_reads_do_not_cause_write_amplification() {
        const PAGES: usize = 1024;
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::new(dir.path()).unwrap();
        let file = disk.open("file").unwrap();
        (0..PAGES).for_each(|page| file.write_at(page as u64 * 4096, &[1; 4096]).unwrap());
        file.sync().unwrap();
        file.evict_cached().unwrap();
        let file = disk.open("file").unwrap();
        let mut page = [0; 4096];
        (0..PAGES).for_each(|at| file.read_at(at as u64 * 4096, &mut page).unwrap());
        let before = read_thread_write_bytes();
        file.write_at(PAGES as u64 / 2 * 4096, &[2; 4096]).unwrap();
        file.sync().unwrap();
        let more = read_thread_write_bytes() - before;
        assert!(more <= 16 * 4096, "a one-page write caused {more} bytes of disk writes");
    }
}
