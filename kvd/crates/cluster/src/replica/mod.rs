//! Operations on one replica's copy of a key, local or remote: reading it, merging into it and storing
//! hints for it.
//!
//! | Module | Contents |
//! |---|---|
//! | `handlers` | Handles a peer's calls for one key |
//! | `many` | Handles a peer's calls for many keys |
//! | `acceptor` | The Paxos acceptor |
//! | `corrupt` | Rebuilds corrupt copies from other replicas |
//! | `selection` | Replica ordering and hedging |

pub mod acceptor;
pub mod corrupt;
pub mod handlers;
pub mod many;
pub mod selection;

use crate::node::lane::{CallError, Lane};
use crate::node::{Cluster, KnownLayouts, Node};
use crate::store_errors::store_error_to_failure;
use bytes::Bytes;
use futures_util::future::join_all;
use kvd_core::id::{LayoutId, Uid};
use kvd_core::key::Key;
use kvd_core::placement::history::ConfigCoverage;
use kvd_core::placement::preference;
use kvd_core::placement::preference::WriteSet;
use kvd_core::version::object::{DecodeError, Object, Outline, Rank};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use proto::v1::{
    ErrorCode, HintCall, MergeAnswer, MergeCall, MergeManyCall, ReadAnswer, ReadCall, ReadManyCall,
    answer, call,
};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

/// Returns whether an error was caused by a layout change, so that a retry with the current layout
/// may succeed.
pub fn is_layout_error(error: &CallError) -> bool {
    use ErrorCode::{LayoutStale, ReplicaClosed};
    match error {
        CallError::Refused(detail) => matches!(detail.code(), LayoutStale | ReplicaClosed),
        _ => false,
    }
}

/// One replica's copy of a key. A missing key is represented by an empty object.
#[derive(Clone, Debug, Default)]
pub struct ReplicaCopy {
    /// The stored object.
    pub object: Object,
    /// Whether the copy counts toward read quorums. This is false if the copy is partial or its
    /// node has lost data.
    pub counts_for_quorum: bool,
}

/// Reads the hints that a fallback node stores for a key, merged into one object.
pub async fn read_hints(
    node: &Arc<Node>,
    cluster: &Cluster,
    target: Uid,
    key: &Key,
    deadline: Instant,
) -> Result<ReplicaCopy, CallError> {
    if target == node.uid {
        let object = load_merged_hints(node, cluster, key).unwrap_or_default();
        return Ok(ReplicaCopy { object, counts_for_quorum: true });
    }
    let request = ReadCall { with_hints: true, ..build_read_call(key, None) };
    read_remote(cluster, (Lane::Requests, target), request, deadline).await
}

/// Reads a replica's copy of a key as stored, without merging or repair. A remote replica is read
/// over `lane`. If `read_layout` is set, the read fails unless the replica still serves reads for
/// that layout.
pub async fn read_copy(
    node: &Arc<Node>,
    cluster: &Cluster,
    (lane, target): (Lane, Uid),
    key: &Key,
    read_layout: Option<LayoutId>,
    deadline: Instant,
) -> Result<ReplicaCopy, CallError> {
    if target == node.uid {
        let was_eligible = node.read_eligibility.is_eligible(); // checked both before and after the read
        let object = node.store.read(key);
        let object = object.map_err(|error| CallError::Refused(store_error_to_failure(&error)))?;
        if read_layout.is_some_and(|read_layout| !may_read(node, key, read_layout)) {
            return Err(CallError::Refused(errors::replica_closed_for_reads()));
        }
        let object = object.unwrap_or_default();
        let counts_for_quorum =
            was_eligible && node.read_eligibility.is_eligible() && !object.is_partial();
        return Ok(ReplicaCopy { object, counts_for_quorum });
    }
    read_remote(cluster, (lane, target), build_read_call(key, read_layout), deadline).await
}

/// Returns whether this node may serve reads of `key` as a replica in `read_layout`.
fn may_read(node: &Node, key: &Key, read_layout: LayoutId) -> bool {
    let Ok(cluster) = node.cluster() else { return false };
    let (keyspace, token) = (key.keyspace(), key.token());
    cluster.history.check_read(node.uid, read_layout, keyspace, token) == ConfigCoverage::Known
}

