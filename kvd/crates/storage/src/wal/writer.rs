//! Appends commit groups to the write-ahead log and rotates its segments.

use super::format::{BLOCK, Entry, Group, UNKNOWN, position, segment_head, segment_name};
use super::replay::{Replayed, replay};
use super::spares::Spares;
use crate::disk::{Disk, DiskFile};
use kvd_runtime::clock;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::SyncSender;

/// The log, as its one writer holds it.
#[derive(Debug)]
pub struct Log {
    disk: Arc<dyn Disk>,
    spares: Arc<Spares>,
    /// Segments that ended and are not yet given up.
    ended: Vec<u64>,
    /// Those that had been applied when it was opened.
    applied: Vec<u64>,
    number: u64,
    file: Box<dyn DiskFile>,
    salt: u64,
    length: u64,
    offset: u64,
    index: u32,
    appended: u64,
    recovered: u64,
    taken: Option<SyncSender<()>>,
}

impl Log {
    /// Reads every segment after number `applied` in order, hands each entry on with the segment's
    /// number and where in it the entry's value begins, and begins a new segment. Entries of a segment share
    /// memory.
    ///
    /// With `has_begun` a log was begun here before: there is a segment after `applied`, and none is
    /// missing between two.
    pub fn open(
        disk: Arc<dyn Disk>,
        segment_bytes: u64,
        (applied, has_begun): (u64, bool),
        apply: impl FnMut((u64, u64), Entry),
    ) -> io::Result<(Self, Replayed)> {
        let files = disk.list()?;
        let spares = Arc::new(Spares::open(Arc::clone(&disk), segment_bytes, &files)?);
        let mut numbers: Vec<u64> =
            files.iter().filter_map(|name| name.strip_prefix("log-")?.parse().ok()).collect();
        numbers.sort_unstable();
        let last = numbers.last().copied().unwrap_or(0).max(applied);
        let (old, live): (Vec<u64>, Vec<u64>) = numbers.into_iter().partition(|n| *n <= applied);
        let (replayed, before) = replay(&*disk, segment_bytes, (applied, has_begun), &live, apply)?;
        // All that was in `applied` and before it is in the database.
        let recovered = before.map_or(0, |(number, groups)| position(number, groups));
        let recovered = recovered.max(position(applied, u32::MAX));
        let number = last + 1;
        let groups_before =
            before.filter(|(n, _)| *n == last).map_or(UNKNOWN, |(_, groups)| groups);
        let (file, salt, length) =
            begin_segment(&*disk, &spares, number, groups_before, segment_bytes)?;
        let log = Self {
            disk,
            spares,
            ended: live,
            applied: old,
            number,
            salt,
            file,
            length,
            offset: BLOCK as u64,
            index: 0,
            appended: 0,
            recovered,
            taken: None,
        };
        Ok((log, replayed))
    }

    /// Makes a group durable; returns the number of its segment and where in it the group begins. On an
    /// error nothing more may be appended: whether the group is on disk is unknown.
    pub fn append(&mut self, group: &mut Group) -> io::Result<(u64, u64)> {
        let needed = group.padded_bytes();
        if self.offset + needed > self.length {
            self.spares.mark_busy();
            self.begin_next(needed)?;
        }
        let bytes = group.seal(self.salt, self.number, self.index);
        self.file.write_at(self.offset, bytes)?;
        self.file.sync()?;
        let place = (self.number, self.offset);
        self.offset += needed;
        self.index += 1;
        self.appended += needed;
        Ok(place)
    }

    /// How far it had got when it was opened, by what was found of it: at least as far as
    /// [`Log::position`] ever said, unless something is missing.
    pub fn recovered(&self) -> u64 {
        self.recovered
    }

    /// How far it has got: all up to there is durable. It never goes back.
    pub fn position(&self) -> u64 {
        self.recovered.max(position(self.number, self.index))
    }

    /// What appending a group takes of the room on the disk, bytes: a segment, if there is none to
    /// be used again.
    pub fn room_for(&self, group: &Group) -> u64 {
        let needed = group.padded_bytes();
        match self.offset + needed > self.length {
            true if needed + BLOCK as u64 > self.spares.segment_bytes() => needed + BLOCK as u64,
            true => self.room_for_next(),
            false => 0,
        }
    }

    /// The same of [`Log::rotate`].
    pub fn room_for_next(&self) -> u64 {
        if self.spares.is_empty() { self.spares.segment_bytes() } else { 0 }
    }

    /// Begins a new segment; returns the numbers of all that ended since this was last called.
    /// They are the caller's to [`Spares::recycle`] once all they hold is in the database or superseded.
    pub fn rotate(&mut self) -> io::Result<Vec<u64>> {
        self.begin_next(0)?;
        self.appended = 0;
        Ok(std::mem::take(&mut self.ended))
    }

    /// How far the segment that is written to is full, bytes.
    pub fn written(&self) -> u64 {
        self.offset
    }

    /// Whether little would be left unused of the segment that is written to, were it to end now.
    pub fn is_nearly_full(&self) -> bool {
        self.length - self.offset <= self.length / 32
    }

    /// Numbers of the segments that ended and were not taken yet.
    pub fn ended(&self) -> &[u64] {
        &self.ended
    }

    /// Numbers of the segments that were read when the log was opened, for the caller to
    /// [`Spares::recycle`] once all they hold is in the database or superseded.
    pub fn take_ended(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.ended)
    }

    /// Numbers of the segments whose entries were all in the database when the log was opened.
    pub fn take_applied(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.applied)
    }

    /// The segment that is written to.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Bytes appended since [`Log::rotate`] was last called: what a restart would read back.
    pub fn appended(&self) -> u64 {
        self.appended
    }

    /// Whoever is to make spare segments is told whenever one was taken.
    pub fn tell_when_taken(&mut self, taken: SyncSender<()>) {
        self.taken = Some(taken);
    }

    /// The segments to be used again: shared with whoever finds out which ones are.
    pub fn spares(&self) -> Arc<Spares> {
        Arc::clone(&self.spares)
    }

    fn begin_next(&mut self, needed: u64) -> io::Result<()> {
        let length = self.spares.segment_bytes().max(needed + BLOCK as u64);
        let (disk, next) = (&*self.disk, self.number + 1);
        (self.file, self.salt, self.length) =
            begin_segment(disk, &self.spares, next, self.index, length)?;
        self.ended.push(self.number);
        self.number += 1;
        (self.offset, self.index) = (BLOCK as u64, 0);
        if let Some(taken) = &self.taken {
            let _ = taken.try_send(()); // or that is about to be looked at
        }
        Ok(())
    }
}

fn begin_segment(
    disk: &dyn Disk,
    spares: &Spares,
    number: u64,
    groups_before: u32,
    length: u64,
) -> io::Result<(Box<dyn DiskFile>, u64, u64)> {
    let (spare, file) = spares.take(length)?;
    let salt = clock::random_u64();
    file.write_at(0, &segment_head(number, groups_before, salt))?;
    file.sync()?;
    // Not before: a segment without a header is a damaged one.
    let name = segment_name(number);
    disk.rename(&spare, &name)?;
    disk.sync_names()?;
    Ok((disk.open(&name)?, salt, length))
}
