//! Paged scans over this node's records, for reading a keyspace and for verifying checksums.

use super::state::{Inner, PAGE_BYTES_MAX};
use super::store::Store;
use crate::error::StoreError;
use crate::locks::read;
use crate::record;
use crate::scan_chunk::{LOOKS_MAX, ScanChunk, ScanFilter};
use crate::wal::Space;
use bytes::Bytes;
use kvd_core::id::KeyspaceId;
use kvd_core::quorum::pages::Copied;
use kvd_core::quorum::scan::{Page, Place, Range};
use kvd_core::repair::merkle::Span;
use kvd_core::version::object::Outline;
use proto_base::token::Token;
use std::cmp;
use std::ops::Bound;

/// The result of verifying the checksums of one page of records.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Proven {
    /// The number of records verified.
    pub records: u64,
    /// The total size of the verified records, in bytes.
    pub bytes: u64,
    /// The stored keys of the records that are corrupt or partial.
    pub bad: Vec<Bytes>,
    /// The stored key at which the next page starts, or `None` if this is the last page.
    pub next: Option<Vec<u8>>,
}

impl Store {
    /// Returns a page of this node's copies in `keyspace` whose keys start with `prefix`. The range
    /// begins after `from` and ends with the token `to`, inclusive. A corrupt record is returned as
    /// an empty partial copy.
    pub fn scan(
        &self,
        keyspace: KeyspaceId,
        from: &Place,
        to: Token,
        prefix: &[u8],
        limit: usize,
    ) -> Result<Page, StoreError> {
        let found = self.find((keyspace, from, to), prefix, limit, false)?;
        let object = |key: &Bytes, value| self.inner.decode_or_damaged(key, value);
        Ok(page(found, (keyspace, to), limit, object))
    }

    /// Scans like [`Store::scan`], but returns only the outlines of large copies and does not read
    /// their values.
    pub fn scan_outlined(
        &self,
        keyspace: KeyspaceId,
        from: &Place,
        to: Token,
        prefix: &[u8],
        limit: usize,
    ) -> Result<Page<Copied>, StoreError> {
        let found = self.find((keyspace, from, to), prefix, limit, true)?;
        Ok(page(found, (keyspace, to), limit, |key, value| self.inner.copied(key, value, true)))
    }

    fn find(
        &self,
        (keyspace, from, to): (KeyspaceId, &Place, Token),
        prefix: &[u8],
        limit: usize,
        outlines: bool,
    ) -> Result<ScanChunk, StoreError> {
        self.inner.working()?;
        let mut start = record::stored_place(from.0, keyspace, &from.1);
        if !from.1.is_empty() {
            start.push(0); // start after this key
        }
        let wanted = ScanFilter::Prefix(keyspace, prefix);
        let find = || self.inner.stored_in((&start, to), wanted, limit.max(1));
        let found = self.inner.with_records(find, outlines);
        found.map_err(|error| self.inner.stop(&error))
    }

    /// Returns a page of the copies of one key group that are in `range`, in the range's order. If
    /// `outlines` is set, large copies are returned without their values, as in
    /// [`Store::scan_outlined`].
    pub fn scan_group(
        &self,
        keyspace: KeyspaceId,
        (token, range): (Token, &Range),
        outlines: bool,
        limit: usize,
    ) -> Result<Page<Copied>, StoreError> {
        self.inner.working()?;
        if range.is_empty() {
            return Ok(Page::default());
        }
        let [low, high] =
            [&range.low, &range.high].map(|key| record::stored_place(token, keyspace, key));
        let how = (range.order, outlines);
        let found = self.inner.records_of_group((&low, &high), how, limit.max(1));
        let found = found.map_err(|error| self.inner.stop(&error))?;
        let copied = |key: &Bytes, value| self.inner.copied(key, value, outlines);
        Ok(page(found, (keyspace, token), limit, copied))
    }

