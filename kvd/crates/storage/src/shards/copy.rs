//! Shard compaction, which rewrites a shard into a new file without its free pages. The old file
//! keeps serving requests until the new one replaces it.
//!
//! Compaction copies records in key order, and each step reads the current state of the old file.
//! Checkpoints can flush records between steps. If a flushed key has already been copied, its
//! record is written to both files. Otherwise, the record is written only to the old file and a
//! later step copies it. Checkpoints and writes therefore never wait for a whole file to be copied.
//!
//! After a crash, the shard's file name refers to either the old file or the completed new file,
//! and both have the same contents. An unfinished new file is removed at the next startup.

use super::bulk::WriteMethod;
use super::runs::{self, RUNS};
use super::tables::{self, HINTS, RECORDS, table_definition};
use super::{
    DatabaseError, FlushTarget, META, META_STOP_MARK, MergedRecords, OpenMode, SHARDS, Shard,
    Shards, catch_redb_panic, iter_shard_entries, open_shard, shard_file_name,
};
use crate::disk::{Disk, RedbBackend};
use crate::memtable::Memtable;
use crate::wal::Namespace;
use bytes::Bytes;
use redb::{ReadableDatabase, ReadableTable, ReadableTableMetadata, WriteTransaction};
use std::io;
use std::ops::Bound;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

const COPY_SUFFIX: &str = ".new";

/// The page cache size for a compaction's output file, in bytes. A small cache is sufficient
/// because the file is written in key order.
const CACHE_BYTES: usize = 8 * 1024 * 1024;

/// The interval at which compaction polls for the readers of a replaced shard file to finish.
const READER_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// An in-progress copy of a database shard into a new, compacted file.
pub struct ShardCopy {
    index: usize,
    database: Shard,
    /// The namespace currently being copied. Records and their indexes are copied first, followed
    /// by hints.
    space: Namespace,
    /// The last key copied in the current namespace.
    through: Option<Bytes>,
    complete: bool,
}

impl ShardCopy {
    /// Starts compacting database shard `index` by creating the output file.
    pub fn begin(disk: &dyn Disk, index: usize) -> Result<Self, DatabaseError> {
        let begun = catch_redb_panic(|| {
            let file = disk.open(&copy_file_name(index))?;
            file.set_len(0)?;
            // Track its errors separately, because abandoning the copy is not a database failure.
            let backend = RedbBackend {
                file,
                name: copy_file_name(index),
                first_error: Arc::new(OnceLock::new()),
            };
            let mut builder = redb::Builder::new();
            builder.set_cache_size(CACHE_BYTES);
            let database = Shard::new(builder.create_with_backend(backend)?);
            let transaction = database.begin_write()?;
            tables::create_tables(&transaction)?;
            transaction.commit()?;
            Ok(Self { index, database, space: Namespace::Records, through: None, complete: false })
        });
        if begun.is_err() {
            let _ = disk.remove(&copy_file_name(index)); // startup removes any leftover
        }
        begun
    }

    /// Copies the next chunk of approximately `bytes_max` bytes, and returns the number of bytes
    /// copied.
    pub fn copy_next_chunk(
        &mut self,
        shards: &Shards,
        bytes_max: u64,
    ) -> Result<u64, DatabaseError> {
        catch_redb_panic(|| {
            let from =
                shards.shard(self.index).begin_read()?.open_table(table_definition(self.space))?;
            let start = self.through.as_ref().map_or(Bound::Unbounded, |k| Bound::Excluded(&k[..]));
            let (mut bytes, mut page, mut ended) = (0, Vec::new(), false);
            let mut records = from.range::<&[u8]>((start, Bound::Unbounded))?;
            while bytes < bytes_max && !ended {
                let Some(record) = records.next() else {
                    ended = true;
                    continue;
                };
                let (key, value) = record?;
                bytes += (key.value().len() + value.value().len()) as u64;
                page.push((key, value));
            }
            let transaction = self.database.begin_write()?;
            let records = page.iter().map(|(key, value)| (key.value(), value.value()));
            write_entries(&transaction, self.space, records)?;
            transaction.commit()?;
            if let Some((key, _)) = page.last() {
                self.through = Some(Bytes::copy_from_slice(key.value()));
            }
            match self.space {
                Namespace::Records if ended => {
                    (self.space, self.through) = (Namespace::Hints, None)
                }
                Namespace::Hints if ended => self.complete = true,
                _ => {}
            }
            Ok(bytes)
        })
    }

    /// Applies a flushed memtable's entries to the compaction's output file, skipping keys that
    /// have not been copied yet. If the memtable's records were flushed as a sorted run, only its
    /// hints are applied, because sorted runs are copied at the end of the compaction.
    pub fn apply_flush(
        &mut self,
        memtable: &Memtable,
        target: FlushTarget,
    ) -> Result<(), DatabaseError> {
        catch_redb_panic(|| {
            let transaction = self.database.begin_write()?;
            for space in [Namespace::Records, Namespace::Hints] {
                if space == Namespace::Hints || target == FlushTarget::Table {
                    let records = iter_shard_entries(memtable, space, self.index);
                    write_entries(
                        &transaction,
                        space,
                        records.filter(|(key, _)| self.is_copied(space, key)),
                    )?;
                }
            }
            Ok(transaction.commit()?)
        })
    }

    /// Applies records to the compaction's output file after they have been merged from sorted runs
    /// into database shard `index`. Keys that have not been copied yet are skipped.
    pub fn apply_merge(
        &mut self,
        index: usize,
        merged: &MergedRecords,
    ) -> Result<(), DatabaseError> {
        if index != self.index {
            return Ok(());
        }
        catch_redb_panic(|| {
            let transaction = self.database.begin_write()?;
            let records = merged.iter().map(|(key, value)| (&key[..], &value[..]));
            let behind = records.filter(|(key, _)| self.is_copied(Namespace::Records, key));
            write_entries(&transaction, Namespace::Records, behind)?;
            Ok(transaction.commit()?)
        })
    }

