//! Persists this node's collection horizon, which [`super::screening`] on other nodes depends on.

use kvd_cluster::membership::witness;
use kvd_cluster::node::Node;
use kvd_cluster::store_errors::store_error_to_failure;
use kvd_core::repair::screening::compute_horizon_ms;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

/// Name of the node metadata entry that holds the horizon.
const ENTRY: &str = "collection horizon";

/// The collection horizon of a node. See [`kvd_core::repair::screening`].
pub struct CollectionHorizon {
    node: Arc<Node>,
    pub(super) grace_period_ms: u64,
    horizon_ms: AtomicU64,
}

impl CollectionHorizon {
    /// Loads the horizon. An older release did not record it, and may have just collected tombstones.
    pub fn load(node: &Arc<Node>, grace_period: Duration) -> Arc<Self> {
        let grace_period_ms = grace_period.as_millis() as u64;
        let stored = node.store.node_metadata(ENTRY).ok().flatten(); // a storage failure stops the node
        let stored = stored.and_then(|bytes| bytes.try_into().ok()).map(u64::from_be_bytes);
        let horizon_ms = stored.unwrap_or_else(|| {
            let collected_ms = node.cluster().map_or(0, |_| clock::now_ms());
            let initial = compute_horizon_ms(collected_ms, grace_period_ms);
            drop(node.store.put_node_metadata(ENTRY, initial.to_be_bytes().to_vec()));
            initial
        });
        Arc::new(Self { node: Arc::clone(node), grace_period_ms, horizon_ms: horizon_ms.into() })
    }

    /// Returns the horizon, in Unix milliseconds.
    pub(crate) fn get_ms(&self) -> u64 {
        self.horizon_ms.load(Ordering::Acquire)
    }

    /// Returns the horizon of a node that collects tombstones now.
    pub(super) fn latest_possible_ms(&self) -> u64 {
        compute_horizon_ms(clock::now_ms(), self.grace_period_ms)
    }

    /// Advances the horizon. Must be called before this node discards tombstones or actors, and
    /// before it serves partitions that it has copied from nodes that may have done so.
    pub(crate) async fn advance(&self) -> Result<(), Failure> {
        let (node, horizon_ms) = (&self.node, self.latest_possible_ms());
        if horizon_ms < self.get_ms() + self.grace_period_ms / 8 {
            return Ok(()); // avoids an fsync for every batch of tombstones
        }
        // A neighbor's rollback to before its tombstones must be detected even after a crash here.
        witness::persist_wal_positions(node).await;
        let stored = node.store.put_node_metadata(ENTRY, horizon_ms.to_be_bytes().to_vec()).await;
        let stored = stored.map_err(|_| errors::storage_writer_exited())?;
        stored.map_err(|error| store_error_to_failure(&error))?;
        self.horizon_ms.fetch_max(horizon_ms, Ordering::AcqRel);
        Ok(())
    }
}
