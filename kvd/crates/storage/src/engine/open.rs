//! Opens a store: verifies that its files belong to this node, replays the log and starts the
//! background threads.

use super::appender::Appender;
use super::applier::{Applier, CLOCK_CEILING_ENTRY};
use super::ballots::{BALLOTS_ENTRY, BallotBounds};
use super::batch::Batch;
use super::commit_queue::CommitQueue;
use super::freezer::LOG_BYTES_PER_MEMTABLE_BYTE;
use super::hint_arcs::ArcCounts;
use super::job_queue::JobQueue;
use super::recovery::{self, RebuildError};
use super::state::{
    CheckpointState, Checkpoints, HintCounts, StoreInner, StoreOptions, WriteProgress, WriteRules,
};
use super::store::Store;
use super::writer::Writer;
use super::{checkpoint, hint_totals, position, value_log_gc};
use crate::damage::DamageLog;
use crate::disk::Disk;
use crate::identity::{DataDirectory, DirectoryError, RUN_FILES_LEVEL};
use crate::memtable::{Memtable, Memtables};
use crate::record;
use crate::reserve::{self, Reserve};
use crate::segments::{LiveBytes, Segments};
use crate::shards::{self, DatabaseError, OpenMode, ShardError, ShardFiles, Shards};
use crate::wal::{self, Corruption, Entry, Log, LogState, ReplayReport, SparePool};
use arc_swap::ArcSwap;
use bytes::Bytes;
use kvd_core::id::Uid;
use kvd_core::membership::data_loss::Damage;
use kvd_core::version::hlc::{Counter, HybridClock};
use kvd_runtime::clock;
use kvd_runtime::sync::{Mutex, RwLock};
use kvd_runtime::worker::{self, Worker};
use std::collections::BTreeSet;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;
use tokio::sync::{mpsc, watch};

/// The batch size, in records per checkpoint, for marking records as corrupt after a log segment
/// has been lost.
const MARK_BATCH_RECORDS: usize = 10_000;

/// The idle timeout for preallocated spare WAL segments. If the WAL does not rotate for this long,
/// surplus spare segments are deleted.
const SPARE_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// An error that prevents a store from being opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    /// The data directory is unusable.
    #[error(transparent)]
    Directory(#[from] DirectoryError),
    /// The store's files are corrupt or otherwise invalid.
    #[error(
        "failed to open the store files in {0}: {1}; no data was discarded; restore the original files \
         or, if other replicas have the data, move store/ elsewhere to start without data"
    )]
    Files(String, String),
    /// A database file is damaged, and an operator must intervene before it can be rebuilt.
    #[error("{0}")]
    Damaged(String),
    /// An I/O error occurred while reading or writing the store's files. The files are not
    /// necessarily corrupt.
    #[error(
        "I/O error on the store files in {0}: {1}; no data was discarded; check that the disk is \
         healthy, writable and not full, then restart the node"
    )]
    Io(String, String),
}

impl OpenError {
    fn from_shard_error(directory: &DataDirectory, error: ShardError) -> Self {
        let path = directory.path().to_owned();
        match error {
            ShardError::Missing(name) => DirectoryError::DatabaseMissing(path, name).into(),
            ShardError::Unusable(name, reason) => {
                Self::Files(format!("{}/{name}", path.display()), reason)
            }
            ShardError::Io(reason) | ShardError::DiskFull(reason) => {
                Self::Io(path.display().to_string(), reason)
            }
            ShardError::WrongTokenRange(name) => {
                let reason = format!("{name} belongs to a different token range");
                Self::Files(path.display().to_string(), reason)
            }
        }
    }

    fn from_database_error(location: &str, error: &DatabaseError) -> Self {
        match ShardError::from_database(location, error) {
            ShardError::Io(reason) | ShardError::DiskFull(reason) => {
                Self::Io(location.to_owned(), reason)
            }
            _ => Self::Files(location.to_owned(), error.to_string()),
        }
    }

    fn from_rebuild_error(directory: &DataDirectory, error: RebuildError) -> Self {
        match error {
            RebuildError::Refused(message) => Self::Damaged(message),
            RebuildError::Shard(error) => Self::from_shard_error(directory, error),
            RebuildError::Directory(error) => error.into(),
        }
    }

