//! Storing, reading, dropping and counting hints.

use super::hint_totals::{HintTotals, encode_hint_key};
use super::job::{Completion, Job};
use super::state::{PAGE_BYTES_MAX, StoreInner};
use super::store::Store;
use crate::error::StoreError;
use crate::record;
use crate::scan_chunk::{ScanChunk, ScanDetail, ScanFilter, ScanLimits};
use crate::shards::{DatabaseError, UID_BYTES};
use crate::wal::Namespace;
use bytes::Bytes;
use kvd_core::health::lag::HintStats;
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::quorum::scan::Order;
use kvd_core::repair::merkle::Digest;
use kvd_core::version::object::Object;
use kvd_runtime::panics::enter_fail_stop;
use std::collections::BTreeMap;
use std::ops::Bound;
use tokio::sync::oneshot;
use tokio::time::Instant;

/// The number of existing hints that are counted in each step of the startup scan. Writes are
/// blocked while a step runs. Lag reports are incomplete until the scan ends.
const COUNT_PAGE_HINTS: usize = 256;

impl Store {
    /// Stores `object` as a hint for `target`, merging it with any existing hint for the key.
    ///
    /// Completes when the hint is durable. If hint storage is full, records an overflow for the
    /// target and fails with [`StoreError::HintsFull`] or [`StoreError::AllHintsFull`].
    pub fn store_hint(&self, target: Uid, key: Key, object: Object, now_ms: u64) -> Completion<()> {
        let bytes = object.encoded_len();
        self.inner.submit(Job::StoreHint { target, key, object, now_ms }, bytes)
    }

    /// Drops the hint for `target` and `key` after it has been delivered. If `digest` is given, the
    /// hint is dropped only if it still matches the digest.
    pub fn drop_hint(&self, target: Uid, key: Key, digest: Option<Digest>) -> Completion<()> {
        self.inner.submit(Job::DropHint { target, key, digest }, 0)
    }

    /// Clears the flag that marks the hints for `target` as incomplete. Call this after
    /// anti-entropy has repaired every write that the target missed.
    pub fn clear_overflow(&self, target: Uid) -> Completion<()> {
        self.set_overflow(target, false)
    }

    /// Sets the overflow flag, which marks the hints for `target` as incomplete. Call this before
    /// discarding undelivered hints.
    pub fn record_overflow(&self, target: Uid) -> Completion<()> {
        self.set_overflow(target, true)
    }

    fn set_overflow(&self, target: Uid, overflowed: bool) -> Completion<()> {
        self.inner.submit(Job::SetOverflow { target, overflowed }, 0)
    }

    /// Returns the hint stored for `target` and `key`, unless it is absent or corrupt.
    pub fn read_hint(&self, target: Uid, key: &Key) -> Result<Option<Object>, StoreError> {
        let _fail_stop = enter_fail_stop();
        self.inner.check_running()?;
        let stored_key = encode_hint_key(target, &record::build_stored_key(key));
        let found = self.inner.latest_record(Namespace::Hints, &stored_key);
        let found = found.map_err(|error| self.inner.stop(&error))?;
        Ok(found
            .map(|bytes| self.inner.decode_or_empty_partial(&stored_key, bytes))
            .filter(|it| !it.is_partial()))
    }

    /// Returns up to `limit` hints for `target` in key order, starting after the key `after` if it
    /// is given. An empty result means that no hints remain. A corrupt hint is returned as a
    /// partial object, and the caller must drop it instead of delivering it.
    pub fn list_hints(
        &self,
        target: Uid,
        after: Option<&Key>,
        limit: usize,
    ) -> Result<Vec<(Key, Object)>, StoreError> {
        let _fail_stop = enter_fail_stop();
        self.inner.check_running()?;
        let mut start = match after {
            None => target.to_bytes().to_vec(),
            Some(key) => {
                [&encode_hint_key(target, &record::build_stored_key(key))[..], &[0]].concat()
            }
        };
        loop {
            let find = || self.inner.scan_hints(target, &start, limit);
            let found = self.inner.resolve_scan(find, ScanDetail::Full);
            let found = found.map_err(|error| self.inner.stop(&error))?;
            let next = found.next_start();
            let page: Vec<_> = found
                .records
                .into_iter()
                .filter(|(_, value)| !value.is_empty())
                .filter_map(|(stored_key, value)| {
                    let (_, keyspace, key) = record::parse_key(stored_key.get(UID_BYTES..)?)?;
                    let key = Key::new(keyspace, Bytes::copy_from_slice(key)).ok()?;
                    Some((key, self.inner.decode_or_empty_partial(&stored_key, value)))
                })
                .collect();
            match next {
                // Every hint in this chunk has been removed, so continue with the next chunk.
                Some(next) if page.is_empty() => start = next,
                _ => return Ok(page),
            }
        }
    }

