//! Applies replicated writes, Paxos requests, removals and hint updates to a commit group. Unlike
//! coordinated writes, these operations never create a new version (dot).

use super::ballots::BALLOTS_ENTRY;
use super::batch::Batch;
use super::hint_arcs::HintChange;
use super::hint_totals::encode_hint_key;
use super::job::{MergeKind, PaxosResult, Relocation, RemovalReason};
use super::retire;
use super::state::StoreInner;
use super::unreadable::RepairTicket;
use crate::error::StoreError;
use crate::record::{self, BadRecord, PointerRecord};
use crate::wal::Namespace;
use bytes::Bytes;
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::paxos::{AcceptorRequest, Ballot, LostRegister, Register};
use kvd_core::repair::merkle::Digest;
use kvd_core::version::object::{LocalActor, Object, Outline};
use kvd_runtime::clock;
use std::sync::atomic::Ordering;

pub(super) fn merge_object(
    store: &StoreInner,
    batch: &mut Batch,
    key: &Key,
    object: &Object,
    kind: MergeKind,
) -> Result<(), StoreError> {
    if let MergeKind::Repair(ticket) = kind {
        return repair_object(store, batch, key, object, ticket);
    }
    let stored_key = Bytes::from(record::build_stored_key(key));
    // A register that is merely being marked partial is read in full, because it is rewritten and
    // its outline lacks the request history.
    let needs_record = object.is_partial() && key.keyspace().is_linearizable();
    let without_values = |pointer_record: &PointerRecord| {
        pointer_record.base_for_merge(object).filter(|_| !needs_record)
    };
    let local = batch.current_object(store, &stored_key, without_values)?;
    let is_new = local.is_none();
    let was_partial = local.as_ref().is_some_and(Object::is_partial);
    let is_partial = was_partial || object.is_partial();
    let mut copy = local.unwrap_or_default().with_partial(is_partial);
    let has_changed = if key.keyspace().is_linearizable() {
        let mut register = Register::from_object(copy);
        let has_changed = register.adopt_if_newer(&Register::from_object(object.clone()));
        copy = register.into_object();
        has_changed
    } else {
        copy.merge(object)
    };
    if !has_changed && is_partial == was_partial {
        return Ok(()); // already stored, for example by a concurrent repair
    }
    if copy.clock().is_empty() && !is_partial {
        batch.changed.push(stored_key.clone());
        batch.remove(stored_key);
        return Ok(());
    }
    batch.retirement_candidates.extend(retire::find_candidate(key, &copy));
    let amendment = match was_partial {
        true => None, // the value in the log may be the corrupt one
        false => batch.build_amendment(store, Namespace::Records, &stored_key, &copy)?,
    };
    let bytes = amendment.unwrap_or_else(|| record::encode(&stored_key, &copy).into());
    batch.put_record(stored_key, bytes, is_new);
    Ok(())
}

/// Completes a corrupt or partial record with `merged`, unless the record has lost another write since
/// the other replicas were read.
fn repair_object(
    store: &StoreInner,
    batch: &mut Batch,
    key: &Key,
    merged: &Object,
    ticket: RepairTicket,
) -> Result<(), StoreError> {
    let stored_key = Bytes::from(record::build_stored_key(key));
    let local = batch.current_object(store, &stored_key, |_| None)?;
    if !store.unreadable.lock().try_resolve(&stored_key, ticket) {
        return Ok(());
    }
    // The record may have been dropped or repaired in the meantime.
    let Some(local) = local.filter(Object::is_partial) else { return Ok(()) };
    let mut copy = local.with_partial(false);
    copy.merge(merged);

    if key.keyspace().is_linearizable() {
        // The replica's promise was lost with the corrupt record.
        let time = store.ballots.lock().max_promised;
        copy =
            Register::from_object(copy).with_promise(Ballot { time, tag: u64::MAX }).into_object();
        if copy.clock().is_empty() {
            raise_ballot_floor(store, batch, time);
        }
    }
    if copy.clock().is_empty() {
        batch.changed.push(stored_key.clone());
        batch.remove(stored_key);
        return Ok(());
    }
    batch.retirement_candidates.extend(retire::find_candidate(key, &copy));
    let bytes = record::encode(&stored_key, &copy).into();
    batch.put_record(stored_key, bytes, false);
    Ok(())
}

