//! Generates random writes for a crash test, submits them to the store and records them in the
//! model.

use super::{CrashRun, HINT_TARGET};
use crate::completions::{METADATA_NAMES, check_rejects_all_operations, wait_for_result};
use crate::model::{
    Failure, ModelWrite, TouchTimes, apply_touch, apply_write, fail, format_object,
    make_touch_intent,
};
use bytes::Bytes;
use kvd_core::id::{Incarnation, RequestId};
use kvd_core::key::Key;
use kvd_core::repair::merkle::Digest;
use kvd_core::value::Value;
use kvd_core::version::object::{DotSource, Object, Outline, Record, WriteIntent};
use kvd_core::version::vector::{Actor, Clock, Dot};
use kvd_storage::{Completion, PreparedWrite, StoreError, record};
use std::collections::BTreeSet;

const VALUE_BYTES_MAX: usize = 20 * 1024;

/// A write that has been submitted to the store and is in flight.
pub(super) enum PendingWrite {
    Coordinate(Key, WriteIntent, Actor, Completion<PreparedWrite>, Completion<()>),
    Merge(Key, Object, Completion<()>),
    /// A TTL update (touch) coordinated by this node, with its timestamp and the new expiry time.
    Touch(Key, TouchTimes, Completion<()>),
    /// A merge of an object's outline (its metadata without its values) into the store.
    Outline(Key, Object, Completion<bool>, Completion<()>),
    CollectTombstone(Key, Digest, Completion<()>),
    Hint(Key, Object, Completion<()>),
    DropHint(Key, Completion<()>),
    NodeMetadata(&'static str, Vec<u8>, Completion<()>),
    Checkpoint(Completion<()>),
}

impl CrashRun {
    /// Replicates this node's object for a random key to the simulated peer.
    pub(super) fn sync_to_peer(&mut self) {
        let key = self.rng.pick(&self.keys);
        if let Some(copy) = self.copies.get(&key).and_then(|copies| copies.acknowledged.as_ref()) {
            self.peer.copies.entry(key).or_default().merge(copy);
        }
    }

    pub(super) fn submit_random_write(&mut self) -> PendingWrite {
        let key = self.rng.pick(&self.keys);
        if self.rng.one_in(3)
            && let Some(pending) = self.submit_touch()
        {
            return pending;
        }
        match self.rng.below(16) {
            0 => return PendingWrite::Checkpoint(self.store().checkpoint()),
            1 => {
                let name = self.rng.pick(&METADATA_NAMES);
                let value = format!("{name} {}", self.rng.next_u64()).into_bytes();
                let completion = self.store().put_node_metadata(name, value.clone());
                return PendingWrite::NodeMetadata(name, value, completion);
            }
            2 => {
                let object = self.next_peer_object(&key);
                let completion =
                    self.store().store_hint(HINT_TARGET, key.clone(), object.clone(), self.now_ms);
                return PendingWrite::Hint(key, object, completion);
            }
            3 if self.rng.one_in(2) => {
                let completion = self.store().drop_hint(HINT_TARGET, key.clone(), None);
                return PendingWrite::DropHint(key, completion);
            }
            4 if self.rng.one_in(2) => {
                let copy = self.copies.get(&key).and_then(|copies| copies.acknowledged.clone());
                let digest =
                    Digest::from_object(&record::build_stored_key(&key), &copy.unwrap_or_default());
                let completion = self.store().collect_tombstones(vec![(key.clone(), digest)]);
                return PendingWrite::CollectTombstone(key, digest, completion);
            }
            3..=5 => {
                let object = self.next_peer_object(&key);
                let completion = self.store().merge(key.clone(), object.clone());
                return PendingWrite::Merge(key, object, completion);
            }
            _ => {}
        }
        let intent = self.random_intent(&key);
        let actor = Actor(self.rng.next_u64());
        self.step_wall_clock();
        let (prepared, synced) =
            self.store().coordinate(key.clone(), intent.clone(), None, self.now_ms, actor);
        PendingWrite::Coordinate(key, intent, actor, prepared, synced)
    }

