//! Cluster changes. A plan previews the effects of a change, and an operation tracks an applied
//! plan.
//!
//! | Module | Contents |
//! |---|---|
//! | `plans` | Creating a plan, and applying it if it is still current |
//! | `intent` | Validating the requested changes and deriving their undo steps |
//! | `resolved` | The validated changes |
//! | `keyspaces` | Validating the changes to a keyspace |
//! | `settings` | Validating the changes to the cluster settings |
//! | `limits` | Rejecting plans that are too large |
//! | `effects` | Estimating the effects: copies moved, duration and data loss |
//! | `risks` | Describing the data that a plan loses |
//! | `zones` | Checking the spread of replicas over zones |
//! | `replication` | Describing the effects on the replicas and quorums of each keyspace |
//! | `sizes` | Estimating data volumes and checking disk space |
//! | `draft` | Building the layout that results from the changes |
//! | `provisional` | Queuing changes that were forced without a majority |
//! | `ratification` | Deciding provisional changes once a majority is reachable |
//! | `staleness` | Detecting provisional changes that conflict with later decisions or need a new confirmation |
//! | `outages` | The countdown and the guards of automatic re-replication |
//! | `automatic` | Marking members out and in |
//! | `ops` | Tracking the progress of applied plans |

pub mod automatic;
mod availability;
mod draft;
mod effects;
mod intent;
mod keyspaces;
mod limits;
pub mod ops;
pub(crate) mod outages;
pub mod plans;
mod provisional;
pub mod ratification;
pub(crate) mod redis;
pub mod regions;
pub(crate) mod replication;
mod resolved;
mod risks;
mod settings;
mod sizes;
mod staleness;
mod transfers;
mod zones;

pub use settings::settings_to_wire;
pub use sizes::collect_local_sizes as sizes_here;

use crate::rebalance::Rebalancer;
use crate::repair::scheduler::RepairScheduler;
use kvd_cluster::node::Node;
use std::sync::Arc;

/// The node components that are needed to create and apply cluster change plans.
#[derive(Clone)]
pub struct Planner {
    /// The shared state of the local node.
    pub node: Arc<Node>,
    /// The rebalancer, which tracks the partition transfers in progress.
    pub rebalancer: Arc<Rebalancer>,
    /// The repair scheduler, which tracks which replicas are out of sync.
    pub repair: Arc<RepairScheduler>,
}
