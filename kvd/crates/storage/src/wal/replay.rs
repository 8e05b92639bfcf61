//! Replays the write-ahead log after a restart, and distinguishes a torn tail from corruption.
//!
//! Each commit group is synced before the next one is written, so a crash can tear only the last
//! group. An unreadable group at the end of the log is therefore treated as a torn write that was
//! never acknowledged. A group that differs from its checksum by a single bit is corrected first.
//!
//! If any group follows an unreadable one, the unreadable group must have been synced, so
//! acknowledged data is corrupt. This holds even if only the header of the later group is readable.
//! Data is also corrupt if replay finds fewer groups in a segment than the next segment's header
//! records for it. Replay reports all of these cases as corruption.

use super::format::{
    BLOCK, Entry, GROUP_HEADER_BYTES, correct_segment_header, find_flipped_bit, parse_group,
    parse_group_header, parse_segment_header, segment_file_name,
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
    /// The number of flipped bits that were corrected.
    pub corrected_bits: u64,
}

/// Replays the WAL segments listed in `live`. `applied` is the number of the last segment that has
/// already been applied to the database. See [`super::Log::open`] for the other arguments.
///
/// Returns the replay report and, if any segment was replayed, the last one's `(segment number,
/// commit group count)`.
pub(super) fn replay_segments(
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
        let segment = Self::load(number, &*file)?;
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
        let (mut at, mut expected, mut first_unreadable) = (BLOCK, 0, None);
        let Some((_, salt)) = self.header() else {
            // Without the header's salt, no group can be verified.
            if state == LogState::Existing || self.has_group_headers() {
                let segment = segment_file_name(self.number);
                replayed.corruptions.push(Corruption { segment, offset: Some(0) });
            }
            return 0;
        };
        if (self.bytes.len() as u64) < min_length {
            // The segment was zero-filled to its full length before use, so it has been truncated.
            let segment = segment_file_name(self.number);
            replayed.corruptions.push(Corruption { segment, offset: None });
        }
        while at + GROUP_HEADER_BYTES <= self.bytes.len() {
            match parse_group(&self.bytes.slice(at..), salt, self.number) {
                Some((index, entries, length)) if index >= expected => {
                    // A readable group after an unreadable one means corruption, not a torn tail. So
                    // does a gap in the indexes, where a misdirected write has replaced a group.
                    let gap = (index > expected).then_some(at as u64);
                    if let Some(offset) = first_unreadable.take().or(gap) {
                        let segment = segment_file_name(self.number);
                        replayed.corruptions.push(Corruption { segment, offset: Some(offset) });
                    }
                    for (offset, entry) in entries {
                        let offset = (at + offset) as u64;
                        apply(LogLocation { segment: self.number, offset }, entry);
                    }
                    replayed.groups += 1;
                    expected = index.saturating_add(1);
                    at += length;
                }
                _ => {
                    first_unreadable.get_or_insert(at as u64);
                    at += BLOCK;
                }
            }
        }
        if let Some(offset) = first_unreadable
            && self.has_group_after(offset as usize, expected)
        {
            let segment = segment_file_name(self.number);
            replayed.corruptions.push(Corruption { segment, offset: Some(offset) });
        }
        expected
    }
}
