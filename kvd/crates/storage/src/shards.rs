//! The database: one redb file for each range of tokens. Nothing outside this file and `disk`
//! knows redb.
//!
//! It is written only by checkpoints, whole memtables at a time and in key order, with redb's own
//! durable commit and quick repair: a database that was killed opens at once. Several files, since
//! redb has one writer a file, and so that a file can be compacted by writing it anew (`copy`) with
//! little room. A memtable goes into the tables at once if it is much beside what is there, and else beside
//! them, as a run (`runs`), until there is more of it.

mod bulk;
mod copy;
mod derived;
mod file;
mod key_filter;
mod runs;
mod tables;
#[cfg(test)]
mod tests;
mod view;

pub use copy::Copy;
use file::{Shard, open_shard};
pub use runs::{MERGED_AT_ONCE, Merged, Merging};

use super::disk::Disk;
use super::locks::read;
use super::memtable::Memtable;
use super::record::{self, Place};
use super::scan_chunk::{ScanChunk, ScanFilter};
use super::wal::Space;
use bytes::Bytes;
use kvd_core::quorum::scan::Order;
use kvd_core::repair::merkle::{LEAVES, Span};
use proto_base::token::Token;
use redb::{
    ReadOnlyTable, ReadableDatabase, ReadableTable, ReadableTableMetadata, Table, TableDefinition,
};
use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::ops::Bound;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, OnceLock, RwLock};

/// Files. A power of two: a key's top bits choose its file.
pub const SHARDS: usize = 4;
const SHARD_SHIFT: u32 = u8::BITS - SHARDS.ilog2();

/// Bytes of the uid before the stored key of a hint.
pub const UID_BYTES: usize = 16;

const META: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("meta");

const META_UID: &str = "uid";
const META_SHARD: &str = "shard";
const META_STOP_MARK: &str = "stop_mark";
const META_LIFE: &str = "life";
const META_APPLIED: &str = "log_applied";
const META_KEYS: &str = "keys";

/// An error of the database, in words.
pub type DatabaseError = redb::Error;

/// The error of the operating system that an error of the database is, if it is one: a full disk
/// says nothing about the file.
pub fn refusal(error: &DatabaseError) -> Option<&io::Error> {
    match error {
        DatabaseError::Io(error) if error.raw_os_error().is_some() => Some(error),
        _ => None,
    }
}

/// All files, open.
pub struct Shards {
    /// Each replaced whole by a compaction. The lock is held to take a handle, never while reading.
    databases: Vec<RwLock<Arc<Shard>>>,
    /// Memory a file may use for pages, bytes.
    cache_bytes: usize,
    first_error: Arc<OnceLock<String>>,
}

type OpenTable = ReadOnlyTable<&'static [u8], &'static [u8]>;

/// Where a checkpoint has brought the records of a memtable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Brought {
    /// Into the table, or there were none.
    IntoTable,
    /// Into a run over it.
    AsRun,
}

/// What the files say of themselves.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Signs {
    /// The node each names; `None` for one that is new.
    pub uids: Vec<Option<[u8; 16]>>,
    /// What the last clean stop left, if all files hold the same.
    pub stop_mark: Option<u128>,
    /// Up to which segment of the log each has everything.
    pub applied: Vec<u64>,
    /// Which start last wrote its number into each.
    pub lives: Vec<Option<u128>>,
}

/// Why a file cannot be opened.
#[derive(Debug)]
pub enum ShardError {
    /// It is gone, or empty, though the node is not new.
    Missing(String),
    /// redb cannot use it.
    Unusable(String, String),
    /// The operating system refuses a call on it.
    Refused(String),
    /// It is another range's file.
    Misplaced(String),
}

impl Shards {
    /// Opens every file; makes them if the node `is_new`. After a clean stop the system's cache `is
    /// trusted` to be as the disk.
    pub fn open(
        disk: &dyn Disk,
        (is_new, is_trusted): (bool, bool),
        cache_bytes: usize,
    ) -> Result<Self, ShardError> {
        let first_error = Arc::new(OnceLock::new());
        let cache_bytes = cache_bytes / SHARDS;
        let refused = |error: io::Error| ShardError::Refused(error.to_string());
        copy::remove_leftovers(disk).map_err(refused)?;
        let open = |index| {
            let name = shard_name(index);
            let shard =
                open_shard(disk, (index, &name), (is_new, is_trusted), cache_bytes, &first_error)?;
            Ok(RwLock::new(Arc::new(shard)))
        };
        let databases = (0..SHARDS).map(open).collect::<Result<_, _>>()?;
        if is_new {
            disk.sync_names().map_err(refused)?;
        }
        Ok(Self { databases, cache_bytes, first_error })
    }

