//! What the handles and threads of one store have in common, and what is read through it.

use super::ballots::Ballots;
use super::compaction::Compaction;
use super::hint_arcs::Arcs;
use super::hint_totals::HintTotals;
use super::job::{Answer, Job, QUEUE_KIB_MAX, Queued, Synced};
use crate::disk::Disk;
use crate::error::StoreError;
use crate::locks::{lock, read};
use crate::memtable::Memtables;
use crate::record::{self, Place};
use crate::reserve::{self, Reserve};
use crate::scan_chunk::{ScanChunk, ScanFilter};
use crate::segments::Segments;
use crate::shards::{DatabaseError, SHARDS, Shards};
use crate::wal::{Space, is_segment};
use bytes::Bytes;
use kvd_core::id::{Incarnation, Uid};
use kvd_core::key::Key;
use kvd_core::quorum::scan::Order;
use kvd_core::version::object::Object;
use kvd_runtime::metrics::{Counted, Latencies};
use proto_base::token::Token;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::io;
use std::ops::Bound;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Condvar, Mutex, RwLock};
use std::thread::JoinHandle;
use std::time::Instant;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

/// A page of a scan ends after so many bytes of objects.
pub(super) const PAGE_BYTES_MAX: usize = 2 * 1024 * 1024;

/// What a store is opened with.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// Memory the database may use for pages, bytes.
    pub cache_bytes: usize,
    /// The active memtable is checkpointed when it holds so many bytes. At twice as many, with the
    /// checkpoint before still under way, writes wait for it: memory holds at most four times as
    /// much.
    pub write_buffer_bytes: usize,
    /// Length of a segment of the log, bytes.
    pub segment_bytes: u64,
    /// Bytes of hints kept for one other node, at most. One more is not kept; what then is missing
    /// there is found by comparing.
    pub hint_bytes_max: u64,
}

/// What a store has done since it was opened.
#[derive(Debug, Default)]
pub struct Activity {
    /// Groups written to the log and synced, and how long that took.
    pub log: Latencies,
    /// Writes in them.
    pub writes: Counted,
    /// Checkpoints, and how long they took.
    pub checkpoints: Latencies,
}

/// One store, as its handles and its threads have it.
pub(super) struct Inner {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) reserve: Reserve,
    pub(super) shards: Shards,
    pub(super) segments: Segments,
    pub(super) memtables: RwLock<Memtables>,
    pub(super) options: StoreOptions,
    /// When a hint for a node was last not kept, or given up; not known of before the store was opened.
    pub(super) overflows: Mutex<BTreeMap<Uid, Instant>>,
    /// Keys that were written with more actors than they need.
    pub(super) retirable: Mutex<BTreeSet<Key>>,
    pub(super) opened: Instant,
    /// How much is kept for other nodes. Changed by the writer alone.
    pub(super) hints: Mutex<BTreeMap<Uid, HintTotals>>,
    /// The same by arc of the ring. Locked after `hints` where both are.
    pub(super) arcs: Mutex<Arcs>,
    pub(super) ballots: Mutex<Ballots>,
    /// Under which the writer names writes; changes when the last one is resumed or denied.
    pub(super) incarnation: RwLock<Incarnation>,
    pub(super) jobs: Mutex<Option<mpsc::Sender<Queued>>>,
    pub(super) room: Arc<Semaphore>,
    pub(super) compaction: watch::Sender<Compaction>,
    /// The writer first.
    pub(super) threads: Mutex<Vec<JoinHandle<()>>>,
    /// The thread that makes checkpoints locks it while it writes the database, and the writer holds it
    /// while it writes the log: so who holds it never waits for the reserve's `database`.
    pub(super) checkpoint: Mutex<Checkpoint>,
    /// Notified whenever `checkpoint` changes.
    pub(super) checkpoint_changed: Condvar,
    /// Why the store stopped; `None` while it works.
    pub(super) stopped: watch::Sender<Option<String>>,
    pub(super) activity: Activity,
    /// Records in each file of the database, with those that are recent.
    pub(super) keys: [AtomicU64; SHARDS],
    /// Whether the keys that were read back from the log at the start are among them.
    pub(super) is_counted: AtomicBool,
    pub(super) bad_records: AtomicU64,
    /// The disk is so full that the node takes no puts.
    pub(super) is_full: AtomicBool,
    /// Whatever room there is is to be given back.
    pub(super) wants_all: AtomicBool,
    /// Memtables that the database was given, each counted before it ceases to be recent.
    pub(super) brought_in: AtomicU64,
    /// How much longer the merges take that the frozen memtable waits for, about; 0: it waits for none.
    pub(super) merges_owed_ms: AtomicU64,
    /// The first segment of the log that the active memtable has something of.
    pub(super) first_recent: AtomicU64,
    /// How far the log has got.
    pub(super) position: AtomicU64,
}

