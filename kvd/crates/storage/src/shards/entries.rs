//! Sorted streams of table entries, and the merging of such streams.

use super::DatabaseError;
use crate::record;
use bytes::Bytes;
use kvd_core::quorum::scan::Order;
use std::ops::Bound;

/// A key and its value. An empty value marks a removal.
pub(super) type Entry = (Bytes, Bytes);

/// A stream of entries that is sorted by key.
pub(super) type Entries<'a> = Box<dyn Iterator<Item = Result<Entry, DatabaseError>> + 'a>;

/// A range of stored keys.
pub(super) type KeyRange<'a> = (Bound<&'a [u8]>, Bound<&'a [u8]>);

/// Returns the range of all keys after `key`, or of all keys if there is none.
pub(super) fn range_after(key: Option<&[u8]>) -> KeyRange<'_> {
    (key.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded)
}

/// Merges streams, which must be listed from newest to oldest. If several streams contain a key,
/// only the newest entry is returned.
pub(super) fn merge(mut streams: Vec<Entries<'_>>, order: Order) -> Entries<'_> {
    if streams.len() <= 1 {
        return streams.pop().unwrap_or_else(|| Box::new(std::iter::empty()));
    }
    let older = streams.split_off(streams.len() / 2);
    overlay(merge(streams, order), merge(older, order), order)
}

/// Merges two streams. If both contain a key, only the entry of `newer` is returned.
pub(super) fn overlay<'a>(newer: Entries<'a>, older: Entries<'a>, order: Order) -> Entries<'a> {
    let (mut newer, mut older, mut head) = (newer.peekable(), older.peekable(), None);
    Box::new(std::iter::from_fn(move || {
        if head.is_none() {
            match older.next().transpose() {
                Ok(entry) => head = entry,
                Err(error) => return Some(Err(error)),
            }
        }
        let (Some((key, value)), Some(Ok((newer_key, _)))) = (&head, newer.peek()) else {
            return newer.next().or_else(|| head.take().map(Ok));
        };
        if key == newer_key {
            head = None;
            return newer.next();
        }
        // redb does not verify keys. A corrupt key must not hold back the entries that follow it.
        let mut is_misplaced = || {
            matches!(older.peek(), Some(Ok((next, _))) if order.reaches(key, next))
                && record::summarize(key, value).is_corrupt
        };
        if order.reaches(newer_key, key) || is_misplaced() {
            head.take().map(Ok)
        } else {
            newer.next()
        }
    }))
}

/// A bounded number of entries from the start of a stream.
#[derive(Default)]
pub(super) struct Chunk {
    pub(super) entries: Vec<Entry>,
    /// The total size of the keys and values.
    pub(super) bytes: u64,
    /// Whether the stream has ended.
    pub(super) is_last: bool,
}

impl Chunk {
    /// Reads entries until the stream ends or either limit is reached.
    pub(super) fn read(
        stream: &mut Entries<'_>,
        entries_max: usize,
        bytes_max: u64,
    ) -> Result<Self, DatabaseError> {
        let mut chunk = Self::default();
        while chunk.entries.len() < entries_max && chunk.bytes < bytes_max {
            let Some((key, value)) = stream.next().transpose()? else {
                return Ok(Self { is_last: true, ..chunk });
            };
            chunk.bytes += (key.len() + value.len()) as u64;
            chunk.entries.push((key, value));
        }
        Ok(chunk)
    }

    /// Returns a copy of the last key, which does not keep the stream's buffers alive.
    pub(super) fn last_key(&self) -> Option<Vec<u8>> {
        self.entries.last().map(|(key, _)| key.to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn corrupt_key_does_not_reorder_the_other_entries() {
        let stream = |keys: &'static [u8], value: &'static str| -> Entries<'static> {
            Box::new(keys.iter().map(move |key| Ok((vec![*key].into(), value.into()))))
        };
        let merged =
            overlay(stream(&[3, 4, 7], "new"), stream(&[1, 99, 4, 5], "old"), Order::Ascending);
        let merged = Vec::from_iter(merged.map(Result::unwrap).map(|(key, value)| (key[0], value)));
        let expected = [(1, "old"), (99, "old"), (3, "new"), (4, "new"), (5, "old"), (7, "new")];
        assert_eq!(merged, expected.map(|(key, value)| (key, Bytes::from(value))));
    }
}
