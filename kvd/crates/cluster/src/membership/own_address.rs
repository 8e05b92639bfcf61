//! Updates the layout automatically when a node restarts at a different address.
//!
//! The node persists the addresses that it has used. If the layout lists one of its previous
//! addresses, the node replaces that entry with its current address. Host names and other addresses
//! assigned by an operator are left unchanged.

use super::exchange;
use super::probe::probe_address;
use crate::node::{Cluster, Node};
use kvd_core::membership::claim::Occupant;
use kvd_core::placement::layout::{Change, Member};
use kvd_net::errors;
use kvd_runtime::clock;
use prost::Message;
use proto::v1::{Change as WireChange, Level, Note, SetNode, change};
use std::sync::Arc;
use std::time::Duration;

pub(super) const ADDRESS_HISTORY_ENTRY: &str = "places";

/// Maximum number of this node's previous addresses to persist. When the limit is exceeded, the
/// oldest address is dropped.
const ADDRESSES_MAX: usize = 16;

/// Interval between comparisons of this node's address with the one in the layout.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Delay before retrying a failed address update.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// The persisted list of addresses that this node has used.
#[derive(Clone, PartialEq, Message)]
struct AddressHistory {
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
    fn has_moved(&self, own: &str, listed: &str) -> bool {
        own != listed && self.all.iter().any(|address| address == listed)
    }
}

/// Returns this node's address in the layout, if the node has since started at another address.
pub(super) fn find_outdated_address(node: &Node) -> Option<String> {
    let listed = node.layouts.cluster()?.layout.member(node.uid)?.address.clone();
    (listed != node.address && AddressHistory::load(node).has_moved(&node.address, &listed))
        .then_some(listed)
}

/// Keeps this node's address in the layout up to date until the node stops.
pub async fn run(node: Arc<Node>) {
    let before = AddressHistory::load(&node);
    let addresses = before.clone().with_address(&node.address);
    if addresses != before {
        let stored =
            node.store.put_node_metadata(ADDRESS_HISTORY_ENTRY, addresses.encode_to_vec()).await;
        if !matches!(stored, Ok(Ok(()))) {
            return; // a storage failure stops the node
        }
    }
    loop {
        clock::sleep_until_tick(CHECK_INTERVAL).await;
        let Ok(cluster) = node.cluster() else { continue };
        let Some(member) = cluster.layout.member(node.uid) else { continue };
        if !addresses.has_moved(&node.address, &member.address) || !is_in_sync_with_a_peer(&cluster)
        {
            continue;
        }
        if let Err(reason) = update_address(&node, member).await {
            tracing::warn!(
                why = reason,
                "failed to update this node's address to {}; the layout still lists {}",
                node.address,
                member.address,
            );
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
}

/// Returns true if this node has no peers or has the same layout history as at least one connected
/// peer. A node that is out of sync must not update its address, because a layout that it has not
/// received yet may already contain the update.
fn is_in_sync_with_a_peer(cluster: &Cluster) -> bool {
    let same = |history: u64| history == cluster.digest;
    let mut peers = cluster.peers.values();
    peers.len() == 0
        || peers.any(|peer| peer.is_connected() && peer.history_digest().is_some_and(same))
}

async fn update_address(node: &Arc<Node>, listed: &Member) -> Result<(), String> {
    let (name, from, to) = (&listed.name, &listed.address, &node.address);
    if probe_address(node, from, node.uid, node.process_id).await == Occupant::OtherProcess {
        return Err(format!("another process is running as {name} at that address"));
    }
    let set = SetNode { node: name.clone(), address: Some(from.clone()), ..SetNode::default() };
    let note = Note {
        by: name.clone(),
        at_ms: clock::now_ms(),
        lines: vec![format!("{name} address {from} → {to}")],
        undo: vec![WireChange { change: Some(change::Change::Set(set)) }],
        ..Note::default()
    };
    let note = note.encode_to_vec();
    let committed = exchange::commit_layout(node, |history| {
        let head = history.head();
        let now = head.member(node.uid).filter(|member| member.address == listed.address);
        let member = now
            .ok_or_else(|| errors::plan_stale("the node's address was changed concurrently"))?
            .clone();
        let moved = Member { address: to.clone(), ..member };
        let child = head.with_changes(&[Change::Set(moved)], note, None);
        child.map_err(|error| errors::layout_rejected(&error))
    });
    committed.await.map_err(|failure| format!("{}: {}", failure.what, failure.why))?;
    node.events.add(Level::Ok, format!("{name} moved from {from} to {to}"));
    Ok(())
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
