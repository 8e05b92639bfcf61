//! The writer thread. It builds commit groups, appends them to the log, responds to callers, and freezes
//! the active memtable when it is full.

use super::apply::{
    decide, drop_hint, forget_ballots, keep_hint, merge, merge_outline, reap, shift, show_damage,
};
use super::batch::Batch;
use super::job::{Job, Prepared, Queued, Synced, answer_all};
use super::state::Inner;
use super::{hint_totals, retire, throttle};
use crate::error::StoreError;
use crate::locks::{lock, read, write};
use crate::record::{self, Placed};
use crate::wal::{Entry, Group, Log, Space};
use bytes::Bytes;
use kvd_core::id::{Incarnation, Uid};
use kvd_core::key::Key;
use kvd_core::version::hlc::HybridClock;
use kvd_core::version::object::{Action, Additions, Coordinated, Intent, Minter, Object};
use kvd_core::version::vector::Actor;
use kvd_runtime::{clock, preemption};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::Ordering;
use std::sync::{Arc, PoisonError, Weak};
use std::time::{Duration, Instant};
use tokio::sync::mpsc;

/// The name of the node metadata entry that stores the upper bound on this node's dot counters.
pub(super) const FACT_CEILING: &str = "clock_ceiling";

/// The maximum number of jobs in one commit group. Further jobs wait for the next group.
const GROUP_WRITES_MAX: usize = 512;

/// The size at which a commit group stops accepting writes that arrived after it was started.
const GATHERED_BYTES_MAX: usize = 128 * 1024;

/// The active memtable is also checkpointed when its log data reaches this multiple of the write
/// buffer size. This bounds the amount of log that a restart must replay.
pub(super) const LOG_BYTES_PER_MEMTABLE_BYTE: usize = 4;

/// The state of the store's single writer thread.
pub(super) struct Writer {
    store: Weak<Inner>,
    log: Log,
    clock: HybridClock,
    additions: Additions,
    /// The write buffer usage after the previous commit group, in bytes.
    fill: usize,
    /// The time at which the current checkpoint started: when its memtable was frozen, or when the
    /// merges ahead of it finished.
    checkpoint_began: Instant,
    /// The time at which the writer resumed after the previous throttling pause.
    went_on: Instant,
    throttle: throttle::Throttle,
    /// How long the next commit group waits for more writes.
    linger: Duration,
}

impl Writer {
    pub(super) fn new(store: Weak<Inner>, log: Log, clock: HybridClock) -> Self {
        Self {
            store,
            log,
            clock,
            additions: Additions::default(),
            fill: 0,
            checkpoint_began: clock::now(),
            went_on: clock::now(),
            throttle: throttle::Throttle::default(),
            linger: Duration::ZERO,
        }
    }

