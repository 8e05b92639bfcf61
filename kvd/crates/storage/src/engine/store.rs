//! The store as its callers have it: reads, and writes that they hand over and wait for.

use super::compaction::Compaction;
use super::job::{Answer, Job, Made, Prepared};
use super::state::{Activity, Inner};
use crate::disk::Room;
use crate::error::StoreError;
use crate::locks::{lock, read, write};
use crate::wal::Space;
use crate::{record, reserve};
use bytes::Bytes;
use kvd_core::id::{Incarnation, Uid};
use kvd_core::key::Key;
use kvd_core::repair::merkle::Digest;
use kvd_core::version::object::{Intent, Object, Outline, Rank};
use kvd_core::version::vector::{Actor, Dot};
use kvd_runtime::clock;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::thread::JoinHandle;
use tokio::sync::{oneshot, watch};

/// A node's records and its few facts, on its own disk. Cheap to clone.
#[derive(Clone)]
pub struct Store {
    pub(super) inner: Arc<Inner>,
}

/// A copy of a key, encoded.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Encoded {
    /// All of it.
    Whole(record::Opened),
    /// All but the values, as [`kvd_core::version::object::Outline`] has it.
    Outline(Bytes),
}

/// Sizes, for people.
#[derive(Clone, Copy, Debug, Default)]
pub struct Facts {
    /// Records stored, tombstones included.
    pub keys: u64,
    /// What its files take on the disk, log included and reserve not, bytes.
    pub data_bytes: u64,
    /// Records found bad since the start, and groups of the log found damaged at it.
    pub bad_records: u64,
}

impl Store {
    /// This node's copy of `key`; [`StoreError::BadRecord`] if its checksum fails.
    pub fn read(&self, key: &Key) -> Result<Option<Object>, StoreError> {
        self.inner.working()?;
        self.inner.proven(key, record::decode)
    }

    /// The same, still encoded: what a peer that asks is sent.
    pub fn read_encoded(&self, key: &Key) -> Result<Option<record::Opened>, StoreError> {
        self.inner.working()?;
        self.inner.proven(key, record::open)
    }

    /// The same, or all of it but the values, where that saves reading these.
    pub fn read_outlined(&self, key: &Key) -> Result<Option<Encoded>, StoreError> {
        self.inner.working()?;
        let stored_key = record::stored_key(key);
        let stored = self.inner.stored(Space::Records, &stored_key);
        let Some(stored) = stored.map_err(|error| self.inner.stop(&error))? else {
            return Ok(None);
        };
        if record::place(&stored_key, &stored).is_none() {
            let opened = self.inner.opened(&stored_key, stored, record::open)?;
            return Ok(Some(Encoded::Whole(opened)));
        }
        match record::outline(&stored) {
            Some(outline) => Ok(Some(Encoded::Outline(outline))),
            None => Ok(self.read_encoded(key)?.map(Encoded::Whole)),
        }
    }

    /// The one write that this node has of `key`, where the newest wins: without reading the value.
    pub fn newest(&self, key: &Key) -> Option<(Rank, Dot)> {
        let stored_key = record::stored_key(key);
        // An error of the disk shows in what was asked of it before.
        let stored = self.inner.stored(Space::Records, &stored_key).ok()??;
        record::newest(&stored_key, &stored)
    }

    /// Applies a client's write under this node's actor. The first result comes when the object is
    /// made, the second when it is on disk.
    ///
    /// With `stand_in_for`, this node is no replica of the key: the write is applied to the hint for
    /// that replica.
    pub fn coordinate(
        &self,
        key: Key,
        intent: Intent,
        stand_in_for: Option<Uid>,
        now_ms: u64,
        fresh_actor: Actor,
    ) -> (Answer<Prepared>, Answer<()>) {
        kvd_runtime::panics::inject("storage", key.bytes());
        let bytes = intent.size();
        let (prepared, when_prepared) = oneshot::channel();
        let (synced, when_synced) = oneshot::channel();
        let job =
            Job::Coordinate { key, intent, stand_in_for, now_ms, fresh_actor, prepared, synced };
        self.inner.submit(job, bytes);
        (when_prepared, when_synced)
    }

