//! Generates the random writes of a run, submits them and records them in the model.

use super::{ABSENT, Run};
use crate::answers::{FACTS, refuses_everything, wait};
use crate::model::{Failure, Write, after, shown, touch_intent, touched, wrong};
use bytes::Bytes;
use kvd_core::id::{Incarnation, RequestId};
use kvd_core::key::Key;
use kvd_core::repair::merkle::Digest;
use kvd_core::value::Value;
use kvd_core::version::object::{Intent, Minter, Object, Outline, Record};
use kvd_core::version::vector::{Actor, Clock, Dot};
use kvd_storage::{Answer, Prepared, StoreError, record};
use std::collections::BTreeSet;

const VALUE_BYTES_MAX: u64 = 20 * 1024;

/// A write that has been submitted to the store and is in flight.
pub(super) enum Sent {
    Coordinate(Key, Intent, Actor, Answer<Prepared>, Answer<()>),
    Merge(Key, Object, Answer<()>),
    /// A touch that this node coordinates, with its time and the new expiry.
    Touch(Key, (u64, u64), Answer<()>),
    /// A merge of this object's outline.
    Outline(Key, Object, Answer<bool>, Answer<()>),
    Reap(Key, Digest, Answer<()>),
    Hint(Key, Object, Answer<()>),
    DropHint(Key, Answer<()>),
    Fact(&'static str, Vec<u8>, Answer<()>),
    Checkpoint(Answer<()>),
}

impl Run {
    /// Merges this node's copy of a random key into the simulated peer.
    pub(super) fn hear_peer(&mut self) {
        let key = self.rng.pick(&self.keys).clone();
        if let Some(copy) = self.copies.get(&key).and_then(|copies| copies.certain.as_ref()) {
            self.peer.copies.entry(key).or_default().merge(copy);
        }
    }

    pub(super) fn send(&mut self) -> Sent {
        let key = self.rng.pick(&self.keys).clone();
        if self.rng.one_in(3)
            && let Some(sent) = self.send_touch()
        {
            return sent;
        }
        match self.rng.below(16) {
            0 => return Sent::Checkpoint(self.store().checkpoint()),
            1 => {
                let name = *self.rng.pick(&FACTS);
                let value = format!("{name} {}", self.rng.bits()).into_bytes();
                let answer = self.store().put_fact(name, value.clone());
                return Sent::Fact(name, value, answer);
            }
            2 => {
                let object = self.peer_object(&key);
                let answer =
                    self.store().keep_hint(ABSENT, key.clone(), object.clone(), self.now_ms);
                return Sent::Hint(key, object, answer);
            }
            3 if self.rng.one_in(2) => {
                let answer = self.store().drop_hint(ABSENT, key.clone(), None);
                return Sent::DropHint(key, answer);
            }
            4 if self.rng.one_in(2) => {
                let copy = self.copies.get(&key).and_then(|copies| copies.certain.clone());
                let digest = Digest::of(&record::stored_key(&key), &copy.unwrap_or_default());
                let answer = self.store().reap(key.clone(), digest);
                return Sent::Reap(key, digest, answer);
            }
            3..=5 => {
                let object = self.peer_object(&key);
                let answer = self.store().merge(key.clone(), object.clone());
                return Sent::Merge(key, object, answer);
            }
            _ => {}
        }
        let intent = self.intent(&key);
        let actor = Actor(self.rng.bits());
        self.step_wall_clock();
        let (prepared, synced) =
            self.store().coordinate(key.clone(), intent.clone(), None, self.now_ms, actor);
        Sent::Coordinate(key, intent, actor, prepared, synced)
    }

    /// Touches a large value in one of the ways that a touch can reach a store.
    fn send_touch(&mut self) -> Option<Sent> {
        let is_hint = self.rng.one_in(5);
        let copies = if is_hint { &self.hints } else { &self.copies };
        let large = copies.iter().filter_map(|(key, copies)| {
            let copy = copies.certain.as_ref()?;
            (copy.encoded_len() > 1024 && copy.value_count(0) == 1).then_some((key, copy))
        });
        let large: Vec<(&Key, &Object)> = large.collect();
        if large.is_empty() {
            return None;
        }
        let (key, copy) = *self.rng.pick(&large);
        // The value must not expire, by the simulated clock or by the real one that tombstone
        // collection uses.
        let times = (self.now_ms, u64::MAX / 2 + self.rng.below(1 << 20));
        let (key, object) = (key.clone(), touched(copy, times)?);
        let way = self.rng.below(3);
        let store = self.store();
        Some(match way {
            _ if is_hint => {
                let answer = store.keep_hint(ABSENT, key.clone(), object.clone(), self.now_ms);
                Sent::Hint(key, object, answer)
            }
            0 => Sent::Merge(key.clone(), object.clone(), store.merge(key, object)),
            1 => {
                let (merged, synced) = store.merge_outline(key.clone(), Outline::of(&object));
                Sent::Outline(key, object, merged, synced)
            }
            _ => {
                let intent = touch_intent(times.1);
                let (_, synced) = store.coordinate(key.clone(), intent, None, times.0, Actor(0));
                Sent::Touch(key, times, synced)
            }
        })
    }