    /// Submits a TTL update (touch) for a randomly chosen large value. The update is delivered in
    /// one of four ways, chosen at random: as a hint, a full-object merge, a metadata-only merge or
    /// a locally coordinated write. Returns `None` if there is no large value.
    fn submit_touch(&mut self) -> Option<PendingWrite> {
        let is_hint = self.rng.one_in(5);
        let copies = if is_hint { &self.hints } else { &self.copies };
        let large = copies.iter().filter_map(|(key, copies)| {
            let copy = copies.acknowledged.as_ref()?;
            (copy.encoded_len() > 1024 && copy.value_count(0) == 1).then_some((key, copy))
        });
        let large: Vec<(&Key, &Object)> = large.collect();
        if large.is_empty() {
            return None;
        }
        let (key, copy) = self.rng.pick(&large);
        // The value must not expire, by the simulated clock or by the real one that tombstone
        // collection uses.
        let expiry_ms = u64::MAX / 2 + self.rng.below_u64(1 << 20);
        let times = TouchTimes { now_ms: self.now_ms, expiry_ms };
        let (key, object) = (key.clone(), apply_touch(copy, times)?);
        let route = self.rng.below(3);
        let store = self.store();
        Some(match route {
            _ if is_hint => {
                let completion =
                    store.store_hint(HINT_TARGET, key.clone(), object.clone(), self.now_ms);
                PendingWrite::Hint(key, object, completion)
            }
            0 => PendingWrite::Merge(key.clone(), object.clone(), store.merge(key, object)),
            1 => {
                let (merged, synced) =
                    store.merge_outline(key.clone(), Outline::from_object(&object));
                PendingWrite::Outline(key, object, merged, synced)
            }
            _ => {
                let intent = make_touch_intent(expiry_ms);
                let (_, synced) =
                    store.coordinate(key.clone(), intent, None, times.now_ms, Actor(0));
                PendingWrite::Touch(key, times, synced)
            }
        })
    }

    /// Randomly updates the simulated wall clock. The clock may stay the same, advance slightly, or
    /// jump forward or backward.
    fn step_wall_clock(&mut self) {
        match self.rng.below(20) {
            0 => self.now_ms = self.now_ms.saturating_sub(self.rng.below_u64(100_000)),
            1 => self.now_ms += self.rng.below_u64(100_000),
            2..=6 => self.now_ms += self.rng.below_u64(10),
            _ => {}
        }
    }

    fn random_intent(&mut self, key: &Key) -> WriteIntent {
        let copy = self.copies.get(key).and_then(|copies| copies.acknowledged.as_ref());
        let siblings: Vec<Dot> =
            copy.map(|copy| copy.siblings().keys().copied().collect()).unwrap_or_default();
        let seen = copy.map(|copy| copy.clock().clone()).unwrap_or_default();
        let delete = self.rng.one_in(6);
        let context = match self.rng.below(4) {
            0 if delete => None,
            0 if siblings.len() < 5 => Some(Clock::new()),
            1 if !siblings.is_empty() => {
                let dot = self.rng.pick(&siblings);
                copy.map(|copy| copy.context_of(dot))
            }
            _ => Some(seen),
        };
        let record = self.random_record(key, delete);
        WriteIntent::new(context, record)
    }

    fn random_record(&mut self, key: &Key, delete: bool) -> Record {
        self.requests += 1;
        let most = if self.rng.one_in(6) { VALUE_BYTES_MAX } else { 200 };
        let length = self.rng.below(most);
        let text = format!("value {} ", self.requests);
        let value: Bytes = text.bytes().cycle().take(length).collect();
        let value = (!delete).then_some(value);
        let checksum = record::compute_value_checksum(key.bytes(), value.as_deref());
        let value = value.map(Value::Plain);
        Record {
            value,
            request: RequestId(self.requests),
            checksum,
            rank: None,
            expires_at_ms: None,
            attempt_tag: None,
            value_type: Default::default(),
        }
    }