    /// Returns an error if any shard belongs to another node than `directory` does.
    fn check_owner(directory: &DataDirectory, uids: &[Option<[u8; 16]>]) -> Result<(), Self> {
        let (path, outside) = (directory.path().to_owned(), directory.uid());
        let owners = BTreeSet::from_iter(uids.iter().flatten().copied().map(Uid::from_bytes));
        let Some(&inside) = owners.iter().find(|owner| **owner != outside) else { return Ok(()) };
        let advice = if owners.len() == 1 {
            format!("delete identity.toml and run: kvd salvage --data-dir {}", path.display())
        } else {
            "if other replicas have the data, move store/ elsewhere to start without data"
                .to_owned()
        };
        Err(DirectoryError::NodeMismatch { path, outside, inside, advice }.into())
    }
}

/// The components of a store after recovery, before its threads have started.
struct RecoveredStore {
    boot_id: u128,
    disk: Arc<dyn Disk>,
    reserve: Arc<Reserve>,
    shards: Shards,
    segments: Segments,
    log: Log,
    /// The replayed entries that have not been flushed to the database.
    memtable: Memtable,
}

impl Store {
    /// Opens the store on `disk`, creating its files if the store is new.
    ///
    /// Rebuilds damaged shards, verifies that the files belong to the node that owns `directory`,
    /// replays the WAL, and writes a new boot ID.
    pub fn open(
        directory: &mut DataDirectory,
        disk: Arc<dyn Disk>,
        options: &StoreOptions,
    ) -> Result<Self, OpenError> {
        let io_error = |error: io::Error| OpenError::Io(disk.location(), error.to_string());
        shards::rebuild::recover_interrupted_installs(&*disk).map_err(io_error)?;
        let damage = DamageLog::open(Arc::clone(&disk)).map_err(io_error)?;
        let is_ours = |name: &String| shards::is_shard_file(name) || wal::is_segment_file(name);
        if !directory.is_new() && !disk.list().map_err(io_error)?.iter().any(is_ours) {
            directory.mark_wiped(&damage)?;
        }
        let reserve = Reserve::open(Arc::clone(&disk), options.write_buffer_bytes);
        let reserve = Arc::new(reserve.map_err(io_error)?);
        reserve.ensure_space(reserve::START_BYTES).map_err(io_error)?;
        if !reserve.is_allocated() && !reserve.has_headroom(0) {
            wal::remove_spares(&*disk).map_err(io_error)?;
        }

        // The loop ends because the number of rebuilds is limited.
        let files = || ShardFiles::new(&disk, &reserve, &damage, options.cache_bytes);
        loop {
            recovery::rebuild_damaged_shards(directory, &files(), &damage)
                .map_err(|error| OpenError::from_rebuild_error(directory, error))?;
            let was_new = directory.is_new();
            let opened = Self::open_files(
                directory,
                Arc::clone(&disk),
                Arc::clone(&reserve),
                files(),
                options,
            );
            if opened.is_ok() || was_new || damage.next_pending().is_none() {
                return opened;
            }
        }
    }

