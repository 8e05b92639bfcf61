//! The database, which consists of one redb file (a shard) for each token range. Only this module
//! uses redb directly.
//!
//! Checkpoints write whole memtables to the database in key order. They use redb's durable commit
//! and quick repair, so the database opens immediately after a crash. The data is split into
//! several files for two reasons: redb allows only one writer per file, and compaction (`copy`)
//! needs little extra disk space if it rewrites one file at a time.
//!
//! A memtable is flushed directly into the tables only if it is large relative to them. Otherwise
//! it is stored as sorted runs (`runs`), which are merged later (`merges`).

mod backend;
mod bulk;
mod changes;
mod copy;
mod derived;
mod entries;
mod file;
mod key_filter;
mod merges;
mod opening;
mod page_checksums;
pub mod rebuild;
mod runs;
mod salvage;
mod tables;
#[cfg(test)]
mod tests;
mod upgrade;
mod verify;
mod view;
mod walk;

pub use changes::Changes;
pub use copy::ShardCopy;
use file::Shard;
pub use merges::{MergeStep, Merges};
pub use opening::ShardFiles;
pub use verify::{FilePosition, VerifiedSpan};

use super::damage::DamageLog;
use super::disk::{Disk, is_disk_full_error};
use super::memtable::Memtable;
use super::record::{self, ValuePointer};
use super::scan_chunk::{EXAMINED_RECORDS_MAX, ScanChunk, ScanFilter, ScanLimits};
use super::segments::LiveBytes;
use super::wal::Namespace;
use bytes::Bytes;
use kvd_core::quorum::scan::Order;
use kvd_core::repair::merkle::Span;
use kvd_runtime::pool::{DEFAULT_STACK_BYTES, Pool, PoolOptions};
use kvd_runtime::sync::{Mutex, RwLock};
use kvd_runtime::threads;
use proto_base::token::Token;
use redb::{ReadableDatabase, ReadableTable, Table, TableDefinition};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use tables::Column;

/// The number of shard files. It must be a power of two, because the top bits of a token select the
/// shard.
pub const SHARDS: usize = 4;
const SHARD_SHIFT: u32 = u8::BITS - SHARDS.ilog2();

/// The length in bytes of the target node UID at the start of a hint key.
pub const UID_BYTES: usize = 16;

const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");

const META_UID: &str = "uid";
const META_SHARD: &str = "shard";
const META_STOP_MARK: &str = "stop_mark";
const META_BOOT_ID: &str = "life";
const META_POSITION: &str = "reported_position";
const META_APPLIED: &str = "log_applied";
const META_MANIFEST: &str = "run_files";
/// The value of [`META_APPLIED`] in a shard that has lost its metadata.
const APPLIED_UNKNOWN: u64 = u64::MAX;

/// An error returned by the database.
pub type DatabaseError = redb::Error;

/// The database, which consists of all open shard files.
pub struct Shards {
    /// The open shards. Compaction replaces a shard's handle atomically. Each lock is held only
    /// long enough to clone the handle, never during a read.
    databases: Vec<RwLock<Arc<Shard>>>,
    files: ShardFiles,
    /// The cache lookups of the files that compaction has replaced.
    replaced_lookups: Mutex<CacheLookups>,
    /// The threads that help the checkpoint thread to flush and merge.
    writers: Pool,
}

/// The number of page lookups in the database's cache since the store was opened.
#[derive(Clone, Copy, Default, Debug)]
pub struct CacheLookups {
    /// The lookups that found the page.
    pub hits: u64,
    /// The lookups that had to read the file.
    pub misses: u64,
}

impl CacheLookups {
    fn add(self, shard: &Shard) -> Self {
        let stats = shard.cache_stats();
        Self { hits: self.hits + stats.read_hits(), misses: self.misses + stats.read_misses() }
    }
}

