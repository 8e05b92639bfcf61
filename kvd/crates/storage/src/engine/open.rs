//! Opens a store: verifies that its files belong to this node, replays the log and starts the
//! background threads.

use super::ballots::{Ballots, FACT_BALLOTS};
use super::hint_arcs::Arcs;
use super::job::{QUEUE_KIB_MAX, QUEUE_WRITES_MAX};
use super::state::{Activity, Checkpoint, Inner, StoreOptions};
use super::store::Store;
use super::writer::{FACT_CEILING, LOG_BYTES_PER_MEMTABLE_BYTE, Writer};
use super::{checkpoint, hint_totals, value_log_gc};
use crate::disk::Disk;
use crate::identity::{Directory, DirectoryError};
use crate::locks::lock;
use crate::memtable::{Memtable, Memtables};
use crate::record;
use crate::reserve::{self, Reserve};
use crate::segments::Segments;
use crate::shards::{self, DatabaseError, ShardError, Shards};
use crate::wal::{self, Entry, Log, Spares};
use bytes::Bytes;
use kvd_core::id::Uid;
use kvd_core::version::hlc::{Counter, HybridClock};
use kvd_runtime::clock;
use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError};
use std::sync::{Arc, Condvar, Mutex, RwLock, Weak};
use std::thread::JoinHandle;
use std::time::Duration;
use tokio::sync::{Semaphore, mpsc, watch};

/// The maximum number of records marked as corrupt in one checkpoint after a log segment is lost.
const SHOWN_AT_ONCE: usize = 10_000;

/// The time without a segment rotation after which surplus spare segments are removed.
const SPARES_KEPT_FOR: Duration = Duration::from_secs(30);

/// An error that prevents a store from being opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The data directory is unusable.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The contents of the store's files are unusable.
    #[error(
        "failed to open the store files in {0}: {1}; restore them from a backup, or remove the \
         data directory and rejoin the cluster as a new node"
    )]
    Files(String, String),
    /// The operating system failed to read or write the store's files. Their contents may be
    /// intact.
    #[error(
        "I/O error on the store files in {0}: {1}; no data was discarded; check that the disk is \
         healthy, writable and not full, then restart the node"
    )]
    Refused(String, String),
}

impl OpenError {
    fn of_shard(directory: &Directory, error: ShardError) -> Self {
        let path = directory.path().to_owned();
        match error {
            ShardError::Missing(name) => DirectoryError::DatabaseMissing(path, name).into(),
            ShardError::Unusable(name, why) => {
                Self::Files(format!("{}/{name}", path.display()), why)
            }
            ShardError::Refused(why) => Self::Refused(path.display().to_string(), why),
            ShardError::Misplaced(name) => {
                let why = format!("{name} belongs to a different token range");
                Self::Files(path.display().to_string(), why)
            }
        }
    }

    fn of_database(place: &str, error: &DatabaseError) -> Self {
        match shards::refusal(error) {
            Some(refusal) => Self::Refused(place.to_owned(), refusal.to_string()),
            None => Self::Files(place.to_owned(), error.to_string()),
        }
    }

    fn mixed(directory: &Directory, inside: [u8; 16]) -> Self {
        let (path, outside) = (directory.path().to_owned(), directory.uid());
        let inside = Uid::from_bytes(inside);
        DirectoryError::Mixed { path, outside, inside }.into()
    }
}