    fn open_files(
        directory: &mut DataDirectory,
        disk: Arc<dyn Disk>,
        reserve: Arc<Reserve>,
        files: ShardFiles,
        options: &StoreOptions,
    ) -> Result<Self, OpenError> {
        let location = disk.location();
        let database_error = |error| OpenError::from_database_error(&location, &error);
        let io_error = |error: io::Error| OpenError::Io(location.clone(), error.to_string());
        let mode = if directory.is_new() {
            OpenMode::Create
        } else if directory.has_stop_mark() {
            OpenMode::Clean
        } else {
            OpenMode::Recover
        };
        let shards = Shards::open(files, mode)
            .map_err(|error| OpenError::from_shard_error(directory, error))?;
        let headers = shards.read_headers().map_err(database_error)?;
        let uid = directory.uid().to_bytes();
        OpenError::check_owner(directory, &headers.uids)?;
        let log_state = if directory.has_booted() { LogState::Existing } else { LogState::New };

        let mut memtable = Memtable::default();
        let applied = headers.applied;
        let apply = |location, entry: Entry| {
            memtable.insert(entry.into_database_entry(location).into_detached());
        };
        let (log, replayed) = wal::replay(&*disk, options.segment_bytes, applied, log_state, apply)
            .map_err(io_error)?;
        shards.damage().count_corrected_bits(replayed.corrected_bits);
        // This precedes the boot, because an interrupted boot makes the log count as new.
        if let Some(corruption) = replayed.corruptions.first() {
            let (damage, name) = (shards.damage(), &corruption.segment);
            let reason = format!("the WAL is corrupt: {name} is damaged or missing");
            directory.record_damage(damage, Damage::UnreadableKeys, &reason)?;
            let retain = || retain_segments(&*disk, damage, &replayed, options.segment_bytes);
            reserve.retry_if_full(retain).map_err(io_error)?;
        }

        let position = position::choose(directory, &headers, (&shards, &memtable), log.position)
            .map_err(database_error)?;
        let boot_id =
            directory.begin_boot(shards.damage(), headers.stop_mark, &headers.boot_ids)?;
        shards.write_boot_id(uid, boot_id, position).map_err(database_error)?;
        shards.remove_unlisted_runs(&*disk).map_err(database_error)?;
        let mut log =
            Log::open(Arc::clone(&disk), Arc::clone(&reserve), options.segment_bytes, log)
                .map_err(io_error)?;
        directory.finish_boot(boot_id)?; // the log now exists
        directory.set_recovered_position(position);
        if directory.has_lost_data() || shards.damage().has_retained_files().map_err(io_error)? {
            hint_totals::recount(&shards, &memtable).map_err(database_error)?;
        }
        let segments = Segments::new(Arc::clone(&disk));
        let missing =
            register_live_segments(&shards, &mut log, &segments).map_err(database_error)?;
        if !missing.is_empty() {
            let reason = "a WAL segment is missing";
            directory.record_damage(shards.damage(), Damage::UnreadableValues, reason)?;
            mark_lost_records(&shards, &missing, applied).map_err(database_error)?;
        }
        let log_bytes = log.closed_segments().len() as u64 * options.segment_bytes;
        if needs_flush_before_serving(log_bytes, memtable.bytes(), options) {
            reserve
                .ensure_space(reserve::estimate_checkpoint_bytes(memtable.bytes()))
                .map_err(io_error)?;
            let memtable = Arc::new(std::mem::take(&mut memtable));
            shards.checkpoint(&memtable, log.active_segment() - 1, None).map_err(database_error)?;
        }
        reserve.restore().map_err(io_error)?;
        for damage in &replayed.corruptions {
            tracing::error!(
                ?damage,
                "WAL corruption detected: acknowledged writes were lost on this node and must be \
                 recovered from other replicas"
            );
        }
        let recovered = RecoveredStore { boot_id, disk, reserve, shards, segments, log, memtable };
        let store = Self::start(directory, recovered, options).map_err(database_error)?;
        store
            .inner
            .corruption
            .bad_records
            .store(replayed.corruptions.len() as u64, Ordering::Relaxed);
        Ok(store)
    }