    /// Changes the simulated wall clock, which may stand still, advance, jump forward or be set
    /// back.
    fn step_wall_clock(&mut self) {
        match self.rng.below(20) {
            0 => self.now_ms = self.now_ms.saturating_sub(self.rng.below(100_000)),
            1 => self.now_ms += self.rng.below(100_000),
            2..=6 => self.now_ms += self.rng.below(10),
            _ => {}
        }
    }

    fn intent(&mut self, key: &Key) -> Intent {
        let copy = self.copies.get(key).and_then(|copies| copies.certain.as_ref());
        let siblings: Vec<Dot> =
            copy.map(|copy| copy.siblings().keys().copied().collect()).unwrap_or_default();
        let seen = copy.map(|copy| copy.clock().clone()).unwrap_or_default();
        let delete = self.rng.one_in(6);
        let context = match self.rng.below(4) {
            0 if delete => None,
            0 if siblings.len() < 5 => Some(Clock::new()),
            1 if !siblings.is_empty() => {
                let dot = *self.rng.pick(&siblings);
                copy.map(|copy| copy.context_of(dot))
            }
            _ => Some(seen),
        };
        let record = self.record(key, delete);
        Intent::new(context, record)
    }

    fn record(&mut self, key: &Key, delete: bool) -> Record {
        self.requests += 1;
        let most = if self.rng.one_in(6) { VALUE_BYTES_MAX } else { 200 };
        let length = self.rng.below(most) as usize;
        let text = format!("value {} ", self.requests);
        let value: Bytes = text.bytes().cycle().take(length).collect();
        let value = (!delete).then_some(value);
        let checksum = record::value_checksum(key.bytes(), value.as_deref());
        let value = value.map(Value::Plain);
        Record { value, request: RequestId(self.requests), checksum, rank: None, ends_ms: None }
    }

    /// Returns the peer's copy of a key, usually after applying a new write on the peer.
    fn peer_object(&mut self, key: &Key) -> Object {
        let local = self.peer.copies.get(key).cloned();
        if let Some(known) = local.clone().filter(|_| self.rng.one_in(4)) {
            return known;
        }
        let context = local.as_ref().map(|copy| copy.clock().clone()).unwrap_or_default();
        let delete = self.rng.one_in(8);
        let intent = Intent::new(Some(context), self.record(key, delete));
        let fresh_actor = Actor(self.rng.bits());
        let clock = &mut self.peer.clock;
        let minter =
            Minter { incarnation: Incarnation(2), clock, now_ms: self.now_ms, fresh_actor };
        let object = Object::coordinate(local, &intent, minter).unwrap().object;
        self.peer.copies.insert(key.clone(), object.clone());
        object.with_mine(None)
    }