fn build_read_call(key: &Key, read_layout: Option<LayoutId>) -> ReadCall {
    let (keyspace, key, layout_id) =
        (key.keyspace().0, key.bytes().clone(), layout_id_to_wire(read_layout));
    ReadCall { keyspace, key, layout_id, ..ReadCall::default() }
}

async fn read_remote(
    cluster: &Cluster,
    to: (Lane, Uid),
    request: ReadCall,
    deadline: Instant,
) -> Result<ReplicaCopy, CallError> {
    decode_copy(send_read(cluster, to, request, deadline).await?)
}

async fn send_read(
    cluster: &Cluster,
    (lane, target): (Lane, Uid),
    request: ReadCall,
    deadline: Instant,
) -> Result<ReadAnswer, CallError> {
    let peer = cluster
        .peers
        .get(&target)
        .ok_or_else(|| CallError::NotSent("is not a cluster member".into()))?;
    let bytes = request.key.len();
    match peer.call_on(lane, call::Body::Read(request), bytes, deadline).await? {
        answer::Body::Read(answer) => Ok(answer),
        _ => Err(CallError::Lost("sent an unexpected response type".into())),
    }
}

fn decode_copy(answer: ReadAnswer) -> Result<ReplicaCopy, CallError> {
    let object = decode_object(answer.object)?.with_partial(answer.partial);
    Ok(ReplicaCopy { object, counts_for_quorum: !answer.no_vote })
}

/// Decodes an object from a peer. Empty bytes mean that the peer has no copy.
fn decode_object(bytes: Bytes) -> Result<Object, CallError> {
    match bytes.is_empty() {
        true => Ok(Object::default()),
        false => Object::decode(bytes).map_err(decode_error_to_call_error),
    }
}

fn decode_error_to_call_error(error: DecodeError) -> CallError {
    CallError::Lost(format!("sent an invalid copy: {error}"))
}

/// A replica's response to a metadata-only read, in which the values are fetched from another
/// replica.
pub enum OutlineOrCopy {
    /// The full copy, which the replica sends if it is no more expensive than the metadata alone.
    Copy(ReplicaCopy),
    /// The object without its values, and whether the copy counts toward read quorums.
    Outline(Outline, bool),
}

/// Reads a peer's copy like [`corrupt::read_with_repair`], but lets the peer omit the values.
pub async fn read_outline(
    cluster: &Cluster,
    target: Uid,
    key: &Key,
    read_layout: Option<LayoutId>,
    deadline: Instant,
) -> Result<OutlineOrCopy, CallError> {
    let request = ReadCall { heal: true, outline: true, ..build_read_call(key, read_layout) };
    let answer = send_read(cluster, (Lane::Requests, target), request, deadline).await?;
    if answer.outline.is_empty() {
        return decode_copy(answer).map(OutlineOrCopy::Copy);
    }
    let outline = Outline::decode(answer.outline).map_err(decode_error_to_call_error)?;
    Ok(OutlineOrCopy::Outline(outline, !answer.no_vote))
}

/// Sends an encoded object over `lane` to be merged into a peer's copy, and waits until the peer
/// has persisted it.
///
/// For a client write, `known` holds the coordinator's layouts. The call fails if the peer knows of
/// replicas that those layouts omit, although the object may still be stored. For a repair, `known`
/// is `None`.
pub async fn merge_remote(
    cluster: &Cluster,
    (lane, target): (Lane, Uid),
    key: &Key,
    object: Bytes,
    known: Option<KnownLayouts>,
    deadline: Instant,
) -> Result<(), CallError> {
    write_remote(cluster, (lane, target), key, (object, None), known, deadline).await.map(drop)
}

