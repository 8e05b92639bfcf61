//! A cluster member as recorded in the layout.

use crate::id::Uid;
use crate::placement::region::RegionId;

/// The maximum weight of a member.
pub const WEIGHT_MAX: u32 = 1_000_000;

/// A node in the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    /// The node's ID, which is independent of its address.
    pub uid: Uid,
    /// The node's human-readable name, which is unique in the cluster.
    pub name: String,
    /// The node's address as HOST:PORT, which is unique in the cluster.
    pub address: String,
    /// The node's region, which never changes.
    pub region: RegionId,
    /// The node's failure domain within its region. Replicas are placed in different zones where
    /// possible.
    pub zone: String,
    /// The node's share of the data relative to other nodes, from 1 to [`WEIGHT_MAX`].
    pub weight: u32,
}
