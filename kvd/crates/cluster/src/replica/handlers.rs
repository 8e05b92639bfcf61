//! Handles peer RPCs that read or write the local replica of a key.

use super::{check_disk_space, corrupt, load_merged_hints, read_encoded_within, store_hint_local};
use crate::membership::exchange;
use crate::node::lane::Lane;
use crate::node::wire::{key_from_peer, parse_layout_id};
use crate::node::{Cluster, KnownLayouts, Node};
use crate::observed::{ReadVote, VotedCopy};
use crate::store_errors::store_error_to_failure;
use kvd_core::id::{KeyspaceId, Uid};
use kvd_core::key::Key;
use kvd_core::paxos::{Register, deadlines};
use kvd_core::placement::history::ConfigCoverage;
use kvd_core::version::object::{Object, Outline};
use kvd_net::errors::{self, Failure};
use kvd_runtime::simulation;
use kvd_storage::{Bounded, Completion, EncodedCopy, StoreError};
use proto::v1::{
    ErrorCode, HintAnswer, HintCall, MergeAnswer, MergeCall, ReadAnswer, ReadCall, answer,
};
use std::sync::Arc;
use tokio::time::Instant;

/// Handles a read RPC from a peer by returning the local object or the stored hints for a key.
/// Fails if this node no longer serves reads for the caller's layout.
///
/// Returns `None` if the caller has a newer layout or the local object needs repair. Use
/// [`read_slow_path`] in that case.
pub fn read_fast_path(
    node: &Node,
    cluster: &Cluster,
    request: &ReadCall,
) -> Option<Result<answer::Body, Failure>> {
    let key = match key_from_peer(request.keyspace, request.key.clone()) {
        Ok(key) => key,
        Err(failure) => return Some(Err(failure)),
    };
    let bytes_max = if request.bytes_max == 0 { usize::MAX } else { request.bytes_max as usize };
    let report_size = |bytes: usize| {
        let answer = ReadAnswer { oversized_bytes: bytes as u64, ..ReadAnswer::default() };
        Some(Ok(answer::Body::Read(answer)))
    };
    if request.with_hints {
        if cluster.layout.has_newer_generation(key.keyspace()) {
            return Some(Err(errors::replica_closed_for_reads()));
        }
        let hints = load_merged_hints(node, cluster, &key);
        if let Some(bytes) = hints.as_ref().map(Object::encoded_len).filter(|it| *it > bytes_max) {
            return report_size(bytes);
        }
        let object = hints.map(|object| object.encode().into()).unwrap_or_default();
        return Some(Ok(answer::Body::Read(ReadAnswer { object, ..ReadAnswer::default() })));
    }
    // Check before reading, because eligibility that is restored during the read does not apply to
    // this copy.
    let no_vote = !node.read_eligibility.covers(&key);
    let copy = match read_encoded_within(node, &key, request.outline, bytes_max) {
        Ok(Bounded::Oversized(bytes)) => return report_size(bytes),
        Ok(Bounded::Within(copy)) => Ok(copy),
        Err(error) => Err(error),
    };
    let mut answer = ReadAnswer::default();
    match copy {
        Ok(None) => {}
        Ok(Some(EncodedCopy::Outline(outline))) => answer.outline = outline,
        Ok(Some(EncodedCopy::Full(copy))) if !(copy.is_partial && request.heal) => {
            if key.keyspace().is_linearizable()
                && deadlines::has_deadline(copy.local_actor)
                && let Ok(object) = Object::decode(copy.object.clone())
            {
                let register = Register::from_object(object.with_local_actor(copy.local_actor));
                answer.lease_age_ms = node.paxos.leases.age_ms(&register);
            }
            (answer.object, answer.partial) = (copy.object, copy.is_partial);
        }
        Ok(Some(_)) => return None,
        Err(StoreError::BadRecord) if request.heal => return None,
        Err(error) => return Some(Err(store_error_to_failure(&error))),
    }
    // Check after reading, because once this replica is closed for reads, newer writes may exist
    // only elsewhere.
    let now = node.cluster().ok()?;
    let may_read = |read_layout| {
        now.history.fencing().check_read(node.uid, read_layout, key.keyspace(), key.token())
    };
    match parse_layout_id(&request.layout_id).map(may_read) {
        None | Some(ConfigCoverage::Known) => {}
        Some(ConfigCoverage::Stale) => return Some(Err(errors::replica_closed_for_reads())),
        Some(ConfigCoverage::Ahead) => return None,
    }
    answer.no_vote = no_vote || !node.read_eligibility.covers(&key) || answer.partial;
    if !answer.no_vote {
        simulation::observe(|| ReadVote { key, copy: VotedCopy::Remote(answer.clone()) });
    }
    Some(Ok(answer::Body::Read(answer)))
}

