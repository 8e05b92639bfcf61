//! Decides which replicas to contact first, and when to send a hedged request.

use crate::node::peer::Peer;
use crate::node::{Cluster, Node};
use kvd_core::id::Uid;
use kvd_core::quorum::route::NodeRank;
use std::time::Duration;

/// Lower and upper bounds on the hedging delay. Within these bounds, the delay is four times the
/// average latency.
const HEDGE_MIN: Duration = Duration::from_millis(4);
const HEDGE_MAX: Duration = Duration::from_millis(200);

/// Ranks a node as a request target, based on its health and recent latency.
pub fn rank_node(
    node: &Node,
    cluster: &Cluster,
    uid: Uid,
    latency_us: impl Fn(&Peer) -> u64,
) -> NodeRank {
    match cluster.peers.get(&uid) {
        None if node.vitals.should_avoid_disk() => NodeRank::Sick,
        None if node.admission.is_disk_full() => NodeRank::Deprioritized,
        None if node.read_eligibility.is_eligible() => NodeRank::Local,
        None => NodeRank::Deprioritized,
        Some(peer) if !peer.is_reachable() => NodeRank::Unreachable,
        Some(peer) if peer.vitals.should_avoid() => NodeRank::Sick,
        // A replica with a full disk misses puts, and cannot be repaired until space is freed.
        Some(peer) if peer.is_disk_full() => NodeRank::Deprioritized,
        Some(peer) if peer.has_lost_data() || peer.is_draining() || peer.is_late() => {
            NodeRank::Deprioritized
        }
        // A distant peer has no latency samples while it is unused, which must not make it look
        // fast.
        Some(peer) => {
            NodeRank::from_latency(latency_us(peer).max(peer.round_trip().as_micros() as u64))
        }
    }
}

/// Returns the delay before a hedged request is sent. The delay is four times the average latency
/// of the slowest healthy node in `primaries`, and at least two network round trips to that node.
pub fn compute_hedge_delay(
    cluster: &Cluster,
    primaries: &[Uid],
    latency_us: impl Fn(&Peer) -> u64,
) -> Duration {
    let peers = primaries.iter().filter_map(|uid| cluster.peers.get(uid));
    let healthy = peers.filter(|peer| peer.is_usable() && !peer.vitals.is_sick());
    let usual_us = healthy.map(|peer| latency_us(peer)).max();
    Duration::from_micros(usual_us.unwrap_or(0) * 4)
        .clamp(HEDGE_MIN, HEDGE_MAX)
        .max(2 * cluster.longest_round_trip(primaries))
}

/// Marks nodes as slow to respond. Until they respond again, other replicas are preferred for reads
/// and as write coordinators.
///
/// Avoiding a slow coordinator is especially important. A hung node may still apply a put that was
/// forwarded to it, so the put cannot be retried promptly on another node.
pub fn mark_late<'a>(cluster: &Cluster, nodes: impl IntoIterator<Item = &'a Uid>) {
    nodes.into_iter().filter_map(|uid| cluster.peers.get(uid)).for_each(|peer| peer.mark_late());
}
