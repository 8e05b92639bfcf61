//! The one thread that writes: it makes groups, appends them to the log, answers, and freezes the
//! recent layer when it has grown enough.

use super::arcs::Change;
use super::ballots::FACT_BALLOTS;
use super::job::{Decided, Job, Moved, Prepared, Queued, Synced, answer_all};
use super::state::Inner;
use super::totals::{self, HintTotals, hint_key};
use crate::clock;
use crate::dynamo::clock::HybridClock;
use crate::dynamo::key::Key;
use crate::dynamo::merkle::Digest;
use crate::dynamo::node::{Incarnation, Uid};
use crate::dynamo::object::{Additions, Coordinated, Intent, Minter, Object};
use crate::dynamo::register::{Ask, Ballot, Register};
use crate::dynamo::version::Actor;
use crate::storage::error::StoreError;
use crate::storage::locks::{lock, read, write};
use crate::storage::recent::Layer;
use crate::storage::record::{self, BadRecord, Placed};
use crate::storage::shards::{SHARDS, shard_of};
use crate::storage::wal::{Entry, Group, Log, Space};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError, Weak};
use tokio::sync::{mpsc, oneshot};

/// How far the node's counters may have got: the fact of this name.
pub(super) const FACT_CEILING: &str = "clock_ceiling";

/// Writes committed together, at most. More wait for the next group.
const GROUP_WRITES_MAX: usize = 512;

/// A recent layer is also checkpointed when its part of the log is so many times the write buffer:
/// it bounds what a restart reads back.
pub(super) const LOG_BYTES_A_LAYER_BYTE: usize = 4;

/// The one thread that writes.
pub(super) struct Writer {
    pub(super) store: Weak<Inner>,
    pub(super) log: Log,
    pub(super) clock: HybridClock,
    pub(super) additions: Additions,
}

/// A group being made: what goes to the log, its newest states, and who is to be told.
#[derive(Default)]
struct Batch {
    log: Group,
    layer: Layer,
    /// All of it in order, each with where in the group its value begins.
    written: Vec<(Entry, u64)>,
    /// By how many records each file of the database grows; the numbers wrap.
    keys: [u64; SHARDS],
    /// How much is kept for the nodes this group is about, once it is done.
    hints: BTreeMap<Uid, HintTotals>,
    /// What changes of it, hint by hint.
    changes: Vec<Change>,
    synced: Vec<Synced>,
    /// Who waits for a page of hints to be counted.
    counting: Vec<oneshot::Sender<Result<bool, StoreError>>>,
    checkpoints: Vec<Synced>,
}

impl Writer {
    pub(super) fn run(mut self, mut waiting: mpsc::Receiver<Queued>) {
        let mut group = Vec::new();
        while waiting.blocking_recv_many(&mut group, GROUP_WRITES_MAX) > 0 {
            let Some(store) = self.store.upgrade() else { return };
            let stopped = store.stopped.borrow().clone();
            if let Some(why) = stopped {
                let refuse = |(job, _): Queued| job.refuse(StoreError::Stopped(why.clone()));
                group.drain(..).for_each(refuse);
                continue;
            }
            let mut batch = Batch::default();
            let outcome = match catch_unwind(AssertUnwindSafe(|| {
                self.commit(&store, &mut group, &mut batch)
            })) {
                Ok(outcome) => outcome,
                Err(_) => Err(store.stop(&"the writer panicked")),
            };
            for caller in batch.synced {
                let _ = caller.send(outcome.clone()); // the caller may have left
            }
            for caller in batch.counting {
                let counted = outcome.clone().and_then(|()| store.count_page());
                let _ = caller.send(counted); // the caller may have left
            }
            match outcome {
                Ok(()) => self.freeze(&store, batch.checkpoints),
                Err(error) => {
                    answer_all(batch.checkpoints, &Err(error.clone()));
                    group.drain(..).for_each(|(job, _)| job.refuse(error.clone()));
                }
            }
        }
    }