    /// Waits for in-flight writes in order and records them in the model. Returns false once the
    /// store has stopped.
    pub(super) fn settle(&mut self, sent: Vec<Sent>) -> Result<bool, Failure> {
        let mut failed = false;
        let mut written = BTreeSet::new();
        for sent in sent {
            let outcome = match sent {
                Sent::Checkpoint(answer) => {
                    failed |= wait(answer)?.is_err();
                    continue; // a checkpoint may complete after writes that were submitted later
                }
                Sent::Fact(name, value, answer) => {
                    let outcome = wait(answer)?;
                    let values = self.facts.entry(name).or_default();
                    match &outcome {
                        Ok(()) => values.certain = Some(value),
                        Err(_) => values.doubtful.push(value),
                    }
                    outcome
                }
                Sent::Merge(key, object, answer) => {
                    written.insert(key.clone());
                    let outcome = wait(answer)?;
                    self.wrote(key, Write::Merge(object), None, outcome.is_ok())?;
                    outcome
                }
                Sent::Touch(key, times, answer) => match wait(answer)? {
                    Err(StoreError::Refused(_)) => Ok(()), // an earlier write changed the siblings
                    outcome => {
                        written.insert(key.clone());
                        self.wrote(key, Write::Touch(times), None, outcome.is_ok())?;
                        outcome
                    }
                },
                Sent::Outline(key, object, merged, synced) => {
                    written.insert(key.clone());
                    let (merged, outcome) = (wait(merged)?, wait(synced)?);
                    if merged == Ok(true) {
                        self.wrote(key, Write::Merge(object), None, outcome.is_ok())?;
                    }
                    outcome
                }
                Sent::Reap(key, digest, answer) => {
                    written.insert(key.clone());
                    let outcome = wait(answer)?;
                    let write = Write::Reap(key.clone(), digest);
                    self.wrote(key.clone(), write, None, outcome.is_ok())?;
                    // A removed record takes its actor with it, even if the removal is not acknowledged.
                    if self.copy_in_writer(&key).is_ok_and(|copy| copy.is_none()) {
                        self.actors.remove(&key);
                    }
                    outcome
                }
                Sent::Hint(key, object, answer) => match wait(answer)? {
                    Err(StoreError::HintsFull) => Ok(()),
                    outcome => {
                        let hints = self.hints.entry(key).or_default();
                        hints.wrote(Write::Merge(object), None, outcome.is_ok())?;
                        outcome
                    }
                },
                Sent::DropHint(key, answer) => {
                    let outcome = wait(answer)?;
                    let hints = self.hints.entry(key).or_default();
                    hints.wrote(Write::Drop, None, outcome.is_ok())?;
                    outcome
                }
                Sent::Coordinate(key, intent, actor, prepared, synced) => {
                    written.insert(key.clone());
                    let (prepared, outcome) = (wait(prepared)?, wait(synced)?);
                    let prepared = prepared.ok();
                    if outcome.is_ok() && prepared.is_none() {
                        return wrong("a write was synced without being prepared");
                    }
                    self.coordinated(key, intent, actor, prepared, outcome.is_ok())?;
                    outcome
                }
            };
            match outcome {
                Ok(()) => {}
                Err(StoreError::Stopped(_)) => failed = true,
                Err(other) => return wrong(format!("unexpected write error: {other}")),
            }
        }
        if !failed {
            return self.reads_agree(&written).map(|()| true);
        }
        if !self.disk.is_hurt() {
            return wrong(format!("the store stopped without a disk fault: {:?}", self.store().stopped().borrow()));
        }
        refuses_everything(self.store(), &self.keys[0])?;
        Ok(false)
    }

    fn coordinated(
        &mut self,
        key: Key,
        intent: Intent,
        fresh_actor: Actor,
        prepared: Option<Prepared>,
        acked: bool,
    ) -> Result<(), Failure> {
        let dot = prepared.as_ref().map(|prepared| prepared.dot);
        if let Some(dot) = dot {
            self.minted_since_stop = true;
            if !self.dots.insert(dot) {
                return wrong(format!("{dot:?} was issued twice"));
            }
            let actor = *self.actors.entry(key.clone()).or_insert(fresh_actor);
            if dot.actor != actor {
                return wrong(format!("{dot:?} does not use this incarnation's actor {actor:?}"));
            }
            if dot.counter <= self.counter_acked {
                let least = self.counter_acked;
                return wrong(format!("{dot:?} is not above the acknowledged counter {least:?}"));
            }
        }
        if let (Some(dot), true) = (dot, acked) {
            self.counter_acked = dot.counter;
        }
        let write = Write::Coordinate(intent);
        if let Some(prepared) = prepared {
            let expected = after(self.copy_in_writer(&key)?.as_ref(), &write, dot)?;
            let found = Object::decode(prepared.encoded).unwrap();
            if Some(&found) != expected.as_ref() {
                let (found, expected) = (shown(Some(&found)), shown(expected.as_ref()));
                return wrong(format!("{key:?}: prepared {found}, expected {expected}"));
            }
        }
        self.wrote(key, write, dot, acked)
    }

    /// Returns the copy that the writer sees, which includes the unacknowledged writes of its
    /// commit group.
    fn copy_in_writer(&self, key: &Key) -> Result<Option<Object>, Failure> {
        let Some(copies) = self.copies.get(key) else { return Ok(None) };
        let mut writes = copies.doubtful.iter();
        writes.try_fold(copies.certain.clone(), |copy, (write, dot)| {
            after(copy.as_ref(), write, *dot)
        })
    }

    fn wrote(
        &mut self,
        key: Key,
        write: Write,
        dot: Option<Dot>,
        acked: bool,
    ) -> Result<(), Failure> {
        self.copies.entry(key).or_default().wrote(write, dot, acked)
    }

    fn reads_agree(&self, keys: &BTreeSet<Key>) -> Result<(), Failure> {
        for key in keys {
            let found = match self.store().read(key) {
                Ok(found) => found.map(|object| object.with_mine(None)),
                // Another storage thread may have hit the injected fault.
                Err(StoreError::Stopped(_)) if self.disk.is_hurt() => return Ok(()),
                Err(error) => return wrong(format!("failed to read {key:?}: {error}")),
            };
            let expected = &self.copies[key].certain;
            if found != *expected {
                let (found, expected) = (shown(found.as_ref()), shown(expected.as_ref()));
                return wrong(format!("{key:?}: read {found}, acknowledged {expected}"));
            }
        }
        Ok(())
    }
}
