//! Fetches partitions page by page from existing replicas. Also limits the number of pages that
//! this node serves concurrently to other nodes.

use super::throttle::AdaptiveThrottle;
use super::{Rebalancer, TransferId};
use crate::repair::copy::{PAGE_TIMEOUT, build_page_request, check_space, store_page};
use bytes::Bytes;
use futures_util::stream::StreamExt;
use kvd_cluster::node::lane::{CallError, Lane};
use kvd_cluster::node::peer::Peer;
use kvd_cluster::node::{Cluster, Node};
use kvd_core::id::Uid;
use kvd_core::membership::round_trip::pipeline_depth;
use kvd_core::placement::history::SyncTask;
use kvd_net::errors::{self, Failure};
use kvd_runtime::{backoff, clock};
use proto::token::Token;
use proto::v1::{ScanCall, answer, call};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tokio::sync::OwnedSemaphorePermit;

/// Maximum number of partitions fetched concurrently from nearby nodes.
const CONCURRENT_FETCHES_MAX: usize = 2;

/// Interval at which a throttled fetch checks whether the rate limit has changed.
const THROTTLE_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Spawns a background task that fetches the given partitions with bounded concurrency. Does
/// nothing if a fetch task is already running. In that case, a later iteration of the rebalancing
/// loop retries the partitions.
pub(super) fn spawn_fetch_task(rebalancer: &Arc<Rebalancer>, tasks: Vec<(TransferId, SyncTask)>) {
    if rebalancer.fetching.swap(true, Ordering::AcqRel) {
        return;
    }
    let this = Arc::clone(rebalancer);
    let round_trip = rebalancer.node.cluster().map(|cluster| {
        let sources =
            tasks.iter().filter_map(|(_, task)| choose_source(&this.node, &cluster, task));
        cluster.longest_round_trip(&Vec::from_iter(sources))
    });
    let concurrency = CONCURRENT_FETCHES_MAX * pipeline_depth(round_trip.unwrap_or_default());
    rebalancer.node.spawn(async move {
        let retry_at = clock::now() + backoff::PEER_CALL;
        let ids = Vec::from_iter(tasks.iter().map(|(id, _)| *id));
        let fetches = futures_util::stream::iter(tasks).map(|(id, task)| {
            let rebalancer = Arc::clone(&this);
            async move {
                let node = &rebalancer.node;
                let Ok(cluster) = node.cluster() else { return };
                // Re-evaluate the task against the current history. Its sources may have been
                // closed since the list was built, and a long run of rejections would delay the
                // partitions that can be fetched.
                if cluster.history.partition_bits() != id.1 {
                    return; // the partitions were split, so this ID now refers to a different range
                }
                let part = [(task.keyspace, task.partition)];
                let tasks = cluster.history.transitions().sync_tasks_among(node.uid, part);
                let Some(task) = tasks.into_iter().find(|now| now.origin == task.origin) else {
                    return;
                };
                rebalancer.with_transfer(id, |copy| copy.running = true);
                fetch_partition(&rebalancer, &cluster, id, &task).await;
                rebalancer.with_transfer(id, |copy| copy.running = false);
            }
        });
        fetches.buffer_unordered(concurrency).for_each(|()| std::future::ready(())).await;
        // A fetch can give up without waiting, for example during a shutdown.
        let is_fetched = |id| this.transfers.lock().get(id).is_some_and(|it| it.is_fetched);
        if !ids.iter().any(is_fetched) {
            tokio::time::sleep_until(retry_at).await;
        }
        this.fetching.store(false, Ordering::Release);
        this.wake();
    });
}

/// Chooses the source node for a partition transfer. A node in the same region is preferred, and
/// the choice varies by partition to spread the load. A node that has lost the partition cannot
/// serve transfer pages, so it is chosen only if no other candidate is up.
pub(super) fn choose_source(node: &Node, cluster: &Cluster, task: &SyncTask) -> Option<Uid> {
    let others = task.candidates.iter().copied().filter(|uid| *uid != node.uid);
    let others: Vec<Uid> = others.collect();
    let token = Token::range(task.partition, task.bits).0;
    let can_serve = |peer: &Arc<Peer>| {
        peer.is_usable() && peer.recovery().is_none_or(|it| it.contains(task.keyspace, token))
    };
    let can_serve = |uid: &Uid| cluster.peers.get(uid).is_some_and(can_serve);
    let turn = task.partition as usize % others.len().max(1);
    let mut in_turn = others.iter().cycle().skip(turn).take(others.len());
    let is_nearby = |uid: &Uid| cluster.peers.get(uid).is_some_and(|it| it.remote_region.is_none());
    let serving = in_turn.clone().copied().filter(can_serve);
    serving.min_by_key(|uid| !is_nearby(uid)).or_else(|| in_turn.next().copied())
}

