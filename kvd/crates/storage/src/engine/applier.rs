//! The first stage of the write pipeline, which applies jobs to the open commit group. It assigns a
//! dot (version ID) to each client write that this node coordinates.

use super::apply::{
    apply_paxos_request, drop_hint, expose_corruption_to_anti_entropy, merge_object, merge_outline,
    raise_ballot_floor, relocate_record, remove_if_unchanged, repair_object, set_overflow,
    store_hint,
};
use super::batch::{Batch, load_object};
use super::job::{ClientWrite, Job, PrepareResult, PreparedWrite, QueuedJob, Reply};
use super::pending::Change;
use super::retirement_candidates::find_candidate;
use super::state::StoreInner;
use super::{hint_totals, retire};
use crate::activity::count_thread_disk_reads;
use crate::error::StoreError;
use crate::record::{self, LogRecord, PointerRecord};
use crate::scan_chunk::ScanDetail;
use crate::wal::Namespace;
use bytes::Bytes;
use kvd_core::id::Uid;
use kvd_core::version::hlc::{Counter, HybridClock};
use kvd_core::version::object::{
    AppliedWrite, DotSource, Object, RecentIncrements, WriteAction, WriteIntent,
};
use kvd_core::version::vector::Actor;
use kvd_runtime::clock;
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// The name of the node metadata entry that stores the upper bound on this node's dot counters.
pub(super) const CLOCK_CEILING_ENTRY: &str = "clock_ceiling";

pub(super) struct Applier {
    pub(super) batch: Batch,
    clock: HybridClock,
    increments: RecentIncrements,
}

/// A [`ClientWrite`] whose local record has been looked up.
#[derive(Clone, Copy)]
struct Coordination<'a> {
    intent: &'a WriteIntent,
    fresh_actor: Actor,
    now_ms: u64,
}

impl Applier {
    pub(super) fn new(batch: Batch, clock: HybridClock) -> Self {
        Self { batch, clock, increments: RecentIncrements::default() }
    }

    /// Applies and removes all `jobs`. A job that cannot be applied fails immediately, and every
    /// other job completes with the open group.
    pub(super) fn apply_all(&mut self, store: &Arc<StoreInner>, jobs: &mut Vec<QueuedJob>) {
        let disk_reads = count_thread_disk_reads();
        // The jobs are already dequeued, so none was submitted under a newer filter than this one.
        let filter = store.rules.key_filter.read().clone();
        // The records remain current until a group is published, which this thread does later.
        let keys = jobs.iter().flat_map(|queued| queued.job.keys());
        self.batch.prefetched = store.prefetch(keys, ScanDetail::Outlines);

        let mut running = store.check_running();
        for queued in jobs.drain(..) {
            if let Err(stopped) = &running {
                queued.reject(stopped.clone());
            } else if filter.as_ref().is_some_and(|filter| !queued.job.is_accepted_by(filter)) {
                queued.reject(StoreError::NotHolder);
            } else {
                running = store.stop_on_panic("writer", || self.apply_queued(store, queued));
            }
        }
        self.batch.prefetched.clear();
        self.batch.group.has_read_disk |= count_thread_disk_reads() > disk_reads;
    }

    /// Fails only if the store has stopped.
    fn apply_queued(&mut self, store: &StoreInner, queued: QueuedJob) -> Result<(), StoreError> {
        let QueuedJob { job, synced, permit, .. } = queued;
        self.batch.group.add_permit(permit);
        let is_checkpoint = matches!(job, Job::Checkpoint);

        match self.apply(store, job) {
            Ok(()) if is_checkpoint => self.batch.group.checkpoint_waiters.push(synced),
            Ok(()) => self.batch.group.synced.push(synced),
            Err(error) => {
                let _ = synced.send(Err(error)); // the caller may have stopped waiting
                return store.check_running();
            }
        }
        Ok(())
    }

    fn apply(&mut self, store: &StoreInner, job: Job) -> Result<(), StoreError> {
        let batch = &mut self.batch;
        match job {
            Job::Coordinate { write, fallback_for: None, now_ms, prepared } => {
                respond(prepared, self.coordinate(store, write, now_ms))?;
            }
            Job::Coordinate { write, fallback_for: Some(primary), now_ms, prepared } => {
                respond(prepared, self.coordinate_as_fallback(store, primary, &write, now_ms))?;
            }
            Job::CoordinateAll { writes, now_ms, prepared } => {
                respond(prepared, self.coordinate_all(store, writes, now_ms))?;
            }
            Job::Merge { merges } => {
                for merge in merges {
                    self.increments.record_increments_from(&merge.object);
                    merge_object(store, batch, merge)?;
                }
            }
            Job::MergeOutline { key, outline, merged } => {
                respond(merged, merge_outline(store, batch, &key, &outline))?;
            }
            Job::Repair { key, merged, ticket } => {
                self.increments.record_increments_from(&merged);
                repair_object(store, batch, &key, &merged, ticket)?;
            }
            Job::Paxos { read, request, if_lost, decided, .. } => {
                respond(decided, apply_paxos_request(store, batch, read, request, if_lost))?;
            }
            Job::RaiseBallotFloor { through } => raise_ballot_floor(store, batch, through),
            Job::Remove { records, reason } => {
                for (key, digest) in records {
                    remove_if_unchanged(store, batch, &key, digest, reason)?;
                }
            }
            Job::Retire { key, confirmed } => {
                retire::advance_retirement(store, batch, &key, confirmed)?;
            }
            Job::StoreHint { target, key, object, now_ms } => {
                store_hint(store, batch, target, &key, &object, None, now_ms)?;
            }
            Job::DropHint { target, key, digest } => drop_hint(store, batch, target, &key, digest)?,
            Job::SetOverflow { target, overflowed } => {
                set_overflow(store, batch, target, overflowed)
            }
            Job::RewindClock { incarnation } => {
                let ceiling = Counter::at_ms(clock::now_ms());
                *store.rules.incarnation.write() = incarnation;
                self.clock = HybridClock::resume(ceiling);
                self.store_clock_ceiling(store, ceiling);
            }
            Job::PutNodeMetadata { name, value } => batch.put_node_metadata(&name, value.into()),
            Job::Relocate { relocations } => {
                for relocation in relocations {
                    relocate_record(store, batch, relocation)?;
                }
            }
            Job::ExposeCorruption { key } => expose_corruption_to_anti_entropy(store, batch, &key)?,
            Job::CountHints { has_more } => batch.group.hint_count_waiters.push(has_more),
            Job::Checkpoint => {}
        }
        Ok(())
    }

