//! Expiry in linearizable keyspaces. An expired value is deleted by consensus and stays visible until then,
//! so no wall clock decides who holds a lock. The delete is conditional on the lease that ran out.

use super::merkle_tree::Tree;
use futures_util::stream::{self, StreamExt};
use kvd_cluster::node::Node;
use kvd_cluster::proposer;
use kvd_core::paxos::change::end_after;
use kvd_core::placement::layout::Keyspace;
use kvd_core::placement::preference;
use kvd_runtime::clock;
use kvd_storage::Store;
use std::sync::Arc;
use std::time::Duration;

/// Interval between checks for expired leases.
const EVERY: Duration = Duration::from_millis(100);

/// Delay between the attempts of successive replicas. The first replica of a key deletes an expired
/// value, and each later one steps in after this delay if the value still exists.
const ONE_AFTER_THE_OTHER: Duration = Duration::from_secs(1);

/// Interval between scans for leases that this node is not tracking, because it was down or its
/// lease table was full.
const FIND_EVERY: Duration = Duration::from_secs(30);

/// Maximum number of concurrent expiries, so that client requests are not starved.
const AT_ONCE: usize = 64;

/// Maximum number of leases read per scan page.
const FOUND_MAX: usize = 1024;

const TIMEOUT: Duration = Duration::from_secs(2);

/// Expires leases until the node stops.
pub async fn run(node: Arc<Node>, tree: Arc<Tree>) {
    tokio::join!(end_expired(&node), find_periodically(&node, &tree));
}

async fn find_periodically(node: &Arc<Node>, tree: &Tree) {
    loop {
        let is_needed = node
            .cluster()
            .is_ok_and(|it| it.layout.keyspaces().values().any(Keyspace::is_linearizable));
        // The expiry index omits the memtable, which after a restart holds the most recent locks.
        if is_needed && tree.freshen().await.is_ok() {
            find(node, tree).await;
            tokio::time::sleep(FIND_EVERY).await;
        }
        tokio::time::sleep(EVERY).await;
    }
}

async fn end_expired(node: &Arc<Node>) {
    loop {
        tokio::time::sleep(EVERY).await;
        let Ok(cluster) = node.cluster() else { continue };
        let now = clock::now();
        let mut due = Vec::new();
        for (key, lease) in node.leases.over() {
            let parties = preference::parties(&cluster.history, key.keyspace(), key.token(), None);
            let homes = parties.map(|parties| parties.homes).unwrap_or_default();
            let Some(place) = homes.iter().position(|uid| *uid == node.uid) else {
                node.leases.forget(&key, lease.origin);
                continue;
            };
            if now >= lease.ends + ONE_AFTER_THE_OTHER * place as u32 {
                due.push((key, lease));
            }
        }
        let ending: Vec<_> = due
            .into_iter()
            .map(|(key, lease)| async move {
                match proposer::end(node, &key, lease.origin, clock::now() + TIMEOUT).await {
                    Ok(()) => node.leases.forget(&key, lease.origin),
                    Err(why) => {
                        tracing::debug!(why = why.what, "failed to delete an expired value")
                    }
                }
            })
            .collect();
        stream::iter(ending).buffer_unordered(AT_ONCE).collect::<()>().await;
    }
}

async fn find(node: &Arc<Node>, tree: &Tree) {
    let mut after = None;
    loop {
        let first_ms = end_after(0);
        let read = move |store: &Store| {
            let page = store.ended_from(first_ms, after.as_ref(), u64::MAX, FOUND_MAX)?;
            let with_copy = |(at, key): (u64, _)| {
                let copy = store.read(&key).ok().flatten();
                ((at, key), copy)
            };
            Ok(page.into_iter().map(with_copy).collect::<Vec<_>>())
        };
        let Ok(page) = tree.read(read).await else { return };
        let Some((last, _)) = page.last() else { return };
        after = Some(last.clone());
        for ((_, key), copy) in page {
            if let Some(copy) = copy {
                node.leases.note_copy(&key, &copy);
            }
        }
    }
}
