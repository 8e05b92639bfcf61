//! Estimates the logical size of each keyspace. This differs from the store's disk usage, which
//! also includes the log, spare segments and free database pages.

use super::store::Store;
use crate::error::StoreError;
use crate::record;
use crate::scan_chunk::{EXAMINED_RECORDS_MAX, ScanFilter};
use kvd_core::id::KeyspaceId;
use kvd_runtime::panics::enter_fail_stop;
use proto_base::token::Token;
use std::collections::BTreeMap;

/// The number of token ranges that are sampled. One page of records is read from each range. Keys
/// are distributed by hash, so the average record size is the same in every range.
const SAMPLED_RANGES: u8 = 16;

impl Store {
    /// Returns the total size of each keyspace's records in bytes, including their keys. The sizes
    /// are exact if every sampled range fits in one page, and are otherwise extrapolated from the
    /// sample.
    pub fn estimate_keyspace_sizes(&self) -> Result<BTreeMap<KeyspaceId, u64>, StoreError> {
        let _fail_stop = enter_fail_stop();
        self.inner.check_running()?;
        let (mut sizes, mut sampled, mut is_exact) = (BTreeMap::new(), 0_u64, true);
        for part in 0..SAMPLED_RANGES {
            let (first, last) = Token::range(part.into(), SAMPLED_RANGES.ilog2());
            let start = first.to_bytes();
            let found = self.inner.scan_stored(&start, last, ScanFilter::All, EXAMINED_RECORDS_MAX);
            let found = found.map_err(|error| self.inner.stop(&error))?;
            is_exact &= found.through.is_none();
            for (key, value) in found.records.iter().filter(|(_, value)| !value.is_empty()) {
                let Some((_, keyspace, _)) = record::parse_key(key) else { continue };
                sampled += 1;
                *sizes.entry(keyspace).or_default() +=
                    (key.len() + record::full_record_length(key, value)) as u64;
            }
        }
        if !is_exact && sampled > 0 {
            let all = self.stats().keys.max(sampled);
            let extrapolate =
                |bytes: u64| (u128::from(bytes) * u128::from(all) / u128::from(sampled)) as u64;
            sizes.values_mut().for_each(|bytes| *bytes = extrapolate(*bytes));
        }
        Ok(sizes)
    }
}
