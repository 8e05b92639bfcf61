//! The result of validating the changes in a plan.

use kvd_cluster::membership::forming::{Candidate, DiskUsage};
use kvd_cluster::node::Node;
use kvd_cluster::node::features::require_compatible_level;
use kvd_core::health::lag::DataGap;
use kvd_core::id::Uid;
use kvd_core::membership::feature::Level;
use kvd_core::placement::layout::{Change, Member, RegionId, Table, TableKey};
use kvd_net::errors::Failure;
use proto::v1::{self, change};
use std::collections::{BTreeMap, BTreeSet};

/// A validated set of changes, with their descriptions and undo steps.
#[derive(Default)]
pub(super) struct ResolvedChanges {
    pub changes: Vec<Change>,
    pub lines: Vec<String>,
    pub undo: Vec<v1::Change>,
    /// The new addresses, which take effect even without a majority.
    pub addresses: BTreeMap<Uid, String>,
    /// The members that the planner avoids.
    pub down: BTreeSet<Uid>,
    /// The joining nodes that have been identified but not yet resolved, by name and address.
    pub candidates: BTreeMap<(String, String), Candidate>,
    /// The disk capacity and usage of each joining node.
    pub disks: BTreeMap<Uid, DiskUsage>,
    /// The names and protocol levels of joining nodes.
    pub levels: Vec<(String, Level)>,
    /// The dead nodes, which are removed without handing off their data. The `gaps` field records
    /// the writes that only these nodes are known to hold.
    pub dead: Vec<Uid>,
    pub gaps: BTreeMap<(Uid, Uid), DataGap>,
    /// A warning for each keyspace that loses replicas because too few nodes survive.
    pub reductions: Vec<String>,
    /// For each region with only dead nodes, the oldest time at which one of them was last verified in
    /// sync with another region. `None` if some pair of replicas has not been verified.
    pub regions_in_sync_at_ms: BTreeMap<RegionId, Option<u64>>,
    /// The ID of the in-progress operation that this plan cancels, or an empty string if the plan
    /// is not a cancellation. For a cancellation, the `base` field holds the planner's initial
    /// placement tables.
    pub cancels: String,
    pub base: Option<(Vec<Member>, BTreeMap<TableKey, Table>)>,
    /// The requested transfer rate limit per node.
    pub bytes_per_second: Option<u64>,
}

impl ResolvedChanges {
    /// Checks that every joining node supports the cluster's active protocol level.
    pub(super) fn check_protocol_levels(&self, node: &Node) -> Result<(), Failure> {
        let active = node.features.active_level();
        self.levels
            .iter()
            .try_for_each(|(name, level)| require_compatible_level(|| name.clone(), *level, active))
    }
}

/// Wraps a change in its protobuf message.
pub(super) fn change_to_wire(change: change::Change) -> v1::Change {
    v1::Change { change: Some(change) }
}