    /// Applies a group and makes it durable. Whoever is to be told of it is in `batch`.
    fn commit(
        &mut self,
        store: &Inner,
        group: &mut Vec<Queued>,
        batch: &mut Batch,
    ) -> Result<(), StoreError> {
        group.reverse(); // taken from the end, so that what an error leaves can still be answered
        while let Some((job, _room)) = group.pop() {
            match job {
                Job::Coordinate {
                    key,
                    intent,
                    stand_in_for,
                    now_ms,
                    fresh_actor,
                    prepared,
                    synced,
                } => {
                    let chance = (now_ms, fresh_actor);
                    let done = match stand_in_for {
                        None => self.coordinate(store, batch, &key, &intent, chance),
                        Some(home) => self.stand_in(store, batch, (home, &key), &intent, chance),
                    };
                    match done {
                        Ok(done) => {
                            batch.synced.push(synced);
                            let _ = prepared.send(Ok(done)); // the caller may have left
                        }
                        Err(refused @ (StoreError::Refused(_) | StoreError::HintsFull)) => {
                            let _ = prepared.send(Err(refused.clone()));
                            let _ = synced.send(Err(refused));
                        }
                        Err(stopped) => {
                            batch.synced.push(synced);
                            let _ = prepared.send(Err(stopped.clone()));
                            return Err(stopped);
                        }
                    }
                }
                Job::CoordinateAll { writes, now_ms, prepared, synced } => {
                    batch.synced.push(synced);
                    let mut made = Vec::with_capacity(writes.len());
                    for (key, intent, fresh_actor) in writes {
                        let chance = (now_ms, fresh_actor);
                        match self.coordinate(store, batch, &key, &intent, chance) {
                            Err(stopped) if !matches!(stopped, StoreError::Refused(_)) => {
                                let _ = prepared.send(Err(stopped.clone()));
                                return Err(stopped);
                            }
                            done => made.push(done),
                        }
                    }
                    let _ = prepared.send(Ok(made)); // the caller may have left
                }
                Job::Merge { objects, makes_whole, synced } => {
                    batch.synced.push(synced);
                    for (key, object) in objects {
                        self.additions.note(&object);
                        merge(store, batch, &key, &object, makes_whole)?;
                    }
                }
                Job::Decide { key, ask, decided, synced } => {
                    batch.synced.push(synced);
                    match decide(store, batch, &key, ask) {
                        Err(stopped) if !matches!(stopped, StoreError::BadRecord) => {
                            let _ = decided.send(Err(stopped.clone()));
                            return Err(stopped);
                        }
                        outcome => _ = decided.send(outcome), // the caller may have left
                    }
                }
                Job::ForgetBallots { through, synced } => {
                    batch.synced.push(synced);
                    forget_ballots(store, batch, through);
                }
                Job::Reap { key, digest, only_tombstone, synced } => {
                    batch.synced.push(synced);
                    reap(store, batch, (&key, digest), only_tombstone)?;
                }
                Job::KeepHint { target, key, object, now_ms, synced } => {
                    match keep_hint(store, batch, (target, &key), &object, now_ms) {
                        Ok(()) => batch.synced.push(synced),
                        Err(full @ StoreError::HintsFull) => drop(synced.send(Err(full))),
                        Err(stopped) => {
                            batch.synced.push(synced);
                            return Err(stopped);
                        }
                    }
                }
                Job::DropHint { target, key, digest, synced } => {
                    batch.synced.push(synced);
                    drop_hint(store, batch, (target, &key), digest)?;
                }
                Job::Overflow { target, overflowed, synced } => {
                    batch.synced.push(synced);
                    batch.totals(store, target).overflowed = overflowed;
                    if overflowed {
                        lock(&store.overflows).insert(target, clock::now());
                    }
                }
                Job::Fact { name, value, synced } => {
                    batch.synced.push(synced);
                    batch.fact(&name, value.into());
                }
                Job::Move { moved, done } => {
                    batch.synced.push(done);
                    for it in moved {
                        shift(store, batch, it)?;
                    }
                }
                Job::ShowDamage { key, synced } => {
                    batch.synced.push(synced);
                    show_damage(store, batch, &key)?;
                }
                Job::CountHints { done } => batch.counting.push(done),
                Job::Checkpoint { done } => batch.checkpoints.push(done),
            }
        }
        for (target, totals) in batch.hints.clone() {
            let (name, value) = totals::fact_of(target, totals);
            batch.fact(&name, value);
        }
        if batch.log.is_empty() {
            return Ok(());
        }
        store.ensure_room_for_log(self.log.room_for(&batch.log))?;
        let writing = store.reserve.writing_log();
        let began = clock::now();
        let written = self.log.append(&mut batch.log).and_then(|written| {
            store.segments.wrote(written.0, self.log.written())?;
            Ok(written)
        });
        let (segment, offset) = written.map_err(|error| store.stop(&error))?;
        store.activity.log.add(began.elapsed());
        store.activity.writes.add_many(batch.written.len() as u64);
        drop(writing);
        store.position.store(self.log.position(), Ordering::Release);
        let written = std::mem::take(&mut batch.written).into_iter();
        let written = written.map(|(entry, within)| entry.stored((segment, offset + within)));
        let written: Vec<Entry> = written.collect();
        let mut recent = write(&store.recent);
        written.into_iter().for_each(|entry| recent.active.insert(entry));
        drop(recent);
        for (keys, more) in store.keys.iter().zip(batch.keys) {
            keys.fetch_add(more, Ordering::Relaxed);
        }
        let mut hints = lock(&store.hints);
        hints.extend(std::mem::take(&mut batch.hints));
        hints.retain(|_, totals| !totals.is_nothing());
        if !batch.changes.is_empty() {
            let mut arcs = lock(&store.arcs);
            batch.changes.drain(..).for_each(|change| arcs.change(&change));
            arcs.keep_only(&hints);
        }
        Ok(())
    }

