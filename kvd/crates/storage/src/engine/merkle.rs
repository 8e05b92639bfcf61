//! Read operations for anti-entropy and tombstone collection: Merkle hashes, record digests,
//! tombstones and expired keys.

use super::store::Store;
use crate::error::StoreError;
use crate::record::{self, RecordSummary};
use crate::scan_chunk::{EXAMINED_RECORDS_MAX, ScanChunk, ScanFilter};
use crate::wal::Namespace;
use bytes::Bytes;
use kvd_core::id::KeyspaceId;
use kvd_core::key::Key;
use kvd_core::repair::merkle::{self, Digest, Span};
use kvd_runtime::panics::enter_fail_stop;
use std::ops::Bound;

/// The maximum number of digests in one page.
const DIGESTS_MAX: usize = 4096;

/// A page of the record digests in one Merkle leaf.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct DigestPage {
    /// Each key and its digest, in key order.
    pub records: Vec<(Bytes, Digest)>,
    /// Whether the leaf has more records after the last one in this page.
    pub has_more: bool,
}

/// The state of a key's record, used to decide whether tombstone collection may remove the record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum RecordState {
    /// The key has no record.
    Absent,
    /// The record is intact and has no live value.
    Tombstone(Digest),
    /// The record must be kept because it has a live value, is corrupt or is partial.
    Retained,
}

impl Store {
    /// Returns the hash of each leaf range in `spans` from a keyspace's Merkle tree. The ranges
    /// must be in ascending order and must not overlap.
    ///
    /// The hash of a wider range reflects the last checkpoint, so request a checkpoint before
    /// comparing hashes. The hash of a single leaf also includes later writes, so that replicas
    /// whose checkpoints differ do not have to compare the leaf's records.
    pub fn merkle_hashes(
        &self,
        keyspace: KeyspaceId,
        spans: &[Span],
    ) -> Result<Vec<u128>, StoreError> {
        let _fail_stop = enter_fail_stop();
        self.inner.check_running()?;
        let mut hashes = Vec::with_capacity(spans.len());
        // Read adjacent spans with a single range scan.
        let is_adjacent =
            |span: &Span, next: &Span| span.end() == next.first && span.is_leaf() == next.is_leaf();
        for run in spans.chunk_by(is_adjacent) {
            let (Some(first), Some(last)) = (run.first(), run.last()) else { continue };
            let whole = Span { first: first.first, leaves: last.end() - first.first };
            let mut recent = ScanChunk::default();
            if first.is_leaf() {
                let start = whole.first_token().to_bytes();
                let end = whole.token_range().1.0.checked_add(1).map(u128::to_be_bytes);
                let end = end.as_ref().map_or(Bound::Unbounded, |end| Bound::Excluded(&end[..]));
                let (memtables, filter) =
                    (self.inner.memtables.load(), ScanFilter::Prefix(keyspace, b""));
                recent = memtables.scan_chunk(Namespace::Records, &start, end, filter, usize::MAX);
            }
            let leaves = self.inner.shards.leaves(keyspace.0, whole, &recent.records);
            let leaves = leaves.map_err(|error| self.inner.stop(&error))?;
            hashes.extend(merkle::compute_span_hashes(run, leaves));
        }
        Ok(hashes)
    }

    /// Returns a page of record digests for one leaf of a keyspace's Merkle tree.
    ///
    /// `after` is an optional exclusive lower bound on the keys, and `through` is an optional
    /// inclusive upper bound. A corrupt record is reported with the digest of an empty object that
    /// is marked as partial.
    pub fn list_digests(
        &self,
        keyspace: KeyspaceId,
        leaf_index: u32,
        after: Option<&Key>,
        through: Option<&Key>,
    ) -> Result<DigestPage, StoreError> {
        let _fail_stop = enter_fail_stop();
        self.inner.check_running()?;
        let (first, last) = Span { first: leaf_index, leaves: 1 }.token_range();
        let end = through.map(record::build_stored_key);
        let mut start = match after {
            Some(key) => [&record::build_stored_key(key)[..], &[0]].concat(),
            None => first.to_bytes().to_vec(),
        };
        let mut page = DigestPage::default();
        loop {
            let filter = ScanFilter::Prefix(keyspace, b"");
            let found = self.inner.scan_stored(&start, last, filter, DIGESTS_MAX);
            let found = found.map_err(|error| self.inner.stop(&error))?;
            let next = found.next_start();
            for (stored_key, value) in found.records {
                if end.as_ref().is_some_and(|end| stored_key[..] > end[..]) {
                    return Ok(page);
                }
                let Some((.., key)) = record::parse_key(&stored_key) else { continue };
                if value.is_empty() {
                    continue;
                }
                if page.records.len() >= DIGESTS_MAX {
                    page.has_more = true;
                    return Ok(page);
                }
                let summary = record::summarize(&stored_key, &value);
                if summary.is_corrupt {
                    self.inner.check_key(&stored_key)?;
                }
                page.records.push((Bytes::copy_from_slice(key), summary.digest));
            }
            match next {
                Some(next) => start = next,
                None => return Ok(page),
            }
        }
    }