/// The disk usage of one shard, including its sorted runs.
#[derive(Clone, Copy, Default, Debug)]
pub struct ShardUsage {
    /// The number of sorted runs.
    pub runs: usize,
    /// The allocated disk space.
    pub bytes: u64,
    /// The estimated space that compaction would free. redb counts its free pages only in a full
    /// scan, so the estimate is based on how far the number of keys has fallen from its peak.
    pub reclaimable_bytes: u64,
}

/// How a shard file is opened.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum OpenMode {
    /// Creates the file, discarding any existing contents.
    Create,
    /// Opens a file that was closed cleanly.
    Clean,
    /// Opens a file after an unclean shutdown. The file is first evicted from the OS page cache,
    /// because a failed sync can leave cached pages that never reached the disk.
    Recover,
}

/// The identity and recovery metadata stored in the shard files.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ShardHeaders {
    /// The node UID stored in each database shard, or `None` for a newly created shard.
    pub uids: Vec<Option<[u8; 16]>>,
    /// The marker written by the last clean shutdown, or `None` unless all database shards contain
    /// the same marker.
    pub stop_mark: Option<u128>,
    /// The number of the last WAL segment that has been fully flushed to every shard. Some shards may
    /// be further ahead, and replaying the rest of the log restores their newer states.
    pub applied: u64,
    /// The boot ID stored in each database shard.
    pub boot_ids: Vec<Option<u128>>,
    /// The boot ID of the last start and the WAL position that it reported, unless that start did not
    /// store its position.
    pub reported_position: Option<(u128, u64)>,
}

/// An error that prevents a shard file from being opened.
#[derive(Debug)]
pub enum ShardError {
    /// A shard file or a sorted run is missing or empty, although the node is not new.
    Missing(String),
    /// The shard file cannot be opened by redb.
    Unusable(String, String),
    /// The operating system returned an I/O error, which does not imply that the file is corrupt.
    Io(String),
    /// The disk is full.
    DiskFull(String),
    /// The shard file holds a different token range than expected.
    WrongTokenRange(String),
}

impl From<io::Error> for ShardError {
    fn from(error: io::Error) -> Self {
        Self::from_io(&error)
    }
}

impl ShardError {
    fn from_io(error: &io::Error) -> Self {
        if is_disk_full_error(error) {
            Self::DiskFull(error.to_string())
        } else {
            Self::Io(error.to_string())
        }
    }

    /// Classifies an error of the database file `name`.
    pub fn from_database(name: &str, error: &DatabaseError) -> Self {
        match error {
            DatabaseError::Io(error) if error.kind() != io::ErrorKind::InvalidData => {
                Self::from_io(error)
            }
            DatabaseError::PreviousIo => Self::Io(error.to_string()),
            _ => Self::Unusable(name.to_owned(), error.to_string()),
        }
    }
}

/// Fails if a file is missing or empty. That is usually an operator's mistake, which can be undone.
fn require_file(disk: &dyn Disk, name: &str) -> Result<(), ShardError> {
    match disk.len(name) {
        Ok(1..) => Ok(()),
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
        _ => Err(ShardError::Missing(name.to_owned())),
    }
}

impl Shards {
    /// Opens or creates all database shard files. A file that redb cannot use is reported as damaged.
    pub fn open(files: ShardFiles, mode: OpenMode) -> Result<Self, ShardError> {
        copy::remove_unfinished_copies(&*files.disk)?;
        let open = |index| {
            let shard = files.open(index, &shard_file_name(index), mode);
            if let Err(ShardError::Unusable(name, reason)) = &shard {
                files.reporter(index).report(format!("{name} cannot be opened: {reason}"));
            }
            shard.map(|shard| RwLock::new(Arc::new(shard)))
        };
        let databases = (0..SHARDS).map(open).collect::<Result<_, _>>()?;
        if mode == OpenMode::Create {
            files.disk.sync_directory()?;
        }
        let writers = Pool::new(PoolOptions {
            name: "kvd-checkpoint",
            threads_max: SHARDS - 1,
            stack_bytes: DEFAULT_STACK_BYTES,
        });
        Ok(Self { databases, files, replaced_lookups: Mutex::default(), writers })
    }