    /// Coordinates each write in turn. A refused write does not affect the others.
    fn coordinate_all(
        &mut self,
        store: &StoreInner,
        writes: Vec<ClientWrite>,
        now_ms: u64,
    ) -> Result<Vec<PrepareResult>, StoreError> {
        let mut results = Vec::with_capacity(writes.len());
        for write in writes {
            match self.coordinate(store, write, now_ms) {
                Err(stopped @ StoreError::Stopped(_)) => return Err(stopped),
                result => results.push(result),
            }
        }
        Ok(results)
    }

    fn coordinate(&mut self, store: &StoreInner, write: ClientWrite, now_ms: u64) -> PrepareResult {
        let ClientWrite { key, intent, fresh_actor, read } = write;
        let (stored_key, entry) = self.batch.complete_read(store, read)?;
        let without_values =
            |pointer_record: &PointerRecord| pointer_record.base_for_write(&intent);
        let local = load_object(store, &stored_key, entry.as_ref(), without_values)?;
        let write = Coordination { intent: &intent, fresh_actor, now_ms };
        let done = self.create_version(store, write, local)?;

        let record = LogRecord::encode(&stored_key, &done.object);
        let encoded = record.bytes().slice(record.bytes().len() - done.object.encoded_len()..);
        let record = LogRecord::amend(&stored_key, entry.as_ref(), &done.object).unwrap_or(record);
        self.batch.put_record(stored_key, record, entry.is_none(), Change::Reported);
        self.batch.group.retirement_candidates.extend(find_candidate(&key, &done.object));
        Ok(PreparedWrite::new(encoded, &done, &intent, now_ms))
    }

    /// Coordinates a write as a fallback node when none of the key's replicas is reachable. The
    /// write is applied to the hint stored for `primary` instead of to a local record. The hint
    /// also stores this node's actor ID for the key, so successive writes reuse that ID until the
    /// hint is delivered.
    fn coordinate_as_fallback(
        &mut self,
        store: &StoreInner,
        primary: Uid,
        write: &ClientWrite,
        now_ms: u64,
    ) -> PrepareResult {
        let ClientWrite { key, intent, fresh_actor, .. } = write;
        let hint_key = hint_totals::encode_hint_key(primary, &record::build_stored_key(key));
        let hint = self.batch.latest_record(store, Namespace::Hints, &hint_key)?;
        let local = hint.and_then(|bytes| record::decode(&hint_key, bytes).ok());
        let write = Coordination { intent, fresh_actor: *fresh_actor, now_ms };
        let done = self.create_version(store, write, local)?;

        let local_actor = done.object.local_actor();
        store_hint(store, &mut self.batch, primary, key, &done.object, local_actor, now_ms)?;
        Ok(PreparedWrite::new(done.object.encode().into(), &done, intent, now_ms))
    }

    /// Applies a client write to the locally stored object. The write is assigned a new dot unless it
    /// is a retry.
    fn create_version(
        &mut self,
        store: &StoreInner,
        write: Coordination<'_>,
        local: Option<Object>,
    ) -> Result<AppliedWrite, StoreError> {
        let Coordination { intent, fresh_actor, now_ms } = write;
        let incarnation = *store.rules.incarnation.read();
        let dot_source = DotSource { incarnation, clock: &mut self.clock, now_ms, fresh_actor };
        let done = match intent.action {
            WriteAction::Add(by) => self.increments.coordinate(local, intent, by, dot_source)?,
            WriteAction::Write | WriteAction::Touch => {
                Object::coordinate(local, intent, dot_source)?
            }
        };

        if let Some(ceiling) = done.ceiling {
            self.store_clock_ceiling(store, ceiling);
        }
        Ok(done)
    }

    fn store_clock_ceiling(&mut self, store: &StoreInner, ceiling: Counter) {
        store.progress.clock_ceiling.store(ceiling.0, Ordering::Relaxed);
        let entry = Bytes::copy_from_slice(&ceiling.0.to_be_bytes());
        self.batch.put_node_metadata(CLOCK_CEILING_ENTRY, entry);
    }
}

/// Sends the result of a job to its caller, and returns its error, if any.
fn respond<T>(reply: Reply<T>, result: Result<T, StoreError>) -> Result<(), StoreError> {
    let error = result.as_ref().err().cloned();
    let _ = reply.send(result); // the caller may have stopped waiting
    error.map_or(Ok(()), Err)
}
