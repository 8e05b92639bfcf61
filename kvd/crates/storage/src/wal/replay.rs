//! Replays the write-ahead log after a restart, and distinguishes a torn tail from corruption.
//!
//! Each commit group is synced before the next one is written, so a crash can tear only the last
//! group. An unreadable group at the end of the log is therefore treated as a torn write that was
//! never acknowledged. A group that differs from its checksum by a single bit is corrected first.
//!
//! If any group follows an unreadable one, the unreadable group must have been synced, so
//! acknowledged data is corrupt. This holds even if only the header of the later group is readable.
//! Data is also corrupt if replay finds fewer groups in a segment than the next segment's header
//! records for it, or a readable group that is out of sequence, because a misdirected write has then
//! replaced another group. Replay reports all of these cases as corruption, and still applies every
//! readable group in the order in which it was written.
//!
//! A damaged segment header is reconstructed from the groups that follow it.

use super::format::{
    BLOCK, Entry, GROUP_HEADER_BYTES, UNKNOWN_GROUP_COUNT, correct_segment_header, encode_position,
    encode_segment_header, find_flipped_bit, list_segments, parse_group, parse_group_header,
    parse_segment_header, recover_salt, segment_file_name,
};
use crate::damage::FilePlace;
use crate::disk::{Disk, DiskFile};
use crate::record::LogLocation;
use bytes::Bytes;
use std::io;

/// A corrupt region of the log that contained acknowledged writes. Replay skips the region and
/// applies the readable commit groups before and after it.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Corruption {
    /// The name of the segment file.
    pub segment: String,
    /// The byte offset of the corruption, or `None` if groups are missing from the end of the
    /// segment.
    pub offset: Option<u64>,
}

/// Whether an earlier start is known to have created the log.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum LogState {
    /// No start has completed, so segments may be missing or incomplete.
    New,
    /// The log was created, so a missing segment or segment header indicates corruption.
    Existing,
}

/// The result of replaying the log.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ReplayReport {
    /// The number of commit groups applied.
    pub groups: u64,
    /// The corrupt regions of the WAL in which acknowledged commit groups could not be read.
    pub corruptions: Vec<Corruption>,
    /// The number of flipped bits and segment headers that were corrected.
    pub corrected_bits: u64,
}

/// A log that has been replayed, and to which no segment has been added yet.
#[derive(Debug)]
pub struct ReplayedLog {
    /// The numbers of the segments that had already been applied to the database.
    pub(super) applied: Vec<u64>,
    /// The numbers of the segments that were replayed.
    pub(super) live: Vec<u64>,
    /// The highest segment number that has been used.
    pub(super) last: u64,
    /// The number of commit groups in that segment.
    pub(super) last_groups: u32,
    /// The recovered WAL position. Unless data was lost, it is at least as high as every position that
    /// [`super::Log::position`] returned before the restart.
    pub position: u64,
}

/// Replays in order all segments whose number is greater than `applied`.
///
/// `apply` is called for each entry, with the segment number and offset of the entry's value. The
/// entries of a segment share one buffer.
///
/// The segments of an existing log must be numbered consecutively from `applied + 1`, and at least
/// one must exist. Missing segments are reported as corruption.
pub fn replay(
    disk: &dyn Disk,
    segment_bytes: u64,
    applied: u64,
    state: LogState,
    apply: impl FnMut(LogLocation, Entry),
) -> io::Result<(ReplayedLog, ReplayReport)> {
    let numbers = list_segments(&disk.list()?);
    let (old, live): (Vec<u64>, Vec<u64>) = numbers.into_iter().partition(|n| *n <= applied);
    let (report, end) = replay_segments(disk, segment_bytes, applied, state, &live, apply)?;
    let (last, last_groups) = end.unwrap_or((applied, UNKNOWN_GROUP_COUNT));
    let position = encode_position(last, last_groups);
    Ok((ReplayedLog { applied: old, live, last, last_groups, position }, report))
}

