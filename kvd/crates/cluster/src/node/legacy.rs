//! Supports the counters that were stored as plain integer siblings below protocol level 4.

use kvd_runtime::clock;
use kvd_storage::Store;

const TYPED_COUNTERS_ENTRY: &str = "typed_counters_since";

/// Returns the time at which typed counters were enabled on this node, in Unix milliseconds. If no time
/// has been persisted yet, persists the current time.
pub(super) fn load_typed_counters_since_ms(store: &Store) -> u64 {
    let stored = store.node_metadata(TYPED_COUNTERS_ENTRY).ok().flatten();
    u64::from_be_bytes(stored.and_then(|bytes| bytes.try_into().ok()).unwrap_or_else(|| {
        let now = clock::now_ms().to_be_bytes();
        // If this write is lost, the next start records a later time, which is safe.
        drop(store.put_node_metadata(TYPED_COUNTERS_ENTRY, now.to_vec()));
        now
    }))
}
