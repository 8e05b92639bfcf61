//! The disk reserve: an empty preallocated file that holds space for this node.
//!
//! If another process fills the disk, the reserve still leaves space for a checkpoint, for logging
//! deletes and repairs, and for a clean shutdown. It is released just before a write that would not
//! fit. It is never released in response to an error, because a single failed database write stops
//! the store. After the release, the node rejects client puts until the reserve can be recreated.
//!
//! File systems do not report quotas as free space, so a quota is detected by a trial allocation.
//! That briefly uses space that other writes may need, so it runs only while neither the database
//! nor the log is being written.

use super::disk::{Disk, Room, is_full};
use super::locks::lock;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, TryLockError};

/// The name of the reserve file.
pub const NAME: &str = "reserve";

/// The part of the reserve intended for log segments and small writes.
const LOG_BYTES: u64 = 64 * 1024 * 1024;

/// The reserve is at most the disk capacity divided by this value, unless that is less than
/// [`MARGIN_BYTES`].
const DISK_PARTS: u64 = 50;

/// The space that must remain free in addition to what a write is known to need. It equals two log
/// segments.
const MARGIN_BYTES: u64 = 32 * 1024 * 1024;

/// The maximum growth of the database per byte flushed by a checkpoint. It exceeds 1 because small
/// records cause whole pages to be written.
const GROWTH: u64 = 4;

/// The disk space that startup needs before it has read the log.
pub const START_BYTES: u64 = 1024 * 1024;

/// The disk space that a clean shutdown needs to write the stop mark to each shard.
pub const STOP_BYTES: u64 = 1024 * 1024;

/// Disk space reserved for use when the disk is full. Its locks must be acquired in field order.
#[derive(Debug)]
pub struct Reserve {
    disk: Arc<dyn Disk>,
    size: u64,
    /// Held during database writes, which can be slow.
    database: Mutex<()>,
    /// Held during log writes, which are always short.
    log: Mutex<()>,
    whole: Mutex<bool>,
}

impl Reserve {
    /// Adopts an existing reserve file, and truncates it if it is incomplete. [`Reserve::restore`]
    /// allocates the file.
    pub fn open(disk: Arc<dyn Disk>, write_buffer_bytes: usize) -> io::Result<Self> {
        let size = size(disk.room(), write_buffer_bytes as u64);
        let there = disk.list()?.iter().any(|name| name == NAME);
        let whole = there && disk.len(NAME)? == size && disk.used(NAME)? >= size;
        if there && !whole {
            disk.open(NAME)?.set_len(0)?;
        }
        let (database, log) = (Mutex::default(), Mutex::default());
        Ok(Self { disk, size, database, log, whole: Mutex::new(whole) })
    }

    /// Returns the full size of the reserve in bytes, or 0 if the disk capacity is unknown.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Returns whether the reserve is fully allocated. Also returns true if the disk capacity is
    /// unknown, because no reserve is used then.
    pub fn is_whole(&self) -> bool {
        self.size == 0 || *lock(&self.whole)
    }

    /// Allocates the reserve if it is missing and fits, after waiting for writes in progress.
    /// Returns whether the reserve is allocated.
    pub fn restore(&self) -> io::Result<bool> {
        if self.size == 0 || *lock(&self.whole) {
            return Ok(true);
        }
        if !fits(self.disk.room(), self.size) {
            return Ok(false);
        }
        let (_database, _log) = (lock(&self.database), lock(&self.log));
        let mut whole = lock(&self.whole);
        let file = self.disk.open(NAME)?;
        if *whole || !file.can_grow(2 * self.size)? {
            return Ok(*whole);
        }
        match file.allocate(self.size).and_then(|()| file.sync()) {
            Ok(()) => *whole = true,
            // Another process used the space first.
            Err(error) if is_full(&error) => file.set_len(0)?,
            Err(error) => return Err(error),
        }
        self.disk.sync_names()?;
        Ok(*whole)
    }

    /// Releases the reserve if `bytes` more bytes would not otherwise fit on the disk. May wait for
    /// writes in progress.
    pub fn ensure_room(&self, bytes: u64) -> io::Result<()> {
        self.ensure_room_beside(bytes, || Some(lock(&self.database)))
    }