    /// Returns the damage that has been found in the database.
    pub fn damage(&self) -> &Arc<DamageLog> {
        &self.files.damage
    }

    /// Reports that a record's key is damaged, so that its shard is rebuilt without it.
    pub fn report_damaged_key(&self, stored_key: &[u8]) -> DatabaseError {
        // If the token is the damaged part, the rest of the key shows which shard has the record.
        if let Some((_, keyspace, key)) = record::parse_key(stored_key) {
            let token = kvd_core::key::compute_token(keyspace, key).to_bytes();
            self.shard(shard_index(Namespace::Records, &token))
                .report("may have a record with a corrupt key");
        }
        self.shard(shard_index(Namespace::Records, stored_key))
            .report("may have a record with a corrupt key")
    }

    /// Deletes the run files that no shard lists. Call this only after the shards have been
    /// verified, because a misplaced shard file does not list the runs that the right one needs.
    ///
    /// While damaged files are retained, the runs are retained too, because they may belong to them.
    pub fn remove_unlisted_runs(&self, disk: &dyn Disk) -> Result<(), DatabaseError> {
        let mut names =
            BTreeSet::from_iter(disk.list()?.into_iter().filter(|it| runs::is_run_file(it)));
        for shard in self.all_shards() {
            for run in shard.view()?.manifest.all_runs() {
                names.remove(&runs::run_file_name(run.id));
            }
        }
        if self.damage().has_retained_files()? {
            return Ok(names.iter().try_for_each(|name| self.damage().retain(name))?);
        }
        Ok(names.iter().try_for_each(|name| disk.remove(name))?)
    }

    fn replace(&self, index: usize, new: Shard) {
        let mut lookups = self.replaced_lookups.lock();
        let old = std::mem::replace(&mut *self.databases[index].write(), Arc::new(new));
        *lookups = lookups.add(&old);
    }

    /// Returns the page cache statistics of all shards.
    pub fn cache_lookups(&self) -> CacheLookups {
        let replaced = self.replaced_lookups.lock();
        self.all_shards().fold(*replaced, |lookups, shard| lookups.add(&shard))
    }

    /// Returns the disk usage of a shard.
    pub fn usage(&self, index: usize) -> Result<ShardUsage, DatabaseError> {
        let shard = self.shard(index);
        let view = shard.view()?;
        let manifest = &view.manifest;
        let bytes = shard.disk.allocated_bytes(&shard_file_name(index))?
            + manifest.all_runs().map(|run| run.header.data_bytes()).sum::<u64>();
        let removed = manifest.peak_count - manifest.live_count();
        let share = removed as f64 / manifest.peak_count.max(1) as f64;
        let reclaimable_bytes = (bytes as f64 * share) as u64;
        Ok(ShardUsage { runs: manifest.all_runs().count(), bytes, reclaimable_bytes })
    }

    /// Returns a handle to a database shard. The handle stays valid even if compaction replaces the
    /// shard's file. Keep the handle for the whole read, because dropping it may close the file.
    fn shard(&self, index: usize) -> Arc<Shard> {
        Arc::clone(&self.databases[index].read())
    }

    fn all_shards(&self) -> impl Iterator<Item = Arc<Shard>> {
        (0..SHARDS).map(|index| self.shard(index))
    }

    /// Returns the message of the first I/O error on any shard file.
    pub fn first_error(&self) -> Option<&str> {
        self.files.first_error.get().map(String::as_str)
    }

