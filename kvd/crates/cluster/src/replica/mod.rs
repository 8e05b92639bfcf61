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
use crate::node::{Cluster, Known, Node};
use crate::store_errors::store_failure;
use bytes::Bytes;
use futures_util::future::join_all;
use kvd_core::id::{LayoutId, Uid};
use kvd_core::key::Key;
use kvd_core::placement::history::Coverage;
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

/// Whether an error says that the layout has changed: with what is known by now, the same may
/// succeed.
pub fn is_of_layout(error: &CallError) -> bool {
    use ErrorCode::{LayoutStale, ReplicaClosed};
    match error {
        CallError::Refused(detail) => matches!(detail.code(), LayoutStale | ReplicaClosed),
        _ => false,
    }
}

/// One replica's copy of a key; an absent one is an empty object.
#[derive(Clone, Debug, Default)]
pub struct ReplicaCopy {
    /// What it holds.
    pub object: Object,
    /// Whether that is all it should hold: not of a node that lost data, nor of a partial copy.
    pub votes: bool,
}

/// What a node that is no replica of a key keeps of it for those who are.
pub async fn read_hints(
    node: &Arc<Node>,
    cluster: &Cluster,
    on: Uid,
    key: &Key,
    deadline: Instant,
) -> Result<ReplicaCopy, CallError> {
    if on == node.uid {
        let object = kept_for_homes(node, cluster, key).unwrap_or_default();
        return Ok(ReplicaCopy { object, votes: true });
    }
    let ask = ReadCall { with_hints: true, ..read_call(key, None) };
    read_on(cluster, (Lane::Requests, on), ask, deadline).await
}

/// This node's own copy of a key, or another's, had by `lane`: a raw read, unmerged and unrepaired.
/// `under`: as a replica of that layout, or refused; `None`: whatever it holds.
pub async fn read_copy(
    node: &Arc<Node>,
    cluster: &Cluster,
    (lane, on): (Lane, Uid),
    key: &Key,
    under: Option<LayoutId>,
    deadline: Instant,
) -> Result<ReplicaCopy, CallError> {
    if on == node.uid {
        let had_vote = node.vote.is_given(); // before it is read
        let object = node.store.read(key);
        let object = object.map_err(|error| CallError::Refused(store_failure(&error)))?;
        if under.is_some_and(|under| !may_read(node, key, under)) {
            return Err(CallError::Refused(errors::replica_closed()));
        }
        let object = object.unwrap_or_default();
        let votes = had_vote && node.vote.is_given() && !object.is_partial();
        return Ok(ReplicaCopy { object, votes });
    }
    read_on(cluster, (lane, on), read_call(key, under), deadline).await
}

/// Whether this node, as a replica, may be read under the config that layout `under` has of a key.
fn may_read(node: &Node, key: &Key, under: LayoutId) -> bool {
    let Ok(cluster) = node.cluster() else { return false };
    let (keyspace, token) = (key.keyspace(), key.token());
    cluster.history.may_read(node.uid, under, keyspace, token) == Coverage::Known
}

fn read_call(key: &Key, under: Option<LayoutId>) -> ReadCall {
    let (keyspace, key, layout_id) = (key.keyspace().0, key.bytes().clone(), wire_layout(under));
    ReadCall { keyspace, key, layout_id, ..ReadCall::default() }
}

async fn read_on(
    cluster: &Cluster,
    to: (Lane, Uid),
    ask: ReadCall,
    deadline: Instant,
) -> Result<ReplicaCopy, CallError> {
    copy_in(answer_of(cluster, to, ask, deadline).await?)
}

async fn answer_of(
    cluster: &Cluster,
    (lane, on): (Lane, Uid),
    ask: ReadCall,
    deadline: Instant,
) -> Result<ReadAnswer, CallError> {
    let peer = cluster.peers.get(&on).ok_or_else(|| CallError::NotSent("is no member".into()))?;
    let bytes = ask.key.len();
    match peer.call_on(lane, call::Body::Read(ask), bytes, deadline).await? {
        answer::Body::Read(answer) => Ok(answer),
        _ => Err(CallError::Lost("answered something else".into())),
    }
}

fn copy_in(answer: ReadAnswer) -> Result<ReplicaCopy, CallError> {
    let object = object_in(answer.object)?.with_partial(answer.partial);
    Ok(ReplicaCopy { object, votes: !answer.no_vote })
}

/// An object as a peer sends it; no bytes: it has none.
fn object_in(bytes: Bytes) -> Result<Object, CallError> {
    match bytes.is_empty() {
        true => Ok(Object::default()),
        false => Object::decode(bytes).map_err(bad_copy),
    }
}

