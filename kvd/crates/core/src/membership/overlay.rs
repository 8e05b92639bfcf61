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