    /// A file as it is now, whatever replaces it meanwhile. It is to be held as long as anything is read in it:
    /// else it may be closed.
    fn shard(&self, index: usize) -> Arc<Shard> {
        Arc::clone(&read(&self.databases[index]))
    }

    fn all(&self) -> impl Iterator<Item = Arc<Shard>> {
        (0..SHARDS).map(|index| self.shard(index))
    }

    /// The first error of a disk, in its own words.
    pub fn first_error(&self) -> Option<&str> {
        self.first_error.get().map(String::as_str)
    }

    /// What the files say of themselves.
    pub fn signs(&self) -> Result<Signs, DatabaseError> {
        guarded(|| {
            let (mut uids, mut marks, mut applied) = (Vec::new(), Vec::new(), Vec::new());
            let mut lives = Vec::new();
            for database in self.all() {
                let meta = database.begin_read()?.open_table(META)?;
                uids.push(array(&meta, META_UID)?);
                marks.push(array(&meta, META_STOP_MARK)?.map(u128::from_be_bytes));
                applied.push(array(&meta, META_APPLIED)?.map_or(0, u64::from_be_bytes));
                lives.push(array(&meta, META_LIFE)?.map(u128::from_be_bytes));
            }
            let stop_mark = marks[0].filter(|mark| marks.iter().all(|other| *other == Some(*mark)));
            Ok(Signs { uids, stop_mark, applied, lives })
        })
    }

    /// Writes into every file whose it is and which life begins, and takes away the last stop's
    /// mark.
    pub fn begin_life(&self, uid: [u8; 16], life: u128) -> Result<(), DatabaseError> {
        self.sign(|meta| {
            meta.insert(META_UID, &uid[..])?;
            meta.insert(META_LIFE, &life.to_be_bytes()[..])?;
            meta.remove(META_STOP_MARK)?;
            Ok(())
        })
    }

    /// Leaves the mark of a clean stop in every file.
    pub fn end_life(&self, stop_mark: u128) -> Result<(), DatabaseError> {
        self.sign(|meta| {
            meta.insert(META_STOP_MARK, &stop_mark.to_be_bytes()[..])?;
            Ok(())
        })
    }

