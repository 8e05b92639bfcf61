//! Announces this node's new address.
//!
//! The address spreads as a record in the layout history, because nodes that have all moved could not
//! form a majority. It is then copied into a layout, from which clients take their routes.

use super::commit::{self, CommitOptions};
use super::own_address::{AddressHistory, find_recorded_address};
use super::probe::probe_address;
use super::{discovery, exchange};
use crate::node::events::EventCode;
use crate::node::{Cluster, Node};
use kvd_core::membership::claim::Occupant;
use kvd_core::placement::history::History;
use kvd_core::placement::layout::{Change, Layout};
use kvd_net::errors::{self, Failure};
use kvd_runtime::task::boxed;
use kvd_runtime::{backoff, clock};
use prost::Message;
use proto::v1::{Change as WireChange, Level, Note, SetNode, change};
use std::sync::Arc;
use std::time::Duration;

/// Interval between comparisons of this node's address with the one in the layout.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// The maximum number of addresses that an operation describes, which keeps its note within the limit.
const DESCRIBED_MAX: usize = 50;

/// Keeps this node's recorded address up to date until the node stops.
#[boxed]
pub async fn run(node: Arc<Node>) {
    let Some(addresses) = AddressHistory::update(&node).await else { return };
    if addresses.has_ever_moved() {
        node.spawn(discovery::run(Arc::clone(&node)));
    }
    loop {
        clock::sleep_until_tick(CHECK_INTERVAL).await;
        let Ok(cluster) = node.cluster() else { continue };
        let Some(recorded) = find_recorded_address(&cluster, node.uid) else { continue };
        let outcome =
            if addresses.has_moved(&node.address, &recorded) && is_in_sync_with_a_peer(&cluster) {
                Box::pin(announce(&node, &recorded)).await
            } else if cluster.history.undecided().addresses.contains_key(&node.uid) {
                Box::pin(update_layout(&node, &cluster)).await
            } else {
                continue;
            };
        if let Err(failure) = outcome {
            tracing::warn!(
                why = failure.why,
                address = node.address,
                "failed to record this node's new address"
            );
            tokio::time::sleep(backoff::ADDRESS).await;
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

async fn announce(node: &Arc<Node>, from: &str) -> Result<(), Failure> {
    let (name, to) = (node.name(), &node.address);
    if probe_address(node, from, node.uid, node.process.id).await == Occupant::OtherProcess {
        return Err(errors::duplicate_node(&name, from));
    }
    let moved = |history: &History| history.clone().with_address(node.uid, to.clone());
    exchange::update_history(node, |history| Ok(Some(moved(history)))).await?;
    node.events.add(
        EventCode::AddressChanged,
        Level::Ok,
        format!("{name} moved from {from} to {to}"),
    );
    Ok(())
}

async fn update_layout(node: &Arc<Node>, cluster: &Cluster) -> Result<(), Failure> {
    // One layout covers all members that have moved, so only one of them needs to propose it.
    let mut moved = cluster.history.moved_members().into_iter().map(|it| it.uid);
    if moved.find(|uid| cluster.is_usable(*uid)) == Some(node.uid)
        && cluster.is_majority_reachable()
    {
        commit::commit_layout(node, CommitOptions::default(), &|it| build_layout(node, it)).await?;
    }
    Ok(())
}

fn build_layout(node: &Node, history: &History) -> Result<Layout, Failure> {
    let (head, moved) = (history.head(), history.moved_members());
    if moved.is_empty() {
        return Err(errors::plan_stale("the layout already lists a member at that address"));
    }
    let mut note = Note { by: node.name(), at_ms: clock::now_ms(), ..Note::default() };
    if moved.len() > DESCRIBED_MAX {
        note.lines.push(format!("new addresses of {} nodes", moved.len()));
    } else {
        for (old, new) in moved.iter().filter_map(|new| Some((head.member(new.uid)?, new))) {
            note.lines.push(format!("{} address {} → {}", old.name, old.address, new.address));
            let set = SetNode {
                node: old.name.clone(),
                address: Some(old.address.clone()),
                ..SetNode::default()
            };
            note.undo.push(WireChange { change: Some(change::Change::Set(set)) });
        }
    }
    let changes = Vec::from_iter(moved.into_iter().map(Change::Set));
    head.with_changes(&changes, note.encode_to_vec(), None)
        .map_err(|it| errors::layout_rejected(&it))
}
