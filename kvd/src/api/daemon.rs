//! The node components that API handlers use.

use kvd_cluster::membership::detector::Detector;
use kvd_cluster::node::Node;
use kvd_coordinator::batch::Batches;
use kvd_coordinator::scan::Scans;
use kvd_maintenance::change::Planner;
use kvd_maintenance::repair::gc::Gc;
use kvd_maintenance::repair::hints::Hints;
use kvd_maintenance::repair::merkle_tree::Tree;
use kvd_maintenance::repair::scrub::Scrub;
use std::sync::Arc;

/// A running node and its subsystems.
pub struct Daemon {
    /// The shared node state.
    pub node: Arc<Node>,
    /// The gossip-based failure detector.
    pub detector: Arc<Detector>,
    /// The scan coordinator.
    pub scans: Arc<Scans>,
    /// The batch request coordinator.
    pub batches: Arc<Batches>,
    /// The Merkle tree that peers query during anti-entropy.
    pub tree: Arc<Tree>,
    /// The hinted handoff service.
    pub hints: Arc<Hints>,
    /// The scrubber, which verifies stored records.
    pub scrub: Arc<Scrub>,
    /// The tombstone collector.
    pub gc: Arc<Gc>,
    /// The planner for cluster changes, which also holds the rebalancing and repair services.
    pub planner: Planner,
}