    fn coordinate(
        &mut self,
        store: &Inner,
        batch: &mut Batch,
        key: &Key,
        intent: &Intent,
        (now_ms, fresh_actor): (u64, Actor),
    ) -> Result<Prepared, StoreError> {
        let stored_key = Bytes::from(record::stored_key(key));
        let without_values = |placed: &Placed| {
            if intent.adds.is_some() { None } else { placed.before_write(intent) }
        };
        let local = batch.current(store, &stored_key, without_values)?;
        let is_new = local.is_none();
        let incarnation = *read(&store.incarnation);
        let done = self.mint(batch, (key, local), intent, incarnation, (now_ms, fresh_actor))?;
        let bytes = Bytes::from(record::encode(&stored_key, &done.object));
        let object_at = bytes.len() - done.object.encoded_len();
        let encoded = bytes.slice(object_at..);
        batch.record(stored_key, bytes, is_new);
        let (siblings, outranked_by) = (done.object.live(now_ms).len() as u32, done.outranked_by());
        let sum = intent.adds.and_then(|_| done.object.sum(now_ms).ok());
        Ok(Prepared { encoded, siblings, dot: done.dot, outranked_by, sum })
    }

    /// Coordinates a write of a key this node is no replica of, since no replica can be reached. It
    /// has no copy and so no actor for the key: each such write is named by an actor of its own, and
    /// covers what its client has seen and nothing else.
    fn stand_in(
        &mut self,
        store: &Inner,
        batch: &mut Batch,
        (home, key): (Uid, &Key),
        intent: &Intent,
        (now_ms, fresh_actor): (u64, Actor),
    ) -> Result<Prepared, StoreError> {
        let incarnation = Incarnation(0); // none: the actor is not used again
        let done = self.mint(batch, (key, None), intent, incarnation, (now_ms, fresh_actor))?;
        let object = done.object.with_mine(None);
        keep_hint(store, batch, (home, key), &object, now_ms)?;
        let siblings = object.live(now_ms).len() as u32;
        // What is kept for a home says nothing of what others have.
        let (encoded, outranked_by) = (object.encode().into(), None);
        let sum = intent.adds.and_then(|_| object.sum(now_ms).ok());
        Ok(Prepared { encoded, siblings, dot: done.dot, outranked_by, sum })
    }

    /// Applies a client's write to a copy, under a new dot unless it is a retry.
    fn mint(
        &mut self,
        batch: &mut Batch,
        (key, local): (&Key, Option<Object>),
        intent: &Intent,
        incarnation: Incarnation,
        (now_ms, fresh_actor): (u64, Actor),
    ) -> Result<Coordinated, StoreError> {
        let minter = Minter { incarnation, clock: &mut self.clock, now_ms, fresh_actor };
        let checksum = |number: &[u8]| record::value_checksum(key.bytes(), Some(number));
        let done = match intent.adds {
            Some(by) => self.additions.coordinate(local, (&intent.record, by), checksum, minter)?,
            None => Object::coordinate(local, intent, minter)?,
        };
        if let Some(ceiling) = done.ceiling {
            batch.fact(FACT_CEILING, Bytes::copy_from_slice(&ceiling.0.to_be_bytes()));
        }
        Ok(done)
    }

