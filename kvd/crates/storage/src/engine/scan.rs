//! Paged scans over this node's records.

use super::state::{PAGE_BYTES_MAX, StoreInner};
use super::store::Store;
use crate::error::StoreError;
use crate::record;
use crate::scan_chunk::{ScanChunk, ScanDetail, ScanFilter};
use crate::wal::Namespace;
use bytes::Bytes;
use kvd_core::id::KeyspaceId;
use kvd_core::quorum::pages::PageEntry;
use kvd_core::quorum::scan::{Page, Range, ScanPosition};
use kvd_core::repair::merkle::Span;
use kvd_core::version::object::Outline;
use kvd_runtime::panics::enter_fail_stop;
use proto_base::token::Token;
use std::cmp;
use std::ops::Bound;

impl Store {
    /// Returns a page of this node's objects in `keyspace` whose keys start with `prefix`. The scan
    /// starts after the position `from` and ends at the token `to`, inclusive. A corrupt record is
    /// returned as an empty partial object.
    pub fn scan(
        &self,
        keyspace: KeyspaceId,
        from: &ScanPosition,
        to: Token,
        prefix: &[u8],
        limit: usize,
    ) -> Result<Page, StoreError> {
        let _fail_stop = enter_fail_stop();
        let found = self.scan_records(keyspace, from, to, prefix, limit, ScanDetail::Full)?;
        let object = |key: &Bytes, value| self.inner.decode_or_empty_partial(key, value);
        self.unless_stopped(build_page(found, keyspace, to, limit, object))
    }

    /// Scans like [`Store::scan`], but returns only the metadata (outline) of large objects, which
    /// avoids reading their values from the value log.
    pub fn scan_outlines(
        &self,
        keyspace: KeyspaceId,
        from: &ScanPosition,
        to: Token,
        prefix: &[u8],
        limit: usize,
    ) -> Result<Page<PageEntry>, StoreError> {
        let _fail_stop = enter_fail_stop();
        let found = self.scan_records(keyspace, from, to, prefix, limit, ScanDetail::Outlines)?;
        self.unless_stopped(build_page(found, keyspace, to, limit, |key, value| {
            self.inner.decode_page_entry(key, value, ScanDetail::Outlines)
        }))
    }

    /// Withholds a page whose decoding has stopped the store, because it contains a damaged key.
    fn unless_stopped<T>(&self, page: Page<T>) -> Result<Page<T>, StoreError> {
        self.inner.check_running().map(|()| page)
    }

    fn scan_records(
        &self,
        keyspace: KeyspaceId,
        from: &ScanPosition,
        to: Token,
        prefix: &[u8],
        limit: usize,
        detail: ScanDetail,
    ) -> Result<ScanChunk, StoreError> {
        self.inner.check_running()?;
        let mut start = record::stored_key_from_parts(from.0, keyspace, &from.1);
        if !from.1.is_empty() {
            start.push(0); // start after this key
        }
        let filter = ScanFilter::Prefix(keyspace, prefix);
        let find = || self.inner.scan_stored(&start, to, filter, limit.max(1));
        let found = self.inner.resolve_scan(find, detail);
        found.map_err(|error| self.inner.stop(&error))
    }

    /// Returns a page of the objects in one key group whose keys are in `range`, sorted in the
    /// order that `range` specifies.
    pub fn scan_group(
        &self,
        keyspace: KeyspaceId,
        token: Token,
        range: &Range,
        detail: ScanDetail,
        limit: usize,
    ) -> Result<Page<PageEntry>, StoreError> {
        let _fail_stop = enter_fail_stop();
        self.inner.check_running()?;
        if range.is_empty() {
            return Ok(Page::default());
        }
        let [low, high] = [&range.low, &range.high]
            .map(|key| record::stored_key_from_parts(token, keyspace, key));
        let found = self.inner.scan_key_group(&low, &high, range.order, detail, limit.max(1));
        let found = found.map_err(|error| self.inner.stop(&error))?;
        let copied = |key: &Bytes, value| self.inner.decode_page_entry(key, value, detail);
        self.unless_stopped(build_page(found, keyspace, token, limit, copied))
    }

