//! Read, merge and hint operations on a single replica, which may be local or remote.
//!
//! | Module | Contents |
//! |---|---|
//! | `handlers` | Handlers for single-key peer RPCs |
//! | `many` | Handlers for batched peer RPCs |
//! | `relay` | Delivery of a write to the replicas in another region |
//! | `acceptor` | The Paxos acceptor |
//! | `corrupt` | Repair of corrupt records from other replicas |
//! | `selection` | Replica ordering and hedging |

pub mod acceptor;
pub mod corrupt;
pub mod handlers;
pub mod many;
pub mod relay;
pub mod selection;

use crate::node::lane::{CallError, Lane};
use crate::node::peer::Peer;
use crate::node::{Cluster, KnownLayouts, Node};
use crate::observed::{ReadVote, VotedCopy};
use crate::store_errors::store_error_to_failure;
use bytes::Bytes;
use futures_util::future::join_all;
use kvd_core::id::{LayoutId, Uid};
use kvd_core::key::Key;
use kvd_core::paxos::Register;
use kvd_core::placement::history::ConfigCoverage;
use kvd_core::placement::preference;
use kvd_core::placement::preference::WriteSet;
use kvd_core::placement::region::Consistency;
use kvd_core::quorum::read_many::BatchCopy;
use kvd_core::version::object::{DecodeError, Object, Outline, Rank};
use kvd_net::errors::{self, Failure};
use kvd_net::listener::read_memory;
use kvd_runtime::clock;
use kvd_runtime::simulation;
use kvd_storage::{Bounded, CopyPriority, EncodedCopy, StoreError};
use proto::v1::{
    ErrorCode, HintCall, MergeAnswer, MergeCall, MergeManyCall, ReadAnswer, ReadCall, ReadManyCall,
    answer, call,
};
use std::collections::BTreeSet;
use std::sync::Arc;
use tokio::time::Instant;

/// The replica that an operation addresses, and the connection to use if that replica is remote.
#[derive(Clone, Copy)]
pub struct ReplicaTarget {
    uid: Uid,
    lane: Lane,
}

impl ReplicaTarget {
    /// Addresses a replica on behalf of a client request.
    pub fn request(uid: Uid) -> Self {
        Self { uid, lane: Lane::Requests }
    }

    /// Addresses a replica for background work, which must not delay client requests.
    pub fn bulk(uid: Uid) -> Self {
        Self { uid, lane: Lane::Bulk }
    }
}

fn find_peer(cluster: &Cluster, uid: Uid) -> Result<&Arc<Peer>, CallError> {
    cluster.peers.get(&uid).ok_or_else(|| CallError::NotSent("is not a cluster member".into()))
}

/// Returns whether `error` was caused by a layout change. If so, a retry with the current layout
/// may succeed.
pub fn is_layout_error(error: &CallError) -> bool {
    use ErrorCode::{LayoutStale, ReplicaClosed};
    match error {
        CallError::Refused(detail) => matches!(detail.code(), LayoutStale | ReplicaClosed),
        _ => false,
    }
}

/// The result of reading a key from one replica. A missing key is represented by an empty object.
#[derive(Clone, Debug, Default)]
pub struct ReplicaCopy {
    /// The stored object.
    pub object: Object,
    /// Whether this response counts toward the read quorum. False if the object is marked as
    /// partial or the replica has lost data.
    pub counts_for_quorum: bool,
}

/// Reads the hints for a key from a fallback node and merges them into one object.
pub async fn read_hints(
    node: &Arc<Node>,
    cluster: &Cluster,
    target: Uid,
    key: &Key,
    deadline: Instant,
) -> Result<ReplicaCopy, CallError> {
    if target == node.uid {
        let object = load_merged_hints(node, cluster, key).unwrap_or_default();
        read_memory::cover_object(object.encoded_len()).await;
        return Ok(ReplicaCopy { object, counts_for_quorum: true });
    }
    let request = ReadCall { with_hints: true, ..build_read_call(key, None) };
    read_remote(node, cluster, ReplicaTarget::request(target), request, deadline).await
}