/// Merges object metadata received from another replica into a record whose values are stored in
/// the value log. Returns `false` and changes nothing if the merge also needs the other replica's
/// values.
pub(super) fn merge_outline(
    store: &StoreInner,
    batch: &mut Batch,
    key: &Key,
    outline: &Outline,
) -> Result<bool, StoreError> {
    let stored_key = Bytes::from(record::build_stored_key(key));
    let stored = batch.stored_entry(store, Namespace::Records, &stored_key)?;
    let Some(local) = stored.and_then(|it| record::decode_pointer_record(&stored_key, &it)) else {
        return Ok(false);
    };
    let Some(merged) = local.merged_with(outline) else { return Ok(false) };
    if merged != local {
        let pointer = merged.encode_amended(&stored_key);
        batch.put_record(stored_key, pointer, false);
    }
    Ok(true)
}

/// Applies a Paxos prepare or accept request to the local replica of a linearizable key.
pub(super) fn apply_paxos_request(
    store: &StoreInner,
    batch: &mut Batch,
    key: &Key,
    request: AcceptorRequest,
    if_lost: LostRegister,
) -> Result<PaxosResult, StoreError> {
    let stored_key = Bytes::from(record::build_stored_key(key));
    let local = batch.current_object(store, &stored_key, |_| None)?;
    let is_new = local.is_none();
    let local = local.unwrap_or_default();
    let is_lost = local.is_partial();
    if is_lost && !(if_lost == LostRegister::Replace && local.is_lost()) {
        return Err(StoreError::BadRecord); // the replica's earlier promise is unknown
    }
    let mut register_before = Register::from_object(local);
    if is_lost && register_before.promised_ballot() == Ballot::default() {
        // Storing the bound lets a retry succeed even while the ballots of other keys keep rising.
        let promised = Ballot { time: store.ballots.lock().max_promised, tag: u64::MAX };
        register_before = register_before.with_promise(promised);
        let bytes = record::encode(&stored_key, register_before.object()).into();
        batch.put_unreported(stored_key.clone(), bytes, false);
    }
    let is_promise = matches!(request, AcceptorRequest::Promise(_));
    let mut ballots = store.ballots.lock();
    let next = match register_before.clone().handle_request(request, ballots.floor) {
        Ok(next) => next,
        Err(refused) => return Ok(Err(refused)),
    };
    debug_assert!(
        next.promised_ballot() >= register_before.promised_ballot(),
        "an acceptor must never withdraw a promise"
    );
    let metadata_entry = ballots.record_promise(next.promised_ballot().time);
    drop(ballots);
    if let Some(metadata_entry) = metadata_entry {
        batch.put_node_metadata(BALLOTS_ENTRY, metadata_entry);
    }
    let bytes = record::encode(&stored_key, next.object()).into();
    match is_promise {
        true => batch.put_unreported(stored_key, bytes, is_new),
        false => batch.put_record(stored_key, bytes, is_new),
    }
    Ok(Ok(if is_lost { Register::default() } else { register_before }))
}

pub(super) fn raise_ballot_floor(store: &StoreInner, batch: &mut Batch, through: u64) {
    let metadata_entry = store.ballots.lock().raise_floor(through);
    if let Some(metadata_entry) = metadata_entry {
        batch.put_node_metadata(BALLOTS_ENTRY, metadata_entry);
    }
}

/// Re-appends a live record to the log so that its old segment can be recycled. Does nothing if the
/// key has been overwritten since the record was read. The relocated record is an ordinary log
/// entry, so later writes supersede it.
pub(super) fn relocate_record(
    store: &StoreInner,
    batch: &mut Batch,
    it: Relocation,
) -> Result<(), StoreError> {
    let Relocation { space, key, location, record, flush_count: as_of } = it;
    let is_in_memtable = batch.memtable.entries(space).contains_key(&key)
        || store.memtables.read().record(space, &key).is_some();
    // A newer write that is no longer in a memtable must have been flushed, which would have
    // changed the flush count.
    if !is_in_memtable && as_of == Some(store.flush_count.load(Ordering::Acquire)) {
        batch.write(space, key, record);
        return Ok(());
    }
    // An amendment does not change the record's location, and must be carried over to the rewritten
    // record.
    let stored = batch.stored_entry(store, space, &key)?;
    if let Some(pointer) =
        stored.filter(|stored| record::parse_value_pointer(&key, stored) == Some(location))
    {
        let record = record::resolve_pointer(&key, pointer, Some(record));
        batch.write(space, key, record);
    }
    Ok(())
}

