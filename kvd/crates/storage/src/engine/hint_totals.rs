//! Hint totals for each target node, and the keys under which hints are stored.

use crate::memtable::Memtable;
use crate::record;
use crate::shards::{DatabaseError, Shards, UID_BYTES};
use bytes::{Buf, BufMut, Bytes};
use kvd_core::id::Uid;
use proto_base::token::Token;
use std::collections::BTreeMap;

/// Facts under this name say how much is kept for a node.
const FACT: &str = "hints/";

/// What is kept for one node.
#[derive(Clone, Copy, PartialEq, Eq, Default, Debug)]
pub struct HintTotals {
    /// Keys.
    pub keys: u64,
    /// Bytes of keys and objects.
    pub bytes: u64,
    /// Since when there has been any, Unix milliseconds: no hint for the node is older.
    pub since_ms: u64,
    /// There was no room for another, or some were given up: what is missing there is not all known
    /// here, and must be found by comparing.
    pub overflowed: bool,
}

impl HintTotals {
    /// Whether there is nothing to say.
    pub fn is_nothing(&self) -> bool {
        self.keys == 0 && !self.overflowed
    }
}

/// The name and value of the fact that keeps `totals`.
pub(super) fn fact_of(target: Uid, totals: HintTotals) -> (String, Bytes) {
    let mut value = Vec::new();
    if !totals.is_nothing() {
        value.put_u64(totals.keys);
        value.put_u64(totals.bytes);
        value.put_u64(totals.since_ms);
        value.put_u8(totals.overflowed.into());
    }
    (format!("{FACT}{target}"), value.into())
}

fn parse_fact(name: &str, mut value: &[u8]) -> Option<(Uid, HintTotals)> {
    let target = u128::from_str_radix(name.strip_prefix(FACT)?, 16).ok()?;
    let totals = HintTotals {
        keys: value.try_get_u64().ok()?,
        bytes: value.try_get_u64().ok()?,
        since_ms: value.try_get_u64().ok()?,
        overflowed: value.try_get_u8().ok()? != 0,
    };
    Some((Uid(target), totals))
}

/// What was kept when the store was closed, `newer` facts included.
pub(super) fn load(
    shards: &Shards,
    newer: &Memtable,
) -> Result<BTreeMap<Uid, HintTotals>, DatabaseError> {
    let mut facts: BTreeMap<String, Bytes> = shards.facts_from(FACT)?.into_iter().collect();
    let newer = newer.facts.iter().filter(|(name, _)| name.starts_with(FACT));
    facts.extend(newer.map(|(name, value)| (name.clone(), value.clone())));
    Ok(facts.iter().filter_map(|(name, value)| parse_fact(name, value)).collect())
}

/// Where the hint for `target` of a stored key is kept.
pub(super) fn hint_key(target: Uid, stored_key: &[u8]) -> Bytes {
    [&target.to_bytes()[..], stored_key].concat().into()
}

/// For whom a hint is kept, and where on the ring its key is.
pub(super) fn parse_hint_key(hint_key: &[u8]) -> Option<(Uid, Token)> {
    let (target, stored_key) = hint_key.split_at_checked(UID_BYTES)?;
    let (token, ..) = record::parse_key(stored_key)?;
    Some((Uid::from_slice(target)?, token))
}
