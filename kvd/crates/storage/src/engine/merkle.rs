//! Reads for anti-entropy: the Merkle leaf hashes, the record digests in a leaf, and the tombstones.

use super::store::Store;
use crate::error::StoreError;
use crate::record::{self, Derived};
use crate::scan_chunk::{LOOKS_MAX, ScanFilter};
use crate::wal::Space;
use bytes::Bytes;
use kvd_core::id::KeyspaceId;
use kvd_core::key::Key;
use kvd_core::repair::merkle::{self, Digest, Span};

/// Digests of a page, at most.
const DIGESTS_MAX: usize = 4096;

/// A page of one leaf's records, digested.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Digests {
    /// Each key and its digest, in key order.
    pub records: Vec<(Bytes, Digest)>,
    /// There are more, after the last.
    pub more: bool,
}

/// What there is of a key.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Left {
    /// No record.
    Nothing,
    /// A whole record in which nothing is live any more.
    Tombstone(Digest),
    /// A live value, or a record that is damaged or partial.
    More,
}

impl Store {
    /// The sums of `spans`, which ascend and do not overlap, of a keyspace's tree as the last
    /// checkpoint left it: ask for one before comparing.
    pub fn sums(&self, keyspace: KeyspaceId, spans: &[Span]) -> Result<Vec<u128>, StoreError> {
        self.inner.working()?;
        let mut sums = Vec::with_capacity(spans.len());
        // What lies side by side is one walk.
        for run in spans.chunk_by(|span, next| span.end() == next.first) {
            let (Some(first), Some(last)) = (run.first(), run.last()) else { continue };
            let whole = Span { first: first.first, leaves: last.end() - first.first };
            let leaves = self.inner.shards.leaves(keyspace.0, whole);
            let leaves = leaves.map_err(|error| self.inner.stop(&error))?;
            sums.extend(merkle::sums(run, leaves));
        }
        Ok(sums)
    }

    /// The digests of a keyspace's records in a leaf, as they are now, after one key (nothing: from the
    /// first) through another (nothing: to the last). A damaged record has that of a partial copy that
    /// holds nothing.
    pub fn digests(
        &self,
        keyspace: KeyspaceId,
        place: u32,
        (after, through): (Option<&Key>, Option<&Key>),
    ) -> Result<Digests, StoreError> {
        self.inner.working()?;
        let (first, last) = Span { first: place, leaves: 1 }.tokens();
        let end = through.map(record::stored_key);
        let mut start = match after {
            Some(key) => [&record::stored_key(key)[..], &[0]].concat(),
            None => first.to_bytes().to_vec(),
        };
        let mut page = Digests::default();
        loop {
            let wanted = ScanFilter::Prefix(keyspace, b"");
            let found = self.inner.stored_in((&start, last), wanted, DIGESTS_MAX);
            let found = found.map_err(|error| self.inner.stop(&error))?;
            let next = found.next();
            for (stored_key, value) in found.records {
                if end.as_ref().is_some_and(|end| stored_key[..] > end[..]) {
                    return Ok(page);
                }
                let Some((.., key)) = record::parse_key(&stored_key) else { continue };
                if value.is_empty() {
                    continue;
                }
                if page.records.len() >= DIGESTS_MAX {
                    page.more = true;
                    return Ok(page);
                }
                let key = Bytes::copy_from_slice(key);
                page.records.push((key, record::derive(&stored_key, &value).digest));
            }
            match next {
                Some(next) => start = next,
                None => return Ok(page),
            }
        }
    }

    /// Rebuilds leaves of a keyspace's tree from the records, because they are believed wrong;
    /// returns how many were.
    pub fn set_leaves_right(
        &self,
        keyspace: KeyspaceId,
        places: &[u32],
    ) -> Result<u64, StoreError> {
        self.inner.working()?;
        let done = self.inner.shards.rebuild_leaves(keyspace.0, places);
        done.map_err(|error| self.inner.stop(&error))
    }