    /// Finds how far a scan of the keyspace can skip ahead from `from` without missing any records.
    /// Returns the last token known to have no records, or `from` if nothing can be skipped.
    pub fn find_end_of_empty_range(
        &self,
        keyspace: KeyspaceId,
        from: Token,
    ) -> Result<Token, StoreError> {
        let _fail_stop = enter_fail_stop();
        self.inner.check_running()?;
        let Some(next) = from.0.checked_add(1).map(Token) else { return Ok(from) };
        // Read the memtables before the database, so that a concurrent flush cannot hide a record.
        let start = next.to_bytes();
        let filter = ScanFilter::Prefix(keyspace, b"");
        let recent = self
            .inner
            .memtables
            .load()
            .scan_chunk(Namespace::Records, &start, Bound::Unbounded, filter, 1)
            .through;
        let leaf = self.inner.shards.next_leaf(keyspace.0, Span::leaf_of(next).first);
        let leaf = leaf.map_err(|error| self.inner.stop(&error))?;
        let leaf = leaf.map(|first| Span { first, leaves: 1 }.first_token());
        let token = |key: Bytes| record::parse_key(&key).map(|(token, ..)| token);
        let first_token = leaf.into_iter().chain(recent.and_then(token)).min();
        Ok(first_token.map_or(Token(u128::MAX), |first_token| {
            Token(first_token.0.saturating_sub(1)).max(from)
        }))
    }
}

impl StoreInner {
    /// Decodes a scanned record into a page entry. With [`ScanDetail::Outlines`], decodes only the
    /// object metadata if the record's values are in the value log.
    fn decode_page_entry(&self, stored_key: &Bytes, value: Bytes, detail: ScanDetail) -> PageEntry {
        if detail == ScanDetail::Outlines
            && record::parse_value_pointer(stored_key, &value).is_some()
            && let Some(Ok(outline)) = record::extract_outline(&value).map(Outline::decode)
        {
            return PageEntry::Outline(outline);
        }
        PageEntry::Full(self.decode_or_empty_partial(stored_key, value))
    }
}

/// Builds a page from a scan chunk, using `copy` to convert each stored key and value.
fn build_page<Copy>(
    found: ScanChunk,
    keyspace: KeyspaceId,
    to: Token,
    limit: usize,
    copy: impl Fn(&Bytes, Bytes) -> Copy,
) -> Page<Copy> {
    let (mut entries, mut bytes) = (Vec::new(), 0);
    for (stored_key, value) in found.records {
        let Some((token, _, key)) = record::parse_key(&stored_key) else { continue };
        let key = Bytes::copy_from_slice(key);
        bytes += value.len();
        if !value.is_empty() {
            entries.push((key.clone(), copy(&stored_key, value)));
        }
        if entries.len() >= limit || bytes >= PAGE_BYTES_MAX {
            return Page { entries, through: Some((token, key)) };
        }
    }
    let through = found.through.and_then(|last| scan_position_after(keyspace, &last));
    Page { entries, through: through.filter(|(token, _)| *token <= to) }
}

/// Returns the position at which a scan of `keyspace` resumes after it has examined `stored_key`,
/// which may belong to a different keyspace. Returns `None` at the end of the ring.
fn scan_position_after(keyspace: KeyspaceId, stored_key: &[u8]) -> Option<ScanPosition> {
    let (token, record_keyspace, key) = record::parse_key(stored_key)?;
    match record_keyspace.cmp(&keyspace) {
        cmp::Ordering::Less => Some((token, Bytes::new())),
        cmp::Ordering::Equal => Some((token, Bytes::copy_from_slice(key))),
        cmp::Ordering::Greater => Some((Token(token.0.checked_add(1)?), Bytes::new())),
    }
}
