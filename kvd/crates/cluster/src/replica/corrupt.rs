//! Repairs this node's corrupt copies from the other replicas. Drives `kvd_core::repair::heal`.

use super::{ReplicaCopy, read_call, read_copy, read_on};
use crate::node::lane::{CallError, Lane};
use crate::node::{Cluster, Node, deadline};
use crate::store_errors::store_failure;
use futures_util::future::join_all;
use futures_util::stream::{FuturesUnordered, StreamExt};
use kvd_core::id::{LayoutId, Uid};
use kvd_core::key::Key;
use kvd_core::repair::heal::{Healed, Healing, Others};
use kvd_core::version::object::Object;
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_storage::StoreError;
use proto::v1::ReadCall;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// Time to wait for the remaining replicas after enough have responded. A write that used a lower W
/// than the keyspace's may exist on only one of them.
const REST_PATIENCE: Duration = Duration::from_millis(50);

/// Maximum number of copies repaired concurrently, which bounds the objects held in memory.
const KEYS_MAX: usize = 16;

/// Number of keys in a background repair that share one deadline.
const AT_ONCE: usize = 64;

/// Returns the deadline for a repair within a request: half of the remaining time, which leaves
/// time to report a failure.
pub fn patience(deadline: Instant) -> Instant {
    let now = clock::now();
    now + deadline.saturating_duration_since(now) / 2
}

/// Returns the local copy of a key, repairing it first if it is corrupt or partial. The result is
/// empty and still partial if no other node has the key.
///
/// # Errors
/// Returns `RECORD_BAD` if too few other replicas responded.
pub async fn copy(
    node: &Arc<Node>,
    key: &Key,
    lane: Lane,
    until: Instant,
) -> Result<Object, Failure> {
    let left = match node.store.read(key) {
        Ok(Some(copy)) if copy.is_partial() => copy,
        Ok(copy) => return Ok(copy.unwrap_or_default()),
        Err(StoreError::BadRecord) => Object::damaged(),
        Err(error) => return Err(store_failure(&error)),
    };
    let cluster = node.cluster()?;
    let others = Others::of(node.uid, &cluster.history, key.keyspace(), key.token());
    let Some(others) = others else { return Ok(Object::damaged()) }; // the keyspace was dropped
    let mut healing = Healing::new(&others, left);
    let counted = others.counted.iter().map(|uid| (*uid, Some(others.under)));
    let asked = counted.chain(others.besides.iter().map(|uid| (*uid, None)));
    let asked = asked.map(|(on, under)| ask(node, &cluster, (lane, on), key, under, until));
    let mut asked: FuturesUnordered<_> = asked.collect();
    let mut until = until;
    while let Ok(Some((from, heard))) = tokio::time::timeout_at(until.into(), asked.next()).await {
        if let Some((copy, counts)) = heard {
            healing.hear(from, &copy, counts);
        }
        if healing.is_enough() {
            until = until.min(clock::now() + REST_PATIENCE);
        }
    }
    drop(asked);
    let shown = key.bytes().escape_ascii();
    match healing.outcome() {
        Healed::Whole(join) => {
            let synced = node.store.make_whole(key.clone(), join).await;
            let synced = synced.map_err(|_| errors::storage_dropped())?;
            synced.map_err(|error| store_failure(&error))?;
            tracing::info!(key = %shown, "repaired corrupt record from other replicas");
            let copy = node.store.read(key).map_err(|error| store_failure(&error))?;
            Ok(copy.unwrap_or_default())
        }
        Healed::Lost => {
            tracing::error!(key = %shown, "cannot repair corrupt record: no other node has this key");
            Ok(Object::damaged())
        }
        Healed::Waits(silent) => {
            let silent = cluster.names_of(&silent).join(", ");
            Err(errors::damaged(format!("repairing it requires a response from {silent}")))
        }
    }
}

/// Reads a replica's copy like [`read_copy`], repairing it first if it is corrupt or partial. The
/// result is still partial if no other node has the key, or if too few replicas respond and the key
/// was written after the corruption.
pub async fn read_healed(
    node: &Arc<Node>,
    cluster: &Cluster,
    (lane, on): (Lane, Uid),
    key: &Key,
    under: Option<LayoutId>,
    deadline: Instant,
) -> Result<ReplicaCopy, CallError> {
    if on != node.uid {
        let ask = ReadCall { heal: true, ..read_call(key, under) };
        return read_on(cluster, (lane, on), ask, deadline).await;
    }
    let held = read_copy(node, cluster, (lane, on), key, under, deadline).await;
    let is_whole = match &held {
        Ok(held) => !held.object.is_partial(),
        Err(error) => !error.is_damaged_copy(),
    };
    if is_whole {
        return held;
    }
    let healed = Box::pin(copy(node, key, lane, patience(deadline))).await;
    match (read_copy(node, cluster, (lane, on), key, under, deadline).await, healed) {
        (Err(error), Ok(object)) if error.is_damaged_copy() => {
            Ok(ReplicaCopy { object, votes: false })
        }
        (Err(error), Err(why)) if error.is_damaged_copy() => Err(CallError::Refused(why)),
        (held, _) => held,
    }
}

/// Repairs copies over the bulk lane, and returns a result for each as [`repair_copy`] does. Every
/// `BATCH_KEYS` keys share one deadline.
pub async fn in_background(node: &Arc<Node>, keys: &[Key]) -> Vec<Result<Object, Failure>> {
    let mut copies = Vec::with_capacity(keys.len());
    for keys in keys.chunks(AT_ONCE) {
        copies.extend(all(node, keys, Lane::Bulk, deadline(clock::now(), 0)).await);
    }
    copies
}

/// Repairs several copies, and returns a result for each as [`repair_copy`] does.
pub async fn all(
    node: &Arc<Node>,
    keys: &[Key],
    lane: Lane,
    until: Instant,
) -> Vec<Result<Object, Failure>> {
    let mut copies = Vec::with_capacity(keys.len());
    for keys in keys.chunks(KEYS_MAX) {
        copies.extend(join_all(keys.iter().map(|key| copy(node, key, lane, until))).await);
    }
    copies
}

/// Fetches another node's copy of the key and whether it counts toward the repair quorum. The
/// result is `None` if the node does not respond.
async fn ask(
    node: &Arc<Node>,
    cluster: &Cluster,
    (lane, on): (Lane, Uid),
    key: &Key,
    under: Option<LayoutId>,
    until: Instant,
) -> (Uid, Option<(Object, bool)>) {
    let heard = match read_copy(node, cluster, (lane, on), key, under, until).await {
        Ok(held) => Some((held.object, held.votes && under.is_some())),
        Err(error) if error.is_damaged_copy() => Some((Object::damaged(), false)),
        Err(_) => None,
    };
    (on, heard)
}