/// Replays the segments in `live`. Also returns the last one's number and commit group count.
fn replay_segments(
    disk: &dyn Disk,
    segment_bytes: u64,
    applied: u64,
    state: LogState,
    live: &[u64],
    mut apply: impl FnMut(LogLocation, Entry),
) -> io::Result<(ReplayReport, Option<(u64, u32)>)> {
    let mut replayed = ReplayReport::default();
    let mut before = None;
    let mut next = applied + 1;
    for &number in live {
        if state == LogState::Existing && number != next {
            replayed
                .corruptions
                .push(Corruption { segment: segment_file_name(next), offset: None });
        }
        next = number + 1;
        let segment = Segment::read(disk, number, &mut replayed)?;
        if let Some((previous, groups)) = before
            && previous + 1 == number
            && segment.header().is_some_and(|(before, _)| before > groups)
        {
            let segment = segment_file_name(previous);
            replayed.corruptions.push(Corruption { segment, offset: None });
        }
        before = Some((number, segment.replay(state, segment_bytes, &mut replayed, &mut apply)));
    }
    if state == LogState::Existing && live.is_empty() {
        replayed.corruptions.push(Corruption { segment: segment_file_name(next), offset: None });
    }
    Ok((replayed, before))
}

/// Calls `take` for each readable entry in a WAL segment, passing the entry and the location of its
/// value. Skips unreadable commit groups. All entries share one buffer.
pub fn read_entries(
    disk: &dyn Disk,
    number: u64,
    mut take: impl FnMut(LogLocation, Entry),
) -> io::Result<()> {
    let segment = Segment::load(number, &*disk.open(&segment_file_name(number))?)?;
    segment.replay(LogState::Existing, 0, &mut ReplayReport::default(), &mut take);
    Ok(())
}

/// A log segment that has been loaded into memory for replay.
pub(super) struct Segment {
    pub(super) number: u64,
    pub(super) bytes: Bytes,
}

impl Segment {
    fn read(disk: &dyn Disk, number: u64, replayed: &mut ReplayReport) -> io::Result<Self> {
        let name = segment_file_name(number);
        let file = disk.open(&name)?;
        // Every replayed group must be durable. The next segment's header records this segment's
        // group count, so a group that was only in the page cache could later be reported as lost.
        file.sync()?;
        file.evict_cached()?;
        let mut segment = Self::load(number, &*file)?;
        if let Some(header) = segment.reconstruct_header() {
            file.write_at(0, &header)?;
            file.sync()?;
            tracing::warn!(
                file = name,
                "reconstructed a damaged WAL segment header; check the disk and the memory"
            );
            replayed.corrected_bits += 1;
            segment = Self::load(number, &*file)?;
        }
        let flips = segment.find_flipped_bits();
        if flips.is_empty() {
            return Ok(segment);
        }
        for (offset, original) in flips {
            FilePlace { file: &*file, name: &name, offset: 0 }
                .write_corrected_byte(offset, original)?;
            replayed.corrected_bits += 1;
        }
        Self::load(number, &*file)
    }

    /// Returns a replacement for a header that has more damage than one flipped bit.
    fn reconstruct_header(&self) -> Option<Vec<u8>> {
        let mut header = self.bytes.get(..BLOCK)?.to_vec();
        // A group that was written over the header may be the only copy of its entries.
        let has_group = parse_group_header(&header, self.number).is_some();
        if has_group
            || self.header().is_some()
            || correct_segment_header(&mut header, self.number).is_some()
        {
            return None;
        }
        let salt = recover_salt(&self.bytes, self.number)?;
        Some(encode_segment_header(self.number, UNKNOWN_GROUP_COUNT, salt))
    }

    /// Returns the offset and the original value of each byte in which a bit can be corrected.
    fn find_flipped_bits(&self) -> Vec<(usize, u8)> {
        let mut header = self.bytes[..BLOCK.min(self.bytes.len())].to_vec();
        let in_header = correct_segment_header(&mut header, self.number);
        let mut flips = Vec::from_iter(in_header.map(|offset| (offset, header[offset])));
        let Some((_, salt)) = parse_segment_header(&header, self.number) else { return flips };
        let mut at = BLOCK;
        while at < self.bytes.len() {
            let rest = self.bytes.slice(at..);
            if let Some((.., length)) = parse_group(&rest, salt, self.number) {
                at += length;
                continue;
            }
            let flip = find_flipped_bit(&rest, salt, self.number);
            flips.extend(flip.map(|(offset, original)| (at + offset, original)));
            at += BLOCK;
        }
        flips
    }