    /// Returns the target nodes that have at least one stored hint, in ascending order. This reads
    /// the hint keys from disk, because the [totals](Self::hint_totals) can be lost to corruption.
    pub fn hint_targets(&self) -> Result<Vec<Uid>, StoreError> {
        let _fail_stop = enter_fail_stop();
        self.inner.check_running()?;
        self.inner.find_hint_targets().map_err(|error| self.inner.stop(&error))
    }

    /// Returns the last time that a hint for `target` was rejected or discarded. If that has not
    /// happened since the store was opened, returns the time at which the store was opened.
    pub fn overflowed_at(&self, target: Uid) -> Instant {
        self.inner
            .hints
            .overflows
            .lock()
            .get(&target)
            .copied()
            .unwrap_or(self.inner.hints.opened_at)
    }

    /// Returns the hint totals of each target node.
    pub fn hint_totals(&self) -> BTreeMap<Uid, HintTotals> {
        self.inner.hints.totals.lock().clone()
    }

    /// Runs one step of the startup scan that counts existing hints. The completion yields `true`
    /// if more hints remain to be counted.
    pub fn count_hints(&self) -> Completion<bool> {
        let (has_more, when_counted) = oneshot::channel();
        drop(self.inner.submit(Job::CountHints { has_more }, 0));
        when_counted
    }

    /// Returns each target node's hint totals and its hint counts per arc (token range). The
    /// per-arc counts are omitted if the startup scan has not counted that node's hints yet.
    pub fn hint_counts_by_arc(
        &self,
    ) -> (BTreeMap<Uid, HintTotals>, BTreeMap<Uid, BTreeMap<u16, HintStats>>) {
        let _fail_stop = enter_fail_stop();
        let totals = self.inner.hints.totals.lock();
        let counted = self.inner.hints.arcs.lock().counts_by_target();
        (totals.clone(), counted)
    }
}

impl StoreInner {
    fn find_hint_targets(&self) -> Result<Vec<Uid>, DatabaseError> {
        let (mut targets, mut next) = (Vec::new(), Some(Uid(0)));
        while let Some(from) = next {
            let start = from.to_bytes();
            // Read the memtables before the database, so that a concurrent flush cannot hide a hint.
            let recent = self.memtables.load().scan_chunk(
                Namespace::Hints,
                &start,
                Bound::Unbounded,
                ScanFilter::All,
                1,
            );
            let older = self.shards.next_hint_key(&start)?;
            let first = recent.into_first_key().into_iter().chain(older).min();
            let Some(target) = first.and_then(|key| Uid::from_slice(key.get(..UID_BYTES)?)) else {
                break;
            };
            if self.has_hints(target)? {
                targets.push(target);
            }
            next = target.0.checked_add(1).map(Uid);
        }
        Ok(targets)
    }

    /// Returns whether `target` has a hint that has not been removed.
    fn has_hints(&self, target: Uid) -> Result<bool, DatabaseError> {
        let mut next = Some(target.to_bytes().to_vec());
        while let Some(start) = next {
            let found = self.scan_hints(target, &start, COUNT_PAGE_HINTS)?;
            if found.records.iter().any(|(_, value)| !value.is_empty()) {
                return Ok(true);
            }
            next = found.next_start();
        }
        Ok(false)
    }

    /// Runs one step of the startup scan that counts existing hints, and returns whether more hints
    /// remain. The writer thread calls this between commit groups, so the hints cannot change
    /// concurrently.
    pub(super) fn count_hint_page(&self) -> Result<bool, StoreError> {
        let Some((target, through)) = self.hints.arcs.lock().scan_position() else {
            return Ok(false);
        };
        let after = [&through[..], &[0]].concat();
        let found = self.scan_hints(target, &after, COUNT_PAGE_HINTS);
        let found = found.map_err(|error| self.stop(&error))?;
        let totals = self.hints.totals.lock();
        Ok(self.hints.arcs.lock().count_chunk(target, found, &totals))
    }

    /// Scans approximately `limit` hints for `target`, beginning at the key `start`. For hints
    /// stored in the value log, returns the pointer record rather than the values.
    pub(super) fn scan_hints(
        &self,
        target: Uid,
        start: &[u8],
        limit: usize,
    ) -> Result<ScanChunk, DatabaseError> {
        let end = target.0.checked_add(1).map(u128::to_be_bytes);
        let end = end.as_ref().map_or(Bound::Unbounded, |end| Bound::Excluded(&end[..]));
        let limits = ScanLimits { records: limit, bytes: PAGE_BYTES_MAX };
        let recent =
            self.memtables.load().scan_chunk(Namespace::Hints, start, end, ScanFilter::All, limit);
        let older =
            self.shards.scan_chunk(Namespace::Hints, start, end, ScanFilter::All, limits)?;
        Ok(recent.merge_over(older, Order::Ascending))
    }
}