    /// Returns up to `limit` keys that were tombstones at the last checkpoint, starting after the
    /// key `after` if it is given. An empty result means that no tombstones remain.
    pub fn list_tombstones(
        &self,
        after: Option<&Key>,
        limit: usize,
    ) -> Result<Vec<Key>, StoreError> {
        let _fail_stop = enter_fail_stop();
        self.inner.check_running()?;
        let start =
            after.map_or_else(Vec::new, |key| [&record::build_stored_key(key)[..], &[0]].concat());
        let found = self.inner.shards.tombstones(&start, limit.min(EXAMINED_RECORDS_MAX));
        let found = found.map_err(|error| self.inner.stop(&error))?;
        let key = |stored: &Bytes| {
            let (_, keyspace, key) = record::parse_key(stored)?;
            Key::new(keyspace, Bytes::copy_from_slice(key)).ok()
        };
        Ok(found.iter().filter_map(key).collect())
    }

    /// Returns up to `limit` keys whose values have all expired by `now_ms`, together with their
    /// expiry times. The keys are ordered by expiry time and start after `after`. An empty result
    /// means that no expired keys remain.
    ///
    /// The result reflects the last checkpoint, and a key may have been overwritten or deleted
    /// since then. Check each key with [`Store::expiry`] or [`Store::record_state`] before acting
    /// on it.
    pub fn expired_keys(
        &self,
        after: Option<&(u64, Key)>,
        now_ms: u64,
        limit: usize,
    ) -> Result<Vec<(u64, Key)>, StoreError> {
        self.expired_keys_from(0, after, now_ms, limit)
    }

    /// Returns expired keys like [`Store::expired_keys`], but skips keys that expired before
    /// `from_ms`.
    pub fn expired_keys_from(
        &self,
        from_ms: u64,
        after: Option<&(u64, Key)>,
        now_ms: u64,
        limit: usize,
    ) -> Result<Vec<(u64, Key)>, StoreError> {
        let _fail_stop = enter_fail_stop();
        self.inner.check_running()?;
        let after = after.map(|(expiry_ms, key)| (*expiry_ms, record::build_stored_key(key)));
        let after = after.or_else(|| (from_ms > 0).then(|| (from_ms, Vec::new())));
        let found = self.inner.shards.expired_keys(after, now_ms, limit.min(EXAMINED_RECORDS_MAX));
        let found = found.map_err(|error| self.inner.stop(&error))?;
        let key = |(expiry_ms, stored): &(u64, Bytes)| {
            let (_, keyspace, key) = record::parse_key(stored)?;
            Some((*expiry_ms, Key::new(keyspace, Bytes::copy_from_slice(key)).ok()?))
        };
        Ok(found.iter().filter_map(key).collect())
    }

    /// Returns whether a key's record is absent, is a tombstone or must be retained at time
    /// `now_ms`. Tombstone collection uses this to decide whether to remove the record. Does not
    /// read the record's values.
    pub fn record_state(&self, key: &Key, now_ms: u64) -> Result<RecordState, StoreError> {
        let _fail_stop = enter_fail_stop();
        let Some(summary) = self.record_summary(key)? else { return Ok(RecordState::Absent) };
        Ok(if summary.is_deleted_or_expired(now_ms) {
            RecordState::Tombstone(summary.digest)
        } else {
            RecordState::Retained
        })
    }

    /// Returns the expiry time and digest of a key's current record. Returns `None` if the record
    /// is absent, or if any sibling has no TTL or is a tombstone. A tombstone has no expiry time
    /// and may be much newer than the other siblings, so their expiry does not make the record safe
    /// to remove.
    pub fn expiry(&self, key: &Key) -> Result<Option<(u64, Digest)>, StoreError> {
        let _fail_stop = enter_fail_stop();
        let summary = self.record_summary(key)?.filter(|summary| !summary.has_tombstone);
        Ok(summary.and_then(|summary| Some((summary.expiry_ms?, summary.digest))))
    }

    /// Returns the [horizon](kvd_core::version::object::Outline::horizon_ms) and digest of a key's
    /// current record. The horizon is an upper bound on the timestamps of the writes that the
    /// record reflects.
    pub fn horizon(&self, key: &Key) -> Result<Option<(u64, Digest)>, StoreError> {
        Ok(self.record_summary(key)?.map(|summary| (summary.horizon_ms, summary.digest)))
    }

    fn record_summary(&self, key: &Key) -> Result<Option<RecordSummary>, StoreError> {
        self.inner.check_running()?;
        let stored_key = record::build_stored_key(key);
        let stored = self.inner.stored_entry(Namespace::Records, &stored_key);
        let stored = stored.map_err(|error| self.inner.stop(&error))?;
        Ok(stored.map(|stored| record::summarize(&stored_key, &stored)))
    }

    /// Returns the number of records that are tombstones or have expired by `now_ms`, as of the
    /// last checkpoint. The cost is proportional to the number of expired records.
    pub fn count_collectable(&self, now_ms: u64) -> Result<u64, StoreError> {
        let _fail_stop = enter_fail_stop();
        let tombstones = self.tombstone_count()?;
        let expired = self.inner.shards.expired_count(now_ms);
        Ok(tombstones + expired.map_err(|error| self.inner.stop(&error))?)
    }

    /// Returns the number of stored tombstones as of the last checkpoint.
    pub fn tombstone_count(&self) -> Result<u64, StoreError> {
        let _fail_stop = enter_fail_stop();
        self.inner.check_running()?;
        self.inner.shards.tombstone_count().map_err(|error| self.inner.stop(&error))
    }
}