impl Store {
    /// Opens the store on `disk`, creating its files on the first start.
    ///
    /// Verifies that the files belong to the node that owns `directory`, writes a new boot ID, and
    /// replays the log.
    pub fn open(
        directory: &mut Directory,
        disk: Arc<dyn Disk>,
        options: &StoreOptions,
    ) -> Result<Self, OpenError> {
        let place = disk.place();
        let in_words = |error| OpenError::of_database(&place, &error);
        let refused = |error: io::Error| OpenError::Refused(place.clone(), error.to_string());
        let is_ours = |name: &String| shards::is_one(name) || wal::is_segment(name);
        if !directory.is_new() && !disk.list().map_err(refused)?.iter().any(is_ours) {
            directory.wiped()?;
        }
        let reserve = Reserve::open(Arc::clone(&disk), options.write_buffer_bytes);
        let reserve = reserve.map_err(refused)?;
        reserve.ensure_room(reserve::START_BYTES).map_err(refused)?;
        let shards = Shards::open(
            &*disk,
            (directory.is_new(), directory.says_stopped_cleanly()),
            options.cache_bytes,
        )
        .map_err(|error| OpenError::of_shard(directory, error))?;
        let signs = shards.signs().map_err(in_words)?;
        let uid = directory.uid().to_bytes();
        if let Some(inside) = signs.uids.iter().flatten().find(|inside| **inside != uid) {
            return Err(OpenError::mixed(directory, *inside));
        }
        let has_begun = directory.has_begun();
        let life = directory.begin_life(signs.stop_mark, &signs.lives)?;
        shards.begin_life(uid, life).map_err(in_words)?;

        let mut memtable = Memtable::default();
        // Every shard has applied the log up to the minimum. Some shards may be further ahead, and
        // replaying the rest of the log restores their newer states.
        let applied = signs.applied.iter().copied().min().unwrap_or(0);
        let unread = (applied, has_begun);
        let log = Log::open(Arc::clone(&disk), options.segment_bytes, unread, |place, entry| {
            memtable.insert(entry.stored(place).detached());
        });
        let (mut log, replayed) = log.map_err(refused)?;
        directory.life_begun(life)?; // the log now exists
        directory.recovered(log.recovered());
        if !replayed.damage.is_empty() {
            directory.lost_data("the WAL is corrupt")?; // before the segment is recycled
        }
        let segments = Segments::new(Arc::clone(&disk));
        let gone = take_over(&shards, &mut log, &segments).map_err(in_words)?;
        if !gone.is_empty() {
            directory.lost_data("a WAL segment is missing")?;
            shards.merge_all().map_err(in_words)?; // the lookup uses the tables
            show_gone(&shards, &gone, applied).map_err(in_words)?;
        }
        let log_bytes = log.ended().len() as u64 * options.segment_bytes;
        if is_much((log_bytes, memtable.bytes()), options) {
            reserve.ensure_room(reserve::checkpoint_bytes(memtable.bytes())).map_err(refused)?;
            let memtable = std::mem::take(&mut memtable);
            let records =
                shards.records().and_then(|records| shards.records_with(&memtable, records));
            let records = records.map_err(in_words)?;
            shards.checkpoint(&memtable, log.number() - 1, records).map_err(in_words)?;
        }
        reserve.restore().map_err(refused)?;
        for damage in &replayed.damage {
            tracing::error!(
                ?damage,
                "WAL corruption detected: acknowledged writes were lost on this node and must be \
                 recovered from other replicas"
            );
        }
        let started =
            Self::start(directory, (disk, reserve), (shards, segments), (log, memtable), options);
        let store = started.map_err(in_words)?;
        store.inner.bad_records.store(replayed.damage.len() as u64, Ordering::Relaxed);
        Ok(store)
    }

    fn start(
        directory: &Directory,
        (disk, reserve): (Arc<dyn Disk>, Reserve),
        (shards, segments): (Shards, Segments),
        (mut log, memtable): (Log, Memtable),
        options: &StoreOptions,
    ) -> Result<Self, DatabaseError> {
        let keys = shards.records()?;
        let hints = hint_totals::load(&shards, &memtable)?;
        let ceiling = match memtable.facts.get(FACT_CEILING) {
            Some(ceiling) => Some(ceiling.clone()),
            None => shards.fact(FACT_CEILING)?,
        };
        let ballots = match memtable.facts.get(FACT_BALLOTS) {
            Some(ballots) => Some(ballots.clone()),
            None => shards.fact(FACT_BALLOTS)?,
        };
        let ceiling = ceiling.and_then(|bytes| bytes[..].try_into().ok());
        let ceiling = ceiling.map_or(Counter::default(), |c| Counter(u64::from_be_bytes(c)));
        // The replayed entries are durable in the log, so they can be served while they are
        // flushed. The flush is needed even if there are no entries. Otherwise a segment that is
        // reused before its rename is durable could be read under its old name, and its new
        // contents would be mistaken for corruption.
        let ended = Some(log.take_ended()).filter(|ended| !ended.is_empty());
        let frozen = ended.as_ref().map(|_| Arc::new(memtable));
        let (jobs, waiting) = mpsc::channel(QUEUE_WRITES_MAX);
        let inner = Arc::new(Inner {
            disk,
            reserve,
            shards,
            segments,
            memtables: RwLock::new(Memtables {
                active: Memtable::default(),
                frozen: frozen.clone(),
            }),
            options: options.clone(),
            overflows: Mutex::default(),
            retirable: Mutex::default(),
            opened: clock::now(),
            arcs: Mutex::new(Arcs::of(&hints)),
            hints: Mutex::new(hints),
            ballots: Mutex::new(Ballots::of_fact(ballots)),
            incarnation: RwLock::new(directory.incarnation()),
            jobs: Mutex::new(Some(jobs)),
            room: Arc::new(Semaphore::new(QUEUE_KIB_MAX)),
            compaction: watch::Sender::default(),
            threads: Mutex::new(Vec::new()),
            checkpoint: Mutex::new(Checkpoint { segments: ended, keys, ..Checkpoint::default() }),
            checkpoint_changed: Condvar::new(),
            stopped: watch::Sender::new(None),
            activity: Activity::default(),
            keys: keys.map(AtomicU64::new),
            is_counted: AtomicBool::new(frozen.is_none()),
            bad_records: AtomicU64::new(0),
            is_full: AtomicBool::default(),
            wants_all: AtomicBool::default(),
            brought_in: AtomicU64::default(),
            merges_owed_ms: AtomicU64::default(),
            first_recent: AtomicU64::new(log.number()),
            position: AtomicU64::new(log.recovered()),
        });
        let ((taken, when_taken), spares) = (std::sync::mpsc::sync_channel(1), log.spares());
        log.tell_when_taken(taken);
        let (collect, asked) = std::sync::mpsc::sync_channel(1);
        let writer = Writer::new(Arc::downgrade(&inner), log, HybridClock::resume(ceiling));
        let [checkpointer, collector, preparer] = [(); 3].map(|()| Arc::downgrade(&inner));
        let more_spares = Arc::clone(&spares);
        *lock(&inner.threads) = vec![
            thread("kvd-writer", move || writer.run(waiting)),
            thread("kvd-checkpoint", move || checkpoint::run(&checkpointer, &spares, &collect)),
            thread("kvd-collector", move || value_log_gc::run(&collector, &asked)),
            thread("kvd-segments", move || keep_ready(&preparer, &more_spares, &when_taken)),
        ];
        Ok(Self { inner })
    }
}

