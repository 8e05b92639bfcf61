//! Changing the cluster: plans say what changes would do, operations how far they are.
//!
//! | file | what |
//! |---|---|
//! | `plans` | making a plan, and applying it if that is still what it does |
//! | `intent` | what changes ask for, and how they are undone |
//! | `effects` | what they would do: copies, time, losses |
//! | `amounts` | how much moves, and whether there is room for it |
//! | `ops` | plans that were applied, and how far they are |

mod amounts;
mod effects;
mod intent;
pub mod ops;
pub mod plans;

pub use amounts::here as sizes_here;

use crate::rebalance::Moves;
use crate::repair::scheduler::Repair;
use kvd_cluster::node::Node;
use std::sync::Arc;

/// What plans are made from.
pub struct Planner {
    /// This node.
    pub node: Arc<Node>,
    /// What it knows of copies that move.
    pub moves: Arc<Moves>,
    /// And of copies that lack something.
    pub repair: Arc<Repair>,
}