/// Handles a read RPC that may have to wait. Fetches the caller's layout and repairs the local
/// object, as needed, before reading.
pub async fn read_slow_path(
    node: &Arc<Node>,
    from: Uid,
    request: ReadCall,
    lane: Lane,
    until: Instant,
) -> Result<answer::Body, Failure> {
    if let Some(_permit) = node.store.disk_activity().admit_read().await
        && let Some(outcome) = read_fast_path(node, &*node.cluster()?, &request)
    {
        return outcome;
    }
    if let Some(read_layout) = parse_layout_id(&request.layout_id) {
        exchange::fetch_layout(node, from, read_layout).await;
    }
    let healed = match request.heal {
        true => {
            let key = key_from_peer(request.keyspace, request.key.clone())?;
            corrupt::repair_copy(node, &key, lane, until).await
        }
        false => Ok(Object::default()),
    };
    let cluster = node.cluster()?;
    let read = read_fast_path(node, &cluster, &ReadCall { heal: false, ..request });
    let lost = healed.as_ref().is_ok_and(Object::is_lost);
    match (read.unwrap_or_else(|| Err(errors::replica_closed_for_reads())), healed) {
        (Ok(answer::Body::Read(answer)), _) => {
            Ok(answer::Body::Read(ReadAnswer { lost: lost && answer.partial, ..answer }))
        }
        (Err(error), healed) if error.code() == ErrorCode::RecordBad => {
            healed?;
            let corrupt_answer =
                ReadAnswer { no_vote: true, partial: true, lost, ..ReadAnswer::default() };
            Ok(answer::Body::Read(corrupt_answer))
        }
        (read, _) => read,
    }
}

/// Merges all objects from one peer message into the local store as a batch, so that they share one
/// disk sync. Each request and each result is paired with its call ID.
pub async fn merge_all(
    node: &Arc<Node>,
    from: Uid,
    requests: Vec<(u64, MergeCall)>,
    lane: Lane,
) -> Vec<(u64, Result<answer::Body, Failure>)> {
    let (mut answers, mut merged) =
        (Vec::with_capacity(requests.len()), Vec::with_capacity(requests.len()));
    let mut objects = Vec::with_capacity(requests.len());
    let mut outlines = Vec::new();
    for (id, mut request) in requests {
        if request.epoch > 0
            && node.cluster().is_ok_and(|it| {
                it.history
                    .fencing()
                    .predates_dead_removal(KeyspaceId(request.keyspace), request.epoch)
            })
        {
            answers.push((id, Err(errors::coordinator_layout_stale())));
            continue;
        }
        if !request.outline.is_empty() {
            match merge_outline(node, from, request) {
                Ok(merging) => outlines.push((id, merging)),
                Err(failure) => answers.push((id, Err(failure))),
            }
            continue;
        }
        let key = key_from_peer(request.keyspace, std::mem::take(&mut request.key));
        let object = Object::decode(std::mem::take(&mut request.object)).map_err(|error| {
            errors::invalid_argument("failed to decode the object", error.to_string())
        });
        let admitted = key.and_then(|key| {
            let object = object?;
            check_disk_space(node, &key, &object, lane).map(|()| (key, object))
        });
        match admitted {
            // The store would reject the other objects along with this one.
            Ok((key, _)) if !may_store(node, from, &key, &request).await => {
                answers.push((id, Err(errors::layout_stale())));
            }
            Ok((key, object)) => {
                let object = node.paxos.leases.record_copy(&key, object, request.lease_age_ms);
                merged.push((id, key.clone(), object.ranked_write(), request));
                objects.push((key, object));
            }
            Err(failure) => answers.push((id, Err(failure))),
        }
    }
    let synced = match objects.is_empty() {
        true => Ok(()),
        false => await_store(node.store.merge_all(objects)).await,
    };
    for (id, key, sent, request) in merged {
        let outcome = match &synced {
            Ok(()) => check_placement(node, from, &key, &request).await,
            Err(failure) => Err(failure.clone()),
        };
        // The dot breaks ties between equal ranks, as it does in the merge.
        let newer = sent.and_then(|sent| {
            node.store.lww_version(&key).filter(|stored_version| *stored_version > sent)
        });
        let newest = newer.map_or(0, |(rank, _)| rank.0);
        let stored = MergeAnswer { newest, needs_object: false };
        answers.push((id, outcome.map(|()| answer::Body::Merge(stored))));
    }
    for (id, merging) in outlines {
        answers.push((id, merging.await));
    }
    answers
}