/// Makes a corrupt record visible to anti-entropy by writing its corrupt bytes back as the key's
/// current record, or a placeholder if the bytes are missing. The record's digest then differs from
/// its digest on every healthy replica. Does nothing if the record is no longer corrupt.
pub(super) fn expose_corruption_to_anti_entropy(
    store: &StoreInner,
    batch: &mut Batch,
    key: &Key,
) -> Result<(), StoreError> {
    let stored_key = Bytes::from(record::build_stored_key(key));
    let Some(found) = batch.latest_record(store, Namespace::Records, &stored_key)? else {
        return Ok(());
    };
    let verified = record::verify(&stored_key, found.clone());
    if verified.is_err()
        && let Some(entry) = batch.stored_entry(store, Namespace::Records, &stored_key)?
    {
        store.unreadable.lock().record(&stored_key, &entry);
    }
    match verified {
        Ok(_) => {} // repaired or overwritten in the meantime
        // An I/O error may be temporary, and this may be the only copy.
        Err(BadRecord::Missing)
            if record::parse_value_pointer(&stored_key, &found)
                .is_some_and(|pointer| store.segments.is_unreadable(pointer)) => {}
        Err(BadRecord::Missing) => {
            batch.write(Namespace::Records, stored_key, Bytes::from_static(record::LOST_RECORD));
        }
        Err(_) => batch.write(Namespace::Records, stored_key, found),
    }
    Ok(())
}

/// Removes a record if its digest still equals `digest`.
///
/// This is used for tombstones that every replica has received, for expired values, and for keys
/// that this node no longer owns. This node's actor ID for the key is removed with the record, so
/// the next write to the key uses a new actor ID.
pub(super) fn remove_if_unchanged(
    store: &StoreInner,
    batch: &mut Batch,
    key: &Key,
    digest: Digest,
    reason: RemovalReason,
) -> Result<(), StoreError> {
    let stored_key = Bytes::from(record::build_stored_key(key));
    let Some(stored) = batch.stored_entry(store, Namespace::Records, &stored_key)? else {
        return Ok(());
    };
    let summary = record::summarize(&stored_key, &stored);
    let only_tombstone = reason == RemovalReason::TombstoneCollection;
    if (summary.is_deleted_or_expired(clock::now_ms()) || !only_tombstone)
        && summary.digest == digest
    {
        if key.keyspace().is_linearizable()
            && let Some(copy) = batch.current_object(store, &stored_key, |_| None)?
        {
            // Reject older proposals, which would otherwise see the key as never written.
            let register = Register::from_object(copy);
            raise_ballot_floor(store, batch, register.newest_time());
            if only_tombstone && register.version().is_some() {
                let metadata_entry =
                    store.ballots.lock().record_collected_tombstone(key, register.newest_time());
                batch.put_node_metadata(BALLOTS_ENTRY, metadata_entry);
            }
        }
        if only_tombstone && !summary.is_tombstone {
            // A watch that resumes later can no longer find the expired value in a listing.
            batch.changed.push(stored_key.clone());
        }
        batch.remove(stored_key);
    }
    Ok(())
}

