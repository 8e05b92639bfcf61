//! A pool of preallocated WAL segment files, so that the writer does not have to wait for a new
//! file to be zero-filled.

use super::format::segment_file_name;
use crate::disk::{Disk, DiskFile, Preallocation, is_disk_full_error};
use crate::reserve::MARGIN_BYTES;
use kvd_runtime::clock;
use kvd_runtime::sync::Mutex;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// The maximum number of spare segments. The limit covers the segments that are typically freed
/// between two checkpoints, plus the pool's minimum size.
///
/// Segments beyond the limit are deleted. Replacing a deleted segment later is costly, because the
/// new file is written twice: once with zeros and once with data.
const SPARES_MAX: usize = 10;

/// The minimum number of spare segments after the WAL has filled its first segment. Until then, the
/// minimum is one.
///
/// Two spares are needed under load, because a checkpoint may rotate the segment immediately after
/// a commit group has rotated it. Without a second spare, all writes would stall while a new file
/// is zero-filled.
pub(super) const BUSY_SPARES_MIN: usize = 2;

/// The pool of segment files that are ready for reuse.
#[derive(Debug)]
pub struct SparePool {
    disk: Arc<dyn Disk>,
    segment_bytes: u64,
    names: Mutex<Vec<String>>,
    /// The minimum number of spare segments to keep ready.
    ready: AtomicUsize,
}

impl SparePool {
    /// Creates the pool from the spare segment files listed in `files`. Deletes any spare file that
    /// was only partially created.
    pub(super) fn open(
        disk: Arc<dyn Disk>,
        segment_bytes: u64,
        files: &[String],
    ) -> io::Result<Self> {
        let mut names = Vec::new();
        for name in files.iter().filter(|name| name.starts_with("spare-")) {
            if disk.len(name)? == segment_bytes {
                names.push(name.clone());
            } else {
                disk.remove(name)?;
            }
        }
        Ok(Self { disk, segment_bytes, names: Mutex::new(names), ready: 1.into() })
    }

    /// Recycles a segment, which must have no live records, by adding its file to the pool. The
    /// file is deleted instead if the pool is full or the file does not have the standard segment
    /// length. If `is_low_on_space` is set, the pool counts as full once it holds one spare.
    pub fn recycle(&self, number: u64, is_low_on_space: bool) -> io::Result<()> {
        let (name, spare) = (segment_file_name(number), format!("spare-{number:020}"));
        let keep = {
            let names = self.lock_names();
            let max = if is_low_on_space { 1 } else { SPARES_MAX };
            names.len() < max && self.disk.len(&name)? == self.segment_bytes
        };
        if !keep {
            return self.disk.remove(&name);
        }
        self.disk.rename(&name, &spare)?;
        self.lock_names().push(spare);
        Ok(())
    }

    /// Returns the total size of the spare segments, in bytes.
    pub fn bytes(&self) -> u64 {
        self.lock_names().len() as u64 * self.segment_bytes
    }

    /// Returns whether the pool holds at least the minimum number of spare segments.
    pub fn has_enough_spares(&self) -> bool {
        self.lock_names().len() >= self.ready.load(Ordering::Relaxed)
    }

    /// Deletes surplus spare segments, keeping at most `BUSY_SPARES_MIN`.
    pub fn trim(&self) -> io::Result<()> {
        let mut names = self.lock_names();
        let kept = names.len().min(BUSY_SPARES_MIN);
        let surplus = names.split_off(kept);
        drop(names); // removal is slow, and the writer may need a segment
        surplus.iter().try_for_each(|name| self.disk.remove(name))
    }

    /// Creates one spare segment if the pool is below its minimum size. Does nothing if the disk is
    /// full. If the pool runs out as a result, the WAL writer creates its next segment itself.
    /// Unlike this function, the writer can release the disk reserve to make room.
    pub fn create_spare_if_needed(&self) -> io::Result<()> {
        if self.has_enough_spares() {
            return Ok(());
        }
        let spare = new_spare_name();
        match self.initialize(&*self.disk.open(&spare)?, self.segment_bytes) {
            Err(error) if is_disk_full_error(&error) => return self.disk.remove(&spare),
            outcome => outcome?,
        }
        self.disk.sync_directory()?;
        self.lock_names().push(spare);
        Ok(())
    }

    /// Takes a file of `length` bytes from the pool, or creates a new one if none is available.
    /// Returns the file's name and handle.
    pub(super) fn take(&self, length: u64) -> io::Result<(String, Box<dyn DiskFile>)> {
        let pooled = if length == self.segment_bytes { self.lock_names().pop() } else { None };
        let is_new = pooled.is_none();
        let name = pooled.unwrap_or_else(new_spare_name);
        let file = self.disk.open(&name)?;
        if is_new && !self.try_initialize(&*file, length)? {
            file.set_len(0)?;
            extend_sparsely(&*file, length)?;
        }
        Ok((name, file))
    }

    /// Initializes a new segment file, and returns `false` if the disk is too full for that. The
    /// space that is left must then go to the writes that need it, such as checkpoints.
    fn try_initialize(&self, file: &dyn DiskFile, length: u64) -> io::Result<bool> {
        let space = self.disk.disk_space();
        if space.total_bytes > 0 && space.free_bytes < length + MARGIN_BYTES {
            return Ok(false);
        }
        match self.initialize(file, length) {
            Err(error) if is_disk_full_error(&error) => Ok(false),
            outcome => outcome.map(|()| true),
        }
    }

    /// Raises the minimum number of spare segments. Called when the log has filled a segment, which
    /// indicates sustained write load.
    pub(super) fn mark_busy(&self) {
        self.ready.store(BUSY_SPARES_MIN, Ordering::Relaxed);
    }

    /// Returns whether the next segment already has its disk space.
    pub(super) fn has_preallocated_spare(&self) -> bool {
        self.disk.preallocation() == Preallocation::Full && !self.lock_names().is_empty()
    }

    pub(super) fn segment_bytes(&self) -> u64 {
        self.segment_bytes
    }

    /// Durably extends a new file to `length` zero bytes.
    fn initialize(&self, file: &dyn DiskFile, length: u64) -> io::Result<()> {
        match self.disk.preallocation() {
            Preallocation::Full => file.zero_fill(length),
            Preallocation::Minimal => extend_sparsely(file, length),
        }
    }

    fn lock_names(&self) -> kvd_runtime::sync::MutexGuard<'_, Vec<String>> {
        self.names.lock()
    }
}

/// Deletes all spare segment files. The log must not be open.
pub fn remove_spares(disk: &dyn Disk) -> io::Result<()> {
    let names = disk.list()?;
    let mut spares = names.iter().filter(|name| name.starts_with("spare-"));
    spares.try_for_each(|name| disk.remove(name))?;
    disk.sync_directory()
}

fn extend_sparsely(file: &dyn DiskFile, length: u64) -> io::Result<()> {
    file.set_len(length).and_then(|()| file.sync())
}

/// Returns a unique name for a spare segment file. Names are never reused, because another thread
/// may be about to take and rename the file that had the name before.
fn new_spare_name() -> String {
    format!("spare-{:016x}", clock::random_u64())
}