    fn start(
        directory: &DataDirectory,
        recovered: RecoveredStore,
        options: &StoreOptions,
    ) -> Result<Self, DatabaseError> {
        let RecoveredStore { boot_id, disk, reserve, shards, segments, mut log, memtable } =
            recovered;
        let keys = shards.record_counts()?;
        let hints = hint_totals::load_totals(&shards, &memtable)?;
        let read_metadata = |name| match memtable.node_metadata(name) {
            Some(value) => Ok(Some(value)),
            None => shards.node_metadata(name),
        };
        let (ceiling, ballots) =
            (read_metadata(CLOCK_CEILING_ENTRY)?, read_metadata(BALLOTS_ENTRY)?);
        let ceiling = ceiling.and_then(|bytes| bytes[..].try_into().ok());
        let ceiling = ceiling.map_or(Counter::default(), |c| Counter(u64::from_be_bytes(c)));
        // The replayed entries are durable in the log, so they can be served while they are
        // flushed. The flush is needed even if there are no entries. Otherwise a segment that is
        // reused before its rename is durable could be read under its old name, and its new
        // contents would be mistaken for corruption.
        let ended = Some(log.take_closed_segments()).filter(|ended| !ended.is_empty());
        let frozen = ended.as_ref().map(|_| Arc::new(memtable));
        let applier = Applier::new(Batch::new(hints.clone()), HybridClock::resume(ceiling));
        let (queue, arrivals) = JobQueue::new();

        let inner = Arc::new(StoreInner {
            boot_id,
            activity: disk.activity().unwrap_or_default(),
            disk,
            reserve,
            shards,
            segments,
            spares: log.spares(),
            progress: WriteProgress {
                log_position: AtomicU64::new(log.recovered_position()),
                published_writes: AtomicU64::new(0),
                clock_ceiling: AtomicU64::new(ceiling.0),
                keys: keys.map(AtomicU64::new),
                is_replay_counted: AtomicBool::new(frozen.is_none()),
            },
            memtables: ArcSwap::from_pointee(Memtables { active: Arc::default(), frozen }),
            options: options.clone(),
            rules: WriteRules {
                incarnation: RwLock::new(directory.incarnation()),
                key_filter: RwLock::new(None),
                write_observer: RwLock::new(None),
            },
            queue,
            checkpoints: Checkpoints {
                state: Mutex::new(CheckpointState {
                    segments: ended,
                    ..CheckpointState::default()
                }),
                first_active_segment: AtomicU64::new(log.active_segment()),
                may_use_run_files: (directory.protocol_level() >= RUN_FILES_LEVEL).into(),
                ..Checkpoints::default()
            },
            reclamation: Default::default(),
            hints: HintCounts {
                arcs: Mutex::new(ArcCounts::from_totals(&hints)),
                totals: Mutex::new(hints),
                overflows: Mutex::default(),
                opened_at: clock::now(),
            },
            corruption: Default::default(),
            ballots: Mutex::new(BallotBounds::from_entry(ballots)),
            usage_counts: Mutex::default(),
            retirement_candidates: Default::default(),
            changes: Default::default(),
            metrics: Default::default(),
            threads: Mutex::default(),
            stopped: watch::Sender::new(None),
        });
        *inner.threads.lock() = spawn_threads(&inner, log, CommitQueue::new(arrivals), applier);
        Ok(Self { inner })
    }
}

fn spawn_threads(
    store: &Arc<StoreInner>,
    mut log: Log,
    queue: CommitQueue,
    applier: Applier,
) -> Vec<Worker> {
    let (taken, when_taken) = mpsc::channel(1);
    log.notify_on_spare_taken(taken);
    let (appender, serve_appends) = Appender::new(log);
    let (collect, gc_requests) = mpsc::channel(1);

    let (weak, spares) = (|| Arc::downgrade(store), || Arc::clone(&store.spares));
    vec![
        spawn_thread("kvd-writer", Writer::new(queue, applier, appender).run(weak())),
        spawn_thread("kvd-log", serve_appends),
        spawn_thread(
            "kvd-checkpoint",
            checkpoint::run_checkpoint_thread(weak(), spares(), collect),
        ),
        spawn_thread("kvd-collector", value_log_gc::run_gc_thread(weak(), gc_requests)),
        spawn_thread("kvd-segments", maintain_spares(weak(), spares(), when_taken)),
    ]
}

/// Copies the corrupt segments before they are recycled, because their unreadable parts may contain
/// the last copy of a record.
fn retain_segments(
    disk: &dyn Disk,
    damage: &DamageLog,
    replayed: &ReplayReport,
    segment_bytes: u64,
) -> io::Result<()> {
    let mut uncopied = BTreeSet::from_iter(disk.list()?);
    for Corruption { segment, offset } in &replayed.corruptions {
        // A segment that was truncated between two groups has no unreadable part.
        if uncopied.contains(segment) && (offset.is_some() || disk.len(segment)? >= segment_bytes) {
            damage.retain_copy(segment)?;
            uncopied.remove(segment);
        }
    }
    Ok(())
}