    /// Returns a token up to which the keyspace is known to have no records after `from`. Returns
    /// `from` itself if no such gap is known.
    pub fn nothing_through(&self, keyspace: KeyspaceId, from: Token) -> Result<Token, StoreError> {
        self.inner.working()?;
        let Some(next) = from.0.checked_add(1).map(Token) else { return Ok(from) };
        // Read the memtables before the database, so that a concurrent flush cannot hide a record.
        let range = (&next.to_bytes()[..], Bound::Unbounded);
        let wanted = ScanFilter::Prefix(keyspace, b"");
        let recent =
            read(&self.inner.memtables).scan_chunk(Space::Records, range, wanted, 1).through;
        // Read the runs before the Merkle tree, so that a concurrent merge cannot hide a record.
        let in_runs = self.inner.shards.next_in_runs(keyspace, &next.to_bytes());
        let in_runs = in_runs.map_err(|error| self.inner.stop(&error))?;
        let leaf = self.inner.shards.next_leaf(keyspace.0, Span::leaf_of(next).first);
        let leaf = leaf.map_err(|error| self.inner.stop(&error))?;
        let leaf = leaf.map(|first| Span { first, leaves: 1 }.token());
        let token = |key: Bytes| record::parse_key(&key).map(|(token, ..)| token);
        let beside = recent.into_iter().chain(in_runs).filter_map(token);
        let there = leaf.into_iter().chain(beside).min();
        Ok(there.map_or(Token(u128::MAX), |there| Token(there.0.saturating_sub(1)).max(from)))
    }

    /// Verifies the checksums of one page of records, from the stored key `from` up to and
    /// including the token `through`.
    pub fn prove(&self, from: &[u8], through: Token) -> Result<Proven, StoreError> {
        self.inner.working()?;
        let found = self.inner.records_in((from, through), ScanFilter::All, LOOKS_MAX);
        let found = found.map_err(|error| self.inner.stop(&error))?;
        let mut proven = Proven { next: found.next(), ..Proven::default() };
        for (stored_key, bytes) in found.records {
            if bytes.is_empty() {
                continue; // the key was removed
            }
            proven.records += 1;
            proven.bytes += bytes.len() as u64;
            match record::open(&stored_key, bytes) {
                Ok(opened) if !opened.is_partial => {}
                Ok(_) => proven.bad.push(stored_key.clone()),
                Err(why) => {
                    self.inner.note_bad_record(&stored_key, &why);
                    proven.bad.push(stored_key.clone());
                }
            }
        }
        Ok(proven)
    }
}

impl Inner {
    /// Converts a scanned entry to a copy. A pointer record yields only its outline if `outlines`
    /// is set.
    fn copied(&self, stored_key: &Bytes, value: Bytes, outlines: bool) -> Copied {
        let outline = match outlines && record::place(stored_key, &value).is_some() {
            true => record::outline(&value).and_then(|outline| Outline::decode(outline).ok()),
            false => None,
        };
        match outline {
            Some(outline) => Copied::Outline(outline),
            None => Copied::Whole(self.decode_or_damaged(stored_key, value)),
        }
    }
}

/// Builds a page from a scan chunk, using `copy` to convert each stored key and value.
fn page<Copy>(
    found: ScanChunk,
    (keyspace, to): (KeyspaceId, Token),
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
    let through = found.through.and_then(|last| place_after(keyspace, &last));
    Page { entries, through: through.filter(|(token, _)| *token <= to) }
}

/// Returns the scan position in `keyspace` after the record under `stored_key` has been examined.
/// That record may belong to any keyspace. Returns `None` if no later position exists.
fn place_after(keyspace: KeyspaceId, stored_key: &[u8]) -> Option<Place> {
    let (token, of, key) = record::parse_key(stored_key)?;
    match of.cmp(&keyspace) {
        cmp::Ordering::Less => Some((token, Bytes::new())),
        cmp::Ordering::Equal => Some((token, Bytes::copy_from_slice(key))),
        cmp::Ordering::Greater => Some((Token(token.0.checked_add(1)?), Bytes::new())),
    }
}