    fn load(number: u64, file: &dyn DiskFile) -> io::Result<Self> {
        let mut bytes = vec![0; file.len()? as usize];
        file.read_at(0, &mut bytes).map_err(|error| {
            let name = segment_file_name(number);
            io::Error::new(error.kind(), format!("cannot read {name}: {error}"))
        })?;
        Ok(Self { number, bytes: bytes.into() })
    }

    fn header(&self) -> Option<(u32, u64)> {
        parse_segment_header(&self.bytes, self.number)
    }

    fn has_group_headers(&self) -> bool {
        self.bytes.chunks(BLOCK).any(|block| parse_group_header(block, self.number).is_some())
    }

    /// Returns whether a later commit group was written after the unreadable group at `offset`,
    /// whose position in the segment is `index`.
    fn has_group_after(&self, offset: usize, index: u32) -> bool {
        let tail = &self.bytes[offset..];
        // Skip the body of the unreadable group, because a client's value can imitate a header.
        let length = parse_group_header(tail, self.number)
            .filter(|header| header.index == index && header.length <= tail.len())
            .map_or(BLOCK, |header| header.length);
        let blocks = tail.chunks(BLOCK).skip(length.div_ceil(BLOCK));
        blocks.filter_map(|block| parse_group_header(block, self.number)).any(|it| it.index > index)
    }

    /// Applies the segment's commit groups. Returns the number of groups that the segment is known
    /// to have contained, including corrupt ones.
    ///
    /// In an existing log, a missing header is reported as corruption, because kvd writes the
    /// header before it gives a segment file its final name. A segment shorter than `min_length` is
    /// reported as truncated.
    pub(super) fn replay(
        &self,
        state: LogState,
        min_length: u64,
        replayed: &mut ReplayReport,
        apply: &mut impl FnMut(LogLocation, Entry),
    ) -> u32 {
        let mut report = |offset: Option<usize>| {
            let (segment, offset) = (segment_file_name(self.number), offset.map(|at| at as u64));
            replayed.corruptions.push(Corruption { segment, offset });
        };
        let header = self.header();
        if header.is_none() && (state == LogState::Existing || self.has_group_headers()) {
            report(Some(0));
        }
        let salt = header.map(|(_, salt)| salt).or_else(|| recover_salt(&self.bytes, self.number));
        let Some(salt) = salt else { return 0 }; // no group can be verified
        let read_group = |at: usize| parse_group(&self.bytes.slice(at..), salt, self.number);
        let mut apply_group = |at: usize, entries: Vec<(usize, Entry)>| {
            for (offset, entry) in entries {
                apply(LogLocation { segment: self.number, offset: (at + offset) as u64 }, entry);
            }
            replayed.groups += 1;
        };

        // After a gap, groups are deferred, because a misplaced one may precede those that are older.
        let (mut next_to_apply, mut deferred) = (0, Vec::new());
        let mut at = if header.is_some() { BLOCK } else { 0 };
        let (mut expected, mut first_unreadable) = (0, None);
        while at + GROUP_HEADER_BYTES <= self.bytes.len() {
            let Some((index, entries, length)) = read_group(at) else {
                first_unreadable.get_or_insert(at);
                at += BLOCK;
                continue;
            };
            if let Some(offset) = first_unreadable.take().or((index != expected).then_some(at)) {
                report(Some(offset));
            }
            if index == next_to_apply {
                apply_group(at, entries);
                next_to_apply = index.saturating_add(1);
            } else {
                deferred.push((index, at));
            }
            expected = index.saturating_add(1);
            at += length;
        }
        deferred.retain(|(index, _)| *index >= next_to_apply);
        deferred.sort_unstable();
        let count = deferred.last().map_or(next_to_apply, |(index, _)| index.saturating_add(1));
        for (_, at) in deferred {
            apply_group(at, read_group(at).map(|(_, entries, _)| entries).unwrap_or_default());
        }

        if (self.bytes.len() as u64) < min_length {
            // The segment was zero-filled to its full length before use, so it has been truncated.
            let is_group =
                |at: &usize| parse_group_header(&self.bytes[*at..], self.number).is_some();
            report(first_unreadable.filter(is_group));
        } else if first_unreadable.is_some_and(|offset| self.has_group_after(offset, expected)) {
            report(first_unreadable);
        }
        count
    }
}
