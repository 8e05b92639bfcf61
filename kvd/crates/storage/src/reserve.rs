//! The disk reserve, two preallocated files that keep disk space available for this node.
//!
//! If another process fills the disk, releasing the reserve provides enough space for a checkpoint,
//! for logging deletes and repairs, and for a clean shutdown. The reserve is released just before a
//! write that would not fit, because some file systems report a full disk only on fsync, and a
//! failed sync stops the store. After the release, the node rejects client puts until the
//! reserve can be reallocated. The last `START_RESERVE_BYTES` are released only at startup, so that
//! the node can start even if another process has taken the rest. They have their own file, because
//! btrfs frees an extent only when no part of it is in use.
//!
//! On ZFS and on file systems that compress zeros, preallocation does not occupy any space, so the
//! files are filled with random bytes. Whether a file occupies space is determined from its block
//! count, which other processes cannot affect, and not from the free space.
//!
//! The free space that a file system reports does not account for quotas, so the node checks for an
//! exhausted quota by making a trial allocation. This allocation briefly consumes space and could
//! make a concurrent write fail, so it is made only while neither the database nor the log is being
//! written. The check is too slow to run for every commit group, and the disk can fill up just
//! after it. A write that fails for lack of space therefore releases the reserve and is retried.

use super::disk::{Disk, DiskSpace, Preallocation, is_disk_full_error, write_random_bytes};
use kvd_runtime::sync::{Mutex, MutexGuard};
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

/// The name of the file that is released when the disk is full.
pub const FILE_NAME: &str = "reserve";

/// The name of the file that is released only at startup.
pub const START_FILE_NAME: &str = "reserve-start";

/// The portion of the disk reserve that is set aside for WAL segments and small writes, in bytes.
const LOG_BYTES: u64 = 64 * 1024 * 1024;

/// The disk reserve is capped at `1 / DISK_DIVISOR` of the disk capacity, or at [`MARGIN_BYTES`] if
/// that is larger.
const DISK_DIVISOR: u64 = 50;

/// The safety margin, in bytes, that must remain free in addition to the space that a write is
/// known to need. It equals the size of two log segments.
pub const MARGIN_BYTES: u64 = 32 * 1024 * 1024;

/// The part of the reserve that is kept for the next start, in bytes. It covers the writes at
/// startup, and enough deletes for reclamation to begin.
const START_RESERVE_BYTES: u64 = 4 * 1024 * 1024;

/// The number of consecutive calls to [`Reserve::restore`], which runs once per second, that must
/// find a problem before it is reported. ZFS updates its space accounting only every five seconds.
pub const FAILED_CHECKS_MIN: u64 = 10;

/// The largest change in free space, in bytes, that counts as no change.
const UNCHANGED_BYTES_MAX: u64 = 1024 * 1024;

/// The estimated worst-case growth of the database, in bytes, for each byte that a checkpoint
/// flushes. The factor is greater than 1 because even a small record causes a whole page to be
/// written.
const CHECKPOINT_GROWTH_FACTOR: u64 = 4;

/// The free disk space, in bytes, needed for the writes that occur at startup before the WAL is
/// replayed.
pub const START_BYTES: u64 = 1024 * 1024;

/// The free disk space, in bytes, needed to write the clean-shutdown marker to every database
/// shard.
pub const STOP_BYTES: u64 = 1024 * 1024;

/// Disk space that is set aside for use when the disk is full. This struct's locks must be acquired
/// in field declaration order.
#[derive(Debug)]
pub struct Reserve {
    disk: Arc<dyn Disk>,
    size: u64,
    /// The lock that is held during database writes, which can be slow.
    database: Mutex<()>,
    /// The lock that is held during log writes, which are always short.
    log: Mutex<()>,
    /// The total length of the reserve files: `size`, [`START_RESERVE_BYTES`] or 0.
    allocated: Mutex<u64>,
    /// The free disk space at the last check, in bytes.
    free_bytes: AtomicU64,
    /// The number of consecutive checks in which the allocated files did not occupy their space.
    sparse_checks: AtomicU64,
    /// The last release, for as long as it appears to have freed no space.
    failed_release: Mutex<Option<FailedRelease>>,
}

