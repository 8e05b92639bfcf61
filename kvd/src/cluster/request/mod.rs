//! Client requests: a put, a get or a page of a keyspace, each driven by the machine that decides what
//! to do next (`dynamo/{write,read,scan,route}.rs`).

pub mod batch;
pub mod get;
mod preread;
pub mod put;
pub mod register;
pub mod scan;
mod shown;
mod ttl;
mod under_way;
pub mod value;
mod write;

use crate::clock;
use crate::cluster::node::peer::Peer;
use crate::cluster::node::{Cluster, Node};
use crate::dynamo::node::Uid;
use crate::dynamo::route::Rank;
use crate::dynamo::version::Dot;
use proto::v1::{self, ReplicaAnswer, replica_answer};
use std::time::{Duration, Instant};

/// A get turns to one more replica when those asked take four times their usual, but not sooner.
const HEDGE_MIN: Duration = Duration::from_millis(4);
const HEDGE_MAX: Duration = Duration::from_millis(200);

/// How good it is to ask a node, by how long it lately took.
fn rank(node: &Node, cluster: &Cluster, uid: Uid, took_us: impl Fn(&Peer) -> u64) -> Rank {
    match cluster.peers.get(&uid) {
        None if node.vote.is_given() => Rank::Here,
        None => Rank::Spared,
        Some(peer) if !peer.is_usable() => Rank::Away,
        Some(peer) if peer.has_lost_data() || peer.is_draining() || peer.is_late() => Rank::Spared,
        Some(peer) => Rank::up(took_us(peer)),
    }
}

/// When one replica more is asked: once the slowest of these homes that answer takes four times its usual.
fn hedge_after(cluster: &Cluster, homes: &[Uid], took_us: impl Fn(&Peer) -> u64) -> Duration {
    let peers = homes.iter().filter_map(|uid| cluster.peers.get(uid));
    let usual_us = peers.filter(|peer| peer.is_usable()).map(|peer| took_us(peer)).max();
    Duration::from_micros(usual_us.unwrap_or(0) * 4).clamp(HEDGE_MIN, HEDGE_MAX)
}

/// These take long to answer: until they say anything others come first, also to coordinate puts. Those a frozen
/// node was given cannot soon be given to another, since it may make them yet.
fn take_long<'a>(cluster: &Cluster, nodes: impl IntoIterator<Item = &'a Uid>) {
    nodes.into_iter().filter_map(|uid| cluster.peers.get(uid)).for_each(|peer| peer.takes_long());
}

/// Once the deadline has passed, says of replicas that were asked and said nothing that they did.
fn mark_silent(replicas: &mut [ReplicaAnswer], started: Instant, deadline: Instant) {
    if clock::now() < deadline {
        return; // the others' failures ended it before these had their time
    }
    let waited = started.elapsed().as_millis();
    for replica in replicas {
        if replica.verdict() == replica_answer::Verdict::Pending {
            replica.error = format!("gave no answer in {waited} ms");
        }
    }
}

/// A dot on the wire.
pub fn wire_dot(dot: Dot) -> v1::Dot {
    v1::Dot { actor: dot.actor.0, counter: dot.counter.0 }
}