/// Reads a key from one replica, without merging or repair. If `read_layout` is set, the read
/// fails when the replica no longer serves reads for that layout.
pub async fn read_copy(
    node: &Arc<Node>,
    cluster: &Cluster,
    target: ReplicaTarget,
    key: &Key,
    read_layout: Option<LayoutId>,
    deadline: Instant,
) -> Result<ReplicaCopy, CallError> {
    if target.uid == node.uid {
        let was_eligible = node.read_eligibility.covers(key); // checked both before and after the read
        let object = loop {
            let permit = node.store.disk_activity().admit_read().await;
            let bytes_max = read_memory::object_bytes_max().unwrap_or(usize::MAX);
            let read = node.store.read_within(key, bytes_max);
            drop(permit);
            match read {
                Ok(Bounded::Within(object)) => break object,
                Ok(Bounded::Oversized(bytes)) => read_memory::cover_object(bytes).await,
                Err(error) => return Err(CallError::Refused(store_error_to_failure(&error))),
            }
        };
        if read_layout.is_some_and(|read_layout| !may_read(node, key, read_layout)) {
            return Err(CallError::Refused(errors::replica_closed_for_reads()));
        }
        let object = object.unwrap_or_default();
        let counts_for_quorum =
            was_eligible && node.read_eligibility.covers(key) && !object.is_partial();
        if counts_for_quorum {
            simulation::observe(|| ReadVote {
                key: key.clone(),
                copy: VotedCopy::Local(object.clone()),
            });
        }
        return Ok(ReplicaCopy { object, counts_for_quorum });
    }
    // Boxed to keep the future of a local read small.
    Box::pin(read_remote(node, cluster, target, build_read_call(key, read_layout), deadline)).await
}

/// Reads the local copy of a key in encoded form, unless it exceeds `bytes_max`. `as_outline`
/// allows the values to be omitted.
fn read_encoded_within(
    node: &Node,
    key: &Key,
    as_outline: bool,
    bytes_max: usize,
) -> Result<Bounded<EncodedCopy>, StoreError> {
    if !as_outline {
        return Ok(node.store.read_encoded_within(key, bytes_max)?.map(EncodedCopy::Full));
    }
    Ok(match node.store.read_outline_or_full(key)? {
        Some(EncodedCopy::Full(copy)) if copy.object.len() > bytes_max => {
            Bounded::Oversized(copy.object.len())
        }
        copy => Bounded::Within(copy),
    })
}

/// Returns whether this node may serve reads of `key` as a replica in `read_layout`.
fn may_read(node: &Node, key: &Key, read_layout: LayoutId) -> bool {
    let Ok(cluster) = node.cluster() else { return false };
    let (keyspace, token) = (key.keyspace(), key.token());
    cluster.history.fencing().check_read(node.uid, read_layout, keyspace, token)
        == ConfigCoverage::Known
}

fn build_read_call(key: &Key, read_layout: Option<LayoutId>) -> ReadCall {
    let (keyspace, key, layout_id) =
        (key.keyspace().0, key.bytes().clone(), layout_id_to_wire(read_layout));
    ReadCall { keyspace, key, layout_id, ..ReadCall::default() }
}

async fn read_remote(
    node: &Node,
    cluster: &Cluster,
    target: ReplicaTarget,
    request: ReadCall,
    deadline: Instant,
) -> Result<ReplicaCopy, CallError> {
    let answer = send_read(cluster, target, request, deadline).await?;
    let age_ms = answer.lease_age_ms;
    let mut copy = decode_copy(answer)?;
    if age_ms > 0 {
        copy.object =
            node.paxos.leases.with_age(Register::from_object(copy.object), age_ms).into_object();
    }
    Ok(copy)
}

