//! Topology changes combined with failures, concurrent changes and limits. `rebalancing` tests each
//! change alone.

mod keyspaces;
mod network_partitions;
mod node_failures;
mod placement;
mod rejections;
mod requests;
mod scripts;