/// Returns whether the replayed data is so large that it must be flushed before the store serves
/// requests. This typically happens only after repeated crashes.
fn is_much((log_bytes, memtable_bytes): (u64, usize), options: &StoreOptions) -> bool {
    let memtable_max = 2 * options.write_buffer_bytes;
    memtable_bytes > memtable_max
        || log_bytes > (2 * memtable_max * LOG_BYTES_PER_MEMTABLE_BYTE) as u64
}

/// Registers the log segments that contain live records and recycles the others. Returns the
/// segments that the database references but that are missing.
fn take_over(
    shards: &Shards,
    log: &mut Log,
    segments: &Segments,
) -> Result<BTreeSet<u64>, DatabaseError> {
    let (spares, mut lying) = (log.spares(), shards.lying()?);
    for segment in log.take_applied() {
        if segments.is_empty(segment)? {
            spares.recycle(segment, true)?;
            continue;
        }
        match lying.remove(&segment) {
            Some(_) => segments.add(segment)?,
            None => spares.recycle(segment, false)?,
        }
    }
    for segment in log.ended().iter().chain([&log.number()]) {
        lying.remove(segment);
        segments.add(*segment)?;
    }
    Ok(lying.into_keys().collect())
}

/// Marks every record that was stored in a missing segment as corrupt in the database. Its digest
/// then differs from that of every intact copy, so it is recovered from other replicas.
fn show_gone(shards: &Shards, gone: &BTreeSet<u64>, applied: u64) -> Result<(), DatabaseError> {
    for (space, index) in shards::all_tables() {
        let mut after = Bytes::new();
        loop {
            let found = shards.lying_in((space, index), gone, (&after, SHOWN_AT_ONCE))?;
            let Some((last, _)) = found.last() else { break };
            after = last.clone();
            let mut memtable = Memtable::default();
            for (key, _) in found {
                let value = Bytes::from_static(record::NOTHING);
                memtable.insert(Entry::Record { space, key, value });
            }
            shards.checkpoint(&memtable, applied, shards.records()?)?;
        }
    }
    Ok(())
}

/// Replaces spare segments that have been used. Does nothing on a full disk, where the remaining
/// space is needed for writes that cannot wait.
fn replenish(store: &Weak<Inner>, spares: &Spares) -> io::Result<()> {
    let has_room = || store.upgrade().is_some_and(|store| store.reserve.is_whole());
    let prepare = || if has_room() { spares.prepare() } else { Ok(()) };
    prepare()?;
    if spares.are_enough() {
        return Ok(());
    }
    // Creating two segments at once could use up the reserve's whole safety margin.
    if let Some(store) = store.upgrade() {
        store.reserve.ensure_room_for_log(store.options.segment_bytes)?;
    }
    prepare()
}

/// Runs the thread that maintains the spare segments. It replenishes the pool whenever the writer
/// has `taken` a segment, trims the pool while the log is idle, and exits when the writer does.
fn keep_ready(store: &Weak<Inner>, spares: &Spares, taken: &Receiver<()>) {
    let mut outcome = replenish(store, spares);
    while outcome.is_ok() {
        outcome = match taken.recv_timeout(SPARES_KEPT_FOR) {
            Ok(()) => replenish(store, spares),
            Err(RecvTimeoutError::Timeout) => spares.trim(),
            Err(RecvTimeoutError::Disconnected) => return,
        };
    }
    if let (Err(error), Some(store)) = (outcome, store.upgrade()) {
        store.stop(&error);
    }
}

fn thread(name: &str, work: impl FnOnce() + Send + 'static) -> JoinHandle<()> {
    let named = std::thread::Builder::new().name(name.into());
    named.spawn(work).expect("failed to spawn a storage thread")
}