    /// Returns the simulated peer's object for `key`, usually after applying a new write to that
    /// object.
    fn next_peer_object(&mut self, key: &Key) -> Object {
        let local = self.peer.copies.get(key).cloned();
        if let Some(known) = local.clone().filter(|_| self.rng.one_in(4)) {
            return known;
        }
        let context = local.as_ref().map(|copy| copy.clock().clone()).unwrap_or_default();
        let delete = self.rng.one_in(8);
        let intent = WriteIntent::new(Some(context), self.random_record(key, delete));
        let fresh_actor = Actor(self.rng.next_u64());
        let clock = &mut self.peer.clock;
        let dot_source =
            DotSource { incarnation: Incarnation(2), clock, now_ms: self.now_ms, fresh_actor };
        let object = Object::coordinate(local, &intent, dot_source).unwrap().object;
        self.peer.copies.insert(key.clone(), object.clone());
        object.with_local_actor(None)
    }

    /// Waits for the in-flight writes in order and records their results in the model. Returns
    /// `false` if the store has stopped.
    pub(super) fn wait_for_writes(&mut self, pending: Vec<PendingWrite>) -> Result<bool, Failure> {
        self.counter_acked = self.key_counters.values().copied().max().unwrap_or_default();
        let mut failed = false;
        let mut written = BTreeSet::new();
        for pending in pending {
            let outcome = match pending {
                PendingWrite::Checkpoint(completion) => {
                    failed |= wait_for_result(completion)?.is_err();
                    continue; // a checkpoint may complete after writes that were submitted later
                }
                PendingWrite::NodeMetadata(name, value, completion) => {
                    let outcome = wait_for_result(completion)?;
                    let values = self.node_metadata.entry(name).or_default();
                    match &outcome {
                        Ok(()) => values.acknowledged = Some(value),
                        Err(_) => values.in_doubt.push(value),
                    }
                    outcome
                }
                PendingWrite::Merge(key, object, completion) => {
                    written.insert(key.clone());
                    let outcome = wait_for_result(completion)?;
                    self.record_write(key, ModelWrite::Merge(object), None, outcome.is_ok())?;
                    outcome
                }
                PendingWrite::Touch(key, times, completion) => match wait_for_result(completion)? {
                    Err(StoreError::Refused(_)) => Ok(()), // an earlier write changed the siblings
                    outcome => {
                        written.insert(key.clone());
                        self.record_write(key, ModelWrite::Touch(times), None, outcome.is_ok())?;
                        outcome
                    }
                },
                PendingWrite::Outline(key, object, merged, synced) => {
                    written.insert(key.clone());
                    let (merged, outcome) = (wait_for_result(merged)?, wait_for_result(synced)?);
                    if merged == Ok(true) {
                        self.record_write(key, ModelWrite::Merge(object), None, outcome.is_ok())?;
                    }
                    outcome
                }
                PendingWrite::CollectTombstone(key, digest, completion) => {
                    written.insert(key.clone());
                    let outcome = wait_for_result(completion)?;
                    let write = ModelWrite::CollectTombstone(key.clone(), digest);
                    self.record_write(key.clone(), write, None, outcome.is_ok())?;
                    // A removed record takes its actor with it, even if the removal is not acknowledged.
                    if self.compute_uncommitted_copy(&key).is_ok_and(|copy| copy.is_none()) {
                        self.actors.remove(&key);
                    }
                    outcome
                }
                PendingWrite::Hint(key, object, completion) => match wait_for_result(completion)? {
                    Err(StoreError::HintsFull) => Ok(()),
                    outcome => {
                        let hints = self.hints.entry(key).or_default();
                        hints.record_write(ModelWrite::Merge(object), None, outcome.is_ok())?;
                        outcome
                    }
                },
                PendingWrite::DropHint(key, completion) => {
                    let outcome = wait_for_result(completion)?;
                    let hints = self.hints.entry(key).or_default();
                    hints.record_write(ModelWrite::DropHint, None, outcome.is_ok())?;
                    outcome
                }
                PendingWrite::Coordinate(key, intent, actor, prepared, synced) => {
                    written.insert(key.clone());
                    let (prepared, outcome) =
                        (wait_for_result(prepared)?, wait_for_result(synced)?);
                    let prepared = prepared.ok();
                    if outcome.is_ok() && prepared.is_none() {
                        return fail("a write was synced without being prepared");
                    }
                    self.check_coordinated_write(key, intent, actor, prepared, outcome.is_ok())?;
                    outcome
                }
            };
            match outcome {
                Ok(()) => {}
                Err(StoreError::Stopped(_)) => failed = true,
                Err(other) => return fail(format!("unexpected write error: {other}")),
            }
        }
        if !failed {
            return self.check_reads(&written).map(|()| true);
        }
        if !self.disk.has_failed() {
            return fail(format!(
                "the store stopped without a disk fault: {:?}",
                self.store().subscribe_to_stop().borrow()
            ));
        }
        check_rejects_all_operations(self.store(), &self.keys[0])?;
        Ok(false)
    }