    /// Reads the identity and recovery metadata of all shards.
    pub fn read_headers(&self) -> Result<ShardHeaders, DatabaseError> {
        catch_redb_panic(|| {
            let (mut uids, mut marks, mut applied) = (Vec::new(), Vec::new(), Vec::new());
            let mut boot_ids = Vec::new();
            for database in self.all_shards() {
                let meta = database.begin_read()?.open_table(META)?;
                uids.push(read_fixed_bytes(&meta, META_UID)?);
                marks.push(read_fixed_bytes(&meta, META_STOP_MARK)?.map(u128::from_be_bytes));
                applied.push(read_fixed_bytes(&meta, META_APPLIED)?.map_or(0, u64::from_be_bytes));
                boot_ids.push(read_fixed_bytes(&meta, META_BOOT_ID)?.map(u128::from_be_bytes));
            }
            let stop_mark = marks[0].filter(|mark| marks.iter().all(|other| *other == Some(*mark)));
            // Replaying earlier segments for a rebuilt shard would revert records in the others.
            let applied = applied
                .into_iter()
                .filter(|applied| *applied != APPLIED_UNKNOWN)
                .min()
                .unwrap_or(0);
            let shard = self.shard(0);
            let stored: Option<[u8; 24]> =
                read_fixed_bytes(&shard.begin_read()?.open_table(META)?, META_POSITION)?;
            let reported_position = stored.zip(boot_ids[0]).and_then(|(stored, boot_id)| {
                let position = stored.strip_prefix(&boot_id.to_be_bytes())?.try_into().ok()?;
                Some((boot_id, u64::from_be_bytes(position)))
            });
            Ok(ShardHeaders { uids, stop_mark, applied, boot_ids, reported_position })
        })
    }

    /// Writes the node UID, the new boot ID and the WAL position that this start reports to every
    /// database shard, and removes the previous clean-shutdown marker.
    pub fn write_boot_id(
        &self,
        uid: [u8; 16],
        boot_id: u128,
        position: u64,
    ) -> Result<(), DatabaseError> {
        let position = [&boot_id.to_be_bytes()[..], &position.to_be_bytes()].concat();
        self.update_meta(|meta| {
            meta.insert(META_POSITION, &position[..])?;
            meta.insert(META_UID, &uid[..])?;
            meta.insert(META_BOOT_ID, &boot_id.to_be_bytes()[..])?;
            meta.remove(META_STOP_MARK)?;
            Ok(())
        })
    }

    /// Writes the clean-shutdown marker to every database shard.
    pub fn write_stop_mark(&self, stop_mark: u128) -> Result<(), DatabaseError> {
        self.update_meta(|meta| {
            meta.insert(META_STOP_MARK, &stop_mark.to_be_bytes()[..])?;
            Ok(())
        })
    }

