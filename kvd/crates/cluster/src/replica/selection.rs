//! Which replicas to contact first, and when to send a hedged request.

use crate::node::peer::Peer;
use crate::node::{Cluster, Node};
use kvd_core::id::Uid;
use kvd_core::quorum::route::Rank;
use std::time::Duration;

/// A get turns to one more replica when those asked take four times their usual, but not sooner.
const HEDGE_MIN: Duration = Duration::from_millis(4);
const HEDGE_MAX: Duration = Duration::from_millis(200);

/// How good it is to ask a node, by how long it lately took.
pub fn rank(node: &Node, cluster: &Cluster, uid: Uid, took_us: impl Fn(&Peer) -> u64) -> Rank {
    match cluster.peers.get(&uid) {
        None if node.vote.is_given() => Rank::Here,
        None => Rank::Spared,
        Some(peer) if !peer.is_usable() => Rank::Away,
        Some(peer) if peer.has_lost_data() || peer.is_draining() || peer.is_late() => Rank::Spared,
        Some(peer) => Rank::up(took_us(peer)),
    }
}

/// When one replica more is asked: once the slowest of these homes that answer takes four times its usual.
pub fn hedge_after(cluster: &Cluster, homes: &[Uid], took_us: impl Fn(&Peer) -> u64) -> Duration {
    let peers = homes.iter().filter_map(|uid| cluster.peers.get(uid));
    let usual_us = peers.filter(|peer| peer.is_usable()).map(|peer| took_us(peer)).max();
    Duration::from_micros(usual_us.unwrap_or(0) * 4).clamp(HEDGE_MIN, HEDGE_MAX)
}

/// These take long to answer: until they say anything others come first, also to coordinate puts. Those a frozen
/// node was given cannot soon be given to another, since it may make them yet.
pub fn take_long<'a>(cluster: &Cluster, nodes: impl IntoIterator<Item = &'a Uid>) {
    nodes.into_iter().filter_map(|uid| cluster.peers.get(uid)).for_each(|peer| peer.takes_long());
}
