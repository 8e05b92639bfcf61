//! Commands that change membership, keyspaces and quorums, and manage the resulting operations.

pub(super) mod apply;
pub(super) mod cluster_settings;
pub(super) mod drain;
mod existing;
pub(super) mod explain;
pub(super) mod init;
pub(super) mod keyspaces;
pub(super) mod members;
pub(super) mod node_wait;
mod op_output;
pub(super) mod ops;
pub(super) mod plan;
mod plan_view;
pub(crate) mod propose;
pub(super) mod quorum;
pub(super) mod rebalance;
pub(super) mod redis;
pub(super) mod regions;
pub(super) mod restart;
mod unchanged;
mod wait;