#[derive(Debug)]
struct FailedRelease {
    /// The free disk space after the release.
    free_bytes: u64,
    /// The number of checks since then.
    checks: u64,
}

impl Reserve {
    /// Opens the disk reserve. An existing reserve is kept if it is fully allocated. Otherwise its
    /// files are emptied, which releases the part that was kept for this start. This function
    /// allocates no space; call [`Reserve::restore`] to do that.
    pub fn open(disk: Arc<dyn Disk>, write_buffer_bytes: usize) -> io::Result<Self> {
        let size = compute_reserve_size(disk.disk_space(), write_buffer_bytes as u64);
        let size = match disk.preallocation() {
            Preallocation::Full => size,
            Preallocation::Minimal => size.min(MARGIN_BYTES),
        };
        let is_allocated = size > 0 && occupies_space(&*disk, size)?;
        if !is_allocated {
            let names = disk.list()?;
            for name in names.iter().filter(|name| is_reserve_file(name)) {
                disk.open(name)?.set_len(0)?;
                disk.update_free_space();
            }
        }
        Ok(Self {
            size,
            database: Mutex::default(),
            log: Mutex::default(),
            allocated: Mutex::new(if is_allocated { size } else { 0 }),
            free_bytes: AtomicU64::new(disk.disk_space().free_bytes),
            sparse_checks: AtomicU64::default(),
            failed_release: Mutex::default(),
            disk,
        })
    }

    /// Returns the full size of the reserve in bytes, or 0 if the disk capacity is unknown.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns whether the reserve is fully allocated. Also returns `true` if the disk capacity is
    /// unknown, in which case no reserve is used.
    pub fn is_allocated(&self) -> bool {
        *self.allocated.lock() == self.size
    }

    /// Returns whether the reserve is known not to provide any space.
    pub fn is_ineffective(&self) -> bool {
        self.sparse_checks.load(Ordering::Relaxed) >= FAILED_CHECKS_MIN
            || self
                .failed_release
                .lock()
                .as_ref()
                .is_some_and(|release| release.checks >= FAILED_CHECKS_MIN)
    }

    /// Returns whether `bytes` more bytes can be written without coming close to the free space at
    /// which a checkpoint releases the reserve. Uses the result of the last check.
    pub fn has_headroom(&self, bytes: u64) -> bool {
        self.size == 0
            || self.free_bytes.load(Ordering::Relaxed) >= self.size + MARGIN_BYTES + bytes
    }

    /// Measures the number of bytes for which [`Reserve::has_headroom`] holds. Returns 0 while the
    /// reserve is released.
    pub fn measure_headroom(&self) -> u64 {
        if self.size == 0 {
            return u64::MAX;
        }
        if !self.is_allocated() {
            return 0;
        }
        self.measure_space().free_bytes.saturating_sub(self.size + MARGIN_BYTES)
    }

    /// Returns whether a trial allocation of `bytes` bytes succeeds. Waits for writes in progress,
    /// and never releases the reserve.
    pub fn can_allocate(&self, bytes: u64) -> io::Result<bool> {
        if self.size == 0 {
            return Ok(true);
        }
        let _locks = (self.database.lock(), self.log.lock(), self.allocated.lock());
        self.try_allocation(bytes)
    }

    /// Makes a trial allocation. The caller must hold all locks. The trial restores the file's
    /// length, so it must not overlap with a release.
    fn try_allocation(&self, bytes: u64) -> io::Result<bool> {
        match self.disk.open(FILE_NAME) {
            Err(error) if is_disk_full_error(&error) => Ok(false),
            file => file?.can_grow(bytes),
        }
    }

    /// Allocates the reserve if it is not allocated and the disk has enough free space. Waits for
    /// writes in progress to finish first. Returns whether the reserve is now allocated.
    pub fn restore(&self) -> io::Result<bool> {
        if self.sparse_checks.load(Ordering::Relaxed) > 0 && self.is_allocated() {
            self.check_sparseness()?;
        }
        if self.size > 0 && !self.grow_to(self.size)? {
            self.grow_to(START_RESERVE_BYTES)?;
            self.check_release();
        }
        Ok(self.is_allocated())
    }

