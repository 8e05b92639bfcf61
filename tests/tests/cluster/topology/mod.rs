//! Tests for topology changes in combination with failures, concurrent changes and limits. The
//! `rebalancing` module tests each kind of change in isolation.

mod keyspaces;
mod network_partitions;
mod node_failures;
mod outages;
mod placement;
mod rejections;
mod repeatable;
mod replication;
mod requests;
mod scripts;