async fn send_read(
    cluster: &Cluster,
    target: ReplicaTarget,
    request: ReadCall,
    deadline: Instant,
) -> Result<ReadAnswer, CallError> {
    let peer = find_peer(cluster, target.uid)?;
    let bytes = request.key.len();
    loop {
        let bytes_max = read_memory::object_bytes_max().unwrap_or(0) as u64;
        let body = call::Body::Read(ReadCall { bytes_max, ..request.clone() });
        match peer.call_on(target.lane, body, bytes, deadline).await? {
            answer::Body::Read(answer) if answer.oversized_bytes == 0 => return Ok(answer),
            answer::Body::Read(answer) => {
                read_memory::cover_object(answer.oversized_bytes as usize).await
            }
            _ => return Err(CallError::Lost("sent an unexpected response type".into())),
        }
    }
}

fn decode_copy(answer: ReadAnswer) -> Result<ReplicaCopy, CallError> {
    let object = decode_object(answer.object)?.with_partial(answer.partial);
    Ok(ReplicaCopy { object, counts_for_quorum: !answer.no_vote })
}

/// Decodes an object received from a peer. An empty buffer means that the peer does not have the
/// key.
fn decode_object(bytes: Bytes) -> Result<Object, CallError> {
    match bytes.is_empty() {
        true => Ok(Object::default()),
        false => Object::decode(bytes).map_err(decode_error_to_call_error),
    }
}

fn decode_error_to_call_error(error: DecodeError) -> CallError {
    CallError::Lost(format!("sent an object that could not be decoded: {error}"))
}

/// A replica's response to a metadata-only read. The coordinator uses such reads when it fetches
/// the values from another replica.
pub enum OutlineOrCopy {
    /// The full object. The replica sends it when omitting the values would save nothing.
    Copy(ReplicaCopy),
    /// The object's metadata, and a flag that indicates whether the response counts toward the read
    /// quorum.
    Outline(Outline, bool),
}

/// Reads an object's metadata from a peer, which may return the full object instead. Corrupt and
/// partial objects are repaired as in [`corrupt::read_with_repair`].
pub async fn read_outline(
    cluster: &Cluster,
    target: Uid,
    key: &Key,
    read_layout: Option<LayoutId>,
    deadline: Instant,
) -> Result<OutlineOrCopy, CallError> {
    let request = ReadCall { heal: true, outline: true, ..build_read_call(key, read_layout) };
    let answer = send_read(cluster, ReplicaTarget::request(target), request, deadline).await?;
    if answer.outline.is_empty() {
        return decode_copy(answer).map(OutlineOrCopy::Copy);
    }
    let outline = Outline::decode(answer.outline).map_err(decode_error_to_call_error)?;
    Ok(OutlineOrCopy::Outline(outline, !answer.no_vote))
}

/// Sends an object to a peer as a repair, and waits until the peer has persisted it.
pub async fn merge_remote(
    node: &Node,
    cluster: &Cluster,
    target: ReplicaTarget,
    key: &Key,
    object: &Object,
    deadline: Instant,
) -> Result<(), CallError> {
    let merge = MergeCall {
        object: object.encode().into(),
        lease_age_ms: node.paxos.leases.age_of_copy_ms(key.keyspace(), object),
        epoch: cluster.layout.depth(),
        ..build_merge_call(key, None)
    };
    let bytes = merge.object.len();
    send_write(cluster, target, call::Body::Merge(merge), bytes, deadline).await.map(drop)
}

/// An object that is encoded for [`write_remote`].
pub struct WritePayload {
    pub object: Bytes,
    /// The object's metadata. If set, it is sent first, and the object follows only if the peer
    /// needs it.
    pub outline: Option<Bytes>,
}