    fn update_meta(
        &self,
        write: impl Fn(&mut Table<'_, &str, &[u8]>) -> Result<(), DatabaseError>,
    ) -> Result<(), DatabaseError> {
        catch_redb_panic(|| {
            for database in self.all_shards() {
                let _writer = database.lock();
                let mut transaction = database.begin_write()?;
                transaction.set_quick_repair(true);
                write(&mut transaction.open_table(META)?)?;
                transaction.commit()?;
            }
            Ok(())
        })
    }

    /// Returns the record or pointer record stored under a key in a namespace.
    pub fn record(&self, space: Namespace, key: &[u8]) -> Result<Option<Bytes>, DatabaseError> {
        catch_redb_panic(|| {
            let shard = self.shard(shard_index(space, key));
            shard.view()?.get(space.into(), key)
        })
    }

    /// Returns the record or pointer record stored under each of these keys.
    pub fn get_many(
        &self,
        space: Namespace,
        keys: &[&[u8]],
    ) -> Result<Vec<Option<Bytes>>, DatabaseError> {
        let mut found = Vec::with_capacity(keys.len());
        for keys in keys.chunk_by(|a, b| shard_index(space, a) == shard_index(space, b)) {
            let shard = self.shard(shard_index(space, keys[0]));
            found.extend(shard.view()?.get_many(space.into(), keys)?);
        }
        Ok(found)
    }

    /// Scans a database shard for records whose values are stored in the given log segments, and
    /// returns their keys and locations. The scan starts after the key `after` and stops once it
    /// has found `limit` records.
    pub fn find_records_in_segments(
        &self,
        space: Namespace,
        index: usize,
        segments: &BTreeSet<u64>,
        after: &[u8],
        limit: usize,
    ) -> Result<Vec<(Bytes, ValuePointer)>, DatabaseError> {
        catch_redb_panic(|| {
            let (shard, range) = (self.shard(index), entries::range_after(Some(after)));
            let view = shard.view()?;
            let locate = |(key, stored): entries::Entry| {
                let location = record::parse_value_pointer(&key, &stored)?;
                segments
                    .contains(&location.segment)
                    .then(|| (Bytes::copy_from_slice(&key), location))
            };
            let entries =
                view.entries(space.into(), range, Order::Ascending, EXAMINED_RECORDS_MAX)?;
            entries.filter_map(|entry| entry.map(locate).transpose()).take(limit).collect()
        })
    }

    /// Returns the value of a node metadata entry.
    pub fn node_metadata(&self, name: &str) -> Result<Option<Bytes>, DatabaseError> {
        catch_redb_panic(|| {
            let shard = self.shard(0);
            let meta = shard.begin_read()?.open_table(META)?;
            Ok(meta
                .get(node_metadata_key(name).as_str())?
                .map(|guard| Bytes::copy_from_slice(guard.value())))
        })
    }

    /// Returns the node metadata entries whose names begin with `prefix`.
    pub fn node_metadata_with_prefix(
        &self,
        prefix: &str,
    ) -> Result<Vec<(String, Bytes)>, DatabaseError> {
        catch_redb_panic(|| {
            let shard = self.shard(0);
            let meta = shard.begin_read()?.open_table(META)?;
            let mut entries = Vec::new();
            for entry in meta.range(node_metadata_key(prefix).as_str()..)? {
                let (name, value) = entry?;
                match name.value().strip_prefix(&node_metadata_key("")) {
                    Some(name) if name.starts_with(prefix) => {
                        entries.push((name.to_owned(), Bytes::copy_from_slice(value.value())));
                    }
                    _ => break,
                }
            }
            Ok(entries)
        })
    }

    /// Scans from `start` (inclusive) to `end` for records that match `filter`.
    ///
    /// A scan of hints must cover only one target node. The database shards are read one after
    /// another, in token order, but hint keys sort by target node first. Results for several target
    /// nodes would therefore not be in key order.
    pub fn scan_chunk(
        &self,
        space: Namespace,
        start: &[u8],
        end: Bound<&[u8]>,
        filter: ScanFilter<'_>,
        limits: ScanLimits,
    ) -> Result<ScanChunk, DatabaseError> {
        // The hints for one target node are spread over all shards.
        let last_shard = match (space, end) {
            (Namespace::Records, Bound::Included(end) | Bound::Excluded(end)) => {
                shard_index(space, end)
            }
            _ => SHARDS - 1,
        };
        let range = (Bound::Included(start), end);
        catch_redb_panic(|| {
            let (mut found, mut bytes) = (ScanChunk::default(), 0);
            for index in shard_index(space, start)..=last_shard {
                let shard = self.shard(index);
                let left = ScanLimits {
                    records: limits.records - found.records.len(),
                    bytes: limits.bytes - bytes,
                };
                let more = shard.view()?.scan_chunk(
                    space.into(),
                    range,
                    Order::Ascending,
                    filter,
                    left,
                )?;
                bytes += more
                    .records
                    .iter()
                    .map(|(key, it)| record::full_record_length(key, it))
                    .sum::<usize>();
                found.records.extend(more.records);
                found.through = more.through;
                if found.through.is_some() {
                    break;
                }
                if let Some((last, _)) = found.records.last()
                    && limits.is_reached(found.records.len(), bytes)
                {
                    found.through = Some(last.clone());
                    break;
                }
            }
            Ok(found)
        })
    }

    /// Returns the first hint key at or after `start`, which may belong to a removed hint. Every
    /// shard is searched, because hints are sharded by token but sorted by target node.
    pub fn next_hint_key(&self, start: &[u8]) -> Result<Option<Bytes>, DatabaseError> {
        catch_redb_panic(|| {
            let mut keys: Vec<Bytes> = Vec::new();
            for index in 0..SHARDS {
                let shard = self.shard(index);
                let limits = ScanLimits { records: 1, bytes: usize::MAX };
                let (view, range) = (shard.view()?, (Bound::Included(start), Bound::Unbounded));
                let found = view.scan_chunk(
                    Column::Hints,
                    range,
                    Order::Ascending,
                    ScanFilter::All,
                    limits,
                )?;
                keys.extend(found.into_first_key());
            }
            Ok(keys.into_iter().min())
        })
    }

    /// Scans from `low` (inclusive) to `high` (exclusive) in the given order. `high` must be
    /// greater than `low`, and both keys must have the same token.
    pub fn scan_ordered(
        &self,
        low: &[u8],
        high: &[u8],
        order: Order,
        limits: ScanLimits,
    ) -> Result<ScanChunk, DatabaseError> {
        let shard = self.shard(shard_index(Namespace::Records, low));
        let range = (Bound::Included(low), Bound::Excluded(high));
        catch_redb_panic(|| {
            shard.view()?.scan_chunk(Column::Records, range, order, ScanFilter::All, limits)
        })
    }

    /// Returns the total size of the live records and hints in each log segment, as of the last
    /// checkpoint.
    pub fn live_bytes_by_segment(&self) -> Result<LiveBytes, DatabaseError> {
        catch_redb_panic(|| {
            let mut live_bytes = BTreeMap::new();
            for shard in self.all_shards() {
                for entry in shard.begin_read()?.open_table(tables::SEGMENTS)?.iter()? {
                    let (segment, bytes) = entry?;
                    *live_bytes.entry(segment.value()).or_default() += bytes.value();
                }
            }
            Ok(LiveBytes(live_bytes))
        })
    }

    /// Returns the number of records in each database shard, as of the last checkpoint.
    pub fn record_counts(&self) -> Result<[u64; SHARDS], DatabaseError> {
        let mut records = [0; SHARDS];
        for (records, shard) in records.iter_mut().zip(self.all_shards()) {
            *records = shard.view()?.manifest.counts[Column::Records];
        }
        Ok(records)
    }

    /// Flushes a memtable that covers the log up to and including segment `through`. The shards are
    /// flushed in parallel. Each uses small transactions, so that its disk writes delay a concurrent
    /// log sync only briefly. Returns the changes to the shard `copied`, in order.
    ///
    /// A crash during the flush can leave the memtable partially applied. This is safe because log
    /// segments are recycled only after all shards have been flushed, so recovery replays the
    /// segments and writes the same records again.
    pub fn checkpoint(
        &self,
        memtable: &Arc<Memtable>,
        through: u64,
        copied: Option<usize>,
    ) -> Result<Vec<Changes>, DatabaseError> {
        let memtable = Arc::clone(memtable);
        let flush = move |(index, shard): (usize, Arc<Shard>)| {
            let mut kept = Vec::new();
            let mut committed = |changes| kept.extend((Some(index) == copied).then_some(changes));
            catch_redb_panic(|| shard.flush(&memtable, index, through, &mut committed))?;
            Ok(kept)
        };
        let flushed = self.run_in_parallel(self.all_shards().enumerate().collect(), flush);
        let flushed: Result<Vec<Vec<Changes>>, DatabaseError> = flushed.into_iter().collect();
        Ok(flushed?.into_iter().flatten().collect())
    }

    /// Applies `write` to each item concurrently. The items must concern different shards.
    fn run_in_parallel<Item: Send + 'static, Output: Send + 'static>(
        &self,
        items: Vec<Item>,
        write: impl Fn(Item) -> Output + Send + Sync + 'static,
    ) -> Vec<Output> {
        let helper_count =
            if threads::parallelism() > 1 { items.len().saturating_sub(1) } else { 0 };
        self.writers.map(items, write, |helpers| helpers.start(helper_count))
    }
}

/// Returns the entries of a memtable that belong to one namespace and shard.
fn list_shard_entries(memtable: &Memtable, space: Namespace, index: usize) -> Vec<entries::Entry> {
    // A shard's records are contiguous, but hints are sorted by target node first.
    let (first, next) = ([(index << SHARD_SHIFT) as u8], [((index + 1) << SHARD_SHIFT) as u8]);
    let is_contiguous = space == Namespace::Records;
    let start: &[u8] = if is_contiguous && index > 0 { &first } else { &[] };
    let has_end = is_contiguous && index + 1 < SHARDS;
    let end = if has_end { Bound::Excluded(&next[..]) } else { Bound::Unbounded };
    memtable.list(space, start, end, |key| shard_index(space, key) == index)
}

thread_local! {
    static GUARDED: Cell<bool> = const { Cell::new(false) };
}

/// Returns whether this thread is inside a redb call whose panics are caught. A corrupt page can
/// make redb panic, and kvd treats such a panic as a disk error.
pub fn is_catching_redb_panics() -> bool {
    GUARDED.get()
}

fn catch_redb_panic<T>(
    work: impl FnOnce() -> Result<T, DatabaseError>,
) -> Result<T, DatabaseError> {
    let before = GUARDED.replace(true);
    let outcome = catch_unwind(AssertUnwindSafe(work));
    GUARDED.set(before);
    let panicked =
        || DatabaseError::Corrupted("redb panicked while accessing a corrupt page".into());
    outcome.unwrap_or_else(|_| Err(panicked()))
}

/// Returns the `meta` table key of a node metadata entry. The prefix separates these entries from
/// the shard's own metadata.
fn node_metadata_key(name: &str) -> String {
    format!("fact:{name}")
}

/// Returns the index of the database shard that stores `key`, based on the key's token. In a hint
/// key, the token follows the target node's UID.
pub fn shard_index(space: Namespace, key: &[u8]) -> usize {
    let token_at = match space {
        Namespace::Records => 0,
        Namespace::Hints => UID_BYTES,
    };
    key.get(token_at).map_or(0, |first| usize::from(first >> SHARD_SHIFT))
}

/// Returns the index of the Merkle leaf that covers a stored key or key prefix.
fn leaf_index(key: &[u8]) -> u32 {
    let token = key.first_chunk().map_or(0, |token| u128::from_be_bytes(*token));
    Span::leaf_of(Token(token)).first
}

/// Iterates over the namespace and shard index of every record and hint table.
pub fn all_tables() -> impl Iterator<Item = (Namespace, usize)> {
    [Namespace::Records, Namespace::Hints]
        .into_iter()
        .flat_map(|it| (0..SHARDS).map(move |at| (it, at)))
}

/// Returns the file name of a shard.
pub fn shard_file_name(index: usize) -> String {
    format!("shard-{index}.redb")
}

/// Returns whether `name` is the name of a shard file.
pub fn is_shard_file(name: &str) -> bool {
    (0..SHARDS).any(|index| name == shard_file_name(index))
}

fn read_fixed_bytes<const N: usize>(
    meta: &impl ReadableTable<&'static str, &'static [u8]>,
    name: &str,
) -> Result<Option<[u8; N]>, redb::StorageError> {
    Ok(meta.get(name)?.and_then(|guard| guard.value().try_into().ok()))
}
