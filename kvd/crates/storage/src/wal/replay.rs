//! Reads the write-ahead log after a restart, and distinguishes a torn tail from corruption.
//!
//! Only one commit group is in flight at a time. An unreadable group with no readable group after it
//! is therefore an unacknowledged torn write, and the log ends there. If a readable group follows, or
//! the next segment's header counts more groups, acknowledged data is corrupt and replay reports it.

use super::format::{
    BLOCK, Entry, GROUP_HEAD_BYTES, parse_group, parse_segment_head, segment_name,
    starts_like_group,
};
use crate::disk::{Disk, DiskFile};
use bytes::Bytes;
use std::io;

/// Damage to something that had been acknowledged. What is readable around it was applied.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Damage {
    /// The file.
    pub segment: String,
    /// Where in it; `None`: groups are missing at its end.
    pub offset: Option<u64>,
}

/// What was found when the log was opened.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Replayed {
    /// Groups applied.
    pub groups: u64,
    /// Acknowledged groups that could not be read.
    pub damage: Vec<Damage>,
}

/// Replays the segments `live`, which follow segment `applied`. Also returns the number of the last
/// one and its group count. See [`super::Log::open`] for the other arguments.
pub(super) fn replay(
    disk: &dyn Disk,
    segment_bytes: u64,
    (applied, has_begun): (u64, bool),
    live: &[u64],
    mut apply: impl FnMut((u64, u64), Entry),
) -> io::Result<(Replayed, Option<(u64, u32)>)> {
    let mut replayed = Replayed::default();
    let mut before = None;
    let mut next = applied + 1;
    let expected = (has_begun, segment_bytes);
    for &number in live {
        if has_begun && number != next {
            replayed.damage.push(Damage { segment: segment_name(next), offset: None });
        }
        next = number + 1;
        let segment = Segment::read(disk, number)?;
        if let Some((previous, groups)) = before
            && previous + 1 == number
            && segment.head().is_some_and(|(before, _)| before > groups)
        {
            let segment = segment_name(previous);
            replayed.damage.push(Damage { segment, offset: None });
        }
        before = Some((number, segment.replay(expected, &mut replayed, &mut apply)));
    }
    if has_begun && live.is_empty() {
        replayed.damage.push(Damage { segment: segment_name(next), offset: None });
    }
    Ok((replayed, before))
}

/// Hands on the entries of a segment, each with the place of its value, in memory that they share. What cannot be
/// read is left out.
pub fn entries(
    disk: &dyn Disk,
    number: u64,
    mut take: impl FnMut((u64, u64), Entry),
) -> io::Result<()> {
    let segment = Segment::load(number, &*disk.open(&segment_name(number))?)?;
    segment.replay((true, 0), &mut Replayed::default(), &mut take);
    Ok(())
}

/// A segment being read.
pub(super) struct Segment {
    pub(super) number: u64,
    pub(super) bytes: Bytes,
}

impl Segment {
    fn read(disk: &dyn Disk, number: u64) -> io::Result<Self> {
        let file = disk.open(&segment_name(number))?;
        // What is counted as there has to be on the disk: the next segment's header says how many
        // groups this one has, and a group that was in the cache alone would be missed later.
        file.sync()?;
        file.forget_cached()?;
        Self::load(number, &*file)
    }

    fn load(number: u64, file: &dyn DiskFile) -> io::Result<Self> {
        let mut bytes = vec![0; file.len()? as usize];
        file.read_at(0, &mut bytes)?;
        Ok(Self { number, bytes: bytes.into() })
    }

    fn head(&self) -> Option<(u32, u64)> {
        parse_segment_head(&self.bytes, self.number)
    }

    fn looks_used(&self) -> bool {
        self.bytes.chunks(BLOCK).any(|block| starts_like_group(block, self.number))
    }

    /// Applies its groups; returns how many there must have been. With `has_begun` it was given its name by a
    /// kvd that writes the header before. It cannot be shorter than `least`.
    pub(super) fn replay(
        &self,
        (has_begun, least): (bool, u64),
        replayed: &mut Replayed,
        apply: &mut impl FnMut((u64, u64), Entry),
    ) -> u32 {
        let (mut at, mut expected, mut unread) = (BLOCK, 0, None);
        let Some((_, salt)) = self.head() else {
            // Nothing in it can be proven.
            if has_begun || self.looks_used() {
                let segment = segment_name(self.number);
                replayed.damage.push(Damage { segment, offset: Some(0) });
            }
            return 0;
        };
        if (self.bytes.len() as u64) < least {
            // It was filled with zeros before it was begun.
            let segment = segment_name(self.number);
            replayed.damage.push(Damage { segment, offset: None });
        }
        while at + GROUP_HEAD_BYTES <= self.bytes.len() {
            match parse_group(&self.bytes.slice(at..), salt, self.number) {
                Some((index, entries, length)) if index >= expected => {
                    // Something readable after something that was not: that was no torn tail.
                    if let Some(offset) = unread.take() {
                        let segment = segment_name(self.number);
                        replayed.damage.push(Damage { segment, offset: Some(offset) });
                    }
                    for (offset, entry) in entries {
                        apply((self.number, (at + offset) as u64), entry);
                    }
                    replayed.groups += 1;
                    expected = index.saturating_add(1);
                    at += length;
                }
                _ => {
                    unread.get_or_insert(at as u64);
                    at += BLOCK;
                }
            }
        }
        expected
    }
}
