//! Appends commit groups to the write-ahead log and rotates its segments.

use super::format::{
    BLOCK, CommitGroup, encode_position, encode_segment_header, segment_file_name,
};
use super::replay::ReplayedLog;
use super::spares::SparePool;
use crate::disk::{Disk, DiskFile};
use crate::record::LogLocation;
use crate::reserve::Reserve;
use kvd_runtime::clock;
use std::io;
use std::sync::Arc;
use tokio::sync::mpsc::Sender;

/// The write side of the log.
#[derive(Debug)]
pub struct Log {
    disk: Arc<dyn Disk>,
    reserve: Arc<Reserve>,
    spares: Arc<SparePool>,
    /// The numbers of the closed segments that have not been returned to the caller yet.
    closed_segments: Vec<u64>,
    /// The numbers of the segments that had already been applied to the database when the WAL was
    /// opened.
    applied: Vec<u64>,
    number: u64,
    file: Box<dyn DiskFile>,
    salt: u64,
    length: u64,
    offset: u64,
    index: u32,
    appended: u64,
    recovered: u64,
    spare_taken: Option<Sender<()>>,
}

impl Log {
    /// Continues a replayed log in a new segment.
    pub fn open(
        disk: Arc<dyn Disk>,
        reserve: Arc<Reserve>,
        segment_bytes: u64,
        replayed: ReplayedLog,
    ) -> io::Result<Self> {
        let ReplayedLog { applied, live, last, last_groups, position: recovered } = replayed;
        let spares = Arc::new(SparePool::open(Arc::clone(&disk), segment_bytes, &disk.list()?)?);
        let number = last + 1;
        let (file, salt, length) =
            begin_segment(&*disk, &reserve, &spares, number, last_groups, segment_bytes)?;
        Ok(Self {
            disk,
            reserve,
            spares,
            closed_segments: live,
            applied,
            number,
            salt,
            file,
            length,
            offset: BLOCK as u64,
            index: 0,
            appended: 0,
            recovered,
            spare_taken: None,
        })
    }

    /// Appends a commit group to the WAL and syncs it to disk. Returns the group's location.
    ///
    /// The caller must not append again after an error, because the failed group may or may not be
    /// on disk.
    pub fn append(&mut self, group: &mut CommitGroup) -> io::Result<LogLocation> {
        let needed = group.padded_bytes();
        if self.offset + needed > self.length {
            self.spares.mark_busy();
            self.begin_next_segment(needed)?;
        }
        let bytes = group.seal(self.salt, self.number, self.index);
        debug_assert_eq!(bytes.len() as u64, needed, "the next group would overlap this one");
        self.reserve.retry_if_full(|| self.file.write_at(self.offset, bytes))?;
        self.file.sync()?;
        let location = LogLocation { segment: self.number, offset: self.offset };
        self.offset += needed;
        self.index += 1;
        self.appended += needed;
        Ok(location)
    }

    /// Returns the WAL position that was recovered at startup.
    pub fn recovered_position(&self) -> u64 {
        self.recovered
    }

    /// Returns the position up to which the log is durable. The position never decreases.
    pub fn position(&self) -> u64 {
        self.recovered.max(encode_position(self.number, self.index))
    }

    /// Returns the additional disk space needed to append `group`, in bytes. The space for a whole
    /// segment is counted when the segment begins.
    pub fn space_for_append(&self, group: &CommitGroup) -> u64 {
        let needed = group.padded_bytes();
        match self.offset + needed > self.length {
            true if needed + BLOCK as u64 > self.spares.segment_bytes() => needed + BLOCK as u64,
            true => self.space_for_rotation(),
            false => 0,
        }
    }

    /// Returns the additional disk space that [`Log::rotate`] needs, in bytes.
    pub fn space_for_rotation(&self) -> u64 {
        if self.spares.has_preallocated_spare() { 0 } else { self.spares.segment_bytes() }
    }

    /// Starts a new segment, and returns the numbers of all segments closed since the last call.
    /// The caller must pass each segment to [`SparePool::recycle`] once all of its entries have
    /// been stored in the database or overwritten.
    pub fn rotate(&mut self) -> io::Result<Vec<u64>> {
        self.begin_next_segment(0)?;
        self.appended = 0;
        Ok(std::mem::take(&mut self.closed_segments))
    }

    /// Returns the number of bytes used in the active segment.
    pub fn active_bytes(&self) -> u64 {
        self.offset
    }

    /// Returns whether the active segment is nearly full, so that rotating now would waste little
    /// space.
    pub fn is_nearly_full(&self) -> bool {
        self.length - self.offset <= self.length / 32
    }

    /// Returns the numbers of the closed segments that have not yet been returned by
    /// [`Log::rotate`] or [`Log::take_closed_segments`].
    pub fn closed_segments(&self) -> &[u64] {
        &self.closed_segments
    }

    /// Removes and returns the numbers of the segments that were replayed at startup. The caller
    /// must pass each segment to [`SparePool::recycle`] once all of its entries have been stored in
    /// the database or overwritten.
    pub fn take_closed_segments(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.closed_segments)
    }

    /// Removes and returns the numbers of the segments that had already been fully applied to the
    /// database when the WAL was opened.
    pub fn take_applied_segments(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.applied)
    }

    /// Returns the number of the active segment.
    pub fn active_segment(&self) -> u64 {
        self.number
    }

    /// Returns the number of bytes appended since the last call to [`Log::rotate`]. A restart would
    /// have to replay these bytes.
    pub fn appended_bytes(&self) -> u64 {
        self.appended
    }

    /// Registers a channel that is notified whenever the log takes a segment from the spare pool.
    pub fn notify_on_spare_taken(&mut self, taken: Sender<()>) {
        self.spare_taken = Some(taken);
    }

    /// Returns the shared pool of spare segments.
    pub fn spares(&self) -> Arc<SparePool> {
        Arc::clone(&self.spares)
    }

    fn begin_next_segment(&mut self, needed: u64) -> io::Result<()> {
        let length = self.spares.segment_bytes().max(needed + BLOCK as u64);
        let (disk, next) = (&*self.disk, self.number + 1);
        (self.file, self.salt, self.length) =
            begin_segment(disk, &self.reserve, &self.spares, next, self.index, length)?;
        self.closed_segments.push(self.number);
        self.number += 1;
        (self.offset, self.index) = (BLOCK as u64, 0);
        if let Some(taken) = &self.spare_taken {
            let _ = taken.try_send(()); // fails if a notification is already pending
        }
        Ok(())
    }
}

fn begin_segment(
    disk: &dyn Disk,
    reserve: &Reserve,
    spares: &SparePool,
    number: u64,
    groups_before: u32,
    length: u64,
) -> io::Result<(Box<dyn DiskFile>, u64, u64)> {
    let (spare, file) = spares.take(length)?;
    let salt = clock::random_u64();
    let header = encode_segment_header(number, groups_before, salt);
    reserve.retry_if_full(|| file.write_at(0, &header))?;
    file.sync()?;
    // Rename the file only now, because a segment without a header counts as corrupt.
    let name = segment_file_name(number);
    disk.rename(&spare, &name)?;
    disk.sync_directory()?;
    Ok((disk.open(&name)?, salt, length))
}