/// Merges an object into a peer's copy like [`merge_remote`]. In a last-write-wins keyspace,
/// returns the rank of the peer's value if that is newer. If an `outline` is given, it is sent
/// first, and the full object follows only if the peer needs it.
pub async fn write_remote(
    cluster: &Cluster,
    (lane, target): (Lane, Uid),
    key: &Key,
    (object, outline): (Bytes, Option<Bytes>),
    known: Option<KnownLayouts>,
    deadline: Instant,
) -> Result<Option<Rank>, CallError> {
    let (keyspace, key) = (key.keyspace().0, key.bytes().clone());
    let sets = known.iter().flat_map(|known| known.sets.iter());
    let sets = sets.map(|id| layout_id_to_wire(Some(*id))).collect();
    let layout_id = layout_id_to_wire(known.map(|known| known.newest));
    let merge = MergeCall { keyspace, key, layout_id, sets, ..MergeCall::default() };
    if let Some(outline) = outline {
        let bytes = outline.len();
        let body = call::Body::Merge(MergeCall { outline, ..merge.clone() });
        let stored = send_write(cluster, (lane, target), body, bytes, deadline).await?;
        if !stored.needs_object {
            return Ok(extract_newer_rank(&stored));
        }
    }
    let bytes = object.len();
    let body = call::Body::Merge(MergeCall { object, ..merge });
    Ok(extract_newer_rank(&send_write(cluster, (lane, target), body, bytes, deadline).await?))
}

fn extract_newer_rank(stored: &MergeAnswer) -> Option<Rank> {
    (stored.newest > 0).then_some(Rank(stored.newest))
}

/// Merges objects for several keys into a peer's copies in one call. The call is valid only outside
/// layout transitions. For each key, returns the LWW rank of the peer's value if that value is
/// newer, and 0 otherwise.
pub async fn merge_many_remote(
    cluster: &Cluster,
    target: Uid,
    keys: &[Key],
    objects: Vec<Bytes>,
    deadline: Instant,
) -> Result<Vec<u64>, CallError> {
    let bytes = objects.iter().map(Bytes::len).sum();
    let body = call::Body::MergeMany(MergeManyCall {
        keyspace: keys.first().map_or(0, |key| key.keyspace().0),
        keys: keys.iter().map(|key| key.bytes().clone()).collect(),
        objects,
        layout_id: layout_id_to_wire(Some(cluster.layout.id())),
    });
    let peer = cluster
        .peers
        .get(&target)
        .ok_or_else(|| CallError::NotSent("is not a cluster member".into()))?;
    match peer.call(body, bytes, deadline).await? {
        answer::Body::MergeMany(merged) => Ok(merged.newest),
        _ => Err(CallError::Lost("sent an unexpected response type".into())),
    }
}

/// Reads a peer's copies of several keys in one call. Valid only outside layout transitions, and
/// only if the peer counts toward read quorums. The response may cover only a prefix of `keys`.
pub async fn read_many_remote(
    cluster: &Cluster,
    target: Uid,
    keys: &[Key],
    deadline: Instant,
) -> Result<Vec<Object>, CallError> {
    let body = call::Body::ReadMany(ReadManyCall {
        keyspace: keys.first().map_or(0, |key| key.keyspace().0),
        keys: keys.iter().map(|key| key.bytes().clone()).collect(),
        layout_id: layout_id_to_wire(Some(cluster.layout.id())),
    });
    let bytes = keys.iter().map(|key| key.bytes().len()).sum();
    let peer = cluster
        .peers
        .get(&target)
        .ok_or_else(|| CallError::NotSent("is not a cluster member".into()))?;
    match peer.call(body, bytes, deadline).await? {
        answer::Body::ReadMany(read) => read.objects.into_iter().map(decode_object).collect(),
        _ => Err(CallError::Lost("sent an unexpected response type".into())),
    }
}

/// Stores an encoded object on a fallback as a hint for `primary`, and waits until it is durable.
pub async fn store_hint_remote(
    cluster: &Cluster,
    target: Uid,
    primary: Uid,
    key: &Key,
    object: Bytes,
    deadline: Instant,
) -> Result<(), CallError> {
    let bytes = object.len();
    let (keyspace, key) = (key.keyspace().0, key.bytes().clone());
    let home_uid = primary.to_bytes().to_vec().into();
    let body = call::Body::Hint(HintCall { home_uid, keyspace, key, object });
    send_write(cluster, (Lane::Requests, target), body, bytes, deadline).await.map(drop)
}

