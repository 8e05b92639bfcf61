//! The result of one bounded step of a range scan: the matching records and the position at which
//! to resume.
//!
//! Keyspaces are interleaved in token order, so a scan may skip many records of other keyspaces for
//! each match. It reads only the keys of the skipped records.

use super::record;
use bytes::Bytes;
use kvd_core::id::KeyspaceId;
use kvd_core::quorum::scan::Order;

/// The maximum number of records examined for one chunk, whether or not they match.
pub const EXAMINED_RECORDS_MAX: usize = 16 * 1024;

/// The size at which a database scan ends its chunk.
#[derive(Clone, Copy, Debug)]
pub struct ScanLimits {
    /// The maximum number of matching records.
    pub records: usize,
    /// The maximum total size of the full records. The last record may exceed it.
    pub bytes: usize,
}

impl ScanLimits {
    /// Returns whether a chunk of the given size has reached either limit.
    pub fn is_reached(self, records: usize, bytes: usize) -> bool {
        records >= self.records || bytes >= self.bytes
    }
}

/// How much of each object a scan returns.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ScanDetail {
    /// Every object is returned with its values.
    Full,
    /// Large objects are returned without their values, which avoids reading the value log.
    Outlines,
}

/// A filter that selects the records that a scan returns.
#[derive(Clone, Copy, Debug)]
pub enum ScanFilter<'a> {
    /// Matches every record.
    All,
    /// Matches the records in the given keyspace whose keys start with the given prefix.
    Prefix(KeyspaceId, &'a [u8]),
}

impl ScanFilter<'_> {
    /// Returns whether the record under this stored key matches the filter.
    pub fn matches(self, stored_key: &[u8]) -> bool {
        match self {
            Self::All => true,
            Self::Prefix(keyspace, prefix) => record::parse_key(stored_key)
                .is_some_and(|(_, of, key)| of == keyspace && key.starts_with(prefix)),
        }
    }
}

/// The result of one bounded scan step, which covers a prefix of the requested range.
#[derive(Clone, PartialEq, Eq, Default, Debug)]
pub struct ScanChunk {
    /// The stored keys and records, in scan order. An empty record marks a removed key.
    pub records: Vec<(Bytes, Bytes)>,
    /// The last key examined, or `None` if the scan reached the end of the range.
    pub through: Option<Bytes>,
}

/// A chunk that is being collected from several consecutive sources.
pub struct ChunkBuilder<'a> {
    /// The records found so far.
    pub chunk: ScanChunk,
    filter: ScanFilter<'a>,
    limit: usize,
    examined: usize,
}

impl<'a> ChunkBuilder<'a> {
    /// Begins a chunk of up to `limit` records that match `filter`.
    pub fn new(filter: ScanFilter<'a>, limit: usize) -> Self {
        Self { chunk: ScanChunk::default(), filter, limit, examined: 0 }
    }

    /// Examines the next records in scan order, and returns whether the chunk is complete.
    pub fn examine<'r>(&mut self, records: impl Iterator<Item = (&'r Bytes, &'r Bytes)>) -> bool {
        for (key, value) in records {
            self.examined += 1;
            if self.filter.matches(key) {
                self.chunk.records.push((key.clone(), value.clone()));
            }
            if self.chunk.records.len() >= self.limit || self.examined >= EXAMINED_RECORDS_MAX {
                self.chunk.through = Some(key.clone());
                return true;
            }
        }
        false
    }
}

impl ScanChunk {
    /// Truncates the chunk after the first record that brings its total size to `bytes_max` or
    /// more. `length` returns the size of a record.
    pub fn truncate_to_bytes(&mut self, bytes_max: usize, length: impl Fn(&[u8], &[u8]) -> usize) {
        let mut bytes = 0;
        let full = self.records.iter().position(|(key, value)| {
            bytes += length(key, value);
            bytes >= bytes_max
        });
        if let Some(last) = full.filter(|last| last + 1 < self.records.len()) {
            self.records.truncate(last + 1);
            self.through = self.records.last().map(|(key, _)| key.clone());
        }
    }

