//! Detects that this node has restarted at a different address.
//!
//! The node persists the addresses that it has used, and has moved if the cluster lists a previous
//! one. Host names and other addresses assigned by an operator are therefore left unchanged.

use crate::node::{Cluster, Node};
use kvd_core::id::Uid;
use prost::Message;

pub(super) const ADDRESS_HISTORY_ENTRY: &str = "places";

/// Maximum number of this node's previous addresses to persist. When the limit is exceeded, the
/// oldest address is dropped.
const ADDRESSES_MAX: usize = 16;

/// The persisted list of addresses that this node has used.
#[derive(Clone, PartialEq, Message)]
pub(super) struct AddressHistory {
    /// The addresses, oldest first.
    #[prost(string, repeated, tag = "1")]
    all: Vec<String>,
}

impl AddressHistory {
    fn load(node: &Node) -> Self {
        // A storage failure stops the node.
        let stored = node.store.node_metadata(ADDRESS_HISTORY_ENTRY).ok().flatten();
        stored.and_then(|bytes| Self::decode(&bytes[..]).ok()).unwrap_or_default()
    }

    /// Adds the current address to the stored list. Returns `None` if storage has failed.
    pub(super) async fn update(node: &Node) -> Option<Self> {
        let before = Self::load(node);
        let addresses = before.clone().with_address(&node.address);
        if addresses != before {
            node.store
                .put_node_metadata(ADDRESS_HISTORY_ENTRY, addresses.encode_to_vec())
                .await
                .ok()?
                .ok()?;
        }
        Some(addresses)
    }

    pub(super) fn has_ever_moved(&self) -> bool {
        self.all.len() > 1
    }

    fn with_address(mut self, own: &str) -> Self {
        self.all.retain(|address| address != own);
        self.all.push(own.to_owned());
        let excess = self.all.len().saturating_sub(ADDRESSES_MAX);
        self.all.drain(..excess);
        self
    }

    /// Returns whether this node's address has changed. `own` is the current address, and `listed`
    /// is the address in the layout. The result is true if `listed` differs from `own` and is an
    /// address that this node used previously.
    pub(super) fn has_moved(&self, own: &str, listed: &str) -> bool {
        own != listed && self.all.iter().any(|address| address == listed)
    }
}

/// Returns the address at which the cluster expects a member or a leaving node.
pub(super) fn find_recorded_address(cluster: &Cluster, uid: Uid) -> Option<String> {
    let member = cluster.history.layouts().iter().rev().find_map(|layout| layout.member(uid))?;
    Some(cluster.history.address_of(member).to_owned())
}

/// Returns this node's recorded address, if the node has since started at another address.
pub(super) fn find_outdated_address(node: &Node) -> Option<String> {
    let listed = find_recorded_address(&*node.layouts.cluster()?, node.uid)?;
    (listed != node.address && AddressHistory::load(node).has_moved(&node.address, &listed))
        .then_some(listed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_has_moved_if_layout_lists_a_previous_address() {
        let mut addresses = AddressHistory::default();
        for at in 0..=ADDRESSES_MAX {
            addresses = addresses.with_address(&format!("10.0.0.{at}:7400"));
        }
        assert!(addresses.has_moved("10.0.0.16:7400", "10.0.0.3:7400"));
        assert!(
            !addresses.has_moved("10.0.0.3:7400", "10.0.0.3:7400"),
            "the node returned to its listed address"
        );
        assert!(
            !addresses.has_moved("10.0.0.16:7400", "db1.example:7400"),
            "an address set by an operator is kept"
        );
        assert!(
            !addresses.has_moved("10.0.0.16:7400", "10.0.0.0:7400"),
            "the oldest address was evicted"
        );
    }
}