    fn check_coordinated_write(
        &mut self,
        key: Key,
        intent: WriteIntent,
        fresh_actor: Actor,
        prepared: Option<PreparedWrite>,
        acked: bool,
    ) -> Result<(), Failure> {
        let dot = prepared.as_ref().map(|prepared| prepared.dot);
        if let Some(dot) = dot {
            self.minted_since_stop = true;
            if !self.dots.insert(dot) {
                return fail(format!("{dot:?} was issued twice"));
            }
            let actor = *self.actors.entry(key.clone()).or_insert(fresh_actor);
            if dot.actor != actor {
                return fail(format!("{dot:?} does not use this incarnation's actor {actor:?}"));
            }
            let least =
                self.key_counters.get(&key).copied().unwrap_or_default().max(self.counter_acked);
            if dot.counter <= least {
                return fail(format!("{dot:?} is not above the acknowledged counter {least:?}"));
            }
        }
        if let (Some(dot), true) = (dot, acked) {
            self.key_counters.insert(key.clone(), dot.counter);
        }
        let write = ModelWrite::Coordinate(intent);
        if let Some(prepared) = prepared {
            let expected = apply_write(self.compute_uncommitted_copy(&key)?.as_ref(), &write, dot)?;
            let found = Object::decode(prepared.encoded).unwrap();
            if Some(&found) != expected.as_ref() {
                let (found, expected) =
                    (format_object(Some(&found)), format_object(expected.as_ref()));
                return fail(format!("{key:?}: prepared {found}, expected {expected}"));
            }
        }
        self.record_write(key, write, dot, acked)
    }

    /// Returns a key's object as the writer thread sees it, including the unacknowledged writes in
    /// the current commit group.
    fn compute_uncommitted_copy(&self, key: &Key) -> Result<Option<Object>, Failure> {
        let Some(copies) = self.copies.get(key) else { return Ok(None) };
        let mut writes = copies.in_doubt.iter();
        writes.try_fold(copies.acknowledged.clone(), |copy, (write, dot)| {
            apply_write(copy.as_ref(), write, *dot)
        })
    }

    fn record_write(
        &mut self,
        key: Key,
        write: ModelWrite,
        dot: Option<Dot>,
        acked: bool,
    ) -> Result<(), Failure> {
        self.copies.entry(key).or_default().record_write(write, dot, acked)
    }

    fn check_reads(&self, keys: &BTreeSet<Key>) -> Result<(), Failure> {
        for key in keys {
            let found = match self.store().read(key) {
                Ok(found) => found.map(|object| object.with_local_actor(None)),
                // Another storage thread may have hit the injected fault.
                Err(StoreError::Stopped(_)) if self.disk.has_failed() => return Ok(()),
                Err(error) => return fail(format!("failed to read {key:?}: {error}")),
            };
            let expected = &self.copies[key].acknowledged;
            if found != *expected {
                let (found, expected) =
                    (format_object(found.as_ref()), format_object(expected.as_ref()));
                return fail(format!("{key:?}: read {found}, acknowledged {expected}"));
            }
        }
        Ok(())
    }
}
