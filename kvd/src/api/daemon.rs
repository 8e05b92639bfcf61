//! The node components that API handlers use.

use kvd_cluster::membership::detector::FailureDetector;
use kvd_cluster::node::Node;
use kvd_coordinator::batch::BatchExecutor;
use kvd_coordinator::scan::ScanExecutor;
use kvd_coordinator::watch::WatchHub;
use kvd_maintenance::admin::reservation::Reservations;
use kvd_maintenance::admin::usage::UsageTracker;
use kvd_maintenance::change::Planner;
use kvd_maintenance::repair::gc::TombstoneCollector;
use kvd_maintenance::repair::hints::HintedHandoff;
use kvd_maintenance::repair::merkle_tree::MerkleTree;
use kvd_maintenance::repair::scrub::Scrubber;
use kvd_recorder::Recorder;
use std::sync::Arc;

/// A running node and its subsystems.
pub struct Daemon {
    /// The shared node state.
    pub node: Arc<Node>,
    /// The gossip-based failure detector.
    pub detector: Arc<FailureDetector>,
    /// The scan coordinator.
    pub scans: Arc<ScanExecutor>,
    /// The batch request coordinator.
    pub batches: Arc<BatchExecutor>,
    /// The watches that this node serves, and the subscriptions that it holds as a replica.
    pub watches: Arc<WatchHub>,
    /// The Merkle tree that peers query during anti-entropy.
    pub tree: Arc<MerkleTree>,
    /// The hinted handoff service.
    pub hints: Arc<HintedHandoff>,
    /// The scrubber, which verifies stored records.
    pub scrub: Arc<Scrubber>,
    /// The tombstone collector.
    pub gc: Arc<TombstoneCollector>,
    /// The tracker of keyspace sizes and request rates.
    pub usage: Arc<UsageTracker>,
    /// The node's history.
    pub recorder: Arc<Recorder>,
    /// The restart reservation that this node has granted.
    pub reservations: Arc<Reservations>,
    /// The script cache and the statistics of the Redis port.
    pub redis: Arc<kvd_redis::Server>,
    /// The planner for cluster layout changes. The rebalancer and the repair scheduler are also
    /// accessed through this field.
    pub planner: Planner,
}
