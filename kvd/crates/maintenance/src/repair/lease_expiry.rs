//! Lease expiry in linearizable keyspaces.
//!
//! An expired value remains visible until it is deleted through consensus, so lock ownership never
//! depends on a wall clock. The delete succeeds only if the key still has the lease that expired.

use super::merkle_tree::MerkleTree;
use futures_util::stream::{self, StreamExt};
use kvd_cluster::node::Node;
use kvd_cluster::proposer;
use kvd_core::membership::round_trip::pipeline_depth;
use kvd_core::paxos::change::encode_ttl;
use kvd_core::placement::layout::{Keyspace, Layout};
use kvd_core::placement::preference;
use kvd_runtime::clock;
use kvd_storage::Store;
use std::sync::Arc;
use std::time::Duration;

/// Interval between checks for expired leases.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The delay between successive replicas' attempts to delete an expired value. The key's first
/// replica tries immediately, the second after this delay, and so on. A replica tries only if the
/// value still exists.
const REPLICA_STAGGER: Duration = Duration::from_secs(1);

/// Interval between scans of the store for untracked leases. A lease is untracked if this node was
/// down when it was granted, or if the lease table was full.
const SCAN_INTERVAL: Duration = Duration::from_secs(30);

/// Maximum number of expired values that are deleted concurrently. The limit prevents expiry from
/// starving client requests.
const CONCURRENT_EXPIRIES_MAX: usize = 64;

/// Maximum number of leases read per scan page.
const SCAN_PAGE_SIZE: usize = 1024;

const TIMEOUT: Duration = Duration::from_secs(2);

/// Expires leases until the node stops.
pub async fn run_lease_expiry(node: Arc<Node>, tree: Arc<MerkleTree>) {
    tokio::join!(run_expiry_loop(&node), run_lease_scan_loop(&node, &tree));
}

/// Waits until an active layout has a linearizable keyspace. This avoids polling for expired leases
/// in clusters that have no such keyspace.
async fn wait_for_linearizable_keyspace(node: &Node) {
    let mut changes = node.layouts.subscribe();
    let has_one = |layout: &Arc<Layout>| layout.keyspaces().values().any(Keyspace::is_linearizable);
    while !node.cluster().is_ok_and(|cluster| cluster.history.layouts().iter().any(has_one)) {
        let _ = changes.changed().await; // the sender lives as long as `node`
    }
}

async fn run_lease_scan_loop(node: &Arc<Node>, tree: &MerkleTree) {
    loop {
        wait_for_linearizable_keyspace(node).await;
        // The expiry index omits the memtable, which after a restart holds the most recent locks.
        if tree.refresh().await.is_ok() {
            scan_for_leases(node, tree).await;
            tokio::time::sleep(SCAN_INTERVAL).await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn run_expiry_loop(node: &Arc<Node>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        wait_for_linearizable_keyspace(node).await;
        let Ok(cluster) = node.cluster() else { continue };
        let now = clock::now();
        let (mut due, mut longest_round) = (Vec::new(), Duration::ZERO);
        for (key, lease) in node.leases.expired() {
            let replica_sets = preference::compute_replica_sets(
                &cluster.history,
                key.keyspace(),
                key.token(),
                None,
            );
            let primaries =
                replica_sets.map(|replica_sets| replica_sets.primaries).unwrap_or_default();
            let Some(rank) = primaries.iter().position(|uid| *uid == node.uid) else {
                node.leases.remove(&key, lease.origin);
                continue;
            };
            // A Paxos round has two phases.
            let round = 2 * cluster.longest_round_trip(&primaries);
            if now >= lease.expires_at + (REPLICA_STAGGER + round) * rank as u32 {
                longest_round = longest_round.max(round);
                due.push((key, lease));
            }
        }
        let timeout = TIMEOUT + 2 * longest_round;
        let ending: Vec<_> = due
            .into_iter()
            .map(|(key, lease)| async move {
                match proposer::expire_lease(node, &key, lease.origin, clock::now() + timeout).await
                {
                    Ok(()) => node.leases.remove(&key, lease.origin),
                    Err(why) => {
                        tracing::debug!(why = why.what, "failed to delete an expired value")
                    }
                }
            })
            .collect();
        let concurrency = CONCURRENT_EXPIRIES_MAX * pipeline_depth(longest_round / 2);
        stream::iter(ending).buffer_unordered(concurrency).collect::<()>().await;
    }
}

async fn scan_for_leases(node: &Arc<Node>, tree: &MerkleTree) {
    let mut after = None;
    loop {
        let first_ms = encode_ttl(0);
        let read = move |store: &Store| {
            let page =
                store.expired_keys_from(first_ms, after.as_ref(), u64::MAX, SCAN_PAGE_SIZE)?;
            let with_copy = |(at, key): (u64, _)| {
                let copy = store.read(&key).ok().flatten();
                ((at, key), copy)
            };
            Ok(page.into_iter().map(with_copy).collect::<Vec<_>>())
        };
        let Ok(page) = tree.run_blocking_read(read).await else { return };
        let Some((last, _)) = page.last() else { return };
        after = Some(last.clone());
        for ((_, key), copy) in page {
            if let Some(copy) = copy {
                node.leases.record_copy(&key, &copy);
            }
        }
    }
}
