//! Lease expiry in linearizable keyspaces.
//!
//! An expired value remains visible until it is deleted through consensus, so all nodes agree on
//! the owner of a lock. The delete succeeds only if the key still has the lease that expired.
//! This module deletes the values that no request has accessed since they expired.

use super::merkle_tree::MerkleTree;
use futures_util::future::join_all;
use futures_util::stream::{self, StreamExt};
use kvd_cluster::node::Node;
use kvd_cluster::observed::vary_limit;
use kvd_cluster::proposer;
use kvd_core::membership::round_trip::pipeline_depth;
use kvd_core::paxos::Register;
use kvd_core::paxos::change::encode_ttl;
use kvd_core::placement::preference;
use kvd_runtime::clock;
use kvd_runtime::task::boxed;
use kvd_storage::Store;
use std::sync::Arc;
use std::time::Duration;

/// Interval between checks for expired leases.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The delay between successive replicas' attempts to delete an expired value. The key's first
/// replica tries immediately, the second after this delay, and so on. A replica tries only if the
/// value still exists.
const REPLICA_STAGGER: Duration = Duration::from_secs(1);

/// Minimum interval between scans of the store for untracked leases. A lease is untracked if this
/// node has restarted or has failed to spill its deadline.
const SCAN_INTERVAL: Duration = Duration::from_secs(30);

/// Interval between writes of the lease clock, and therefore the time that a crash can lose.
const CLOCK_SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// The pause after a long scan, as a multiple of its duration.
const SCAN_PAUSE_FACTOR: u32 = 20;

/// Maximum number of expired values that are deleted concurrently. The limit prevents expiry from
/// starving client requests.
const CONCURRENT_EXPIRIES_MAX: usize = 64;

/// Maximum number of leases read per scan page.
const SCAN_PAGE_SIZE: usize = 256;

const TIMEOUT: Duration = Duration::from_secs(2);

/// Expires leases until the node stops.
#[boxed]
pub async fn run_lease_expiry(node: Arc<Node>, tree: Arc<MerkleTree>) {
    tokio::join!(
        run_expiry_loop(&node),
        run_clock_loop(&node),
        run_spill_loop(&node),
        run_lease_scan_loop(&node, &tree)
    );
}

/// Waits until an active layout has a linearizable keyspace. This avoids polling for expired leases
/// in clusters that have no such keyspace.
async fn wait_for_linearizable_keyspace(node: &Node) {
    let mut changes = node.layouts.subscribe();
    while !node.cluster().is_ok_and(|cluster| cluster.history.holders().has_linearizable_keyspace())
    {
        let _ = changes.changed().await; // the sender lives as long as `node`
    }
}

async fn run_lease_scan_loop(node: &Arc<Node>, tree: &MerkleTree) {
    loop {
        wait_for_linearizable_keyspace(node).await;
        // The expiry index omits the memtable, which after a restart holds the most recent locks.
        if tree.refresh().await.is_ok() {
            let started = clock::now();
            scan_for_leases(node, tree).await;
            tokio::time::sleep(SCAN_INTERVAL.max(SCAN_PAUSE_FACTOR * started.elapsed())).await;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn run_clock_loop(node: &Node) {
    loop {
        wait_for_linearizable_keyspace(node).await;
        clock::sleep_until_tick(CLOCK_SAVE_INTERVAL).await;
        node.paxos.leases.save_clock(&node.store).await;
    }
}

async fn run_spill_loop(node: &Node) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        wait_for_linearizable_keyspace(node).await;
        if !spill_deadlines(node).await {
            tokio::time::sleep(SCAN_INTERVAL).await;
        }
    }
}

/// Returns whether the deadline file is usable.
async fn spill_deadlines(node: &Node) -> bool {
    let result = node.paxos.leases.spill_and_load().await;
    if let Err(error) = &result {
        tracing::warn!(
            %error,
            "failed to store TTL deadlines on disk; linearizable values may expire late"
        );
    }
    result.is_ok()
}

async fn run_expiry_loop(node: &Arc<Node>) {
    loop {
        tokio::time::sleep(POLL_INTERVAL).await;
        wait_for_linearizable_keyspace(node).await;
        let Ok(cluster) = node.cluster() else { continue };
        let (mut due, mut longest_round) = (Vec::new(), Duration::ZERO);
        for (key, origin, overdue) in node.paxos.leases.expired() {
            let replica_sets = preference::compute_replica_sets(
                &cluster.history,
                key.keyspace(),
                key.token(),
                None,
            );
            let primaries =
                replica_sets.map(|replica_sets| replica_sets.primaries).unwrap_or_default();
            let Some(rank) = primaries.iter().position(|uid| *uid == node.uid) else {
                node.paxos.leases.remove(&key, origin);
                continue;
            };
            // A Paxos round has two phases.
            let round = 2 * cluster.longest_round_trip(&primaries);
            if overdue >= (REPLICA_STAGGER + round) * rank as u32 {
                longest_round = longest_round.max(round);
                due.push((rank, key, origin));
            }
        }
        let timeout = TIMEOUT + 2 * longest_round;
        // With a backlog, every replica's delay has passed. Each replica starts with its own keys and
        // takes the others in a different order, so that their proposals rarely compete.
        let salt = clock::random_u128();
        due.sort_by_key(|(rank, key, _)| (*rank > 0).then(|| (*rank, key.token().0 ^ salt)));
        let ending = due.into_iter().map(|(_, key, origin)| async move {
            if !node.paxos.leases.is_due(&key, origin) {
                return;
            }
            match proposer::expire_lease(node, &key, origin, clock::now() + timeout).await {
                Ok(()) => node.paxos.leases.remove(&key, origin),
                Err(failure) => tracing::debug!(
                    key_hash = proto::token::KeyHash::of(key.bytes()).to_string(),
                    why = failure.why,
                    "failed to delete an expired value"
                ),
            }
        });
        let concurrency = CONCURRENT_EXPIRIES_MAX * pipeline_depth(longest_round / 2);
        stream::iter(ending).buffer_unordered(concurrency).collect::<()>().await;
    }
}

async fn scan_for_leases(node: &Arc<Node>, tree: &MerkleTree) {
    let (mut after, mut can_spill) = (None, true);
    loop {
        let this = Arc::clone(node);
        let read = move |store: &Store| {
            let mut page = store.expired_keys_from(
                encode_ttl(0),
                after.as_ref(),
                u64::MAX,
                vary_limit("lease page", SCAN_PAGE_SIZE, 2),
            )?;
            let keys = page.iter().filter(|(_, key)| key.keyspace().is_linearizable());
            let updates = Vec::from_iter(keys.filter_map(|(_, key)| {
                let register = Register::from_object(store.read(key).ok()??);
                let deadline = this.paxos.leases.record_stored(key, register, &this.clock)?;
                Some((key.clone(), deadline.to_update()))
            }));
            Ok((page.pop(), updates))
        };
        let Ok((Some(last), updates)) = tree.run_blocking_read(read).await else { return };
        // The next scan repeats an update that fails.
        join_all(updates.into_iter().map(|(key, update)| node.store.merge(key, update))).await;
        after = Some(last);
        // The scan could otherwise overflow the table between two periodic spills.
        can_spill = can_spill && spill_deadlines(node).await;
    }
}