    fn sign(
        &self,
        write: impl Fn(&mut Table<'_, &str, &[u8]>) -> Result<(), DatabaseError>,
    ) -> Result<(), DatabaseError> {
        guarded(|| {
            for database in self.all() {
                let mut transaction = database.begin_write()?;
                transaction.set_quick_repair(true);
                write(&mut transaction.open_table(META)?)?;
                transaction.commit()?;
            }
            Ok(())
        })
    }

    /// The record under a key of a space.
    pub fn record(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, DatabaseError> {
        guarded(|| {
            let shard = self.shard(shard_of(space, key));
            shard.view(space)?.record(key)
        })
    }

    /// The records or pointers under these keys.
    pub fn records_at<'a>(
        &self,
        space: Space,
        keys: impl Iterator<Item = &'a [u8]>,
    ) -> Result<Vec<Option<Bytes>>, DatabaseError> {
        guarded(|| {
            let shards: Vec<_> = self.all().collect();
            let views = shards.iter().map(|shard| shard.view(space));
            let views = views.collect::<Result<Vec<_>, DatabaseError>>()?;
            keys.map(|key| views[shard_of(space, key)].record(key)).collect()
        })
    }

    /// Records of one file that are in some segments of the log, and where: up to `limit` after a key. It takes a
    /// look at every record.
    pub fn lying_in(
        &self,
        (space, index): (Space, usize),
        segments: &BTreeSet<u64>,
        range: (&[u8], usize),
    ) -> Result<Vec<(Bytes, Place)>, DatabaseError> {
        guarded(|| {
            let shard = self.shard(index);
            shard.view(space)?.lying_in(segments, range)
        })
    }

    /// A fact of the node.
    pub fn fact(&self, name: &str) -> Result<Option<Bytes>, DatabaseError> {
        guarded(|| {
            let shard = self.shard(0);
            let meta = shard.begin_read()?.open_table(META)?;
            Ok(meta
                .get(fact_key(name).as_str())?
                .map(|guard| Bytes::copy_from_slice(guard.value())))
        })
    }

    /// The node's facts whose names begin with `prefix`.
    pub fn facts_from(&self, prefix: &str) -> Result<Vec<(String, Bytes)>, DatabaseError> {
        guarded(|| {
            let shard = self.shard(0);
            let meta = shard.begin_read()?.open_table(META)?;
            let mut facts = Vec::new();
            for entry in meta.range(fact_key(prefix).as_str()..)? {
                let (name, value) = entry?;
                match name.value().strip_prefix(&fact_key("")) {
                    Some(name) if name.starts_with(prefix) => {
                        facts.push((name.to_owned(), Bytes::copy_from_slice(value.value())));
                    }
                    _ => break,
                }
            }
            Ok(facts)
        })
    }

    /// What a space has in a range of what is wanted, up to `limit` records or about `bytes_max`. A
    /// range of hints must be of one node's, or they do not ascend.
    pub fn scan_chunk(
        &self,
        space: Space,
        range: (&[u8], Bound<&[u8]>),
        wanted: ScanFilter<'_>,
        (limit, bytes_max): (usize, usize),
    ) -> Result<ScanChunk, DatabaseError> {
        let (start, end) = range;
        // The hints of one node are in all files.
        let (last_shard, last_leaf) = match (space, end) {
            (Space::Records, Bound::Included(end) | Bound::Excluded(end)) => {
                (shard_of(space, end), leaf_of(end))
            }
            _ => (SHARDS - 1, LEAVES - 1),
        };
        guarded(|| {
            let (mut found, mut bytes) = (ScanChunk::default(), 0);
            for index in shard_of(space, start)..=last_shard {
                let shard = self.shard(index);
                let left = (limit - found.records.len(), bytes_max - bytes);
                let more = shard.view(space)?.scan_chunk(range, wanted, left, last_leaf)?;
                bytes +=
                    more.records.iter().map(|(key, it)| record::length(key, it)).sum::<usize>();
                found.records.extend(more.records);
                found.through = more.through;
                if found.through.is_some() {
                    break;
                }
                if let Some((last, _)) = found.records.last()
                    && (found.records.len() >= limit || bytes >= bytes_max)
                {
                    found.through = Some(last.clone());
                    break;
                }
            }
            Ok(found)
        })
    }

    /// The records from stored key `low` on to `high`, which is above it and has the same token, in this
    /// order: up to `limit`, or about `bytes_max`.
    pub fn walk(
        &self,
        (low, high): (&[u8], &[u8]),
        order: Order,
        (limit, bytes_max): (usize, usize),
    ) -> Result<ScanChunk, DatabaseError> {
        let shard = self.shard(shard_of(Space::Records, low));
        guarded(|| shard.view(Space::Records)?.walk((low, high), order, (limit, bytes_max)))
    }

    /// Bytes of the records and hints that lie in each segment of the log, as of the last checkpoint.
    pub fn lying(&self) -> Result<BTreeMap<u64, u64>, DatabaseError> {
        guarded(|| {
            let mut lying = BTreeMap::new();
            for shard in self.all() {
                for entry in shard.begin_read()?.open_table(tables::SEGMENTS)?.iter()? {
                    let (segment, bytes) = entry?;
                    *lying.entry(segment.value()).or_default() += bytes.value();
                }
            }
            Ok(lying)
        })
    }

    /// Records stored in each file, as of the last checkpoint.
    pub fn records(&self) -> Result<[u64; SHARDS], DatabaseError> {
        guarded(|| {
            let mut records = [0; SHARDS];
            for (records, shard) in records.iter_mut().zip(self.all()) {
                let transaction = shard.begin_read()?;
                let counted = array(&transaction.open_table(META)?, META_KEYS)?;
                // An older kvd did not count them, and had no runs.
                *records = match counted {
                    Some(counted) => u64::from_be_bytes(counted),
                    None => transaction.open_table(tables::RECORDS)?.len()?,
                };
            }
            Ok(records)
        })
    }

    /// How many records each file has with this memtable, if it has so many without.
    pub fn records_with(
        &self,
        memtable: &Memtable,
        mut records: [u64; SHARDS],
    ) -> Result<[u64; SHARDS], DatabaseError> {
        guarded(|| {
            for (index, shard) in self.all().enumerate() {
                let view = shard.view(Space::Records)?;
                for (key, value) in part(memtable, Space::Records, index) {
                    match (view.record(key)?.is_some(), value.is_empty()) {
                        (false, false) => records[index] += 1,
                        (true, true) => records[index] -= 1,
                        _ => {}
                    }
                }
            }
            Ok(records)
        })
    }

    /// Merges all runs there are.
    pub fn merge_all(&self) -> Result<(), DatabaseError> {
        for mut merging in self.mergings() {
            while !self.merge(&mut merging)?.1 {}
        }
        Ok(())
    }

    /// To be merged so that all runs there are now are in the tables.
    pub fn mergings(&self) -> Vec<Merging> {
        self.all().enumerate().filter_map(|(index, shard)| shard.merging(index)).collect()
    }

    /// What should be merged next: runs that are much beside what is in their table, or many, or old.
    pub fn next_merging(&self) -> Result<Option<Merging>, DatabaseError> {
        guarded(|| {
            // The one with most first: else the first files may be due again before the last had its turn.
            let mut shards: Vec<_> = self.all().enumerate().collect();
            shards.sort_by_cached_key(|(_, shard)| std::cmp::Reverse(shard.runs().len()));
            for (index, shard) in shards {
                if shard.is_to_merge()? {
                    return Ok(shard.merging(index));
                }
            }
            Ok(None)
        })
    }

    /// Whether there are so many runs that no more should come before some are merged.
    pub fn is_behind(&self) -> bool {
        self.all().any(|shard| shard.is_behind())
    }

    /// Brings the next records of runs into the table; returns them, and whether that was all and the runs are
    /// gone. A crash in between costs nothing: it is begun again, and writes the same.
    pub fn merge(&self, merging: &mut Merging) -> Result<(Merged, bool), DatabaseError> {
        guarded(|| self.shard(merging.index).merge(merging))
    }

    /// Brings a memtable, which holds everything of the log through segment `through`, to disk, in pieces: what
    /// else is synced meanwhile waits for one of them. `records`: how many each file then has.
    ///
    /// A crash in between leaves some files, or parts of one, ahead of others. That is well: the log is
    /// given up only when all are done, and replaying it writes the same states again.
    pub fn checkpoint(
        &self,
        memtable: &Memtable,
        through: u64,
        records: [u64; SHARDS],
    ) -> Result<[Brought; SHARDS], DatabaseError> {
        guarded(|| {
            let mut into = [Brought::IntoTable; SHARDS];
            for (index, shard) in self.all().enumerate() {
                into[index] = shard.take_in((memtable, index), through, records[index])?;
            }
            Ok(into)
        })
    }
}

/// What a memtable has of a space for one file.
fn part(memtable: &Memtable, space: Space, index: usize) -> impl Iterator<Item = (&[u8], &[u8])> {
    let is_ours = move |key: &[u8]| shard_of(space, key) == index;
    // Its records are side by side; hints are sorted by the node they are for.
    let first = [(index << SHARD_SHIFT) as u8];
    let start: &[u8] = if space == Space::Records && index > 0 { &first } else { &[] };
    let records = memtable.of(space).range(start, Bound::Unbounded);
    let records = records.take_while(move |(key, _)| space == Space::Hints || is_ours(key));
    let records = records.filter(move |(key, _)| is_ours(key));
    records.map(|(key, value)| (&key[..], &value[..]))
}

thread_local! {
    static GUARDED: Cell<bool> = const { Cell::new(false) };
}

/// Whether this thread is inside redb, where a panic is taken for an error of the disk: a damaged
/// page can make redb panic.
pub fn is_guarded() -> bool {
    GUARDED.get()
}

fn guarded<T>(work: impl FnOnce() -> Result<T, DatabaseError>) -> Result<T, DatabaseError> {
    let before = GUARDED.replace(true);
    let outcome = catch_unwind(AssertUnwindSafe(work));
    GUARDED.set(before);
    let panicked = || DatabaseError::Corrupted("redb panicked on a damaged page".into());
    outcome.unwrap_or_else(|_| Err(panicked()))
}

/// Facts are kept apart from what the files say of themselves.
fn fact_key(name: &str) -> String {
    format!("fact:{name}")
}

/// A key's file, by its token. A hint's key has the uid it is for before that.
pub fn shard_of(space: Space, key: &[u8]) -> usize {
    let token_at = match space {
        Space::Records => 0,
        Space::Hints => UID_BYTES,
    };
    key.get(token_at).map_or(0, |first| usize::from(first >> SHARD_SHIFT))
}

/// The leaf that a stored key of a record belongs to, or one that would begin so.
fn leaf_of(key: &[u8]) -> u32 {
    let token = key.first_chunk().map_or(0, |token| u128::from_be_bytes(*token));
    Span::leaf_of(Token(token)).first
}

/// Every table of records or hints, by its space and file.
pub fn all_tables() -> impl Iterator<Item = (Space, usize)> {
    [Space::Records, Space::Hints].into_iter().flat_map(|it| (0..SHARDS).map(move |at| (it, at)))
}

/// Name of the file of a part of the ring.
pub fn shard_name(index: usize) -> String {
    format!("shard-{index}.redb")
}

/// Whether a file is one of the database's, by its name.
pub fn is_one(name: &str) -> bool {
    (0..SHARDS).any(|index| name == shard_name(index))
}

fn array<const N: usize>(
    meta: &impl ReadableTable<&'static str, &'static [u8]>,
    name: &str,
) -> Result<Option<[u8; N]>, redb::StorageError> {
    Ok(meta.get(name)?.and_then(|guard| guard.value().try_into().ok()))
}