    /// The same of writes of many keys, in this order: this node is a replica of each. Each with the actor it
    /// is named by if its key needs a new one.
    pub fn coordinate_all(
        &self,
        writes: Vec<(Key, Intent, Actor)>,
        now_ms: u64,
    ) -> (Answer<Vec<Made>>, Answer<()>) {
        let bytes = writes.iter().map(|(_, intent, _)| intent.size()).sum();
        let (prepared, when_prepared) = oneshot::channel();
        let (synced, when_synced) = oneshot::channel();
        self.inner.submit(Job::CoordinateAll { writes, now_ms, prepared, synced }, bytes);
        (when_prepared, when_synced)
    }

    /// Merges another replica's object into this node's copy. The result comes when it is on disk.
    /// What is merged into a damaged copy leaves a partial one, and so does a partial object that is
    /// merged into any.
    pub fn merge(&self, key: Key, object: Object) -> Answer<()> {
        self.submit_merge(vec![(key, object)], false)
    }

    /// The same of many keys, together: the result comes when all are on disk.
    pub fn merge_all(&self, objects: Vec<(Key, Object)>) -> Answer<()> {
        self.submit_merge(objects, false)
    }

    /// Merges another replica's outline into this node's copy, without reading or writing a value. The first
    /// result is false if nothing was changed because the merge needs the whole object. The second comes when
    /// the merged copy is on disk.
    pub fn merge_outline(&self, key: Key, outline: Outline) -> (Answer<bool>, Answer<()>) {
        let (merged, when_merged) = oneshot::channel();
        let (synced, when_synced) = oneshot::channel();
        self.inner.submit(Job::MergeOutline { key, outline, merged, synced }, 0);
        (when_merged, when_synced)
    }

    /// [`Store::merge`] of the join of enough other replicas' copies: a damaged or partial copy is whole with
    /// it, or gone, if none of them has anything.
    pub fn make_whole(&self, key: Key, join: Object) -> Answer<()> {
        self.submit_merge(vec![(key, join)], true)
    }

    fn submit_merge(&self, objects: Vec<(Key, Object)>, makes_whole: bool) -> Answer<()> {
        let (synced, when_synced) = oneshot::channel();
        let bytes = objects.iter().map(|(_, object)| object.encoded_len()).sum();
        self.inner.submit(Job::Merge { objects, makes_whole, synced }, bytes);
        when_synced
    }

    /// This node's copy of a key is damaged and cannot be healed: from the next checkpoint on its digest says
    /// so too.
    pub fn show_damage(&self, key: Key) -> Answer<()> {
        let (synced, when_synced) = oneshot::channel();
        self.inner.submit(Job::ShowDamage { key, synced }, 0);
        when_synced
    }

    /// Takes away this node's copy of a key, if it is a tombstone and has not changed from `digest`.
    pub fn reap(&self, key: Key, digest: Digest) -> Answer<()> {
        let (synced, when_synced) = oneshot::channel();
        self.inner.submit(Job::Reap { key, digest, only_tombstone: true, synced }, 0);
        when_synced
    }

    /// Takes away this node's copy of a key that it is to hold no more, if it has not changed from
    /// `digest`.
    pub fn give_up(&self, key: Key, digest: Digest) -> Answer<()> {
        let (synced, when_synced) = oneshot::channel();
        self.inner.submit(Job::Reap { key, digest, only_tombstone: false, synced }, 0);
        when_synced
    }

    /// Keeps a fact of the node: its cluster, its layout.
    pub fn put_fact(&self, name: &str, value: Vec<u8>) -> Answer<()> {
        let (synced, when_synced) = oneshot::channel();
        self.inner.submit(Job::Fact { name: name.to_owned(), value, synced }, 0);
        when_synced
    }

    /// A fact kept by [`Store::put_fact`].
    pub fn fact(&self, name: &str) -> Result<Option<Vec<u8>>, StoreError> {
        self.inner.working()?;
        let recent = read(&self.inner.memtables).fact(name).cloned();
        let found = match recent {
            Some(value) => Some(value),
            None => self.inner.shards.fact(name).map_err(|error| self.inner.stop(&error))?,
        };
        Ok(found.filter(|value| !value.is_empty()).map(|value| value.to_vec()))
    }

