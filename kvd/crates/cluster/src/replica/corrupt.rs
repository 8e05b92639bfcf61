//! Repairs corrupt local records by fetching them from the other replicas. The repair logic is in
//! `kvd_core::repair::heal`.

use super::{
    ReplicaCopy, ReplicaTarget, build_read_call, check_disk_space, read_copy, read_hints,
    read_remote, send_read,
};
use crate::node::lane::{CallError, Lane};
use crate::node::{Cluster, Node, compute_deadline, data_loss};
use crate::store_errors::store_error_to_failure;
use futures_util::future::{FutureExt, join_all};
use futures_util::stream::{self, FuturesUnordered, StreamExt};
use kvd_core::id::{LayoutId, Uid};
use kvd_core::key::Key;
use kvd_core::membership::data_loss::Event;
use kvd_core::repair::heal::{Rebuild, RebuildOutcome, RebuildSources, find_hint_holders};
use kvd_core::version::object::Object;
use kvd_net::errors::{self, Failure};
use kvd_runtime::task::boxed;
use kvd_runtime::{blocking, clock};
use kvd_storage::{RepairStart, RepairTicket};
use proto::token::KeyHash;
use proto::v1::ReadCall;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// Time to keep waiting for the remaining replicas once enough have responded. A write that used a
/// lower W than the keyspace default may exist only on one of the slower replicas.
const STRAGGLER_WAIT: Duration = Duration::from_millis(50);

/// Pause before another attempt at a repair that raced with a write.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Maximum number of keys that are repaired concurrently. The limit bounds memory use.
const KEYS_MAX: usize = 16;

/// Maximum number of nodes whose hints for one key are read concurrently.
const HINT_READS_MAX: usize = 32;

/// Batch size for background repair, in keys. Each batch has its own deadline.
const BATCH_KEYS: usize = 64;

/// Returns the deadline for a repair that runs as part of a request. The repair gets half of the
/// remaining time, so that the request can still report a failure.
pub fn compute_repair_deadline(deadline: Instant) -> Instant {
    let now = clock::now();
    now + deadline.saturating_duration_since(now) / 2
}