/// Returns whether this node is a holder of `key`, fetching the sender's layout
/// if that could change the answer.
async fn may_store(node: &Arc<Node>, from: Uid, key: &Key, request: &MergeCall) -> bool {
    let is_allowed = || {
        node.cluster()
            .is_ok_and(|it| it.history.holders().may_store(node.uid, key.keyspace(), key.token()))
    };
    is_allowed()
        || match parse_layout_id(&request.layout_id) {
            Some(layout) => {
                Box::pin(exchange::fetch_layout(node, from, layout)).await && is_allowed()
            }
            None => false,
        }
}

/// Submits a metadata-only merge to the store, and returns a future for its result. The merge is
/// submitted eagerly so that it shares a disk sync with the other merges in the same message.
fn merge_outline(
    node: &Arc<Node>,
    from: Uid,
    request: MergeCall,
) -> Result<impl Future<Output = Result<answer::Body, Failure>>, Failure> {
    let key = key_from_peer(request.keyspace, request.key.clone())?;
    let outline = Outline::decode(request.outline.clone()).map_err(|error| {
        errors::invalid_argument("failed to decode the object metadata", error.to_string())
    })?;
    let (merged, synced) = node.store.merge_outline(key.clone(), outline);
    Ok(async move {
        let needs_object = !await_store(merged).await?;
        if !needs_object {
            await_store(synced).await?;
            check_placement(node, from, &key, &request).await?;
        }
        // An outline adds no version, so there is none that could have been outranked.
        Ok(answer::Body::Merge(MergeAnswer { newest: 0, needs_object }))
    })
}

async fn await_store<T>(answer: Completion<T>) -> Result<T, Failure> {
    answer
        .await
        .map_err(|_| errors::storage_writer_exited())?
        .map_err(|error| store_error_to_failure(&error))
}

/// Checks that the sender of a merge RPC chose the key's replicas from an up-to-date layout. The
/// check must run after the object is written, because a layout change during the write may have
/// redirected reads to other replicas.
async fn check_placement(
    node: &Arc<Node>,
    from: Uid,
    key: &Key,
    request: &MergeCall,
) -> Result<(), Failure> {
    let cluster = node.cluster()?;
    if let Some(newest) = parse_layout_id(&request.layout_id) {
        let sets = request.sets.iter().filter_map(|id| parse_layout_id(id)).collect();
        let known = KnownLayouts { newest, sets };
        let mut covers = cluster.check_write_coverage(key, &known);
        if covers == ConfigCoverage::Ahead
            && Box::pin(exchange::fetch_layout(node, from, newest)).await
        {
            covers = node.cluster()?.check_write_coverage(key, &known);
        }
        if covers != ConfigCoverage::Known {
            return Err(errors::coordinator_layout_stale());
        }
    } else if cluster.history.is_foreign_key(node.uid, key.keyspace(), key.token()) {
        // This node may be dropping its copies, including this one, so the sender must keep its
        // own.
        return Err(errors::layout_stale());
    }
    Ok(())
}

pub async fn store_hint(node: &Node, request: HintCall) -> Result<answer::Body, Failure> {
    let key = key_from_peer(request.keyspace, request.key)?;
    let primary = Uid::from_slice(&request.home_uid).ok_or_else(|| {
        errors::invalid_argument("invalid hint target", "a node UID must be 16 bytes")
    })?;
    if request.object.is_empty() {
        await_store(node.store.record_overflow(primary)).await?;
        return Ok(answer::Body::Hint(HintAnswer {}));
    }
    let object = Object::decode(request.object).map_err(|error| {
        errors::invalid_argument("failed to decode the object", error.to_string())
    })?;
    if node.cluster()?.layout.has_newer_generation(key.keyspace()) {
        return Err(errors::keyspace_dropped());
    }
    store_hint_local(node, primary, &key, object).await?;
    // Check after storing, because a leaving node only hands off the hints that it had stored
    // before.
    if node.is_leaving() {
        return Err(errors::layout_stale());
    }
    Ok(answer::Body::Hint(HintAnswer {}))
}
