//! Hint totals for each target node, and the keys under which hints are stored.

use crate::memtable::Memtable;
use crate::record;
use crate::scan_chunk::{ScanFilter, ScanLimits};
use crate::shards::{DatabaseError, Shards, UID_BYTES};
use crate::wal::{Entry, Namespace};
use bytes::{Buf, BufMut, Bytes};
use kvd_core::id::Uid;
use proto_base::token::Token;
use std::collections::BTreeMap;
use std::ops::Bound;

/// The name prefix of the node metadata entries that store the hint totals of each target node.
const ENTRY_PREFIX: &str = "hints/";

/// The number, total size and age of the hints stored for one target node.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct HintTotals {
    /// The number of keys that have a hint.
    pub keys: u64,
    /// The total size of the hints' keys and objects, in bytes.
    pub bytes: u64,
    /// The time at which the target's hint count last became nonzero, in Unix milliseconds. No hint
    /// for the target is older than this.
    pub since_ms: u64,
    /// Whether any hint for the target node was discarded, or was rejected because hint storage was
    /// full. If so, the stored hints do not cover every write that the node missed, and
    /// anti-entropy must repair the rest.
    pub overflowed: bool,
}

impl HintTotals {
    /// Returns whether the target has no hints and no recorded overflow.
    pub fn is_empty(&self) -> bool {
        self.keys == 0 && !self.overflowed
    }
}

/// Returns the name and value of the node metadata entry that stores `totals`.
pub(super) fn encode_entry(target: Uid, totals: HintTotals) -> (String, Bytes) {
    let mut value = Vec::new();
    if !totals.is_empty() {
        value.put_u64(totals.keys);
        value.put_u64(totals.bytes);
        value.put_u64(totals.since_ms);
        value.put_u8(totals.overflowed.into());
    }
    (format!("{ENTRY_PREFIX}{target}"), value.into())
}

fn parse_entry(name: &str, mut value: &[u8]) -> Option<(Uid, HintTotals)> {
    let target = u128::from_str_radix(name.strip_prefix(ENTRY_PREFIX)?, 16).ok()?;
    let totals = HintTotals {
        keys: value.try_get_u64().ok()?,
        bytes: value.try_get_u64().ok()?,
        since_ms: value.try_get_u64().ok()?,
        overflowed: value.try_get_u8().ok()? != 0,
    };
    Some((Uid(target), totals))
}

/// Loads the hint totals from the database. `newer` is the memtable recovered from the WAL, and its
/// entries override the totals in the database.
pub(super) fn load_totals(
    shards: &Shards,
    newer: &Memtable,
) -> Result<BTreeMap<Uid, HintTotals>, DatabaseError> {
    let mut entries: BTreeMap<String, Bytes> =
        shards.node_metadata_with_prefix(ENTRY_PREFIX)?.into_iter().collect();
    entries.extend(newer.list_node_metadata());
    Ok(entries.iter().filter_map(|(name, value)| parse_entry(name, value)).collect())
}

/// Corrects the totals after hints may have been lost, by adding entries to the replayed memtable
/// `newer`. A target that has lost hints is flagged for anti-entropy.
pub(super) fn recount(shards: &Shards, newer: &Memtable) -> Result<(), DatabaseError> {
    const LIMITS: ScanLimits = ScanLimits { records: 4096, bytes: usize::MAX };
    for (target, stored) in load_totals(shards, newer)? {
        let start = target.to_bytes();
        let end = target.0.checked_add(1).map(u128::to_be_bytes);
        let end = end.as_ref().map_or(Bound::Unbounded, |end| Bound::Excluded(&end[..]));
        let mut totals = HintTotals { keys: 0, bytes: 0, ..stored };
        let mut count = |key: &[u8], hint: &[u8]| {
            totals.keys += 1;
            totals.bytes += (key.len() + record::full_record_length(key, hint)) as u64;
        };

        let recent = newer.list(Namespace::Hints, &start, end, |_| true);
        recent.iter().filter(|(_, hint)| !hint.is_empty()).for_each(|(key, hint)| count(key, hint));
        let mut next = Some(start.to_vec());
        while let Some(from) = next {
            let chunk = shards.scan_chunk(Namespace::Hints, &from, end, ScanFilter::All, LIMITS)?;
            let current =
                chunk.records.iter().filter(|(key, _)| newer.get(Namespace::Hints, key).is_none());
            current.for_each(|(key, hint)| count(key, hint));
            next = chunk.next_start();
        }

        if totals != stored {
            let (name, value) = encode_entry(target, HintTotals { overflowed: true, ..totals });
            newer.insert(Entry::NodeMetadata { name, value });
        }
    }
    Ok(())
}

/// Returns the key under which the hint for `target` and `stored_key` is stored.
pub(super) fn encode_hint_key(target: Uid, stored_key: &[u8]) -> Bytes {
    [&target.to_bytes()[..], stored_key].concat().into()
}

/// Returns the target node and the token encoded in a hint key.
pub(super) fn parse_hint_key(hint_key: &[u8]) -> Option<(Uid, Token)> {
    let (target, stored_key) = hint_key.split_at_checked(UID_BYTES)?;
    let (token, ..) = record::parse_key(stored_key)?;
    Some((Uid::from_slice(target)?, token))
}
