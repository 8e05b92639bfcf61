//! A member of the cluster, as its layout names it.

use crate::id::Uid;

/// Largest weight of a member.
pub const WEIGHT_MAX: u32 = 1_000_000;

/// A node of the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Member {
    /// Identifies the node, whatever its address.
    pub uid: Uid,
    /// What people call it; unique in the cluster.
    pub name: String,
    /// Where it is reached, HOST:PORT; unique in the cluster.
    pub address: String,
    /// What fails together; copies are kept in different zones as far as there are zones.
    pub zone: String,
    /// How much it should hold relative to the others, 1 to [`WEIGHT_MAX`].
    pub weight: u32,
}