/// The checkpoint that is to be made, or is being made.
#[derive(Default)]
pub(super) struct Checkpoint {
    /// Segments of the log that hold the frozen memtable and nothing newer.
    pub(super) segments: Option<Vec<u64>>,
    /// How many records each file of the database then has.
    pub(super) keys: [u64; SHARDS],
    pub(super) waiting: Vec<Synced>,
    /// Who asked when nothing was recent: runs may be there to be merged.
    pub(super) asked: Vec<Synced>,
    /// Who asked for one while this was under way: theirs is the next.
    pub(super) next: Vec<Synced>,
    /// A compaction is wanted, or under way.
    pub(super) compact: bool,
    /// No more will come.
    pub(super) closing: bool,
}

impl Inner {
    /// How many records there are for each file of the database.
    pub(super) fn keys(&self) -> [u64; SHARDS] {
        std::array::from_fn(|index| self.keys[index].load(Ordering::Relaxed))
    }

    /// Hands a job to the writer.
    pub(super) fn submit(&self, job: Job, bytes: usize) {
        let _fail_stop = kvd_runtime::panics::fail_stop();
        if let Err(error) = self.working() {
            return job.refuse(error);
        }
        let kib = (bytes / 1024 + 1).min(QUEUE_KIB_MAX) as u32;
        let Ok(room) = Arc::clone(&self.room).try_acquire_many_owned(kib) else {
            return job.refuse(StoreError::Overloaded);
        };
        let jobs = lock(&self.jobs).clone();
        let (job, error) = match jobs {
            None => (job, StoreError::Stopped("the node is shutting down".into())),
            Some(jobs) => match jobs.try_send((job, room)) {
                Ok(()) => return,
                Err(mpsc::error::TrySendError::Full((job, _))) => (job, StoreError::Overloaded),
                Err(mpsc::error::TrySendError::Closed((job, _))) => {
                    (job, StoreError::Stopped("the writer ended".into()))
                }
            },
        };
        job.refuse(error);
    }

    pub(super) fn working(&self) -> Result<(), StoreError> {
        match &*self.stopped.borrow() {
            None => Ok(()),
            Some(why) => Err(StoreError::Stopped(why.clone())),
        }
    }

    /// Has what is recent brought into the database. The result comes when it is there.
    pub(super) fn ask_for_checkpoint(&self) -> Answer<()> {
        let (done, when_done) = oneshot::channel();
        self.submit(Job::Checkpoint { done }, 0);
        when_done
    }

    pub(super) fn record(&self, stored_key: &[u8]) -> Result<Option<Bytes>, DatabaseError> {
        self.newest(Space::Records, stored_key)
    }

