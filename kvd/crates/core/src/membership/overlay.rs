//! The overlay network over which layout history updates are propagated.
//!
//! If every node forwarded each update to every other node, one update would cost n² messages.
//! Instead, each node sorts the members that it can reach by UID, arranges them in a tree, and
//! forwards updates only to its parent and children. An update then costs n messages.
//!
//! The tree affects only propagation speed, not correctness. Each node computes the tree from its
//! own view of the cluster, so the trees can disagree during a failure and an update can miss some
//! nodes. To close such gaps, each node also exchanges histories with a random peer whose history
//! differs from its own.

use crate::id::Uid;
use std::time::Duration;

/// The maximum number of children of a node in the tree.
pub const FANOUT: usize = 8;

/// The maximum number of peers in a small cluster. In a small cluster, every peer is a neighbor and
/// heartbeats carry full statistics.
pub const SMALL_CLUSTER_PEERS_MAX: usize = 8;

/// Returns the nodes to which `me` forwards updates. `reachable` lists the peers that `me` is
/// connected to, in ascending order.
pub fn neighbors(me: Uid, reachable: &[Uid]) -> Vec<Uid> {
    if reachable.len() <= SMALL_CLUSTER_PEERS_MAX {
        return reachable.to_vec();
    }
    let own_index = reachable.partition_point(|uid| *uid < me);
    let parent = own_index.checked_sub(1).map(|index| index / FANOUT);
    let children = own_index * FANOUT + 1..=own_index * FANOUT + FANOUT;
    // Tree positions include this node, but `reachable` does not.
    let uid_at = |index: usize| reachable.get(index - usize::from(index > own_index)).copied();
    parent.into_iter().chain(children).filter_map(uid_at).collect()
}

/// Returns whether `me` is the root of the tree or one of its children. `reachable` lists the peers
/// in ascending order.
pub fn is_near_root(me: Uid, mut reachable: impl Iterator<Item = Uid>) -> bool {
    reachable.nth(FANOUT).is_none_or(|uid| me < uid)
}

/// Interval between heartbeats in a small cluster.
pub const SMALL_CLUSTER_HEARTBEAT: Duration = Duration::from_secs(1);

/// The minimum interval between heartbeats in a large cluster.
const LARGE_CLUSTER_HEARTBEAT_MIN: Duration = Duration::from_secs(2);

/// The maximum interval between heartbeats. It must be shorter than the idle timeout of a link.
const LARGE_CLUSTER_HEARTBEAT_MAX: Duration = Duration::from_secs(10);

/// The number of heartbeats that a node in a large cluster sends per second, within the limits on
/// the interval.
const HEARTBEATS_PER_SECOND: u64 = 10;

/// Returns the interval between the heartbeats that a node with `peers` peers sends on each link.
///
/// A long interval does not delay failure detection. Gossip probes each member about once per
/// second regardless of the cluster size, and any unanswered call triggers an early heartbeat.
pub fn heartbeat_interval(peers: usize) -> Duration {
    if peers <= SMALL_CLUSTER_PEERS_MAX {
        return SMALL_CLUSTER_HEARTBEAT;
    }
    let interval = Duration::from_secs((peers as u64).div_ceil(HEARTBEATS_PER_SECOND));
    interval.clamp(LARGE_CLUSTER_HEARTBEAT_MIN, LARGE_CLUSTER_HEARTBEAT_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    fn neighbors_in_cluster(me: Uid, size: u128) -> Vec<Uid> {
        let peers: Vec<Uid> = (0..size).map(Uid).filter(|uid| *uid != me).collect();
        neighbors(me, &peers)
    }

    #[test]
    fn small_cluster_is_fully_connected() {
        assert_eq!(neighbors_in_cluster(Uid(1), 3), [Uid(0), Uid(2)]);
        assert_eq!(neighbors_in_cluster(Uid(8), 9).len(), 8);
    }

    #[test]
    fn neighbor_relation_is_symmetric_and_bounded() {
        for size in [1, 2, 9, 10, 11, 73, 74, 200] {
            for me in (0..size).map(Uid) {
                let neighbors = neighbors_in_cluster(me, size);
                assert!(neighbors.len() <= FANOUT + 1 && !neighbors.contains(&me));
                let is_mutual = |peer: &Uid| neighbors_in_cluster(*peer, size).contains(&me);
                assert!(neighbors.iter().all(is_mutual), "{me} of {size}");
            }
        }
    }

    #[test]
    fn update_reaches_a_thousand_nodes_within_eight_hops() {
        let mut reached = BTreeSet::from([Uid(999)]);
        let mut frontier = reached.clone();
        for _ in 0..8 {
            let next = frontier.iter().flat_map(|uid| neighbors_in_cluster(*uid, 1000));
            frontier = next.filter(|uid| reached.insert(*uid)).collect();
        }
        assert_eq!(reached.len(), 1000);
    }
}