fn bad_copy(error: DecodeError) -> CallError {
    CallError::Lost(format!("sent a copy that is {error}"))
}

/// What another replica says of its copy if the values come from elsewhere.
pub enum Confirmed {
    /// All of it, where that is as quick.
    Copy(ReplicaCopy),
    /// All but the values, and whether it votes.
    Outline(Outline, bool),
}

/// Another replica's copy as [`corrupt::read_healed`] has it, or its outline.
pub async fn confirm(
    cluster: &Cluster,
    on: Uid,
    key: &Key,
    under: Option<LayoutId>,
    deadline: Instant,
) -> Result<Confirmed, CallError> {
    let ask = ReadCall { heal: true, outline: true, ..read_call(key, under) };
    let answer = answer_of(cluster, (Lane::Requests, on), ask, deadline).await?;
    if answer.outline.is_empty() {
        return copy_in(answer).map(Confirmed::Copy);
    }
    let outline = Outline::decode(answer.outline).map_err(bad_copy)?;
    Ok(Confirmed::Outline(outline, !answer.no_vote))
}

/// Sends an encoded object, by `lane`, to be merged into another replica's copy, and waits until it
/// is on its disk. `known`: what the write knows of the layouts; refused, though it may be stored, if
/// the replica knows of others that have to have it. `None`: no client's write.
pub async fn merge_on(
    cluster: &Cluster,
    (lane, on): (Lane, Uid),
    key: &Key,
    object: Bytes,
    known: Option<Known>,
    deadline: Instant,
) -> Result<(), CallError> {
    write_on(cluster, (lane, on), key, (object, None), known, deadline).await.map(drop)
}

/// The same; returns the rank of what the replica has, if the newest wins there and that is newer.
/// Given the object's `outline`, it sends that first, and the object only if the replica needs it.
pub async fn write_on(
    cluster: &Cluster,
    (lane, on): (Lane, Uid),
    key: &Key,
    (object, outline): (Bytes, Option<Bytes>),
    known: Option<Known>,
    deadline: Instant,
) -> Result<Option<Rank>, CallError> {
    let (keyspace, key) = (key.keyspace().0, key.bytes().clone());
    let sets = known.iter().flat_map(|known| known.sets.iter());
    let sets = sets.map(|id| wire_layout(Some(*id))).collect();
    let layout_id = wire_layout(known.map(|known| known.newest));
    let merge = MergeCall { keyspace, key, layout_id, sets, ..MergeCall::default() };
    if let Some(outline) = outline {
        let bytes = outline.len();
        let body = call::Body::Merge(MergeCall { outline, ..merge.clone() });
        let stored = stored_on(cluster, (lane, on), body, bytes, deadline).await?;
        if !stored.needs_object {
            return Ok(newer_rank(&stored));
        }
    }
    let bytes = object.len();
    let body = call::Body::Merge(MergeCall { object, ..merge });
    Ok(newer_rank(&stored_on(cluster, (lane, on), body, bytes, deadline).await?))
}

fn newer_rank(stored: &MergeAnswer) -> Option<Rank> {
    (stored.newest > 0).then_some(Rank(stored.newest))
}

/// The same of many keys, together, while no copies move; the ranks of what it has newer, if there is any.
pub async fn merge_many_on(
    cluster: &Cluster,
    on: Uid,
    keys: &[Key],
    objects: Vec<Bytes>,
    deadline: Instant,
) -> Result<Vec<u64>, CallError> {
    let bytes = objects.iter().map(Bytes::len).sum();
    let body = call::Body::MergeMany(MergeManyCall {
        keyspace: keys.first().map_or(0, |key| key.keyspace().0),
        keys: keys.iter().map(|key| key.bytes().clone()).collect(),
        objects,
        layout_id: wire_layout(Some(cluster.layout.id())),
    });
    let peer = cluster.peers.get(&on).ok_or_else(|| CallError::NotSent("is no member".into()))?;
    match peer.call(body, bytes, deadline).await? {
        answer::Body::MergeMany(merged) => Ok(merged.newest),
        _ => Err(CallError::Lost("answered something else".into())),
    }
}

/// A replica's copies of many keys, as of one that holds all it should, while no copies move: of the first
/// of them, as many as it can tell at once.
pub async fn read_many_on(
    cluster: &Cluster,
    on: Uid,
    keys: &[Key],
    deadline: Instant,
) -> Result<Vec<Object>, CallError> {
    let body = call::Body::ReadMany(ReadManyCall {
        keyspace: keys.first().map_or(0, |key| key.keyspace().0),
        keys: keys.iter().map(|key| key.bytes().clone()).collect(),
        layout_id: wire_layout(Some(cluster.layout.id())),
    });
    let bytes = keys.iter().map(|key| key.bytes().len()).sum();
    let peer = cluster.peers.get(&on).ok_or_else(|| CallError::NotSent("is no member".into()))?;
    match peer.call(body, bytes, deadline).await? {
        answer::Body::ReadMany(read) => read.objects.into_iter().map(object_in).collect(),
        _ => Err(CallError::Lost("answered something else".into())),
    }
}

