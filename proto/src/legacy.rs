//! Display values for messages that lack a field because an earlier release created them. kvtop
//! recordings store such cluster views and operations.
//!
//! Plan files can lack the figures of each keyspace in the same way. [`crate::plan::safety`] then
//! shows the minimum over all keyspaces.

use crate::v1::{NodeView, Op, Ownership};

/// The disk usage at which a node without `disk_warn_percent` warned, in percent.
pub(crate) const DISK_WARN_PERCENT: u32 = 85;

/// Returns the completed and the total work of an operation without `progress_ratio`. The unit is
/// copies, or transitions if no data moves.
pub(crate) fn count_work(op: &Op) -> (f64, u64) {
    if op.copies_total == 0 {
        return (op.transitions_closed as f64, op.transitions_total);
    }
    let moving = op.pairs.iter().flat_map(|pair| &pair.moving);
    let moving: f64 = moving.map(|it| it.progress_ratio).filter(|it| it.is_finite()).sum();
    (op.copies_done as f64 + moving, op.copies_total)
}

/// Returns the share of a node without `ownership`, which covers only the default keyspace.
pub(crate) fn default_keyspace_ownership(node: &NodeView) -> Ownership {
    let NodeView { copies, share_ratio, fair_ratio, .. } = *node;
    Ownership { copies, share_ratio, fair_ratio, deviation_max: 0.0 }
}