    /// Returns whether `key` has already been copied to the compaction's output file.
    fn is_copied(&self, space: Namespace, key: &[u8]) -> bool {
        match (space, self.space) {
            (Namespace::Records, Namespace::Hints) => true,
            (Namespace::Hints, Namespace::Records) => false,
            _ => self.complete || self.through.as_ref().is_some_and(|through| *key <= through[..]),
        }
    }

    /// Returns whether all records and hints have been copied.
    pub fn is_complete(&self) -> bool {
        self.complete
    }

    /// Returns the index of the shard being compacted.
    pub fn index(&self) -> usize {
        self.index
    }

    /// Returns the fraction of the shard's token range that has been copied.
    pub fn progress_ratio(&self) -> f64 {
        if self.complete || self.space == Namespace::Hints {
            return 1.0;
        }
        let first = self.through.as_ref().and_then(|key| key.first_chunk::<8>());
        let position =
            first.map_or(0.0, |first| u64::from_be_bytes(*first) as f64 / u64::MAX as f64);
        (position * SHARDS as f64 - self.index as f64).clamp(0.0, 1.0)
    }

    /// Replaces the old shard file with the new one. Every checkpoint since the last call to
    /// [`ShardCopy::copy_next_chunk`] must have been passed to [`ShardCopy::apply_flush`].
    pub fn finish(self, shards: &Shards, disk: &dyn Disk) -> Result<(), DatabaseError> {
        let (index, name) = (self.index, copy_file_name(self.index));
        let old = shards.shard(index);
        self.seal(&old)?;
        let as_corrupt = |error: super::ShardError| DatabaseError::Corrupted(format!("{error:?}"));
        let (cache, errors) = (shards.cache_bytes, &shards.first_error);
        let new =
            open_shard(disk, index, &name, OpenMode::Clean, cache, errors).map_err(as_corrupt)?;
        disk.rename(&name, &shard_file_name(index))?;
        // The rename must be durable before a checkpoint writes to the file and recycles log
        // segments.
        disk.sync_directory()?;
        *shards.databases[index].write() = Arc::new(new);
        close_when_unused(old);
        Ok(())
    }

    /// Finalizes the compaction's output file: copies the metadata and sorted runs from `old`,
    /// verifies that both files have the same entry counts, and closes the output file.
    fn seal(mut self, old: &Shard) -> Result<(), DatabaseError> {
        catch_redb_panic(|| {
            let (runs, old) = (old.runs(), old.begin_read()?);
            let mut transaction = self.database.begin_write()?;
            transaction.set_quick_repair(true);
            let (expected, found) = {
                let (from, mut to) = (old.open_table(META)?, transaction.open_table(META)?);
                for entry in from.iter()? {
                    let (name, value) = entry?;
                    if name.value() != META_STOP_MARK {
                        to.insert(name.value(), value.value())?;
                    }
                }
                let (blocks, mut to) = (old.open_table(RUNS)?, transaction.open_table(RUNS)?);
                for entry in blocks.iter()? {
                    let (at, block) = entry?;
                    to.insert(at.value(), block.value())?;
                }
                runs::compute_live_bytes_delta(&runs, &blocks, &transaction)?
                    .write(&transaction)?;
                let expected = (old.open_table(RECORDS)?.len()?, old.open_table(HINTS)?.len()?);
                let found = (
                    transaction.open_table(RECORDS)?.len()?,
                    transaction.open_table(HINTS)?.len()?,
                );
                (expected, found)
            };
            if expected != found {
                let message = format!(
                    "entry count mismatch after shard compaction: found {found:?} records and \
                     hints, expected {expected:?}"
                );
                return Err(DatabaseError::Corrupted(message));
            }
            transaction.commit()?;
            // Close the database explicitly, because dropping it would hide an error.
            Ok(self
                .database
                .database
                .take()
                .expect("the database is open until it is sealed")
                .close()?)
        })
    }

    /// Closes and deletes the partially written output file of an aborted compaction.
    pub fn abandon(self, disk: &dyn Disk) -> io::Result<()> {
        let name = copy_file_name(self.index);
        drop(self);
        disk.remove(&name)
    }
}

fn write_entries<'a>(
    transaction: &WriteTransaction,
    space: Namespace,
    records: impl Iterator<Item = (&'a [u8], &'a [u8])>,
) -> Result<(), DatabaseError> {
    match space {
        Namespace::Records => {
            tables::write_records(transaction, &records.collect::<Vec<_>>(), WriteMethod::Insert)?
                .write(transaction)
        }
        Namespace::Hints => tables::write_hints(transaction, records),
    }
}

/// Waits until a shard file that compaction has replaced has no readers, then closes it on the
/// calling thread. Otherwise, the last reader would close the file, which is too slow for a request
/// thread.
fn close_when_unused(mut old: Arc<Shard>) {
    while let Err(read) = Arc::try_unwrap(old) {
        old = read;
        std::thread::sleep(READER_POLL_INTERVAL);
    }
}

/// Removes the files of unfinished compactions.
pub(super) fn remove_unfinished_copies(disk: &dyn Disk) -> io::Result<()> {
    let names = disk.list()?;
    let leftovers = (0..SHARDS).map(copy_file_name).filter(|name| names.contains(name));
    leftovers.into_iter().try_for_each(|name| disk.remove(&name))
}

fn copy_file_name(index: usize) -> String {
    shard_file_name(index) + COPY_SUFFIX
}