/// Has a fallback keep an encoded object for `home`, and waits until it is on its disk.
pub async fn hint_on(
    cluster: &Cluster,
    on: Uid,
    home: Uid,
    key: &Key,
    object: Bytes,
    deadline: Instant,
) -> Result<(), CallError> {
    let bytes = object.len();
    let (keyspace, key) = (key.keyspace().0, key.bytes().clone());
    let home_uid = home.to_bytes().to_vec().into();
    let body = call::Body::Hint(HintCall { home_uid, keyspace, key, object });
    stored_on(cluster, (Lane::Requests, on), body, bytes, deadline).await.map(drop)
}

fn wire_layout(layout: Option<LayoutId>) -> Bytes {
    layout.map(|id| id.to_bytes().to_vec().into()).unwrap_or_default()
}

/// Sends a call that stores something, and waits until it is on disk there.
async fn stored_on(
    cluster: &Cluster,
    (lane, on): (Lane, Uid),
    body: call::Body,
    bytes: usize,
    deadline: Instant,
) -> Result<MergeAnswer, CallError> {
    let peer = cluster.peers.get(&on).ok_or_else(|| CallError::NotSent("is no member".into()))?;
    match peer.call_on(lane, body, bytes, deadline).await? {
        answer::Body::Merge(merged) => Ok(merged),
        answer::Body::Hint(_) => Ok(MergeAnswer::default()),
        _ => Err(CallError::Lost("answered something else".into())),
    }
}

/// Keeps an object here for `home`, and waits until it is on disk.
pub async fn keep_hint_here(
    node: &Node,
    home: Uid,
    key: &Key,
    object: Object,
) -> Result<(), Failure> {
    let synced = node.store.keep_hint(home, key.clone(), object, clock::now_ms()).await;
    synced.map_err(|_| errors::storage_dropped())?.map_err(|error| store_failure(&error))
}

/// Merges an object into this node's own copy, and waits until it is on disk.
pub async fn merge_here(node: &Node, key: &Key, object: Object) -> Result<(), Failure> {
    node.leases.note_copy(key, &object);
    let synced = node.store.merge(key.clone(), object).await;
    synced.map_err(|_| errors::storage_dropped())?.map_err(|error| store_failure(&error))
}

/// The object kept here of a key for any of its homes: what this node, which is none, knows of it.
pub fn kept_for_homes(node: &Node, cluster: &Cluster, key: &Key) -> Option<Object> {
    let held = node.store.hint_totals();
    if held.is_empty() {
        return None;
    }
    let keyspace = cluster.layout.keyspace_by_id(key.keyspace())?;
    let parties = preference::parties(&cluster.history, keyspace.id(), key.token(), None)?;
    let homes = parties.homes;
    let mut joined = Object::default();
    for home in homes.iter().filter(|home| held.contains_key(home)) {
        if let Ok(Some(object)) = node.store.hint(*home, key) {
            joined.merge(&object);
        }
    }
    Some(joined).filter(|joined| !joined.clock().is_empty())
}

/// Has the replicas of a key hold this, a write quorum of each set at least.
pub async fn hand_over(
    node: &Arc<Node>,
    cluster: &Cluster,
    key: &Key,
    object: &Object,
    until: Instant,
) -> Result<(), String> {
    let parties = preference::parties(&cluster.history, key.keyspace(), key.token(), None);
    let Some(parties) = parties else { return Ok(()) }; // its keyspace was dropped
    let encoded: Bytes = object.encode().into();
    let sent = parties.homes.iter().map(|home| {
        let (key, encoded) = (key.clone(), encoded.clone());
        async move {
            let merged = match *home == node.uid {
                true => merge_here(node, &key, object.clone()).await.map_err(CallError::Refused),
                false => {
                    let lane = (Lane::Bulk, *home);
                    merge_on(cluster, lane, &key, encoded, None, until).await
                }
            };
            (*home, merged)
        }
    });
    let stored: BTreeSet<Uid> = join_all(sent)
        .await
        .into_iter()
        .filter_map(|(home, merged)| merged.is_ok().then_some(home))
        .collect();
    let met = |set: &WriteSet| {
        set.members.iter().filter(|uid| stored.contains(uid)).count() >= set.needed.into()
    };
    match parties.write.iter().all(met) {
        true => Ok(()),
        false => Err("too few of its replicas took it".into()),
    }
}