    /// Merges this chunk with an `older` chunk that covers the same range. If both contain a key,
    /// this chunk's record wins. Both chunks must be sorted in the given order.
    pub fn merge_over(self, older: Self, order: Order) -> Self {
        if self == Self::default() {
            return older;
        }
        // Stop where the shorter chunk ends, because its source may have unseen records after that
        // key.
        let ends = self.through.into_iter().chain(older.through);
        let through = ends.reduce(|one, other| order.earlier(one, other));
        let mut records = self.records;
        records.extend(older.records);
        // The sort is stable, and merges two sorted sequences in linear time.
        records
            .sort_by(|a, b| if order == Order::Ascending { a.0.cmp(&b.0) } else { b.0.cmp(&a.0) });
        records.dedup_by(|later, first| later.0 == first.0);
        records.retain(|(key, _)| through.as_ref().is_none_or(|end| order.reaches(end, key)));
        Self { records, through }
    }

    /// Returns the key of the first record, or the last key examined if the chunk has no records.
    pub fn into_first_key(self) -> Option<Bytes> {
        self.records.into_iter().next().map(|(key, _)| key).or(self.through)
    }

    /// Returns the key at which the next chunk starts, or `None` if the scan is complete.
    pub fn next_start(&self) -> Option<Vec<u8>> {
        self.through.as_ref().map(|last| [&last[..], &[0]].concat())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeMap;

    fn collect_chunk(
        records: &BTreeMap<Bytes, Bytes>,
        filter: ScanFilter<'_>,
        limit: usize,
    ) -> ScanChunk {
        let mut builder = ChunkBuilder::new(filter, limit);
        builder.examine(records.iter());
        builder.chunk
    }

    fn make_chunk(names: &str, limit: usize) -> ScanChunk {
        let records: BTreeMap<Bytes, Bytes> = names
            .split_whitespace()
            .map(|name| name.split_at(1))
            .map(|(key, value)| (key.to_owned().into(), value.to_owned().into()))
            .collect();
        collect_chunk(&records, ScanFilter::All, limit)
    }

    #[test]
    fn merge_prefers_newer_records_and_stops_at_the_shorter_chunk() {
        let up = Order::Ascending;
        let over = make_chunk("a2 c", 9).merge_over(make_chunk("a1 b1 c1 d1", 9), up);
        assert_eq!(over, make_chunk("a2 b1 c d1", 9), "c was removed");
        assert_eq!(over.next_start(), None);
        // The older chunk does not cover the keys after b.
        let over = make_chunk("a2 d2", 9).merge_over(make_chunk("a1 b1 c1 d1", 2), up);
        assert_eq!(
            (over.records, over.through),
            (make_chunk("a2 b1", 9).records, Some("b".into()))
        );
        // In descending order, the older chunk does not cover the keys before c.
        let down = |names: &str, through: &str| {
            let mut records = make_chunk(names, 9).records;
            records.reverse();
            let through = Some(Bytes::from(through.to_owned())).filter(|it| !it.is_empty());
            ScanChunk { records, through }
        };
        let over = down("a2 d2", "").merge_over(down("c1 d1", "c"), Order::Descending);
        assert_eq!(over, down("c1 d2", "c"));
    }

    #[test]
    fn truncating_a_chunk_sets_its_resume_position() {
        let mut cut = make_chunk("a1 b22 c333 d4", 9);
        cut.truncate_to_bytes(3, |_, value| value.len());
        assert_eq!((cut.records, cut.through), (make_chunk("a1 b22", 9).records, Some("b".into())));
        let mut whole = make_chunk("a1 b22", 9);
        whole.truncate_to_bytes(3, |_, value| value.len());
        assert_eq!(whole, make_chunk("a1 b22", 9));
    }

    #[test]
    fn filtered_records_count_toward_the_examined_limit() {
        let of = |keyspace, key: &[u8]| {
            let stored = record::stored_key_from_parts(
                proto_base::token::Token(7),
                KeyspaceId(keyspace),
                key,
            );
            (Bytes::from(stored), Bytes::from_static(b"record"))
        };
        let ours = [of(3, b"user/1"), of(3, b"user/2")];
        let others =
            (0..EXAMINED_RECORDS_MAX as u32 - 2).map(|number| of(2, &number.to_be_bytes()));
        let records: BTreeMap<Bytes, Bytes> =
            others.chain(ours.clone()).chain([of(3, b"order/1"), of(4, b"user/3")]).collect();
        let found = collect_chunk(&records, ScanFilter::Prefix(KeyspaceId(3), b"user/"), 9);
        assert_eq!(found.records, ours[..1]);
        assert_eq!(found.through.as_ref(), Some(&ours[0].0));
    }
}
