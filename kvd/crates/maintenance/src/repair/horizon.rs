//! Persists this node's collection horizon, which [`super::screening`] on other nodes depends on.
//!
//! The exact horizon is recorded from protocol level 13. Until then, and for the collections before
//! it, the node relies on an estimate from the time of its latest collection. The estimate is kept up
//! to date afterward too, because it shows which of two disks is older.

use bytes::Buf;
use kvd_cluster::membership::witness;
use kvd_cluster::node::Node;
use kvd_cluster::node::peer::Peer;
use kvd_cluster::store_errors::store_error_to_failure;
use kvd_core::membership::feature::Feature;
use kvd_core::repair::screening::Horizon;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_runtime::sync::Mutex;
use proto::v1::{Beat, CollectedTimes, NodeStats, StatsCall, answer, call};
use std::sync::Arc;
use std::time::Duration;

/// Name of the node metadata entry that holds the estimate.
const ESTIMATE_ENTRY: &str = "collection horizon";

/// Name of the node metadata entry that holds the three fields of the exact horizon.
const EXACT_ENTRY: &str = "collected times";

const CALL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Clone, Copy, PartialEq, Eq)]
struct Horizons {
    estimate_ms: u64,
    exact: Option<Horizon>,
}

/// The collection horizon of a node. See [`kvd_core::repair::screening`].
pub struct CollectionHorizon {
    node: Arc<Node>,
    grace_period_ms: u64,
    durable: Mutex<Horizons>,
    /// Orders the writes, so that a lower horizon never overwrites a higher one.
    writing: tokio::sync::Mutex<()>,
}

impl CollectionHorizon {
    /// Loads the horizon. If none is stored, assumes that an older release has just collected tombstones.
    pub fn load(node: &Arc<Node>, grace_period: Duration) -> Arc<Self> {
        let grace_period_ms = grace_period.as_millis() as u64;
        // A storage failure stops the node.
        let read = |name| node.store.node_metadata(name).ok().flatten().unwrap_or_default();
        let estimate_ms = (&read(ESTIMATE_ENTRY)[..]).try_get_u64().unwrap_or_else(|_| {
            let collected_ms = node.cluster().map_or(0, |_| clock::now_ms());
            let initial = Horizon::estimate(collected_ms, grace_period_ms).version_ms;
            drop(node.store.put_node_metadata(ESTIMATE_ENTRY, initial.to_be_bytes().to_vec()));
            initial
        });
        let durable = Mutex::new(Horizons { estimate_ms, exact: decode(&read(EXACT_ENTRY)) });
        let writing = tokio::sync::Mutex::default();
        Arc::new(Self { node: Arc::clone(node), grace_period_ms, durable, writing })
    }

    /// Returns the estimate, in Unix milliseconds.
    pub(crate) fn estimate_ms(&self) -> u64 {
        self.durable.lock().estimate_ms
    }

    /// Returns the exact horizon, if it has been recorded.
    pub(crate) fn exact(&self) -> Option<CollectedTimes> {
        self.durable.lock().exact.map(horizon_to_wire)
    }

    /// Returns the estimated horizon of a node that collects tombstones now.
    pub(super) fn estimate_current(&self) -> Horizon {
        Horizon::estimate(clock::now_ms(), self.grace_period_ms)
    }

    /// Returns the horizon that a peer reports.
    pub(super) fn read_reported(&self, stats: &NodeStats) -> Horizon {
        let estimate = self.complete_estimate(stats.collection_horizon_ms());
        stats.collected.map_or(estimate, horizon_from_wire)
    }

    /// An estimate does not record its grace period, which is assumed to equal this node's.
    fn complete_estimate(&self, version_ms: u64) -> Horizon {
        Horizon { version_ms, ballot_ms: 0, grace_period_ms: self.grace_period_ms }
    }

    /// Adopts the horizon of `peer`. Must be called after synchronizing with that peer and before serving
    /// the copied partitions, because they lack the tombstones that the peer has collected.
    pub(crate) async fn inherit_from(&self, peer: &Peer) -> Result<(), String> {
        let mut theirs = Horizon::EMPTY;
        if self.node.has_feature(Feature::ExactHorizons) {
            theirs = self.read_reported(&query_stats(peer).await?.stats.unwrap_or_default());
        }
        self.advance(theirs).await.map_err(|failure| failure.what)
    }

    /// Advances the horizon to cover `collected`. Must be called before this node discards tombstones
    /// or actors.
    pub(crate) async fn advance(&self, collected: Horizon) -> Result<(), Failure> {
        let _writing = self.writing.lock().await;
        let (node, before) = (&self.node, *self.durable.lock());
        let mut after = before;
        // The step avoids an fsync for every batch of tombstones.
        let estimate_ms = self.estimate_current().version_ms;
        if estimate_ms >= before.estimate_ms + self.grace_period_ms / 8 {
            after.estimate_ms = estimate_ms;
        }
        if node.has_feature(Feature::ExactHorizons) {
            let earlier = self.complete_estimate(before.estimate_ms);
            after.exact = Some(before.exact.unwrap_or(earlier).merge(collected));
        }
        if after == before {
            return Ok(());
        }

        // A neighbor's rollback to before its tombstones must be detected even after a crash here.
        witness::persist_wal_positions(node).await;
        let exact = after.exact.map(|exact| (EXACT_ENTRY, encode(exact)));
        let estimate = (ESTIMATE_ENTRY, after.estimate_ms.to_be_bytes().to_vec());
        let entries = exact.into_iter().chain([estimate]);
        let writes = entries.map(|(name, value)| node.store.put_node_metadata(name, value));
        for write in Vec::from_iter(writes) {
            let stored = write.await.map_err(|_| errors::storage_writer_exited())?;
            stored.map_err(|error| store_error_to_failure(&error))?;
        }
        *self.durable.lock() = after;
        Ok(())
    }
}

/// Returns the current statistics of a peer, which include its horizon.
pub(super) async fn query_stats(peer: &Peer) -> Result<Box<Beat>, String> {
    match peer.call(call::Body::Stats(StatsCall {}), 0, clock::now() + CALL_TIMEOUT).await {
        Ok(answer::Body::Stats(beat)) if beat.stats.is_some() => Ok(beat),
        Ok(_) => Err("sent an unexpected response type".into()),
        Err(error) => Err(error.describe()),
    }
}

pub(super) fn horizon_from_wire(times: CollectedTimes) -> Horizon {
    let CollectedTimes { version_ms, ballot_ms, grace_period_ms } = times;
    Horizon { version_ms, ballot_ms, grace_period_ms }
}

pub(super) fn horizon_to_wire(horizon: Horizon) -> CollectedTimes {
    let Horizon { version_ms, ballot_ms, grace_period_ms } = horizon;
    CollectedTimes { version_ms, ballot_ms, grace_period_ms }
}

fn encode(horizon: Horizon) -> Vec<u8> {
    [horizon.version_ms, horizon.ballot_ms, horizon.grace_period_ms].map(u64::to_be_bytes).concat()
}

fn decode(mut entry: &[u8]) -> Option<Horizon> {
    let mut next = || entry.try_get_u64().ok();
    Some(Horizon { version_ms: next()?, ballot_ms: next()?, grace_period_ms: next()? })
}