    /// Freezes the recent layer if it is large, or if somebody asks for a checkpoint.
    fn freeze(&mut self, store: &Inner, asked: Vec<Synced>) {
        let bytes = read(&store.recent).active.bytes();
        // A key written again and again makes the log grow, though not the layer.
        let fill = bytes.max(self.log.appended() as usize / LOG_BYTES_A_LAYER_BYTE);
        let limit = store.options.write_buffer_bytes;
        if asked.is_empty() && fill < limit {
            return;
        }
        let is_last = lock(&store.jobs).is_none();
        let mut checkpoint = lock(&store.checkpoint);
        if checkpoint.segments.is_some() && fill < 2 * limit && !is_last {
            checkpoint.next.extend(asked);
            return; // the one before is under way, and there is still room
        }
        while checkpoint.segments.is_some() && store.stopped.borrow().is_none() {
            let changed = store.checkpoint_changed.wait(checkpoint);
            checkpoint = changed.unwrap_or_else(PoisonError::into_inner);
        }
        let stopped = store.stopped.borrow().clone();
        if let Some(why) = stopped {
            return answer_all(asked, &Err(StoreError::Stopped(why)));
        }
        if read(&store.recent).active.is_empty() {
            if is_last {
                return answer_all(asked, &Ok(()));
            }
            checkpoint.asked.extend(asked);
            drop(checkpoint);
            return store.checkpoint_changed.notify_all();
        }
        let rotated = store.ensure_room_for_log(self.log.room_for_next()).and_then(|()| {
            let _writing = store.reserve.writing_log();
            self.log.rotate().map_err(|error| store.stop(&error))
        });
        match rotated {
            Err(error) => answer_all(asked, &Err(error)),
            Ok(segments) => {
                let mut recent = write(&store.recent);
                recent.frozen = Some(Arc::new(std::mem::take(&mut recent.active)));
                drop(recent);
                store.first_recent.store(self.log.number(), Ordering::Release);
                checkpoint.segments = Some(segments);
                checkpoint.keys = store.keys();
                checkpoint.waiting.extend(asked);
                drop(checkpoint);
                store.checkpoint_changed.notify_all();
            }
        }
    }
}

impl Batch {
    /// A key's newest copy, or what may stand for it: of a large one no value is read if `without_values`
    /// makes do with what the database has. A bad record holds nothing: its actor is not used again,
    /// and what is written now is a partial copy.
    fn current(
        &self,
        store: &Inner,
        key: &Bytes,
        without_values: impl FnOnce(&Placed) -> Option<Object>,
    ) -> Result<Option<Object>, StoreError> {
        if !self.layer.records.contains_key(key) {
            let stored = store.stored(Space::Records, key).map_err(|error| store.stop(&error))?;
            let Some(stored) = stored else { return Ok(None) };
            let placed = record::placed(key, &stored);
            if let Some(enough) = placed.as_ref().and_then(without_values) {
                return Ok(Some(enough));
            }
            if placed.is_none() {
                return Ok(Some(store.decode_or_damaged(key, stored)));
            }
        }
        let found = self.newest(store, Space::Records, key)?;
        Ok(found.map(|bytes| store.decode_or_damaged(key, bytes)))
    }

    /// A key's newest record, or its place.
    fn stored(&self, store: &Inner, key: &Bytes) -> Result<Option<Bytes>, StoreError> {
        match self.layer.records.get(key) {
            Some(bytes) => Ok(Some(bytes.clone()).filter(|bytes| !bytes.is_empty())),
            None => store.stored(Space::Records, key).map_err(|error| store.stop(&error)),
        }
    }

    fn newest(
        &self,
        store: &Inner,
        space: Space,
        key: &Bytes,
    ) -> Result<Option<Bytes>, StoreError> {
        match self.layer.of(space).get(key) {
            Some(bytes) => Ok(Some(bytes.clone()).filter(|bytes| !bytes.is_empty())),
            None => store.newest(space, key).map_err(|error| store.stop(&error)),
        }
    }

    fn record(&mut self, key: Bytes, value: Bytes, is_new: bool) {
        if is_new {
            let keys = &mut self.keys[shard_of(Space::Records, &key)];
            *keys = keys.wrapping_add(1);
        }
        self.write(Space::Records, key, value);
    }

    /// Takes away a record that there is.
    fn remove(&mut self, key: Bytes) {
        let keys = &mut self.keys[shard_of(Space::Records, &key)];
        *keys = keys.wrapping_sub(1);
        self.write(Space::Records, key, Bytes::new());
    }

    fn write(&mut self, space: Space, key: Bytes, value: Bytes) {
        let within = self.log.record(space, &key, &value);
        let entry = Entry::Record { space, key, value };
        self.written.push((entry.clone(), within));
        self.layer.insert(entry);
    }

