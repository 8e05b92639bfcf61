//! The reserve: room on the disk that is this node's already, kept in a file of nothing. Whoever
//! else fills the disk, a checkpoint, the log of deletes and repairs and a clean stop still find
//! room. It is given up just before something is written that would not fit, never upon an error:
//! a database that has failed once stops the store. From then on the node takes no client puts,
//! until there is room to make the reserve again.
//!
//! No file system tells of a quota: it is found out by trying. That takes for a moment what others may
//! want, so it is tried only while nothing else is written here: neither the database nor the log.

use super::disk::{Disk, Room, is_full};
use super::locks::lock;
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, TryLockError};

/// Its file.
pub const NAME: &str = "reserve";

/// For segments of the log and what is small, bytes.
const LOG_BYTES: u64 = 64 * 1024 * 1024;

/// Of a disk, at most one part in so many, unless that is less than the margin.
const DISK_PARTS: u64 = 50;

/// What is left free beside what a write is known to need, bytes: two segments of the log.
const MARGIN_BYTES: u64 = 32 * 1024 * 1024;

/// How much a checkpoint may grow the database for each byte it brings in: small records are
/// written with the pages they are in.
const GROWTH: u64 = 4;

/// What a start writes before it knows what is in the log, bytes.
pub const START_BYTES: u64 = 1024 * 1024;

/// What a clean stop writes last: a mark into each file of the database, bytes.
pub const STOP_BYTES: u64 = 1024 * 1024;

/// Room kept back. Its locks are taken in the order they stand here.
#[derive(Debug)]
pub struct Reserve {
    disk: Arc<dyn Disk>,
    size: u64,
    /// Held while the database is written, which may take long.
    database: Mutex<()>,
    /// Held while the log is written, which never takes long.
    log: Mutex<()>,
    whole: Mutex<bool>,
}

impl Reserve {
    /// Finds what is there of it. It is made by [`Reserve::restore`].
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

    /// Its size when whole, bytes; 0 where the room on the disk is not known.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// Whether it is there, or nothing is known of the room.
    pub fn is_whole(&self) -> bool {
        self.size == 0 || *lock(&self.whole)
    }

    /// Makes it if it is not there and fits, once nothing else is written. Whether it is whole.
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
            // Somebody else was faster.
            Err(error) if is_full(&error) => file.set_len(0)?,
            Err(error) => return Err(error),
        }
        self.disk.sync_names()?;
        Ok(*whole)
    }

    /// Makes sure, as far as it can, that `bytes` more fit on the disk: gives itself up if not. It
    /// waits for whoever writes.
    pub fn ensure_room(&self, bytes: u64) -> io::Result<()> {
        self.ensure_room_beside(bytes, || Some(lock(&self.database)))
    }

    /// The same for the log, which does not wait for the database: while that is written, a quota is
    /// not looked for.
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
            return self.give_up(whole, "no room");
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
        self.give_up(whole, "a quota")
    }

    fn give_up(&self, mut whole: MutexGuard<'_, bool>, why: &str) -> io::Result<()> {
        *whole = false;
        let file = self.disk.open(NAME)?;
        file.set_len(0)?;
        file.sync()?; // a file system may hold on to what was freed until then
        tracing::error!(bytes = self.size, why, "the disk is full: the reserve is given up");
        Ok(())
    }

    /// Held by who writes the database.
    pub fn writing_database(&self) -> MutexGuard<'_, ()> {
        lock(&self.database)
    }

    /// Held by who writes the log.
    pub fn writing_log(&self) -> MutexGuard<'_, ()> {
        lock(&self.log)
    }
}

/// What bringing a memtable of so many bytes into the database may take, bytes.
pub fn checkpoint_bytes(memtable_bytes: usize) -> u64 {
    GROWTH * memtable_bytes as u64
}

/// A memtable at its largest, and some of the log; little of a small disk. 0 where nothing is known.
fn size(room: Room, write_buffer_bytes: u64) -> u64 {
    match room.total_bytes {
        0 => 0,
        total => (2 * write_buffer_bytes + LOG_BYTES).min((total / DISK_PARTS).max(MARGIN_BYTES)),
    }
}

/// Whether a reserve of `size` has to go, so that `bytes` can be written. Where nothing is known of
/// the room, it stays.
fn is_short(room: Room, size: u64, bytes: u64) -> bool {
    room.total_bytes > 0 && room.free_bytes < margin(size, bytes)
}

/// What has to be free where `bytes` are to be written. Beyond its size a reserve could not help.
fn margin(size: u64, bytes: u64) -> u64 {
    (MARGIN_BYTES + bytes).min(size)
}

/// Whether a reserve of `size` can be made again: with as much left as would make it go, or it
/// would come and go.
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
        assert!(!is_short(room(1 << 20, 128), size, 1000 * MIB), "it could not help");
        assert!(is_short(room(1 << 20, 127), size, 1000 * MIB));
        assert!(!is_short(Room::default(), size, MIB), "unknown");
    }

    #[test]
    fn once_given_up_it_does_not_come_back_for_its_own_room() {
        for size in [1, 20 * MIB, 128 * MIB] {
            for free in (0..400 * MIB).step_by(MIB as usize / 2) {
                let before = Room { total_bytes: u64::MAX, free_bytes: free, ..Room::default() };
                let after = Room { free_bytes: free + size, ..before };
                let goes = is_short(before, size, u64::MAX / 2);
                assert!(!goes || !fits(after, size), "{size} comes and goes at {free}");
                let made = Room { free_bytes: free.saturating_sub(size), ..before };
                assert!(!fits(before, size) || !is_short(made, size, u64::MAX / 2));
            }
        }
    }
}