fn layout_id_to_wire(layout: Option<LayoutId>) -> Bytes {
    layout.map(|id| id.to_bytes().to_vec().into()).unwrap_or_default()
}

/// Sends a merge or hint call, and waits until the peer has made it durable.
async fn send_write(
    cluster: &Cluster,
    (lane, target): (Lane, Uid),
    body: call::Body,
    bytes: usize,
    deadline: Instant,
) -> Result<MergeAnswer, CallError> {
    let peer = cluster
        .peers
        .get(&target)
        .ok_or_else(|| CallError::NotSent("is not a cluster member".into()))?;
    match peer.call_on(lane, body, bytes, deadline).await? {
        answer::Body::Merge(merged) => Ok(merged),
        answer::Body::Hint(_) => Ok(MergeAnswer::default()),
        _ => Err(CallError::Lost("sent an unexpected response type".into())),
    }
}

/// Stores an object locally as a hint for `primary`, and waits until it is durable.
pub async fn store_hint_local(
    node: &Node,
    primary: Uid,
    key: &Key,
    object: Object,
) -> Result<(), Failure> {
    let synced = node.store.store_hint(primary, key.clone(), object, clock::now_ms()).await;
    synced
        .map_err(|_| errors::storage_writer_exited())?
        .map_err(|error| store_error_to_failure(&error))
}

/// Merges an object into the local copy, and waits until it is durable.
pub async fn merge_local(node: &Node, key: &Key, object: Object) -> Result<(), Failure> {
    node.leases.record_copy(key, &object);
    let synced = node.store.merge(key.clone(), object).await;
    synced
        .map_err(|_| errors::storage_writer_exited())?
        .map_err(|error| store_error_to_failure(&error))
}

/// Merges all hints that this node stores for `key`, regardless of their target replica. Returns
/// `None` if there are no hints.
pub fn load_merged_hints(node: &Node, cluster: &Cluster, key: &Key) -> Option<Object> {
    let held = node.store.hint_totals();
    if held.is_empty() {
        return None;
    }
    let keyspace = cluster.layout.keyspace_by_id(key.keyspace())?;
    let replica_sets =
        preference::compute_replica_sets(&cluster.history, keyspace.id(), key.token(), None)?;
    let primaries = replica_sets.primaries;
    let mut merged = Object::default();
    for primary in primaries.iter().filter(|primary| held.contains_key(primary)) {
        if let Ok(Some(object)) = node.store.read_hint(*primary, key) {
            merged.merge(&object);
        }
    }
    Some(merged).filter(|merged| !merged.clock().is_empty())
}

/// Writes an object to the key's replicas. Fails unless the write reaches a write quorum in every
/// replica set.
pub async fn write_to_replicas(
    node: &Arc<Node>,
    cluster: &Cluster,
    key: &Key,
    object: &Object,
    until: Instant,
) -> Result<(), String> {
    let replica_sets =
        preference::compute_replica_sets(&cluster.history, key.keyspace(), key.token(), None);
    let Some(replica_sets) = replica_sets else { return Ok(()) }; // the keyspace was dropped
    let encoded: Bytes = object.encode().into();
    let sent = replica_sets.primaries.iter().map(|primary| {
        let (key, encoded) = (key.clone(), encoded.clone());
        async move {
            let merged = match *primary == node.uid {
                true => merge_local(node, &key, object.clone()).await.map_err(CallError::Refused),
                false => {
                    let lane = (Lane::Bulk, *primary);
                    merge_remote(cluster, lane, &key, encoded, None, until).await
                }
            };
            (*primary, merged)
        }
    });
    let stored: BTreeSet<Uid> = join_all(sent)
        .await
        .into_iter()
        .filter_map(|(primary, merged)| merged.is_ok().then_some(primary))
        .collect();
    let met = |set: &WriteSet| {
        set.members.iter().filter(|uid| stored.contains(uid)).count() >= set.needed.into()
    };
    match replica_sets.write.iter().all(met) {
        true => Ok(()),
        false => {
            Err("write quorum not met: too few replicas of the key acknowledged the write".into())
        }
    }
}