/// Returns the local object for a key, repairing it first if it is corrupt or marked as partial
/// (possibly missing versions). If no other node has the key, returns an empty object that is still
/// marked as partial. Any other result was read from the store intact.
///
/// Fails with `RECORD_BAD` if too few other replicas responded to rebuild the object, or if the
/// rebuilt record cannot be read back.
#[boxed]
pub async fn repair_copy(
    node: &Arc<Node>,
    key: &Key,
    lane: Lane,
    until: Instant,
) -> Result<Object, Failure> {
    loop {
        if let Some(copy) = try_repair(node, key, lane, until).await? {
            return Ok(copy);
        }
        if clock::now() + RETRY_PAUSE >= until {
            return Err(errors::corrupt_copy(
                "cannot repair the corrupt record: the other replicas may lack its latest write",
            ));
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    }
}

/// Makes one attempt at [`repair_copy`]. Returns `None` if the attempt raced with a write.
async fn try_repair(
    node: &Arc<Node>,
    key: &Key,
    lane: Lane,
    until: Instant,
) -> Result<Option<Object>, Failure> {
    let start = node.store.begin_repair(key).map_err(|error| store_error_to_failure(&error))?;
    let was_lost = node.lost_keys.is_confirmed(key);
    if !start.copy.is_lost() {
        node.lost_keys.forget(key);
    }
    if !start.copy.is_partial() {
        node.damaged_keys.record_intact(key);
        return Ok(Some(start.copy));
    }
    node.damaged_keys.record_corrupt(key);
    let cluster = node.cluster()?;
    let sources = RebuildSources::for_key(node.uid, &cluster.history, key.keyspace(), key.token());
    let Some(sources) = sources else { return Ok(Some(Object::corrupt())) }; // the keyspace was dropped
    let RepairStart { copy, unreadable, unreadable_for, fingerprint, ticket } = start;
    let begin =
        || Rebuild::new(&sources, copy.clone()).expecting(unreadable.clone(), unreadable_for);
    let mut rebuild = begin();
    fetch_copies(node, &cluster, key, &sources, &mut rebuild, lane, until).await;
    if rebuild.needs_hints() && !was_lost {
        // The hints are read first, because a hint is deleted once a replica has merged it.
        rebuild = begin();
        fetch_hints(node, &cluster, key, &mut rebuild, compute_repair_deadline(until)).await;
        fetch_copies(node, &cluster, key, &sources, &mut rebuild, lane, until).await;
    }

    // A key that was known to be lost has been reported already.
    let may_be_outdated = rebuild.may_be_outdated() && !was_lost;
    match rebuild.into_outcome() {
        RebuildOutcome::Complete(merged) => {
            if may_be_outdated {
                report_outdated_key(node, key)?;
            }
            node.lost_keys.forget(key);
            store_rebuilt(node, key, merged, ticket).await
        }
        RebuildOutcome::AwaitingReplication => Ok(None),
        RebuildOutcome::Unrecoverable => {
            if node.lost_keys.confirm(key, fingerprint) {
                let key_hash = KeyHash::of(key.bytes()).to_string();
                tracing::error!(
                    key_hash,
                    "cannot repair corrupt record: no other node has this key"
                );
            }
            Ok(Some(Object::corrupt()))
        }
        RebuildOutcome::Pending(silent) => {
            let silent = cluster.names_of(&silent).join(", ");
            Err(errors::corrupt_copy(format!(
                "cannot repair the corrupt record: no response from {silent}"
            )))
        }
    }
}

/// Durably records that the repair of `key` may revert it to an earlier value.
fn report_outdated_key(node: &Node, key: &Key) -> Result<(), Failure> {
    let key_hash = KeyHash::of(key.bytes()).to_string();
    tracing::error!(
        key_hash,
        "the latest write to this key may be lost: too few of its copies are intact"
    );
    let reason = format!("too few copies of the key with hash {key_hash} were intact");
    blocking::run_in_place(|| data_loss::handle(node, &Event::KeysMayBeMissing, &reason)).map_err(
        |error| {
            errors::corrupt_copy(format!(
                "cannot record the loss of the record's latest write: {error}"
            ))
        },
    )?;
    node.damaged_keys.record_outdated(key);
    Ok(())
}

/// Adds the copies on the other nodes to `rebuild`, until it has enough of them.
async fn fetch_copies(
    node: &Arc<Node>,
    cluster: &Cluster,
    key: &Key,
    sources: &RebuildSources,
    rebuild: &mut Rebuild,
    lane: Lane,
    until: Instant,
) {
    let counted = sources.replicas.iter().map(|uid| (*uid, Some(sources.read_layout)));
    let fetches = counted.chain(sources.extra_nodes.iter().map(|uid| (*uid, None)));
    let fetches = fetches.map(|(uid, read_layout)| {
        fetch_copy(node, cluster, ReplicaTarget { uid, lane }, key, read_layout, until)
    });
    let mut fetches: FuturesUnordered<_> = fetches.collect();
    let mut until = until;
    while let Ok(Some((from, response))) = tokio::time::timeout_at(until, fetches.next()).await {
        if let Some((copy, counts)) = response {
            rebuild.add_copy(from, &node.paxos.leases.record_copy(key, copy, 0), counts);
        }
        if rebuild.is_done() {
            until = until.min(clock::now() + STRAGGLER_WAIT);
        }
    }
}

/// Adds the hints for `key` on all nodes to `rebuild`.
async fn fetch_hints(
    node: &Arc<Node>,
    cluster: &Cluster,
    key: &Key,
    rebuild: &mut Rebuild,
    until: Instant,
) {
    let holders = find_hint_holders(&cluster.history, key.keyspace(), key.token());
    let fetch = |uid| read_hints(node, cluster, uid, key, until).map(move |hints| (uid, hints));
    let fetches = Vec::from_iter(holders.into_iter().map(fetch));
    let mut fetches = stream::iter(fetches).buffer_unordered(HINT_READS_MAX);
    while let Some((from, hints)) = fetches.next().await {
        rebuild.add_hints(from, hints.ok().map(|hints| hints.object).as_ref());
    }
}

/// Stores a rebuilt object and reads it back. Returns `None` if the record has lost another write.
async fn store_rebuilt(
    node: &Node,
    key: &Key,
    merged: Object,
    ticket: RepairTicket,
) -> Result<Option<Object>, Failure> {
    // A corrupt copy blocks deletes and handoffs, which a full disk depends on.
    check_disk_space(node, key, &merged, Lane::Requests)?;
    let synced = node.store.repair_copy(key.clone(), merged, ticket).await;
    let synced = synced.map_err(|_| errors::storage_writer_exited())?;
    synced.map_err(|error| store_error_to_failure(&error))?;
    if node.store.is_repair_outdated(key, ticket) {
        return Ok(None);
    }

    let copy = node.store.read(key).map_err(|error| store_error_to_failure(&error))?;
    let copy = copy.unwrap_or_default();
    if copy.is_partial() {
        return Ok(None);
    }
    node.damaged_keys.record_intact(key);
    let key_hash = KeyHash::of(key.bytes()).to_string();
    tracing::info!(key_hash, "repaired corrupt record from other replicas");
    Ok(Some(copy))
}

/// Reads an object from a replica with [`read_copy`], repairing it first if it is corrupt or marked
/// as partial (possibly missing versions). The result remains partial in two cases:
///
/// - No other node has the key.
/// - The key was written after the corruption, and too few replicas responded to rebuild it.
pub async fn read_with_repair(
    node: &Arc<Node>,
    cluster: &Cluster,
    target: ReplicaTarget,
    key: &Key,
    read_layout: Option<LayoutId>,
    deadline: Instant,
) -> Result<ReplicaCopy, CallError> {
    if target.uid != node.uid {
        let request = ReadCall { heal: true, ..build_read_call(key, read_layout) };
        return Box::pin(read_remote(node, cluster, target, request, deadline)).await;
    }
    let held = read_copy(node, cluster, target, key, read_layout, deadline).await;
    let is_intact = match &held {
        Ok(held) => !held.object.is_partial(),
        Err(error) => !error.is_corrupt_copy(),
    };
    if is_intact {
        return held;
    }
    let healed =
        Box::pin(repair_copy(node, key, target.lane, compute_repair_deadline(deadline))).await;
    match (read_copy(node, cluster, target, key, read_layout, deadline).await, healed) {
        (Err(error), Ok(object)) if error.is_corrupt_copy() => {
            Ok(ReplicaCopy { object, counts_for_quorum: false })
        }
        (Err(error), Err(failure)) if error.is_corrupt_copy() => Err(CallError::Refused(failure)),
        (held, _) => held,
    }
}

/// Returns whether `replica`, whose copy is corrupt, finds that every other node responds and that none
/// has the key.
#[boxed]
pub async fn confirm_loss(
    node: &Arc<Node>,
    cluster: &Cluster,
    replica: Uid,
    key: &Key,
    deadline: Instant,
) -> bool {
    if replica == node.uid {
        let repaired = repair_copy(node, key, Lane::Requests, compute_repair_deadline(deadline));
        return repaired.await.is_ok_and(|copy| copy.is_lost());
    }
    let request = ReadCall { heal: true, ..build_read_call(key, None) };
    let answer = send_read(cluster, ReplicaTarget::request(replica), request, deadline).await;
    answer.is_ok_and(|answer| answer.lost)
}

/// Repairs the local records for `keys` using the background peer connections, and returns the
/// [`repair_copy`] result for each key. Each batch of `BATCH_KEYS` keys has its own deadline.
pub async fn repair_in_background(node: &Arc<Node>, keys: &[Key]) -> Vec<Result<Object, Failure>> {
    let mut copies = Vec::with_capacity(keys.len());
    for keys in keys.chunks(BATCH_KEYS) {
        copies
            .extend(repair_copies(node, keys, Lane::Bulk, compute_deadline(clock::now(), 0)).await);
    }
    copies
}

/// Repairs the local copies of `keys` concurrently, and returns the [`repair_copy`] result for each
/// key.
#[boxed]
pub async fn repair_copies(
    node: &Arc<Node>,
    keys: &[Key],
    lane: Lane,
    until: Instant,
) -> Vec<Result<Object, Failure>> {
    let mut copies = Vec::with_capacity(keys.len());
    for keys in keys.chunks(KEYS_MAX) {
        copies.extend(join_all(keys.iter().map(|key| repair_copy(node, key, lane, until))).await);
    }
    copies
}

/// Fetches a key's object from another node. Returns the object and whether it counts toward the
/// repair quorum, or `None` if the fetch fails.
async fn fetch_copy(
    node: &Arc<Node>,
    cluster: &Cluster,
    target: ReplicaTarget,
    key: &Key,
    read_layout: Option<LayoutId>,
    until: Instant,
) -> (Uid, Option<(Object, bool)>) {
    let response = match read_copy(node, cluster, target, key, read_layout, until).await {
        Ok(held) => Some((held.object, held.counts_for_quorum && read_layout.is_some())),
        Err(error) if error.is_corrupt_copy() => Some((Object::corrupt(), false)),
        Err(_) => None,
    };
    (target.uid, response)
}