    /// How much is kept for a node, this group included.
    fn totals(&mut self, store: &Inner, target: Uid) -> &mut HintTotals {
        let before = || lock(&store.hints).get(&target).copied().unwrap_or_default();
        self.hints.entry(target).or_insert_with(before)
    }

    fn fact(&mut self, name: &str, value: Bytes) {
        self.log.fact(name, &value);
        self.written.push((Entry::Fact { name: name.to_owned(), value }, 0));
    }
}

fn merge(
    store: &Inner,
    batch: &mut Batch,
    key: &Key,
    object: &Object,
    makes_whole: bool,
) -> Result<(), StoreError> {
    let stored_key = Bytes::from(record::stored_key(key));
    // What makes a copy whole may be no news but for its damage: that has to be looked at.
    let without_values = |placed: &Placed| placed.before_merge(object).filter(|_| !makes_whole);
    let local = batch.current(store, &stored_key, without_values)?;
    let is_new = local.is_none();
    if is_new && makes_whole {
        return Ok(()); // it was given up meanwhile
    }
    let was_partial = local.as_ref().is_some_and(Object::is_partial);
    let is_partial = (was_partial || object.is_partial()) && !makes_whole;
    let mut copy = local.unwrap_or_default().with_partial(is_partial);
    let is_news = match key.keyspace().is_linearizable() && !makes_whole {
        false => copy.merge(object),
        true => {
            let mut register = Register::of(copy);
            let is_news = register.learn(&Register::of(object.clone()));
            copy = register.into_object();
            is_news
        }
    };
    if !is_news && is_partial == was_partial {
        return Ok(()); // it is on disk already: a repair that raced another
    }
    if makes_whole && key.keyspace().is_linearizable() {
        // What it had promised went with what was damaged.
        let promised = Ballot { time: lock(&store.ballots).through, tag: u64::MAX };
        copy = Register::of(copy).with_promise(promised).into_object();
    }
    if copy.clock().is_empty() && !is_partial {
        batch.remove(stored_key);
        return Ok(());
    }
    let bytes = record::encode(&stored_key, &copy).into();
    batch.record(stored_key, bytes, is_new);
    Ok(())
}

/// Has a replica of a register promise or take something.
fn decide(store: &Inner, batch: &mut Batch, key: &Key, ask: Ask) -> Result<Decided, StoreError> {
    let stored_key = Bytes::from(record::stored_key(key));
    let local = batch.current(store, &stored_key, |_| None)?;
    if local.as_ref().is_some_and(Object::is_partial) {
        return Err(StoreError::BadRecord); // nobody knows what it had promised
    }
    let is_new = local.is_none();
    let held = Register::of(local.unwrap_or_default());
    let mut ballots = lock(&store.ballots);
    let next = match held.clone().answer(ask, ballots.floor) {
        Ok(next) => next,
        Err(refused) => return Ok(Err(refused)),
    };
    let fact = ballots.promise(next.promised().time);
    drop(ballots);
    if let Some(fact) = fact {
        batch.fact(FACT_BALLOTS, fact);
    }
    let bytes = record::encode(&stored_key, next.object()).into();
    batch.record(stored_key, bytes, is_new);
    Ok(Ok(held))
}

fn forget_ballots(store: &Inner, batch: &mut Batch, through: u64) {
    let fact = lock(&store.ballots).forget(through);
    if let Some(fact) = fact {
        batch.fact(FACT_BALLOTS, fact);
    }
}

/// Writes a record again, so that the segment it lies in can be given up; unless a newer state of the key
/// has come meanwhile. In the log it is a write like any other: what comes after it is newer.
fn shift(store: &Inner, batch: &mut Batch, it: Moved) -> Result<(), StoreError> {
    let Moved { space, key, place, record, as_of } = it;
    if batch.layer.of(space).contains_key(&key) || read(&store.recent).record(space, &key).is_some()
    {
        return Ok(());
    }
    // Whatever came since and is not recent any more was brought in since.
    if store.brought_in.load(Ordering::Acquire) != as_of {
        let stored = store.shards.record(space, &key).map_err(|error| store.stop(&error))?;
        if stored.and_then(|stored| record::place(&key, &stored)) != Some(place) {
            return Ok(());
        }
    }
    batch.write(space, key, record);
    Ok(())
}