/// Fetches one partition page by page from an existing replica.
async fn fetch_partition(
    rebalancer: &Rebalancer,
    cluster: &Arc<Cluster>,
    id: TransferId,
    task: &SyncTask,
) {
    let node = &rebalancer.node;
    let (first, last) = Token::range(task.partition, cluster.history.partition_bits());
    let Some(from) = choose_source(node, cluster, task) else {
        // No other replica is left to read from, so the local data is all that exists.
        rebalancer.with_transfer(id, |copy| copy.is_fetched = true);
        return;
    };
    rebalancer.with_transfer(id, |copy| copy.from = Some(from));
    loop {
        if node.admission.is_stopping() || is_rebalancing_paused(node) || check_space(node).is_err()
        {
            return;
        }
        let Ok(now) = node.cluster() else { return };
        if now.history.layouts().iter().all(|layout| layout.id() != task.origin) {
            return; // the layout that needed this partition is no longer active
        }
        let Some(peer) = now.peers.get(&from) else { return };
        let cursor = rebalancer.with_transfer(id, |copy| copy.cursor.clone());
        let request = ScanCall {
            layout_id: task.source_layout.to_bytes().to_vec().into(),
            transfer: true,
            ..build_page_request(task.keyspace, cursor.unwrap_or((first, Bytes::new())), last)
        };
        let until = clock::now() + PAGE_TIMEOUT;
        let page = match peer.call_on(Lane::Bulk, call::Body::Scan(request), 0, until).await {
            Ok(answer::Body::Scan(page)) => store_page(node, task.keyspace, page).await,
            Ok(_) => Err("sent an unexpected response type".into()),
            Err(error) if is_overload_error(&error) => {
                tokio::time::sleep(backoff::PEER_CALL).await;
                continue;
            }
            Err(error) => Err(error.describe()),
        };
        match page {
            Ok((bytes, through)) => {
                rebalancer.received.lock().record(task.origin, from, bytes);
                rebalancer.record_progress();
                rebalancer.with_transfer(id, |copy| {
                    copy.bytes += bytes;
                    copy.is_fetched = through.is_none();
                    copy.cursor = through.clone();
                    copy.why.clear();
                });
                throttle_fetch(rebalancer, peer, bytes).await;
                if through.is_none() {
                    return;
                }
            }
            Err(reason) => {
                let now_ms = clock::now_ms();
                let reason = if peer.is_new() { String::new() } else { reason };
                rebalancer.with_transfer(id, |copy| {
                    if copy.why.is_empty() {
                        copy.since_ms = now_ms;
                    }
                    copy.why = reason;
                });
                tokio::time::sleep(backoff::PEER_CALL).await;
                return; // the next attempt may choose another source
            }
        }
    }
}

fn is_overload_error(error: &CallError) -> bool {
    use proto::v1::ErrorCode::Overloaded;
    matches!(error, CallError::Refused(detail) if detail.code() == Overloaded)
}

fn is_rebalancing_paused(node: &Node) -> bool {
    node.cluster().is_ok_and(|cluster| cluster.history.control().paused)
}

/// Sleeps as needed to enforce the transfer rate limit. `bytes` is the amount of data just fetched.
/// The limit is shared by all fetches on this node, and is lowered while client request latency is
/// high.
async fn throttle_fetch(rebalancer: &Rebalancer, from: &Peer, bytes: u64) {
    let node = &rebalancer.node;
    let is_busy = node.admission.is_busy() || from.is_busy();
    let until =
        rebalancer.throttle.lock().consume(clock::now(), rebalancer.rate_limit(), is_busy, bytes);
    // Sleep in short steps, so that a rate change or a pause takes effect promptly.
    let limit = rebalancer.rate_limit();
    while clock::now() < until && rebalancer.rate_limit() == limit && !is_rebalancing_paused(node) {
        tokio::time::sleep_until(until.min(clock::now() + THROTTLE_POLL_INTERVAL)).await;
    }
    if rebalancer.rate_limit() != limit {
        *rebalancer.throttle.lock() = AdaptiveThrottle::default();
    }
}

impl Rebalancer {
    /// Returns this node's current fetch rate limit in bytes per second, or 0 if it is unlimited.
    pub fn rate_limit(&self) -> u64 {
        let cluster = self.node.cluster().ok();
        let limit = cluster.and_then(|cluster| cluster.history.control().bytes_per_second);
        limit.unwrap_or(self.default_rate)
    }

    /// Acquires a permit to serve one transfer page.
    ///
    /// # Errors
    ///
    /// Returns an overload error if no permit is free. The requesting node then retries.
    pub fn acquire_outbound_permit(&self) -> Result<OwnedSemaphorePermit, Failure> {
        let permit = Arc::clone(&self.outbound_permits).try_acquire_owned();
        permit.map_err(|_| errors::node_overloaded("too many concurrent transfer page requests"))
    }
}
