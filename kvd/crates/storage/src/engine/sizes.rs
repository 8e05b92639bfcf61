//! Estimates the logical size of each keyspace. This differs from the store's disk usage, which
//! also includes the log, spare segments and free database pages.

use super::store::Store;
use crate::error::StoreError;
use crate::record;
use crate::scan_chunk::{LOOKS_MAX, ScanFilter};
use kvd_core::id::KeyspaceId;
use proto_base::token::Token;
use std::collections::BTreeMap;

/// The number of token ranges sampled, with one page of records from each. Keys are placed by hash,
/// so the average record size is the same in every range.
const PARTS: u8 = 16;

impl Store {
    /// Returns the total size of each keyspace's records in bytes, including their keys. The sizes
    /// are exact if every sampled range fits in one page, and are otherwise extrapolated from the
    /// sample.
    pub fn sizes(&self) -> Result<BTreeMap<KeyspaceId, u64>, StoreError> {
        self.inner.working()?;
        let (mut sizes, mut looked_at, mut is_all) = (BTreeMap::new(), 0_u64, true);
        for part in 0..PARTS {
            let (first, last) = Token::range(part.into(), PARTS.ilog2());
            let range = (&first.to_bytes()[..], last);
            let found = self.inner.stored_in(range, ScanFilter::All, LOOKS_MAX);
            let found = found.map_err(|error| self.inner.stop(&error))?;
            is_all &= found.through.is_none();
            for (key, value) in found.records.iter().filter(|(_, value)| !value.is_empty()) {
                let Some((_, keyspace, _)) = record::parse_key(key) else { continue };
                looked_at += 1;
                *sizes.entry(keyspace).or_default() +=
                    (key.len() + record::length(key, value)) as u64;
            }
        }
        if !is_all && looked_at > 0 {
            let all = self.facts().keys.max(looked_at);
            let whole =
                |bytes: u64| (u128::from(bytes) * u128::from(all) / u128::from(looked_at)) as u64;
            sizes.values_mut().for_each(|bytes| *bytes = whole(*bytes));
        }
        Ok(sizes)
    }
}
