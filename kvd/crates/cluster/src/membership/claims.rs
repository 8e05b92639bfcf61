//! Keeps a copy of a member's data directory from displacing the member. The decision logic is in
//! [`kvd_core::membership::claim`].

use super::probe::probe_address;
use super::{exchange, forming, own_address, witness};
use crate::node::events::EventCode;
use crate::node::peer::Peer;
use crate::node::{Cluster, Node};
use kvd_core::membership::claim::{ClaimDecision, ClaimEvidence, Occupant, decide_claim};
use kvd_core::membership::liveness::State;
use kvd_core::membership::start::{StartAnnouncement, StartCheck, check_start};
use kvd_net::errors::{self, Failure};
use proto::v1::{DuplicateNode, IdentityClaim, Level, LinkRequest, Stamp};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

/// Name of the node metadata entry that marks a data directory as a copy. Without it, a copy that a
/// supervisor keeps restarting would take over during the original's next restart.
pub(super) const COPY_ENTRY: &str = "copy";

/// Maximum time that a process keeps running after it has found its original. Its peers reject it
/// in the meantime, and can therefore report it.
const EXIT_DELAY: Duration = Duration::from_secs(1);

/// The time within which a node that has moved normally reaches a neighbor.
const NEIGHBOR_SEARCH_MS: u64 = 10_000;

/// Determines whether this node's data directory is a copy. Must complete before any link opens,
/// because a peer that cannot reach the original might accept this process.
pub(crate) async fn check_own_directory(node: &Arc<Node>) {
    let is_marked = matches!(node.store.node_metadata(COPY_ENTRY), Ok(Some(_)));
    node.duplicates.is_copy.store(is_marked, Ordering::Relaxed);
    if let Some(recorded) = own_address::find_outdated_address(node)
        && probe_address(node, &recorded, node.uid, node.process.id).await == Occupant::OtherProcess
    {
        node.duplicates.is_copy.store(true, Ordering::Relaxed);
        let this = Arc::clone(node);
        node.spawn(async move {
            tokio::time::sleep(EXIT_DELAY).await;
            stop_as_duplicate(&this, errors::duplicate_node(&this.name(), &recorded)).await;
        });
    }
}

/// Returns the claim with which this node opens a link.
pub fn build_claim(node: &Node) -> IdentityClaim {
    let is_copy = node.duplicates.is_copy.load(Ordering::Relaxed);
    IdentityClaim { process_id: node.process.id, address: node.address.clone(), is_copy }
}

/// Marks this node's data directory as a copy, and requests shutdown.
pub(crate) async fn stop_as_duplicate(node: &Node, rejection: Failure) {
    on_suspected(node);
    // A storage failure stops the node too.
    let _ = exchange::put_metadata(node, COPY_ENTRY, vec![1]).await;
    let _ = node.duplicates.own_rejection.set(rejection);
}

/// Handles a peer's rejection of this process as a possible copy.
pub(crate) fn on_suspected(node: &Node) {
    node.duplicates.was_suspected.store(true, Ordering::Relaxed);
}

/// Handles a peer's acceptance of this process. A known copy is accepted only at the member's
/// recorded address, so an operator has made it the member.
pub(crate) fn on_accepted(node: &Node) {
    node.duplicates.was_accepted.store(true, Ordering::Relaxed);
    if node.duplicates.is_copy.swap(false, Ordering::Relaxed) {
        drop(node.store.put_node_metadata(COPY_ENTRY, Vec::new()));
    }
}

/// Checks that the process that opened a link with the message `first` may act as `peer`.
pub(crate) async fn check_claim(
    node: &Arc<Node>,
    cluster: &Cluster,
    peer: &Peer,
    first: &LinkRequest,
    start: StartAnnouncement,
) -> Result<(), Failure> {
    let claim = first.claim.clone().unwrap_or_default();
    // An ordinary restart needs no probe. A copy can advertise the same host name as its original,
    // but the link to the original then shows that there are two processes.
    let needs_probe = match peer.linked_incarnation() {
        Some(linked) => linked != start.incarnation,
        None => claim.is_copy || !["", peer.address.as_str()].contains(&claim.address.as_str()),
    };
    let occupant = if needs_probe && !witness::is_known_start(peer, start) {
        probe_address(node, &peer.address, peer.uid, claim.process_id).await
    } else {
        Occupant::Claimant
    };
    // A copy of a running node's files can be corrupt, and then admits a loss.
    let check = check_start(peer.latest_start(), StartAnnouncement { knows_loss: false, ..start });
    let evidence = ClaimEvidence {
        is_known_copy: claim.is_copy,
        is_outdated: matches!(check, StartCheck::RolledBack(_) | StartCheck::LostWrites),
        is_member_up: node.liveness.get(peer.uid).state == State::Up,
        is_untracked: !cluster.neighbors.contains(&peer.uid),
        has_newer_layout: first
            .stamp
            .as_ref()
            .is_some_and(|it| it.layout_depth > cluster.layout.depth()),
        have_both_moved: own_address::find_outdated_address(node).is_some(),
    };
    let name = cluster.name_of(peer.uid);
    let reject = |reason| errors::move_not_accepted(&name, &peer.address, reason);
    let rejection = match decide_claim(occupant, evidence) {
        ClaimDecision::Accept => {
            node.duplicates.withdraw(peer.uid, &claim.address);
            return Ok(());
        }
        ClaimDecision::Defer => {
            // Its neighbors may have moved too, in which case it needs their new addresses.
            let is_lost =
                |it: &Stamp| it.history != cluster.digest && it.uptime_ms > NEIGHBOR_SEARCH_MS;
            if first.stamp.as_ref().is_some_and(is_lost) {
                forming::spawn_introduction(node, peer.uid, claim.address);
            }
            return Err(reject("its new address has not been recorded yet"));
        }
        ClaimDecision::Uncertain(reason) => reject(reason),
        ClaimDecision::Duplicate => errors::duplicate_node(&name, &peer.address),
    };
    let process = DuplicateNode { node: name, address: claim.address };
    let message = format!("{}: {}", describe_duplicate(&process), rejection.why);
    if node.duplicates.record(peer.uid, process) {
        node.events.add(EventCode::PeerRejected, Level::Degraded, message);
    }
    Err(rejection)
}

/// Describes a rejected process for operators.
fn describe_duplicate(DuplicateNode { node, address }: &DuplicateNode) -> String {
    let address = if address.is_empty() { "an unknown address" } else { address };
    format!("rejected a process at {address} that claims to be {node}")
}