/// Writes an encoded object to a remote replica.
///
/// `known` lists the coordinator's layouts for a client write, and is `None` for a repair. The RPC
/// fails if the peer knows of replicas that are missing from those layouts. The object may be
/// stored despite that failure.
///
/// In a last-write-wins keyspace, returns the LWW rank of the peer's value if the peer's value is
/// newer than the one sent.
pub async fn write_remote(
    cluster: &Cluster,
    target: ReplicaTarget,
    key: &Key,
    payload: WritePayload,
    known: Option<KnownLayouts>,
    deadline: Instant,
) -> Result<Option<Rank>, CallError> {
    let WritePayload { object, outline } = payload;
    let merge = MergeCall { epoch: cluster.layout.depth(), ..build_merge_call(key, known) };
    if let Some(outline) = outline {
        let bytes = outline.len();
        let body = call::Body::Merge(MergeCall { outline, ..merge.clone() });
        let stored = send_write(cluster, target, body, bytes, deadline).await?;
        if !stored.needs_object {
            return Ok(extract_newer_rank(&stored));
        }
    }
    let bytes = object.len();
    let body = call::Body::Merge(MergeCall { object, ..merge });
    Ok(extract_newer_rank(&send_write(cluster, target, body, bytes, deadline).await?))
}

/// Builds a merge RPC without its object.
pub fn build_merge_call(key: &Key, known: Option<KnownLayouts>) -> MergeCall {
    let (keyspace, key) = (key.keyspace().0, key.bytes().clone());
    let sets = known.iter().flat_map(|known| known.sets.iter());
    let sets = sets.map(|id| layout_id_to_wire(Some(*id))).collect();
    let layout_id = layout_id_to_wire(known.map(|known| known.newest));
    MergeCall { keyspace, key, layout_id, sets, ..MergeCall::default() }
}

fn extract_newer_rank(stored: &MergeAnswer) -> Option<Rank> {
    (stored.newest > 0).then_some(Rank(stored.newest))
}

/// Builds the RPC that writes several keys to a replica. Their partitions must not be in
/// transition.
pub fn build_merge_many_call(
    cluster: &Cluster,
    keys: &[Key],
    objects: Vec<Bytes>,
) -> MergeManyCall {
    MergeManyCall {
        keyspace: keys.first().map_or(0, |key| key.keyspace().0),
        keys: keys.iter().map(|key| key.bytes().clone()).collect(),
        objects,
        layout_id: layout_id_to_wire(Some(cluster.layout.id())),
    }
}

/// The keys of a batched read.
pub struct KeyBatch {
    pub keys: Vec<Key>,
    /// For each key, whether the replica may omit the values.
    pub outline: Vec<bool>,
}

/// Reads several keys from a remote replica in one RPC. Fails if a partition is in transition or
/// the peer is excluded from read quorums. The response covers the first keys, up to `bytes_max`.
pub async fn read_many_remote(
    cluster: &Cluster,
    target: Uid,
    KeyBatch { keys, outline }: KeyBatch,
    bytes_max: usize,
    deadline: Instant,
) -> Result<Vec<BatchCopy>, CallError> {
    let body = call::Body::ReadMany(ReadManyCall {
        keyspace: keys.first().map_or(0, |key| key.keyspace().0),
        keys: keys.iter().map(|key| key.bytes().clone()).collect(),
        layout_id: layout_id_to_wire(Some(cluster.layout.id())),
        outline,
        bytes_max: bytes_max as u64,
    });
    let bytes = keys.iter().map(|key| key.bytes().len()).sum();
    let peer = find_peer(cluster, target)?;
    match peer.call(body, bytes, deadline).await? {
        answer::Body::ReadMany(read) => {
            let decode = |(index, bytes)| match read.is_outline.get(index) {
                Some(true) => Outline::decode(bytes)
                    .map(BatchCopy::Outline)
                    .map_err(decode_error_to_call_error),
                _ => decode_object(bytes).map(BatchCopy::Full),
            };
            read.objects.into_iter().enumerate().map(decode).collect()
        }
        _ => Err(CallError::Lost("sent an unexpected response type".into())),
    }
}