    /// Works like [`Reserve::ensure_space`], but never waits for a database write. The quota check
    /// is skipped while one is in progress.
    pub fn ensure_room_for_log(&self, bytes: u64) -> io::Result<()> {
        self.ensure_room_beside(bytes, || match self.database.try_lock() {
            Ok(alone) => Some(alone),
            Err(TryLockError::Poisoned(alone)) => Some(alone.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        })
    }

    fn ensure_room_beside<'a>(
        &'a self,
        bytes: u64,
        database: impl FnOnce() -> Option<MutexGuard<'a, ()>>,
    ) -> io::Result<()> {
        let whole = lock(&self.whole);
        if !*whole {
            return Ok(());
        }
        if is_short(self.disk.room(), self.size, bytes) {
            return self.give_up(whole, "insufficient free space");
        }
        drop(whole);
        if bytes == 0 {
            return Ok(());
        }
        let Some(_database) = database() else { return Ok(()) };
        let _log = lock(&self.log);
        let whole = lock(&self.whole);
        if !*whole || self.disk.open(NAME)?.can_grow(margin(self.size, bytes))? {
            return Ok(());
        }
        self.give_up(whole, "disk quota exceeded")
    }

    fn give_up(&self, mut whole: MutexGuard<'_, bool>, why: &str) -> io::Result<()> {
        *whole = false;
        let file = self.disk.open(NAME)?;
        file.set_len(0)?;
        file.sync()?; // a file system may not free the blocks until the sync
        tracing::error!(bytes = self.size, why, "disk full; released the reserved space");
        Ok(())
    }

    /// Returns the guard that must be held while writing the database.
    pub fn writing_database(&self) -> MutexGuard<'_, ()> {
        lock(&self.database)
    }

    /// Returns the guard that must be held while writing the log.
    pub fn writing_log(&self) -> MutexGuard<'_, ()> {
        lock(&self.log)
    }
}

/// Returns the disk space that flushing a memtable of the given size may need, in bytes.
pub fn checkpoint_bytes(memtable_bytes: usize) -> u64 {
    GROWTH * memtable_bytes as u64
}

/// Returns the size of the reserve: the maximum memtable size plus some log, limited to a small
/// fraction of the disk. Returns 0 if the disk capacity is unknown.
fn size(room: Room, write_buffer_bytes: u64) -> u64 {
    match room.total_bytes {
        0 => 0,
        total => (2 * write_buffer_bytes + LOG_BYTES).min((total / DISK_PARTS).max(MARGIN_BYTES)),
    }
}

/// Returns whether a reserve of `size` bytes must be released before `bytes` more are written.
/// Returns false if the disk capacity is unknown.
fn is_short(room: Room, size: u64, bytes: u64) -> bool {
    room.total_bytes > 0 && room.free_bytes < margin(size, bytes)
}

/// Returns the free space required for a write of `bytes`. The result is capped at the reserve's
/// size, because releasing the reserve cannot provide more.
fn margin(size: u64, bytes: u64) -> u64 {
    (MARGIN_BYTES + bytes).min(size)
}

/// Returns whether a reserve of `size` bytes can be recreated. Enough space must remain that it is
/// not released again immediately.
fn fits(room: Room, size: u64) -> bool {
    room.free_bytes >= 2 * size
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1024 * 1024;

    fn room(total_mib: u64, free_mib: u64) -> Room {
        Room { total_bytes: total_mib * MIB, free_bytes: free_mib * MIB, ..Room::default() }
    }

    #[test]
    fn it_holds_a_memtable_and_some_log_and_little_of_a_small_disk() {
        assert_eq!(size(room(1 << 20, 0), 32 * MIB), 128 * MIB);
        assert_eq!(size(room(2000, 0), 32 * MIB), 40 * MIB);
        assert_eq!(size(room(100, 0), 32 * MIB), 32 * MIB);
        assert_eq!(size(Room::default(), 32 * MIB), 0);
    }

    #[test]
    fn it_goes_when_what_comes_next_would_not_fit() {
        let size = 128 * MIB;
        assert!(!is_short(room(1 << 20, 33), size, MIB));
        assert!(is_short(room(1 << 20, 32), size, MIB));
        assert!(!is_short(room(1 << 20, 128), size, 1000 * MIB), "releasing the reserve would not help");
        assert!(is_short(room(1 << 20, 127), size, 1000 * MIB));
        assert!(!is_short(Room::default(), size, MIB), "the capacity is unknown");
    }

    #[test]
    fn once_given_up_it_does_not_come_back_for_its_own_room() {
        for size in [1, 20 * MIB, 128 * MIB] {
            for free in (0..400 * MIB).step_by(MIB as usize / 2) {
                let before = Room { total_bytes: u64::MAX, free_bytes: free, ..Room::default() };
                let after = Room { free_bytes: free + size, ..before };
                let goes = is_short(before, size, u64::MAX / 2);
                assert!(!goes || !fits(after, size), "a reserve of {size} bytes oscillates with {free} bytes free");
                let made = Room { free_bytes: free.saturating_sub(size), ..before };
                assert!(!fits(before, size) || !is_short(made, size, u64::MAX / 2));
            }
        }
    }
}