    /// Returns whether the reserve has, or could be given, at least `bytes` bytes, which must be
    /// [`START_RESERVE_BYTES`] or the full size.
    fn grow_to(&self, bytes: u64) -> io::Result<bool> {
        let space = self.measure_space();
        if *self.allocated.lock() >= bytes {
            return Ok(true);
        }
        if !can_recreate(space, bytes) {
            return Ok(false);
        }
        let (_database, _log) = (self.database.lock(), self.log.lock());
        let mut allocated = self.allocated.lock();
        if *allocated >= bytes || !self.try_allocation(2 * bytes)? {
            return Ok(*allocated >= bytes);
        }

        if *allocated == 0 && self.allocate_file(START_FILE_NAME, START_RESERVE_BYTES)? {
            *allocated = START_RESERVE_BYTES;
        }
        if (START_RESERVE_BYTES..bytes).contains(&*allocated)
            && self.allocate_file(FILE_NAME, bytes - START_RESERVE_BYTES)?
        {
            *allocated = bytes;
            *self.failed_release.lock() = None;
            self.check_sparseness()?;
        }
        self.disk.sync_directory()?;
        self.measure_space();
        Ok(*allocated >= bytes)
    }

    /// Makes a file occupy `bytes` bytes. Returns `false` if another process used the space first.
    fn allocate_file(&self, name: &str, bytes: u64) -> io::Result<bool> {
        let file = match self.disk.open(name) {
            Err(error) if is_disk_full_error(&error) => return Ok(false),
            file => file?,
        };
        let allocate = || {
            file.allocate(bytes)?;
            file.sync()?;
            if self.disk.allocated_bytes(name)? >= bytes {
                return Ok(());
            }
            tracing::info!(file = name, "preallocation reserves no space; writing random bytes");
            write_random_bytes(&*file, bytes)?;
            file.sync()
        };
        match allocate() {
            Err(error) if is_disk_full_error(&error) => file.set_len(0).map(|()| false),
            outcome => outcome.map(|()| true),
        }
    }

    /// Checks whether the allocated reserve occupies its space.
    fn check_sparseness(&self) -> io::Result<()> {
        if occupies_space(&*self.disk, self.size)? {
            self.sparse_checks.store(0, Ordering::Relaxed);
        } else if self.sparse_checks.fetch_add(1, Ordering::Relaxed) + 1 == FAILED_CHECKS_MIN {
            tracing::warn!(
                directory = self.disk.location(),
                "the disk reserve does not work, because its files occupy no space on this file \
                 system; the node will reject puts earlier, but may exit and fail to start if \
                 another program fills the disk; move the data directory to a local file system \
                 such as ext4 or XFS"
            );
        }
        Ok(())
    }

    /// Measures the disk space. If the reserve occupies no space, the same amount of free space
    /// is set aside in its place, which at least protects it from this node's own writes.
    fn measure_space(&self) -> DiskSpace {
        let mut space = self.disk.disk_space();
        if self.sparse_checks.load(Ordering::Relaxed) > 0 {
            space.free_bytes = space.free_bytes.saturating_sub(self.size);
        }
        self.free_bytes.store(space.free_bytes, Ordering::Relaxed);
        space
    }

    /// Ensures that `bytes` more bytes can be written, releasing the disk reserve if there is not
    /// enough free space. May wait for in-progress writes.
    pub fn ensure_space(&self, bytes: u64) -> io::Result<()> {
        self.ensure_space_with(bytes, || Some(self.database.lock()))
    }

    /// Ensures free space like [`Reserve::ensure_space`], but never waits for a database write. If
    /// a database write is in progress, the quota check is skipped.
    pub fn ensure_space_for_log(&self, bytes: u64) -> io::Result<()> {
        self.ensure_space_with(bytes, || self.database.try_lock())
    }