    pub(super) fn newest(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, DatabaseError> {
        let _reading = self.segments.reading();
        self.stored(space, key)?.map(|stored| self.resolve(key, stored)).transpose()
    }

    /// The record that `stored` is or points to. The caller must have held a `Reading` since it got `stored`.
    pub(super) fn resolve(&self, key: &[u8], stored: Bytes) -> Result<Bytes, DatabaseError> {
        match record::place(key, &stored) {
            Some(place) => Ok(record::resolve(key, stored, self.segments.read(place)?)),
            None => Ok(stored),
        }
    }

    /// The same as the database has it: of a large record its place.
    pub(super) fn stored(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, DatabaseError> {
        let _fail_stop = kvd_runtime::panics::fail_stop();
        // The database second: what leaves the active memtable in between is in it by then.
        let recent = read(&self.memtables).record(space, key).cloned();
        match recent {
            Some(recent) => Ok(Some(recent).filter(|record| !record.is_empty())), // else it is gone
            None => self.shards.record(space, key),
        }
    }

    /// A key's record, its checksum proven by `open`.
    pub(super) fn proven<T>(
        &self,
        key: &Key,
        open: impl FnOnce(&[u8], Bytes) -> Result<T, record::BadRecord>,
    ) -> Result<Option<T>, StoreError> {
        let _fail_stop = kvd_runtime::panics::fail_stop();
        let stored_key = record::stored_key(key);
        let found = self.record(&stored_key).map_err(|error| self.stop(&error))?;
        found.map(|bytes| self.opened(&stored_key, bytes, open)).transpose()
    }

    /// What is in a record. A bad one is counted and logged.
    pub(super) fn opened<T>(
        &self,
        stored_key: &[u8],
        record: Bytes,
        open: impl FnOnce(&[u8], Bytes) -> Result<T, record::BadRecord>,
    ) -> Result<T, StoreError> {
        open(stored_key, record).map_err(|why| {
            self.note_bad_record(stored_key, &why);
            StoreError::BadRecord
        })
    }

    /// What there is from a stored key through a token of what is wanted, up to about `limit` records.
    pub(super) fn records_in(
        &self,
        range: (&[u8], Token),
        wanted: ScanFilter<'_>,
        limit: usize,
    ) -> Result<ScanChunk, DatabaseError> {
        self.with_records(|| self.stored_in(range, wanted, limit), false)
    }

    /// What is `found`, up to a page of it, with the records themselves where it has their places; unless their
    /// `outlines` will do.
    pub(super) fn with_records(
        &self,
        find: impl FnOnce() -> Result<ScanChunk, DatabaseError>,
        outlines: bool,
    ) -> Result<ScanChunk, DatabaseError> {
        let _reading = self.segments.reading();
        let mut found = find()?;
        found.cut(PAGE_BYTES_MAX, record::length);
        let places = found.records.iter().enumerate();
        let places = places.filter_map(|(at, (key, it))| {
            let place = record::place(key, it)?;
            (!outlines || record::outline(it).is_none()).then_some((place, at))
        });
        let mut places: Vec<(Place, usize)> = places.collect();
        places.sort_unstable(); // read as they lie
        let (places, positions): (Vec<Place>, Vec<usize>) = places.into_iter().unzip();
        for (record, at) in self.segments.read_all(&places)?.into_iter().zip(positions) {
            let (key, stored) = &mut found.records[at];
            *stored = record::resolve(key, std::mem::take(stored), record);
        }
        Ok(found)
    }

    /// The same as the database has them: of large records their places.
    pub(super) fn stored_in(
        &self,
        (start, through): (&[u8], Token),
        wanted: ScanFilter<'_>,
        limit: usize,
    ) -> Result<ScanChunk, DatabaseError> {
        // No further: beyond it may be thousands of records that nobody asked for.
        let end = through.0.checked_add(1).map(u128::to_be_bytes);
        let end = end.as_ref().map_or(Bound::Unbounded, |end| Bound::Excluded(&end[..]));
        if matches!(end, Bound::Excluded(end) if start >= end) {
            return Ok(ScanChunk::default());
        }
        let recent = read(&self.memtables).scan_chunk(Space::Records, (start, end), wanted, limit);
        let bounds = (limit, PAGE_BYTES_MAX);
        let older = self.shards.scan_chunk(Space::Records, (start, end), wanted, bounds)?;
        Ok(recent.over(older, Order::Ascending))
    }

    /// The records from stored key `low` on to `high`, which is above it and in the same group, in this
    /// order: up to a page of them.
    pub(super) fn records_of_group(
        &self,
        range: (&[u8], &[u8]),
        (order, outlines): (Order, bool),
        limit: usize,
    ) -> Result<ScanChunk, DatabaseError> {
        let find = || {
            let recent = read(&self.memtables).walk(range, order, limit);
            let older = self.shards.walk(range, order, (limit, PAGE_BYTES_MAX))?;
            Ok(recent.over(older, order))
        };
        self.with_records(find, outlines)
    }

    /// The object in `bytes`. A bad record is counted and logged, and holds nothing.
    pub(super) fn decode_or_damaged(&self, stored_key: &[u8], bytes: Bytes) -> Object {
        record::decode(stored_key, bytes).unwrap_or_else(|why| {
            self.note_bad_record(stored_key, &why);
            Object::damaged()
        })
    }

    pub(super) fn note_bad_record(&self, stored_key: &[u8], why: &record::BadRecord) {
        self.bad_records.fetch_add(1, Ordering::Relaxed);
        let key = record::parse_key(stored_key).map(|(_, _, key)| key.escape_ascii().to_string());
        tracing::error!(key = key.as_deref().unwrap_or("?"), %why, "bad record, taken as absent");
    }

    /// Sees to it that `bytes` more fit on the disk, with the reserve if it must be.
    pub(super) fn ensure_room(&self, bytes: u64) -> Result<(), StoreError> {
        self.reserve.ensure_room(bytes).map_err(|error| self.stop(&error))
    }

    /// The same for the writer.
    pub(super) fn ensure_room_for_log(&self, bytes: u64) -> Result<(), StoreError> {
        self.reserve.ensure_room_for_log(bytes).map_err(|error| self.stop(&error))
    }

    pub(super) fn data_bytes(&self) -> io::Result<u64> {
        let used = |name: &String| match self.disk.used(name) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(0), // renamed just now
            used => used,
        };
        let names = self.disk.list()?;
        let others = names.iter().filter(|name| *name != reserve::NAME && !is_segment(name));
        Ok(self.segments.bytes() + others.map(used).sum::<io::Result<u64>>()?)
    }

    /// Stops the store for good, the first reason kept.
    pub(super) fn stop(&self, error: &dyn fmt::Display) -> StoreError {
        let why = match self.shards.first_error() {
            Some(first) => format!("{}: {first}", self.disk.place()),
            None => format!("{}: {error}", self.disk.place()),
        };
        self.stopped.send_if_modified(|stopped| {
            let first = stopped.is_none();
            stopped.get_or_insert_with(|| why.clone());
            first
        });
        self.checkpoint_changed.notify_all();
        StoreError::Stopped(why)
    }
}
