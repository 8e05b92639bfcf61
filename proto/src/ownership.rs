//! A node's share of the ring, as kvctl and kvtop display it.

use crate::legacy;
use crate::v1::{NodeView, Ownership};

/// Returns a node's share of the copies of all keyspaces.
pub fn of(node: &NodeView) -> Ownership {
    node.ownership.unwrap_or_else(|| legacy::default_keyspace_ownership(node))
}