/// Merges an object into the hint stored for the node `target`. If this node coordinated the write
/// as a fallback, `local_actor` is the actor ID under which it created the new version.
pub(super) fn store_hint(
    store: &StoreInner,
    batch: &mut Batch,
    target: Uid,
    key: &Key,
    object: &Object,
    local_actor: Option<LocalActor>,
    now_ms: u64,
) -> Result<(), StoreError> {
    let hint_key = encode_hint_key(target, &record::build_stored_key(key));
    let bytes_before = stored_hint_size(store, batch, &hint_key)?;
    let before = batch.latest_record(store, Namespace::Hints, &hint_key)?;
    let mut hint =
        before.map(|bytes| store.decode_or_empty_partial(&hint_key, bytes)).unwrap_or_default();
    if !hint.merge(object) {
        return Ok(());
    }
    if local_actor.is_some() {
        hint = hint.with_local_actor(local_actor);
    }
    let amendment = batch.build_amendment(store, Namespace::Hints, &hint_key, &hint)?;
    if hint.is_partial() {
        record_lost_hint(store, batch, target);
        hint = hint.with_partial(false);
    }
    let bytes = amendment.unwrap_or_else(|| record::encode(&hint_key, &hint).into());
    let bytes_now = hint_key.len() + record::full_record_length(&hint_key, &bytes);
    // The subtractions saturate because the totals can be lost while the hints survive.
    let resize = |total: u64| (total + bytes_now as u64).saturating_sub(bytes_before as u64);
    let all_after = resize(*batch.all_hint_bytes(store));
    let totals = batch.hint_totals(store, target);
    let after = resize(totals.bytes);
    let is_target_full = after > store.options.hint_bytes_max;
    if is_target_full || all_after > store.options.hint_total_bytes_max {
        record_lost_hint(store, batch, target);
        return Err(if is_target_full { StoreError::HintsFull } else { StoreError::AllHintsFull });
    }
    if totals.keys == 0 {
        totals.since_ms = now_ms;
    }
    totals.keys += u64::from(bytes_before == 0);
    totals.bytes = after;
    *batch.all_hint_bytes(store) = all_after;
    batch.hint_changes.push(HintChange {
        hint_key: hint_key.clone(),
        keys: i64::from(bytes_before == 0),
        bytes: bytes_now as i64 - bytes_before as i64,
        now_ms,
    });
    batch.write(Namespace::Hints, hint_key, bytes);
    Ok(())
}

/// Returns the size of a stored hint in bytes, as counted in the per-node hint totals, or 0 if the
/// hint does not exist. Metadata-only updates to the hint's value pointer do not change this size.
fn stored_hint_size(
    store: &StoreInner,
    batch: &Batch,
    hint_key: &Bytes,
) -> Result<usize, StoreError> {
    let stored = batch.stored_entry(store, Namespace::Hints, hint_key)?;
    Ok(stored.map_or(0, |stored| hint_key.len() + record::full_record_length(hint_key, &stored)))
}

/// Records that a hint for the node `target` was rejected or corrupt. Sets that node's overflow
/// flag, which indicates that anti-entropy must repair the missing write.
fn record_lost_hint(store: &StoreInner, batch: &mut Batch, target: Uid) {
    batch.hint_totals(store, target).overflowed = true;
    store.overflows.lock().insert(target, clock::now());
}

pub(super) fn drop_hint(
    store: &StoreInner,
    batch: &mut Batch,
    target: Uid,
    key: &Key,
    digest: Option<Digest>,
) -> Result<(), StoreError> {
    let stored_key = record::build_stored_key(key);
    let hint_key = encode_hint_key(target, &stored_key);
    let Some(bytes) = batch.latest_record(store, Namespace::Hints, &hint_key)? else {
        return Ok(());
    };
    let length = stored_hint_size(store, batch, &hint_key)? as u64;
    if let Some(digest) = digest {
        match store.decode_or_empty_partial(&hint_key, bytes) {
            hint if hint.is_partial() => record_lost_hint(store, batch, target),
            hint if Digest::from_object(&stored_key, &hint) != digest => return Ok(()), // modified
            _ => {}
        }
    }
    let totals = batch.hint_totals(store, target);
    totals.keys = totals.keys.saturating_sub(1);
    totals.bytes = totals.bytes.saturating_sub(length);
    let all_bytes = batch.all_hint_bytes(store);
    *all_bytes = all_bytes.saturating_sub(length);
    let removal =
        HintChange { hint_key: hint_key.clone(), keys: -1, bytes: -(length as i64), now_ms: 0 };
    batch.hint_changes.push(removal);
    batch.write(Namespace::Hints, hint_key, Bytes::new());
    Ok(())
}