    /// Keys that are tombstones, as the last checkpoint left them, after `after` (nothing: from the
    /// first): up to `limit`. Empty: that was all.
    pub fn tombstones(&self, after: Option<&Key>, limit: usize) -> Result<Vec<Key>, StoreError> {
        self.inner.working()?;
        let start =
            after.map_or_else(Vec::new, |key| [&record::stored_key(key)[..], &[0]].concat());
        let found = self.inner.shards.tombstones(&start, limit.min(LOOKS_MAX));
        let found = found.map_err(|error| self.inner.stop(&error))?;
        let key = |stored: &Bytes| {
            let (_, keyspace, key) = record::parse_key(stored)?;
            Key::new(keyspace, Bytes::copy_from_slice(key)).ok()
        };
        Ok(found.iter().filter_map(key).collect())
    }

    /// Keys of which nothing is live any more at `now_ms` since their values' time was over, as the last
    /// checkpoint left them, each with when that was: in that order, after `after`, up to `limit`. Empty: that
    /// was all.
    ///
    /// A key may have been overwritten or deleted since that checkpoint, so these are only candidates.
    /// Base any decision on [`Store::expiry`] or [`Store::left`].
    pub fn ended(
        &self,
        after: Option<&(u64, Key)>,
        now_ms: u64,
        limit: usize,
    ) -> Result<Vec<(u64, Key)>, StoreError> {
        self.ended_from(0, after, now_ms, limit)
    }

    /// The same of those that end at `from_ms` or later.
    pub fn ended_from(
        &self,
        from_ms: u64,
        after: Option<&(u64, Key)>,
        now_ms: u64,
        limit: usize,
    ) -> Result<Vec<(u64, Key)>, StoreError> {
        self.inner.working()?;
        let after = after.map(|(ended_ms, key)| (*ended_ms, record::stored_key(key)));
        let after = after.or_else(|| (from_ms > 0).then(|| (from_ms, Vec::new())));
        let found = self.inner.shards.ended(after, now_ms, limit.min(LOOKS_MAX));
        let found = found.map_err(|error| self.inner.stop(&error))?;
        let key = |(ended_ms, stored): &(u64, Bytes)| {
            let (_, keyspace, key) = record::parse_key(stored)?;
            Some((*ended_ms, Key::new(keyspace, Bytes::copy_from_slice(key)).ok()?))
        };
        Ok(found.iter().filter_map(key).collect())
    }

    /// What this node has of a key at `now_ms`, as far as removing it goes. No value is read.
    pub fn left(&self, key: &Key, now_ms: u64) -> Result<Left, StoreError> {
        let Some(derived) = self.derived(key)? else { return Ok(Left::Nothing) };
        Ok(if derived.is_over(now_ms) { Left::Tombstone(derived.digest) } else { Left::More })
    }

    /// When the current record of a key expires, and its digest. `None` unless every sibling is a value
    /// with an expiry: a tombstone does not expire, and may be much newer than the values beside it.
    pub fn expiry(&self, key: &Key) -> Result<Option<(u64, Digest)>, StoreError> {
        let derived = self.derived(key)?.filter(|derived| !derived.has_tombstone);
        Ok(derived.and_then(|derived| Some((derived.ends_ms?, derived.digest))))
    }

    /// The [horizon](kvd_core::version::object::Outline::horizon_ms) of a key's current record, and its digest.
    pub fn horizon(&self, key: &Key) -> Result<Option<(u64, Digest)>, StoreError> {
        Ok(self.derived(key)?.map(|derived| (derived.horizon_ms, derived.digest)))
    }

    fn derived(&self, key: &Key) -> Result<Option<Derived>, StoreError> {
        self.inner.working()?;
        let stored_key = record::stored_key(key);
        let stored = self.inner.stored(Space::Records, &stored_key);
        let stored = stored.map_err(|error| self.inner.stop(&error))?;
        Ok(stored.map(|stored| record::derive(&stored_key, &stored)))
    }

    /// Tombstones kept, as the last checkpoint left them.
    pub fn tombstone_count(&self) -> Result<u64, StoreError> {
        self.inner.working()?;
        self.inner.shards.tombstone_count().map_err(|error| self.inner.stop(&error))
    }
}