    fn ensure_space_with<'a>(
        &'a self,
        bytes: u64,
        database: impl FnOnce() -> Option<MutexGuard<'a, ()>>,
    ) -> io::Result<()> {
        if self.size == 0 || !self.is_allocated() {
            return Ok(());
        }
        if must_release(self.measure_space(), self.size, bytes) {
            return self.release("insufficient free space");
        }
        if bytes == 0 {
            return Ok(());
        }
        let Some(_database) = database() else { return Ok(()) };
        let _log = self.log.lock();
        let needed = required_free_bytes(self.size, bytes);
        let allocated = self.allocated.lock();
        if *allocated < self.size || self.try_allocation(needed)? {
            return Ok(());
        }
        drop(allocated);
        self.release("disk quota exceeded")
    }

    /// Runs a write that is safe to repeat. If the write does not fit, releases the reserve and runs
    /// it again.
    pub fn retry_if_full<T>(&self, write: impl Fn() -> io::Result<T>) -> io::Result<T> {
        match write() {
            Err(error) if is_disk_full_error(&error) => {
                self.release(&error.to_string()).and_then(|()| write())
            }
            outcome => outcome,
        }
    }

    fn release(&self, reason: &str) -> io::Result<()> {
        let mut allocated = self.allocated.lock();
        if *allocated <= START_RESERVE_BYTES {
            return Ok(());
        }
        *allocated = START_RESERVE_BYTES;
        let measure_free_bytes = || {
            self.disk.update_free_space();
            self.disk.disk_space().free_bytes
        };
        let (file, free_before) = (self.disk.open(FILE_NAME)?, measure_free_bytes());
        file.set_len(0)?;
        file.sync()?; // a file system may not free the blocks until the sync
        let free_after = measure_free_bytes();
        *self.failed_release.lock() = has_freed_nothing(free_before, free_after)
            .then_some(FailedRelease { free_bytes: free_after, checks: 0 });
        tracing::error!(
            bytes = self.size,
            free_before,
            free_after,
            why = reason,
            "disk full; released the reserved space"
        );
        Ok(())
    }

    /// Checks whether the space of a release that freed nothing has appeared in the meantime.
    fn check_release(&self) {
        let free_bytes = self.disk.disk_space().free_bytes;
        let mut failed = self.failed_release.lock();
        failed.take_if(|release| free_bytes > release.free_bytes + UNCHANGED_BYTES_MAX);
        let Some(release) = &mut *failed else { return };
        release.checks += 1;
        if release.checks == FAILED_CHECKS_MIN {
            tracing::error!(
                directory = self.disk.location(),
                "releasing the disk reserve freed no space, probably because a file system \
                 snapshot contains it; the node will exit if the disk fills up completely; delete \
                 snapshots or enlarge the volume"
            );
        }
    }

    /// Returns the guard that must be held while writing the database.
    pub fn lock_database(&self) -> MutexGuard<'_, ()> {
        self.database.lock()
    }

    /// Returns the guard that must be held while writing the log.
    pub fn lock_log(&self) -> MutexGuard<'_, ()> {
        self.log.lock()
    }
}

/// Returns whether `name` is the name of a reserve file.
fn is_reserve_file(name: &str) -> bool {
    [FILE_NAME, START_FILE_NAME].contains(&name)
}

/// Returns whether the files of a reserve of `size` bytes are complete and have no holes.
fn occupies_space(disk: &dyn Disk, size: u64) -> io::Result<bool> {
    let is_allocated = |name, bytes| match disk.len(name) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        length => io::Result::Ok(length? == bytes && disk.allocated_bytes(name)? >= bytes),
    };
    Ok(is_allocated(START_FILE_NAME, START_RESERVE_BYTES)?
        && is_allocated(FILE_NAME, size - START_RESERVE_BYTES)?)
}

/// Returns whether the free space before and after a release shows that the release had no effect.
///
/// Another process can write at the same time, so an increase that is too small proves nothing.
/// That process is unlikely to take exactly the released amount, unless it takes all free space.
fn has_freed_nothing(free_before: u64, free_after: u64) -> bool {
    free_before.min(free_after) > UNCHANGED_BYTES_MAX
        && free_before.abs_diff(free_after) <= UNCHANGED_BYTES_MAX
}

/// Returns the disk space that flushing a memtable of the given size may need, in bytes.
pub fn estimate_checkpoint_bytes(memtable_bytes: usize) -> u64 {
    CHECKPOINT_GROWTH_FACTOR * memtable_bytes as u64
}

