//! A node's share of the ring, as kvctl and kvtop display it.

use crate::v1::{NodeView, Ownership};

/// Returns a node's share of the copies of all keyspaces. An older release reports only the default keyspace.
pub fn of(node: &NodeView) -> Ownership {
    let NodeView { copies, share_ratio, fair_ratio, ownership, .. } = *node;
    ownership.unwrap_or(Ownership { copies, share_ratio, fair_ratio, deviation_max: 0.0 })
}
