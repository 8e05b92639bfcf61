//! Keeps the reports of a large cluster from delaying client requests and heartbeats.

use kvd_cluster::node::Node;
use kvd_runtime::blocking;

/// Runs `work`, whose cost grows with the number of members or partitions. Unless the cluster is
/// small, the current worker's other tasks first move to another thread.
pub fn offload<T>(node: &Node, work: impl FnOnce() -> T) -> T {
    if node.is_cluster_small() { work() } else { blocking::run_in_place(work) }
}
