//! Storing, reading, dropping and counting hints.

use super::hint_totals::{HintTotals, hint_key};
use super::job::{Answer, Job};
use super::state::{Inner, PAGE_BYTES_MAX};
use super::store::Store;
use crate::error::StoreError;
use crate::locks::{lock, read};
use crate::record;
use crate::scan_chunk::{ScanChunk, ScanFilter};
use crate::shards::{DatabaseError, UID_BYTES};
use crate::wal::Space;
use bytes::Bytes;
use kvd_core::health::lag::Kept;
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::quorum::scan::Order;
use kvd_core::repair::merkle::Digest;
use kvd_core::version::object::Object;
use std::collections::BTreeMap;
use std::ops::Bound;
use std::time::Instant;
use tokio::sync::oneshot;

/// Hints that were there before the start are counted so many at a time. Writes wait that long.
const COUNTED_AT_ONCE: usize = 256;

impl Store {
    /// Keeps `object` for `target`, joined with what is kept of the key for it already. The result
    /// comes when it is on disk; [`StoreError::HintsFull`] if there is no room for it, which is then
    /// remembered.
    pub fn keep_hint(&self, target: Uid, key: Key, object: Object, now_ms: u64) -> Answer<()> {
        let (synced, when_synced) = oneshot::channel();
        let bytes = object.encoded_len();
        self.inner.submit(Job::KeepHint { target, key, object, now_ms, synced }, bytes);
        when_synced
    }

    /// `target` has what is kept of a key for it: drops it, unless it has changed from `digest`
    /// meanwhile. Without a digest it is dropped whatever it is.
    pub fn drop_hint(&self, target: Uid, key: Key, digest: Option<Digest>) -> Answer<()> {
        let (synced, when_synced) = oneshot::channel();
        self.inner.submit(Job::DropHint { target, key, digest, synced }, 0);
        when_synced
    }

    /// Everything that was missing at `target` has been found by comparing: forgets that there was
    /// no room for a hint.
    pub fn forget_overflow(&self, target: Uid) -> Answer<()> {
        self.overflow(target, false)
    }

    /// Hints for `target` are about to be given up, though it does not have them: remembers that more
    /// is missing there than is kept.
    pub fn note_overflow(&self, target: Uid) -> Answer<()> {
        self.overflow(target, true)
    }

    fn overflow(&self, target: Uid, overflowed: bool) -> Answer<()> {
        let (synced, when_synced) = oneshot::channel();
        self.inner.submit(Job::Overflow { target, overflowed, synced }, 0);
        when_synced
    }

    /// What is kept of a key for `target`.
    pub fn hint(&self, target: Uid, key: &Key) -> Result<Option<Object>, StoreError> {
        self.inner.working()?;
        let stored_key = hint_key(target, &record::stored_key(key));
        let found = self.inner.newest(Space::Hints, &stored_key);
        let found = found.map_err(|error| self.inner.stop(&error))?;
        Ok(found
            .map(|bytes| self.inner.decode_or_damaged(&stored_key, bytes))
            .filter(|it| !it.is_partial()))
    }

    /// A page of what is kept for `target`, in key order, after `after` (nothing: from the first):
    /// up to `limit` keys. Empty: that was all. A damaged one is partial: it can only be dropped.
    pub fn hints(
        &self,
        target: Uid,
        after: Option<&Key>,
        limit: usize,
    ) -> Result<Vec<(Key, Object)>, StoreError> {
        self.inner.working()?;
        let mut start = match after {
            None => target.to_bytes().to_vec(),
            Some(key) => [&hint_key(target, &record::stored_key(key))[..], &[0]].concat(),
        };
        loop {
            let find = || self.inner.scan_hints(target, &start, limit);
            let found = self.inner.with_records(find, false);
            let found = found.map_err(|error| self.inner.stop(&error))?;
            let next = found.next();
            let page: Vec<_> = found
                .records
                .into_iter()
                .filter(|(_, value)| !value.is_empty())
                .filter_map(|(stored_key, value)| {
                    let (_, keyspace, key) = record::parse_key(stored_key.get(UID_BYTES..)?)?;
                    let key = Key::new(keyspace, Bytes::copy_from_slice(key)).ok()?;
                    Some((key, self.inner.decode_or_damaged(&stored_key, value)))
                })
                .collect();
            match next {
                // All of it is gone, and there is more.
                Some(next) if page.is_empty() => start = next,
                _ => return Ok(page),
            }
        }
    }

    /// When a hint for `target` was last not kept, or given up: at the latest when the store was
    /// opened.
    pub fn overflowed_at(&self, target: Uid) -> Instant {
        lock(&self.inner.overflows).get(&target).copied().unwrap_or(self.inner.opened)
    }

    /// How much is kept, for whom.
    pub fn hint_totals(&self) -> BTreeMap<Uid, HintTotals> {
        lock(&self.inner.hints).clone()
    }

    /// Counts some more of the hints that were there at the start; whether there are more.
    pub fn count_hints(&self) -> Answer<bool> {
        let (done, when_done) = oneshot::channel();
        self.inner.submit(Job::CountHints { done }, 0);
        when_done
    }

    /// How much is kept for whom, and in which arcs of the ring. A node for which something is kept
    /// that is not counted by arc yet has no arcs.
    pub fn hint_arcs(&self) -> (BTreeMap<Uid, HintTotals>, BTreeMap<Uid, BTreeMap<u16, Kept>>) {
        let totals = lock(&self.inner.hints);
        let counted = lock(&self.inner.arcs).counted();
        (totals.clone(), counted)
    }
}

impl Inner {
    /// Counts a page more of the hints that were there at the start; whether there are more. Called by
    /// the writer between two groups: nothing changes meanwhile.
    pub(super) fn count_page(&self) -> Result<bool, StoreError> {
        let Some((target, through)) = lock(&self.arcs).next() else { return Ok(false) };
        let after = [&through[..], &[0]].concat();
        let found = self.scan_hints(target, &after, COUNTED_AT_ONCE);
        let found = found.map_err(|error| self.stop(&error))?;
        let totals = lock(&self.hints);
        Ok(lock(&self.arcs).count(target, found, &totals))
    }

    /// What is kept for `target` from a key on, up to about `limit` records, as the database has them.
    pub(super) fn scan_hints(
        &self,
        target: Uid,
        start: &[u8],
        limit: usize,
    ) -> Result<ScanChunk, DatabaseError> {
        let end = target.0.checked_add(1).map(u128::to_be_bytes);
        let end = end.as_ref().map_or(Bound::Unbounded, |end| Bound::Excluded(&end[..]));
        let (space, range, bounds) = (Space::Hints, (start, end), (limit, PAGE_BYTES_MAX));
        let recent = read(&self.memtables).scan_chunk(space, range, ScanFilter::All, limit);
        let older = self.shards.scan_chunk(space, range, ScanFilter::All, bounds)?;
        Ok(recent.over(older, Order::Ascending))
    }
}
