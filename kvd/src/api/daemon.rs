//! All that goes on in a node, for whoever asks about it.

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

/// A node and all its parts.
pub struct Daemon {
    /// The node itself.
    pub node: Arc<Node>,
    /// Its gossip.
    pub detector: Arc<Detector>,
    /// Its scans.
    pub scans: Arc<Scans>,
    /// Its batches.
    pub batches: Arc<Batches>,
    /// What peers compare with.
    pub tree: Arc<Tree>,
    /// What it keeps for others.
    pub hints: Arc<Hints>,
    /// Its proving of records.
    pub scrub: Arc<Scrub>,
    /// Its removing of tombstones.
    pub gc: Arc<Gc>,
    /// What plans are made from: its moves and its repair.
    pub planner: Planner,
}
