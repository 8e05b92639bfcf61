//! Takes away what has expired so long ago that nobody need be asked: in keyspaces with a longest ttl. Drives
//! `dynamo::reap`.

use super::tree::Tree;
use crate::clock;
use crate::cluster::node::{Cluster, Node};
use crate::dynamo::key::Key;
use crate::dynamo::reap;
use crate::storage::Store;
use futures_util::future::join_all;
use std::sync::Arc;
use std::time::Duration;

/// Between two rounds.
const EVERY: Duration = Duration::from_secs(1);

/// Keys taken away at once, at most.
const KEYS_MAX: usize = 2048;

/// Does so as long as the node runs.
pub async fn run(node: Arc<Node>, tree: Arc<Tree>) {
    loop {
        tokio::time::sleep(EVERY).await;
        let Ok(cluster) = node.cluster() else { continue };
        let now_ms = clock::now_ms();
        let longest = cluster.layout.keyspaces().values().map(|it| it.ttl_max_ms);
        let longest = longest.filter(|max_ms| *max_ms > 0);
        // What ended later is not looked at: it may be all that was put for hours.
        let through = longest.filter_map(|max_ms| reap::forgotten_through(max_ms, now_ms)).max();
        if let Some(through_ms) = through {
            round(&node, &tree, &cluster, (now_ms, through_ms)).await;
        }
    }
}

async fn round(node: &Node, tree: &Tree, cluster: &Cluster, (now_ms, through_ms): (u64, u64)) {
    let mut after: Option<(u64, Key)> = None;
    loop {
        node.intake.yield_to_requests().await;
        if node.intake.is_stopping() {
            return;
        }
        let read = move |store: &Store| store.ended(after.as_ref(), through_ms, KEYS_MAX);
        // A store that fails stops the node.
        let Ok(page) = tree.read(read).await else { return };
        let Some(last) = page.last().cloned() else { return };
        after = Some(last);
        let is_due = |ends_ms: u64, key: &Key| {
            let keyspace = cluster.layout.keyspace_by_id(key.keyspace());
            let max_ms = keyspace.map_or(0, |keyspace| keyspace.ttl_max_ms);
            max_ms > 0
                && reap::may_be_forgotten(ends_ms, max_ms, now_ms)
                && clocks_agree(cluster, Duration::from_millis(reap::clocks_may_differ_ms(max_ms)))
        };
        let candidates = page.into_iter().filter(|(ends_ms, key)| is_due(*ends_ms, key));
        let candidates: Vec<Key> = candidates.map(|(_, key)| key).collect();
        // The index is as old as the last checkpoint. Removing a newer write to the key would bring back
        // what that write replaced, so the current record decides, and its digest guards the removal.
        let current = tree.read(move |store| {
            let current = candidates.into_iter().map(|key| Ok((store.expiry(&key)?, key)));
            current.collect::<Result<Vec<_>, _>>()
        });
        let Ok(current) = current.await else { return };
        let taken = current.into_iter().filter_map(|(expiry, key)| {
            let (ends_ms, digest) = expiry?;
            is_due(ends_ms, &key).then(|| node.store.reap(key, digest))
        });
        join_all(taken.collect::<Vec<_>>()).await;
    }
}

/// Whether this node's clock is about that of most members: of one whose is not nobody knows what it has
/// taken for expired.
fn clocks_agree(cluster: &Cluster, most: Duration) -> bool {
    let differs = cluster.peers.values().map(|peer| peer.clock_differs_by());
    let agree = 1 + differs.flatten().filter(|by| *by <= most / 2).count();
    2 * agree > cluster.peers.len() + 1
}
