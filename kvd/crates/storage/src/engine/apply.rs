//! Applies merges, repairs, Paxos requests, removals and hint updates to a commit group. Unlike coordinated
//! writes, these operations never create a new version (dot).

use super::ballots::BALLOTS_ENTRY;
use super::batch::{Batch, load_object};
use super::early_read::EarlyRead;
use super::hint_arcs::HintChange;
use super::hint_totals::encode_hint_key;
use super::job::{PaxosResult, Relocation, RemovalReason};
use super::merge::{Merge, Outcome, build_base, compute_outcome};
use super::pending::Change;
use super::retirement_candidates::find_candidate;
use super::state::StoreInner;
use super::unreadable::RepairTicket;
use crate::error::StoreError;
use crate::record::{self, BadRecord, LogRecord, PointerRecord};
use crate::wal::Namespace;
use bytes::Bytes;
use kvd_core::id::Uid;
use kvd_core::key::Key;
use kvd_core::paxos::{AcceptorRequest, Ballot, LostRegister, Register};
use kvd_core::repair::merkle::Digest;
use kvd_core::version::object::{LocalActor, Object, Outline};
use kvd_runtime::clock;
use std::sync::atomic::Ordering;

/// Merges a copy from another replica, using the submitter's outcome if that is still current.
pub(super) fn merge_object(
    store: &StoreInner,
    batch: &mut Batch,
    merge: Merge,
) -> Result<(), StoreError> {
    let Merge { key, object, early } = merge;
    let (stored_key, outcome) = early.validate(&batch.pending);
    let outcome = match outcome {
        Some(outcome) => outcome,
        None => {
            let entry = batch.stored_entry(store, Namespace::Records, &stored_key)?;
            let without_values = |pointer: &PointerRecord| build_base(&key, &object, pointer);
            let local = load_object(store, &stored_key, entry.as_ref(), without_values)?;
            compute_outcome(&key, &stored_key, entry.as_ref(), local, &object)
        }
    };

    match outcome {
        Outcome::Unchanged => {}
        Outcome::Removed => batch.remove_record(stored_key, Change::Reported),
        Outcome::Stored { record, is_new, retirement_candidate } => {
            batch.group.retirement_candidates.extend(retirement_candidate.map(|key| *key));
            batch.put_record(stored_key, record, is_new, Change::Reported);
        }
    }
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
    let entry = batch.stored_entry(store, Namespace::Records, &stored_key)?;
    let Some(local) = entry.and_then(|entry| record::decode_pointer_record(&stored_key, &entry))
    else {
        return Ok(false);
    };
    let Some(merged) = local.merged_with(outline) else { return Ok(false) };
    if merged != local {
        let record = LogRecord::from_bytes(&stored_key, merged.encode_amended(&stored_key));
        batch.put_record(stored_key, record, false, Change::Reported);
    }
    Ok(true)
}

/// Completes a corrupt or partial record with `merged`, unless the record has lost another write since
/// the other replicas were read.
pub(super) fn repair_object(
    store: &StoreInner,
    batch: &mut Batch,
    key: &Key,
    merged: &Object,
    ticket: RepairTicket,
) -> Result<(), StoreError> {
    let stored_key = Bytes::from(record::build_stored_key(key));
    let local = batch.current_object(store, &stored_key)?;
    if !store.corruption.unreadable.lock().try_resolve(&stored_key, ticket) {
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
        batch.remove_record(stored_key, Change::Reported);
        return Ok(());
    }
    batch.group.retirement_candidates.extend(find_candidate(key, &copy));
    let record = LogRecord::encode(&stored_key, &copy);
    batch.put_record(stored_key, record, false, Change::Reported);
    Ok(())
}