/// A large record that is damaged in the log comes into the database as it is: it is unlike every whole copy
/// from then on.
fn show_damage(store: &Inner, batch: &mut Batch, key: &Key) -> Result<(), StoreError> {
    let stored_key = Bytes::from(record::stored_key(key));
    let Some(found) = batch.newest(store, Space::Records, &stored_key)? else { return Ok(()) };
    match record::open(&stored_key, found.clone()) {
        Ok(_) => {} // healed, or written to, meanwhile
        Err(BadRecord::Missing) => {
            batch.write(Space::Records, stored_key, Bytes::from_static(record::NOTHING));
        }
        Err(_) => batch.write(Space::Records, stored_key, found),
    }
    Ok(())
}

/// Takes away a tombstone that every replica has, or a value whose time is over, or whatever this node is to hold no more. Its actor
/// goes with it: the next write of the key is named by another.
fn reap(
    store: &Inner,
    batch: &mut Batch,
    (key, digest): (&Key, Digest),
    only_tombstone: bool,
) -> Result<(), StoreError> {
    let stored_key = Bytes::from(record::stored_key(key));
    let Some(stored) = batch.stored(store, &stored_key)? else { return Ok(()) };
    let there = record::derive(&stored_key, &stored);
    if (there.is_over(clock::now_ms()) || !only_tombstone) && there.digest == digest {
        if key.keyspace().is_linearizable()
            && let Some(copy) = batch.current(store, &stored_key, |_| None)?
        {
            // An older proposal must not find the key as if nothing had been.
            let register = Register::of(copy);
            forget_ballots(store, batch, register.taken().max(register.promised()).time);
        }
        batch.remove(stored_key);
    }
    Ok(())
}

fn keep_hint(
    store: &Inner,
    batch: &mut Batch,
    (target, key): (Uid, &Key),
    object: &Object,
    now_ms: u64,
) -> Result<(), StoreError> {
    let hint_key = hint_key(target, &record::stored_key(key));
    let before = batch.newest(store, Space::Hints, &hint_key)?;
    let bytes_before =
        before.as_ref().map_or(0, |bytes| hint_key.len() + record::length(&hint_key, bytes));
    let mut kept =
        before.map(|bytes| store.decode_or_damaged(&hint_key, bytes)).unwrap_or_default();
    if !kept.merge(object) {
        return Ok(());
    }
    if kept.is_partial() {
        lost_hint(store, batch, target);
        kept = kept.with_partial(false);
    }
    let bytes = Bytes::from(record::encode(&hint_key, &kept));
    let bytes_now = hint_key.len() + bytes.len();
    let hint_bytes_max = store.options.hint_bytes_max;
    let totals = batch.totals(store, target);
    let after = totals.bytes + bytes_now as u64 - bytes_before as u64;
    if after > hint_bytes_max {
        totals.overflowed = true;
        lock(&store.overflows).insert(target, clock::now());
        return Err(StoreError::HintsFull);
    }
    if totals.keys == 0 {
        totals.since_ms = now_ms;
    }
    totals.keys += u64::from(bytes_before == 0);
    totals.bytes = after;
    batch.changes.push(Change {
        hint_key: hint_key.clone(),
        keys: i64::from(bytes_before == 0),
        bytes: bytes_now as i64 - bytes_before as i64,
        now_ms,
    });
    batch.write(Space::Hints, hint_key, bytes);
    Ok(())
}

/// What was kept of a key is damaged: what is missing there has to be found by comparing.
fn lost_hint(store: &Inner, batch: &mut Batch, target: Uid) {
    batch.totals(store, target).overflowed = true;
    lock(&store.overflows).insert(target, clock::now());
}

fn drop_hint(
    store: &Inner,
    batch: &mut Batch,
    (target, key): (Uid, &Key),
    digest: Option<Digest>,
) -> Result<(), StoreError> {
    let stored_key = record::stored_key(key);
    let hint_key = hint_key(target, &stored_key);
    let Some(bytes) = batch.newest(store, Space::Hints, &hint_key)? else { return Ok(()) };
    let length = (hint_key.len() + record::length(&hint_key, &bytes)) as u64;
    if let Some(digest) = digest {
        match store.decode_or_damaged(&hint_key, bytes) {
            kept if kept.is_partial() => lost_hint(store, batch, target),
            kept if Digest::of(&stored_key, &kept) != digest => return Ok(()), // it has grown meanwhile
            _ => {}
        }
    }
    let totals = batch.totals(store, target);
    totals.keys = totals.keys.saturating_sub(1);
    totals.bytes = totals.bytes.saturating_sub(length);
    let gone = Change { hint_key: hint_key.clone(), keys: -1, bytes: -(length as i64), now_ms: 0 };
    batch.changes.push(gone);
    batch.write(Space::Hints, hint_key, Bytes::new());
    Ok(())
}