/// Stores an encoded object on a fallback node as a hint for the replica `primary`, and waits until
/// the hint is durable.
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
    send_write(cluster, ReplicaTarget::request(target), body, bytes, deadline).await.map(drop)
}

fn layout_id_to_wire(layout: Option<LayoutId>) -> Bytes {
    layout.map(|id| id.to_bytes().to_vec().into()).unwrap_or_default()
}

/// Sends a merge or hint RPC and waits until the peer has persisted the write.
async fn send_write(
    cluster: &Cluster,
    target: ReplicaTarget,
    body: call::Body,
    bytes: usize,
    deadline: Instant,
) -> Result<MergeAnswer, CallError> {
    let peer = find_peer(cluster, target.uid)?;
    match peer.call_on(target.lane, body, bytes, deadline).await? {
        answer::Body::Merge(merged) => Ok(merged),
        answer::Body::Hint(_) => Ok(MergeAnswer::default()),
        _ => Err(CallError::Lost("sent an unexpected response type".into())),
    }
}

/// Fails if `object` would add a value to the local copy of `key`, and the disk has no space for it.
/// Deletes always pass, because they free space. Every copy from another node must pass this check,
/// or a stricter one, before it is stored.
fn check_disk_space(node: &Node, key: &Key, object: &Object, lane: Lane) -> Result<(), Failure> {
    let priority = match lane {
        Lane::Requests => CopyPriority::Request,
        Lane::Bulk => CopyPriority::Background,
    };
    // A corrupt copy has no values. Any other read error also fails the write that follows.
    let read_local = || node.store.read(key).ok().flatten().unwrap_or_default();
    if !node.store.has_space_for(priority) && object.adds_values_to(&read_local()) {
        return Err(errors::no_space_for_copies(&node.name()));
    }
    Ok(())
}

/// Stores an object locally as a hint for `primary`, and waits until it is durable.
pub async fn store_hint_local(
    node: &Node,
    primary: Uid,
    key: &Key,
    object: Object,
) -> Result<(), Failure> {
    if !node.store.has_space_for(CopyPriority::Request) && object.adds_values_to(&Object::default())
    {
        drop(node.store.record_overflow(primary)); // anti-entropy repairs the key in any case
        return Err(errors::no_space_for_copies(&node.name()));
    }
    let synced = node.store.store_hint(primary, key.clone(), object, clock::now_ms()).await;
    synced
        .map_err(|_| errors::storage_writer_exited())?
        .map_err(|error| store_error_to_failure(&error))
}

/// Merges an object into the local store and waits until it is durable.
pub async fn merge_local(
    node: &Node,
    key: &Key,
    object: Object,
    lane: Lane,
) -> Result<(), Failure> {
    check_disk_space(node, key, &object, lane)?;
    let object = node.paxos.leases.record_copy(key, object, 0);
    let is_lost = object.is_lost();
    let synced = node.store.merge(key.clone(), object).await;
    if is_lost {
        node.lost_keys.suspect(key);
    }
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
    write_to_replicas_at(node, cluster, key, object, &Consistency::Each, until).await
}

/// Like [`write_to_replicas`], but writes only to the regions that `consistency` selects.
pub async fn write_to_replicas_at(
    node: &Arc<Node>,
    cluster: &Cluster,
    key: &Key,
    object: &Object,
    consistency: &Consistency,
    until: Instant,
) -> Result<(), String> {
    let replica_sets = preference::compute_replica_sets_at(
        &cluster.history,
        key.keyspace(),
        key.token(),
        None,
        consistency,
    );
    let Some(replica_sets) = replica_sets else { return Ok(()) }; // the keyspace was dropped
    let sent = replica_sets.primaries.iter().map(|primary| {
        let key = key.clone();
        async move {
            let merged = match *primary == node.uid {
                true => merge_local(node, &key, object.clone(), Lane::Bulk)
                    .await
                    .map_err(CallError::Refused),
                false => {
                    merge_remote(node, cluster, ReplicaTarget::bulk(*primary), &key, object, until)
                        .await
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