/// Applies a Paxos prepare or accept request to the local replica of a linearizable key.
pub(super) fn apply_paxos_request(
    store: &StoreInner,
    batch: &mut Batch,
    read: EarlyRead,
    request: AcceptorRequest,
    if_lost: LostRegister,
) -> Result<PaxosResult, StoreError> {
    let (stored_key, entry) = batch.complete_read(store, read)?;
    let local = load_object(store, &stored_key, entry.as_ref(), |_| None)?;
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
        let record = LogRecord::encode(&stored_key, register_before.object());
        batch.put_record(stored_key.clone(), record, false, Change::Unreported);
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
    let record = LogRecord::encode(&stored_key, next.object());
    let change = if is_promise { Change::Unreported } else { Change::Reported };
    batch.put_record(stored_key, record, is_new, change);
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
    relocation: Relocation,
) -> Result<(), StoreError> {
    let Relocation { space, key, location, record, flush_count: as_of } = relocation;
    let is_in_memtable = batch.pending.get(space, &key).is_some()
        || store.memtables.load().record(space, &key).is_some();
    // A newer write that is no longer in a memtable must have been flushed, which would have
    // changed the flush count.
    if !is_in_memtable && as_of == Some(store.checkpoints.flush_count.load(Ordering::Acquire)) {
        batch.rewrite(space, key, record);
        return Ok(());
    }
    // An amendment does not change the record's location, and must be carried over to the rewritten
    // record.
    let stored = batch.stored_entry(store, space, &key)?;
    if let Some(pointer) =
        stored.filter(|stored| record::parse_value_pointer(&key, stored) == Some(location))
    {
        let record = record::resolve_pointer(&key, pointer, Some(record));
        batch.rewrite(space, key, record);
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
        store.corruption.unreadable.lock().record(&stored_key, &entry);
    }
    match verified {
        Ok(_) => {} // repaired or overwritten in the meantime
        // An I/O error may be temporary, and this may be the only copy.
        Err(BadRecord::Missing)
            if record::parse_value_pointer(&stored_key, &found)
                .is_some_and(|pointer| store.segments.is_unreadable(pointer)) => {}
        Err(BadRecord::Missing) => {
            batch.rewrite(Namespace::Records, stored_key, Bytes::from_static(record::LOST_RECORD));
        }
        Err(_) => batch.rewrite(Namespace::Records, stored_key, found),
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
            && let Some(copy) = batch.current_object(store, &stored_key)?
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
        // A watch that resumes later can no longer find an expired value in a listing.
        let is_expiry = only_tombstone && !summary.is_tombstone;
        batch.remove_record(
            stored_key,
            if is_expiry { Change::Reported } else { Change::Unreported },
        );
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
    let entry = batch.stored_entry(store, Namespace::Hints, &hint_key)?;
    let bytes_before = stored_hint_size(&hint_key, entry.as_ref());
    let before = batch.latest_record(store, Namespace::Hints, &hint_key)?;
    let mut hint =
        before.map(|bytes| store.decode_or_empty_partial(&hint_key, bytes)).unwrap_or_default();
    if !hint.merge(object) {
        return Ok(());
    }
    if local_actor.is_some() {
        hint = hint.with_local_actor(local_actor);
    }
    let amendment = LogRecord::amend(&hint_key, entry.as_ref(), &hint);
    if hint.is_partial() {
        record_lost_hint(store, batch, target);
        hint = hint.with_partial(false);
    }
    let record = amendment.unwrap_or_else(|| LogRecord::encode(&hint_key, &hint));
    let bytes_now = stored_hint_size(&hint_key, Some(record.bytes()));
    // The subtractions saturate because the totals can be lost while the hints survive.
    let resize = |total: u64| (total + bytes_now as u64).saturating_sub(bytes_before as u64);
    let all_after = resize(*batch.all_hint_bytes());
    let totals = batch.hint_totals(target);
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
    *batch.all_hint_bytes() = all_after;
    batch.group.hint_changes.push(HintChange {
        hint_key: hint_key.clone(),
        keys: i64::from(bytes_before == 0),
        bytes: bytes_now as i64 - bytes_before as i64,
        now_ms,
    });
    batch.put_hint(hint_key, record);
    Ok(())
}

/// Returns the size of a stored hint in bytes, as counted in the per-node hint totals, or 0 if the
/// hint does not exist. Metadata-only updates to the hint's value pointer do not change this size.
fn stored_hint_size(hint_key: &[u8], entry: Option<&Bytes>) -> usize {
    entry.map_or(0, |entry| hint_key.len() + record::full_record_length(hint_key, entry))
}

/// Sets or clears the overflow flag of the node `target`. The flag indicates that a hint was rejected
/// or corrupt, so that anti-entropy must repair the missing write.
pub(super) fn set_overflow(store: &StoreInner, batch: &mut Batch, target: Uid, overflowed: bool) {
    batch.hint_totals(target).overflowed = overflowed;
    if overflowed {
        store.hints.overflows.lock().insert(target, clock::now());
    }
}

fn record_lost_hint(store: &StoreInner, batch: &mut Batch, target: Uid) {
    set_overflow(store, batch, target, true);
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
    let entry = batch.stored_entry(store, Namespace::Hints, &hint_key)?;
    let length = stored_hint_size(&hint_key, entry.as_ref()) as u64;
    if let Some(digest) = digest {
        match store.decode_or_empty_partial(&hint_key, bytes) {
            hint if hint.is_partial() => record_lost_hint(store, batch, target),
            hint if Digest::from_object(&stored_key, &hint) != digest => return Ok(()), // modified
            _ => {}
        }
    }
    let totals = batch.hint_totals(target);
    totals.keys = totals.keys.saturating_sub(1);
    totals.bytes = totals.bytes.saturating_sub(length);
    let all_bytes = batch.all_hint_bytes();
    *all_bytes = all_bytes.saturating_sub(length);
    let removal =
        HintChange { hint_key: hint_key.clone(), keys: -1, bytes: -(length as i64), now_ms: 0 };
    batch.group.hint_changes.push(removal);
    batch.put_hint(hint_key, LogRecord::default());
    Ok(())
}
