//! The inputs that the conditions need but a cluster view lacks.

use crate::kinds::KindSet;
use std::collections::{BTreeMap, BTreeSet};

/// What the connected node knows besides its cluster view.
#[derive(Debug, Default)]
pub struct Facts {
    /// The kinds that gossip and the failure detector attribute to each member, by UID. In a sparse
    /// cluster, the view has no statistics for most members.
    pub members: BTreeMap<Vec<u8>, KindSet>,
    /// The UIDs of the members that are running, but are rejected because they have not recorded a
    /// data loss.
    pub unrecorded_losses: BTreeSet<Vec<u8>>,
    /// Whether the view's failing partitions would all be available if the nodes in an unknown state
    /// were up.
    pub is_availability_unknown: bool,
    pub lacks_majority: bool,
    /// Whether removing the nodes with full disks would leave fewer than N nodes for some keyspace.
    pub needs_full_nodes: bool,
    pub is_rereplication_off: bool,
    /// The keyspaces that have reached their size limit.
    pub full_keyspaces: Vec<String>,
    /// The members that have removed the connected node.
    pub removed_by: Vec<String>,
    pub split: Option<Split>,
}

/// A split of the cluster into two sides that reject each other.
#[derive(Debug)]
pub struct Split {
    /// The members on the other side.
    pub others: Vec<String>,
    /// The reason why the connected node cannot join the other side, if that side should be kept.
    pub obstacle: Option<String>,
    /// Whether the connected node's side is the one to back up and remove.
    pub is_abandoned: bool,
    /// The address of a node on the side to back up.
    pub endpoint: String,
}

/// A node that does not belong to a cluster.
#[derive(Debug)]
pub enum BlankNode {
    New,
    /// The node runs at the address of a member, but does not have its data.
    Emptied {
        /// The description of the problem, which names the member.
        summary: String,
        /// The command that replaces the member.
        command: String,
    },
}