/// Returns whether the data replayed from the log is so large that it must be flushed before the
/// store serves requests. This typically happens only after repeated crashes.
fn needs_flush_before_serving(
    log_bytes: u64,
    memtable_bytes: usize,
    options: &StoreOptions,
) -> bool {
    let memtable_max = 2 * options.write_buffer_bytes;
    memtable_bytes > memtable_max
        || log_bytes > (2 * memtable_max * LOG_BYTES_PER_MEMTABLE_BYTE) as u64
}

/// Registers the log segments that contain live records, and recycles all other flushed segments.
/// Returns the numbers of any segments that are referenced by the database but missing from the
/// disk.
fn register_live_segments(
    shards: &Shards,
    log: &mut Log,
    segments: &Segments,
) -> Result<BTreeSet<u64>, DatabaseError> {
    let spares = log.spares();
    let LiveBytes(mut live_bytes) = shards.live_bytes_by_segment()?;
    for segment in log.take_applied_segments() {
        if segments.is_empty(segment)? {
            spares.recycle(segment, true)?;
            continue;
        }
        match live_bytes.remove(&segment) {
            Some(_) => segments.add(segment)?,
            None => spares.recycle(segment, false)?,
        }
    }
    for segment in log.closed_segments().iter().chain([&log.active_segment()]) {
        live_bytes.remove(segment);
        segments.add(*segment)?;
    }
    Ok(live_bytes.into_keys().collect())
}

/// Marks all records that were stored in the `missing` segments as corrupt. Marking a record makes
/// its digest differ from that on healthy replicas, so the record is later repaired from them.
fn mark_lost_records(
    shards: &Shards,
    missing: &BTreeSet<u64>,
    applied: u64,
) -> Result<(), DatabaseError> {
    for (space, index) in shards::all_tables() {
        let mut after = Bytes::new();
        loop {
            let found = shards.find_records_in_segments(
                space,
                index,
                missing,
                &after,
                MARK_BATCH_RECORDS,
            )?;
            let Some((last, _)) = found.last() else { break };
            after = last.clone();
            let memtable = Arc::new(Memtable::default());
            for (key, _) in found {
                let value = Bytes::from_static(record::LOST_RECORD);
                memtable.insert(Entry::Record { space, key, value });
            }
            shards.checkpoint(&memtable, applied, None)?;
        }
    }
    Ok(())
}

/// Preallocates spare WAL segments to replace those that have been used. Does nothing if the disk
/// is full, because the remaining space is needed for essential writes.
fn replenish_spares(store: &Weak<StoreInner>, spares: &SparePool) -> io::Result<()> {
    let has_space = || store.upgrade().is_some_and(|store| store.reserve.is_allocated());
    let prepare = || if has_space() { spares.create_spare_if_needed() } else { Ok(()) };
    prepare()?;
    if spares.has_enough_spares() {
        return Ok(());
    }
    // Creating two segments at once could use up the reserve's whole safety margin.
    if let Some(store) = store.upgrade() {
        store.reserve.ensure_space_for_log(store.options.segment_bytes)?;
    }
    prepare()
}

/// Runs the thread that maintains the pool of spare WAL segments. The thread replenishes the pool
/// whenever `taken` signals that the writer thread has used a spare, and trims the pool while the
/// WAL is idle. Returns when the writer thread exits.
async fn maintain_spares(
    store: Weak<StoreInner>,
    spares: Arc<SparePool>,
    mut taken: mpsc::Receiver<()>,
) {
    let mut outcome = replenish_spares(&store, &spares);
    while outcome.is_ok() {
        outcome = match worker::timeout(SPARE_IDLE_TIMEOUT, taken.recv()).await {
            Some(Some(())) => replenish_spares(&store, &spares),
            Some(None) => return,
            None => spares.trim(),
        };
    }
    if let (Err(error), Some(store)) = (outcome, store.upgrade()) {
        store.stop(&error);
    }
}

fn spawn_thread(name: &str, work: impl Future<Output = ()> + Send + 'static) -> Worker {
    let thread = std::thread::Builder::new().name(name.into());
    Worker::spawn(thread, work).expect("failed to spawn a storage thread")
}