/// Computes the size of the disk reserve in bytes: twice `write_buffer_bytes` (the maximum memtable
/// size) plus [`LOG_BYTES`]. The result is capped at `1 / DISK_DIVISOR` of the disk capacity or at
/// [`MARGIN_BYTES`], whichever is larger. Returns 0 if the disk capacity is unknown.
fn compute_reserve_size(space: DiskSpace, write_buffer_bytes: u64) -> u64 {
    match space.total_bytes {
        0 => 0,
        total => (2 * write_buffer_bytes + LOG_BYTES).min((total / DISK_DIVISOR).max(MARGIN_BYTES)),
    }
}

/// Returns whether a reserve of `size` bytes must be released before `bytes` additional bytes can
/// be written. Returns `false` if the disk capacity is unknown.
fn must_release(space: DiskSpace, size: u64, bytes: u64) -> bool {
    space.total_bytes > 0 && space.free_bytes < required_free_bytes(size, bytes)
}

/// Returns the free disk space required to write `bytes` bytes, including the safety margin. The
/// result is capped at `size`, the size of the disk reserve, because releasing the reserve cannot
/// free more than that.
fn required_free_bytes(size: u64, bytes: u64) -> u64 {
    (MARGIN_BYTES + bytes).min(size)
}

/// Returns whether there is enough free space to reallocate a reserve of `size` bytes without
/// having to release it again immediately.
fn can_recreate(space: DiskSpace, size: u64) -> bool {
    space.free_bytes >= 2 * size
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1024 * 1024;

    fn make_disk_space(total_mib: u64, free_mib: u64) -> DiskSpace {
        DiskSpace {
            total_bytes: total_mib * MIB,
            free_bytes: free_mib * MIB,
            ..DiskSpace::default()
        }
    }

    #[test]
    fn reserve_size_covers_a_memtable_and_is_capped_on_small_disks() {
        assert_eq!(compute_reserve_size(make_disk_space(1 << 20, 0), 32 * MIB), 128 * MIB);
        assert_eq!(compute_reserve_size(make_disk_space(2000, 0), 32 * MIB), 40 * MIB);
        assert_eq!(compute_reserve_size(make_disk_space(100, 0), 32 * MIB), 32 * MIB);
        assert_eq!(compute_reserve_size(DiskSpace::default(), 32 * MIB), 0);
    }

    #[test]
    fn reserve_is_released_when_the_next_write_would_not_fit() {
        let size = 128 * MIB;
        assert!(!must_release(make_disk_space(1 << 20, 33), size, MIB));
        assert!(must_release(make_disk_space(1 << 20, 32), size, MIB));
        assert!(
            !must_release(make_disk_space(1 << 20, 128), size, 1000 * MIB),
            "releasing the reserve would not help"
        );
        assert!(must_release(make_disk_space(1 << 20, 127), size, 1000 * MIB));
        assert!(!must_release(DiskSpace::default(), size, MIB), "the capacity is unknown");
    }

    #[test]
    fn writes_of_other_processes_are_not_mistaken_for_a_failed_release() {
        assert!(has_freed_nothing(20 * MIB, 20 * MIB - 4096));
        for (before, after) in [(20, 48), (20, 25), (20, 10), (20, 0), (0, 0)] {
            assert!(!has_freed_nothing(before * MIB, after * MIB), "{before} to {after} MiB");
        }
    }

    #[test]
    fn reserve_does_not_oscillate_between_released_and_allocated() {
        for size in [1, 20 * MIB, 128 * MIB] {
            for free in (0..400 * MIB).step_by(MIB as usize / 2) {
                let before =
                    DiskSpace { total_bytes: u64::MAX, free_bytes: free, ..DiskSpace::default() };
                let after = DiskSpace { free_bytes: free + size, ..before };
                let is_released = must_release(before, size, u64::MAX / 2);
                assert!(
                    !is_released || !can_recreate(after, size),
                    "a reserve of {size} bytes oscillates with {free} bytes free"
                );
                let made = DiskSpace { free_bytes: free.saturating_sub(size), ..before };
                assert!(!can_recreate(before, size) || !must_release(made, size, u64::MAX / 2));
            }
        }
    }
}