    /// Brings what is recent into the database. The result comes when it is there.
    pub fn checkpoint(&self) -> Answer<()> {
        self.inner.ask_for_checkpoint()
    }

    /// The incarnation of the node under which it names writes.
    pub fn incarnation(&self) -> Incarnation {
        *read(&self.inner.incarnation)
    }

    /// From now on names writes under this incarnation of the node.
    pub fn live_as(&self, incarnation: Incarnation) {
        *write(&self.inner.incarnation) = incarnation;
    }

    /// What it has done.
    pub fn activity(&self) -> &Activity {
        &self.inner.activity
    }

    /// Sizes as they are now.
    pub fn facts(&self) -> Facts {
        Facts {
            keys: self.inner.keys().iter().sum(),
            data_bytes: self.inner.data_bytes().unwrap_or(0),
            bad_records: self.inner.bad_records.load(Ordering::Relaxed),
        }
    }

    /// How far its log has got: all up to there is on disk. It never goes back, over restarts too,
    /// unless something is lost.
    pub fn log_position(&self) -> u64 {
        self.inner.position.load(Ordering::Acquire)
    }

    /// Has every file of the database written anew, without the pages that are free in it, one
    /// after the other, unless that is under way; and the gaps in the log closed.
    pub fn compact(&self) {
        let begin = |compaction: &mut Compaction| {
            let begins = !compaction.running;
            if begins {
                let started_at_ms = clock::now_ms();
                *compaction = Compaction { running: true, started_at_ms, ..Default::default() };
            }
            begins
        };
        // The lock first: what ended must not be taken for what begins.
        let mut checkpoint = lock(&self.inner.checkpoint);
        if self.inner.compaction.send_if_modified(begin) {
            checkpoint.compact = true;
            self.inner.wants_all.store(true, Ordering::Relaxed);
            self.inner.checkpoint_changed.notify_all();
        }
    }

    /// How compaction is going.
    pub fn compaction(&self) -> watch::Receiver<Compaction> {
        self.inner.compaction.subscribe()
    }

    /// Whether the disk is so full that the node takes no puts: then the room of all that is overwritten and deleted
    /// is given back at once.
    pub fn set_full(&self, is_full: bool) {
        self.inner.is_full.store(is_full, Ordering::Relaxed);
    }

    /// Makes the reserve again once there is room for it. Whether it is whole: while it is not,
    /// nothing should be taken in that can wait.
    pub fn tend_reserve(&self) -> Result<bool, StoreError> {
        self.inner.working()?;
        self.inner.reserve.restore().map_err(|error| self.inner.stop(&error))
    }

    /// The file system it is on.
    pub fn room(&self) -> Room {
        self.inner.disk.room()
    }

    /// Changes to the reason once the store has stopped.
    pub fn stopped(&self) -> watch::Receiver<Option<String>> {
        self.inner.stopped.subscribe()
    }

    /// Does what waits, brings everything into the database, ends, and leaves a mark as the last
    /// thing on disk. Returns the mark, or nothing if the store has stopped and not all is on disk.
    pub fn close(&self) -> Option<u128> {
        let (done, brought_in) = oneshot::channel();
        // The last job there is; it waits for its place, and takes none of the room for objects.
        let jobs = lock(&self.inner.jobs).take()?;
        let no_room = Arc::clone(&self.inner.room).try_acquire_many_owned(0).ok()?;
        let _ = jobs.blocking_send((Job::Checkpoint { done }, no_room)); // its answer tells
        drop(jobs);
        // The writer first: as long as it works it may wait for a checkpoint.
        let mut threads = std::mem::take(&mut *lock(&self.inner.threads)).into_iter();
        let _ = threads.next().map(JoinHandle::join); // a panic there has stopped the store
        lock(&self.inner.checkpoint).closing = true;
        self.inner.checkpoint_changed.notify_all();
        threads.for_each(|thread| drop(thread.join()));
        let done = brought_in.blocking_recv();
        done.ok()?.ok()?;
        self.inner.working().ok()?;
        self.inner.ensure_room(reserve::STOP_BYTES).ok()?;
        let mark = clock::random_u128();
        let left = self.inner.shards.end_life(mark);
        left.map_err(|error| self.inner.stop(&error)).ok()?;
        Some(mark)
    }
}