    pub(super) fn run(mut self, mut waiting: mpsc::Receiver<Queued>) {
        let (mut group, mut buffer) = (Vec::new(), Group::default());
        while waiting.blocking_recv_many(&mut group, GROUP_WRITES_MAX) > 0 {
            preemption::follow();
            let Some(store) = self.store.upgrade() else { return };
            let stopped = store.stopped.borrow().clone();
            if let Some(why) = stopped {
                let refuse = |(job, _): Queued| job.refuse(StoreError::Stopped(why.clone()));
                group.drain(..).for_each(refuse);
                continue;
            }
            let mut batch = Batch { log: buffer, ..Batch::default() };
            let mut has_gained = false;
            let outcome = match catch_unwind(AssertUnwindSafe(|| {
                has_gained = self.gather(&store, (&mut group, &mut waiting), &mut batch)?;
                self.commit(&store, &mut batch)
            })) {
                Ok(outcome) => outcome,
                Err(_) => Err(store.stop(&"the writer thread panicked")),
            };
            buffer = batch.log.emptied();
            if waiting.is_empty() && !has_gained {
                self.linger = Duration::ZERO; // every active client was already in this group
            }
            for caller in batch.synced {
                let _ = caller.send(outcome.clone()); // the caller may have stopped waiting
            }
            for caller in batch.counting {
                let counted = outcome.clone().and_then(|()| store.count_page());
                let _ = caller.send(counted); // the caller may have stopped waiting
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

    /// Applies the given jobs and any that arrive in the meantime, because one sync costs as much
    /// as applying dozens of jobs. Returns whether lingering added any jobs to the group.
    fn gather(
        &mut self,
        store: &Inner,
        (group, waiting): (&mut Vec<Queued>, &mut mpsc::Receiver<Queued>),
        batch: &mut Batch,
    ) -> Result<bool, StoreError> {
        let (mut places, mut has_gained) = (GROUP_WRITES_MAX, false);
        let mut linger = std::mem::take(&mut self.linger);
        while !group.is_empty() {
            places -= group.len();
            self.apply(store, group, batch)?;
            if batch.log.bytes() >= GATHERED_BYTES_MAX || places == 0 {
                break;
            }
            if waiting.is_empty() && !linger.is_zero() {
                // The prepared objects are being sent to the other replicas during this wait.
                std::thread::sleep(std::mem::take(&mut linger));
                has_gained = !waiting.is_empty();
            }
            group.extend(std::iter::from_fn(|| waiting.try_recv().ok()).take(places));
        }
        Ok(has_gained)
    }

    /// Applies jobs to `batch`, which also collects the callers to notify after the commit.
    fn apply(
        &mut self,
        store: &Inner,
        group: &mut Vec<Queued>,
        batch: &mut Batch,
    ) -> Result<(), StoreError> {
        group.reverse(); // pop jobs one by one, so that those left after an error can be rejected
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
                            let _ = prepared.send(Ok(done)); // the caller may have stopped waiting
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
                    let _ = prepared.send(Ok(made)); // the caller may have stopped waiting
                }
                Job::Merge { objects, makes_whole, synced } => {
                    batch.synced.push(synced);
                    for (key, object) in objects {
                        self.additions.note(&object);
                        merge(store, batch, &key, &object, makes_whole)?;
                    }
                }
                Job::MergeOutline { key, outline, merged, synced } => {
                    batch.synced.push(synced);
                    let outcome = merge_outline(store, batch, &key, &outline);
                    let _ = merged.send(outcome.clone()); // the caller may have stopped waiting
                    outcome?;
                }
                Job::Decide { key, ask, decided, synced } => {
                    batch.synced.push(synced);
                    match decide(store, batch, &key, ask) {
                        Err(stopped) if !matches!(stopped, StoreError::BadRecord) => {
                            let _ = decided.send(Err(stopped.clone()));
                            return Err(stopped);
                        }
                        outcome => _ = decided.send(outcome), // the caller may have stopped waiting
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
                Job::Retire { key, confirmed, synced } => {
                    batch.synced.push(synced);
                    retire::advance(store, batch, &key, confirmed)?;
                }
                Job::KeepHint { target, key, object, now_ms, synced } => {
                    match keep_hint(store, batch, (target, &key), (&object, None), now_ms) {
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
        Ok(())
    }

    /// Makes a commit group durable, and then visible to readers.
    fn commit(&mut self, store: &Inner, batch: &mut Batch) -> Result<(), StoreError> {
        for (target, totals) in batch.hints.clone() {
            let (name, value) = hint_totals::fact_of(target, totals);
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
        let took = began.elapsed();
        store.activity.log.add(took);
        self.linger = throttle::linger(batch.written.len(), took);
        store.activity.writes.add_many(batch.written.len() as u64);
        drop(writing);
        store.position.store(self.log.position(), Ordering::Release);
        let written = std::mem::take(&mut batch.written).into_iter();
        let written = written.map(|(entry, within)| entry.stored((segment, offset + within)));
        let written: Vec<Entry> = written.collect();
        let mut recent = write(&store.memtables);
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
        let without_values = |placed: &Placed| placed.before_write(intent);
        let local = batch.current(store, &stored_key, without_values)?;
        let is_new = local.is_none();
        let incarnation = *read(&store.incarnation);
        let done = self.mint(batch, (key, local), intent, incarnation, (now_ms, fresh_actor))?;
        let bytes = Bytes::from(record::encode(&stored_key, &done.object));
        let object_at = bytes.len() - done.object.encoded_len();
        let encoded = bytes.slice(object_at..);
        let amendment = batch.amendment(store, (Space::Records, &stored_key), &done.object)?;
        batch.record(stored_key, amendment.unwrap_or(bytes), is_new);
        retire::note(store, key, &done.object);
        Ok(Prepared::new(encoded, &done, intent, now_ms))
    }

    /// Coordinates a write as a fallback, because no replica is reachable. The hint for `primary`
    /// serves as this node's copy, so all writes share one actor until that hint is delivered.
    fn stand_in(
        &mut self,
        store: &Inner,
        batch: &mut Batch,
        (home, key): (Uid, &Key),
        intent: &Intent,
        (now_ms, fresh_actor): (u64, Actor),
    ) -> Result<Prepared, StoreError> {
        let hint_key = hint_totals::hint_key(home, &record::stored_key(key));
        let hint = batch.newest(store, Space::Hints, &hint_key)?;
        let local = hint.and_then(|bytes| record::decode(&hint_key, bytes).ok());
        let incarnation = *read(&store.incarnation);
        let done = self.mint(batch, (key, local), intent, incarnation, (now_ms, fresh_actor))?;
        keep_hint(store, batch, (home, key), (&done.object, done.object.mine()), now_ms)?;
        Ok(Prepared::new(done.object.encode().into(), &done, intent, now_ms))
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
        let done = match intent.action {
            Action::Add(by) => self.additions.coordinate(local, (intent, by), checksum, minter)?,
            Action::Write | Action::Touch => Object::coordinate(local, intent, minter)?,
        };
        if let Some(ceiling) = done.ceiling {
            batch.fact(FACT_CEILING, Bytes::copy_from_slice(&ceiling.0.to_be_bytes()));
        }
        Ok(done)
    }

    /// Freezes the active memtable if it is full or a checkpoint has been requested. Also applies
    /// backpressure while merges or the previous checkpoint are behind.
    fn freeze(&mut self, store: &Inner, asked: Vec<Synced>) {
        let bytes = read(&store.memtables).active.bytes();
        // Repeated overwrites of one key grow the log but not the memtable.
        let fill = bytes.max(self.log.appended() as usize / LOG_BYTES_PER_MEMTABLE_BYTE);
        let taken = fill.saturating_sub(std::mem::replace(&mut self.fill, fill));
        let limit = store.options.write_buffer_bytes;
        let merges = Duration::from_millis(store.merges_owed_ms.load(Ordering::Relaxed));
        let left = (2 * limit).saturating_sub(fill);
        std::thread::sleep(self.throttle.wait(self.went_on.elapsed(), (taken, left), merges));
        self.went_on = clock::now();
        if !merges.is_zero() {
            self.checkpoint_began = self.went_on;
        }
        // Freezing starts a new segment, so freeze slightly early instead of just after a rotation.
        let is_convenient = || {
            self.log.is_nearly_full()
                && fill >= limit / 8 * 7
                && lock(&store.checkpoint).segments.is_none()
        };
        if asked.is_empty() && fill < limit && !is_convenient() {
            return;
        }
        let is_last = lock(&store.jobs).is_none();
        let mut checkpoint = lock(&store.checkpoint);
        if checkpoint.segments.is_some() && fill < 2 * limit && !is_last {
            // The previous checkpoint is still running, and the write buffer still has space.
            checkpoint.next.extend(asked);
            if merges.is_zero() {
                let pause = throttle::pause(taken, left, self.checkpoint_began.elapsed());
                drop(store.checkpoint_changed.wait_timeout(checkpoint, pause));
            }
            return;
        }
        while checkpoint.segments.is_some() && store.stopped.borrow().is_none() {
            let changed = store.checkpoint_changed.wait(checkpoint);
            checkpoint = changed.unwrap_or_else(PoisonError::into_inner);
        }
        let stopped = store.stopped.borrow().clone();
        if let Some(why) = stopped {
            return answer_all(asked, &Err(StoreError::Stopped(why)));
        }
        if read(&store.memtables).active.is_empty() {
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
                (self.fill, self.checkpoint_began) = (0, clock::now());
                let mut recent = write(&store.memtables);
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
