//! Updates the layout automatically when a node restarts at a different address.
//!
//! The node persists its previous addresses. If the layout lists one of them, the node has moved. A
//! host name, or any other address that an operator assigned, is left unchanged.

use super::exchange;
use crate::node::{Cluster, Node};
use kvd_core::placement::layout::{Change, Member};
use kvd_net::errors;
use kvd_runtime::clock;
use prost::Message;
use proto::v1::{Change as WireChange, Level, Note, SetNode, change};
use std::sync::Arc;
use std::time::Duration;

const FACT_PLACES: &str = "places";

/// Maximum number of previous addresses kept. The oldest are dropped first.
const PLACES_MAX: usize = 16;

/// Interval between comparisons of this node's address with the one in the layout.
const LOOK_EVERY: Duration = Duration::from_millis(500);

/// Delay before retrying a failed address update.
const AGAIN_AFTER: Duration = Duration::from_secs(5);

/// The persisted list of addresses that this node has used.
#[derive(Clone, PartialEq, Message)]
struct Places {
    /// The addresses, oldest first.
    #[prost(string, repeated, tag = "1")]
    all: Vec<String>,
}

impl Places {
    fn with(mut self, own: &str) -> Self {
        self.all.retain(|place| place != own);
        self.all.push(own.to_owned());
        let over = self.all.len().saturating_sub(PLACES_MAX);
        self.all.drain(..over);
        self
    }

    /// Returns whether the layout's `listed` address is a previous address of the node that is now
    /// at `own`.
    fn were(&self, own: &str, listed: &str) -> bool {
        own != listed && self.all.iter().any(|place| place == listed)
    }
}

/// Keeps this node's address in the layout up to date until the node stops.
pub async fn run(node: Arc<Node>) {
    let Ok(stored) = node.store.fact(FACT_PLACES) else { return };
    let before = stored.and_then(|bytes| Places::decode(&bytes[..]).ok()).unwrap_or_default();
    let places = before.clone().with(&node.address);
    if places != before {
        let stored = node.store.put_fact(FACT_PLACES, places.encode_to_vec()).await;
        if !matches!(stored, Ok(Ok(()))) {
            return; // a storage failure stops the node
        }
    }
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        let Ok(cluster) = node.cluster() else { continue };
        let Some(member) = cluster.layout.member(node.uid) else { continue };
        if !places.were(&node.address, &member.address) || !knows_what_another_does(&cluster) {
            continue;
        }
        if let Err(why) = tell(&node, member).await {
            tracing::warn!(
                why,
                "failed to update this node's address to {}; the layout still lists {}",
                node.address,
                member.address,
            );
            tokio::time::sleep(AGAIN_AFTER).await;
        }
    }
}

/// Returns whether this node's layouts match those of a connected peer, or it has no peers.
/// Otherwise the address may already have been updated in a layout that this node has not seen.
fn knows_what_another_does(cluster: &Cluster) -> bool {
    let same = |history: u64| history == cluster.digest;
    let mut peers = cluster.peers.values();
    peers.len() == 0 || peers.any(|peer| peer.is_usable() && peer.history().is_some_and(same))
}

async fn tell(node: &Arc<Node>, listed: &Member) -> Result<(), String> {
    let (name, from, to) = (&listed.name, &listed.address, &node.address);
    let set = SetNode { node: name.clone(), address: Some(from.clone()), ..SetNode::default() };
    let note = Note {
        by: name.clone(),
        at_ms: clock::now_ms(),
        lines: vec![format!("{name} address {from} → {to}")],
        undo: vec![WireChange { change: Some(change::Change::Set(set)) }],
        ..Note::default()
    };
    let note = note.encode_to_vec();
    let made = exchange::commit(node, |history| {
        let head = history.head();
        let now = head.member(node.uid).filter(|member| member.address == listed.address);
        let member = now.ok_or_else(|| errors::plan_stale("the node's address was changed concurrently"))?.clone();
        let moved = Member { address: to.clone(), ..member };
        let child = head.changed(&[Change::Set(moved)], note, None);
        child.map_err(|error| errors::layout_refused(&error))
    });
    made.await.map_err(|failure| format!("{}: {}", failure.what, failure.why))?;
    node.events.add(Level::Ok, format!("{name} moved from {from} to {to}"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_has_moved_if_the_others_look_for_it_where_it_was() {
        let mut places = Places::default();
        for at in 0..=PLACES_MAX {
            places = places.with(&format!("10.0.0.{at}:7400"));
        }
        assert!(places.were("10.0.0.16:7400", "10.0.0.3:7400"));
        assert!(!places.were("10.0.0.3:7400", "10.0.0.3:7400"), "the node returned to its listed address");
        assert!(!places.were("10.0.0.16:7400", "db1.example:7400"), "an address set by an operator is kept");
        assert!(!places.were("10.0.0.16:7400", "10.0.0.0:7400"), "the oldest address was evicted");
    }
}
