//! Shard compaction, which rewrites a shard and its sorted runs into a new file without free pages.
//! The old file keeps serving requests until the new one replaces it.
//!
//! Compaction copies one column after another in key order, and each step reads the current state
//! of the shard. Checkpoints can flush entries between steps. If a flushed key has already been
//! copied, its entry is written to both files. Otherwise, a later step copies it. Checkpoints and
//! writes therefore never wait for a whole file to be copied.
//!
//! After a crash, the shard's file name refers to either the old file or the completed new file,
//! and both have the same contents. An unfinished new file is removed at the next startup.

use super::backend::RedbBackend;
use super::changes::Changes;
use super::entries::{Chunk, Entry, range_after};
use super::page_checksums::PageChecksums;
use super::runs::{Manifest, run_file_name};
use super::tables::{self, Column};
use super::{
    DatabaseError, META, META_MANIFEST, META_STOP_MARK, OpenMode, SHARDS, Shard, Shards, bulk,
    catch_redb_panic, shard_file_name,
};
use crate::disk::Disk;
use kvd_core::quorum::scan::Order;
use redb::{Database, ReadableDatabase, ReadableTable};
use std::io;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

const COPY_SUFFIX: &str = ".new";

/// The page cache size for a compaction's output file, in bytes. A small cache is sufficient
/// because the file is written in key order.
const CACHE_BYTES: usize = 8 * 1024 * 1024;

/// The interval at which compaction polls for the readers of a replaced shard file to finish.
const READER_POLL_INTERVAL: Duration = Duration::from_millis(1);

/// The approximate size of an entry, from which a step's read size is derived.
const ENTRY_BYTES: u64 = 256;

/// An in-progress copy of a database shard into a new, compacted file.
pub struct ShardCopy {
    index: usize,
    database: Database,
    /// The column that is being copied, or `None` if the copy is complete.
    column: Option<Column>,
    /// The last key copied in that column.
    through: Option<Vec<u8>>,
}

impl ShardCopy {
    /// Starts compacting database shard `index` by creating the output file.
    pub fn begin(shards: &Shards, index: usize) -> Result<Self, DatabaseError> {
        let disk = &*shards.files.disk;
        let begun = catch_redb_panic(|| {
            let file = disk.open(&copy_file_name(index))?;
            file.set_len(0)?;
            // Track its errors separately, because abandoning the copy is not a database failure.
            let backend = RedbBackend {
                file: file.into(),
                name: copy_file_name(index),
                first_error: Arc::new(OnceLock::new()),
                reserve: None,
                checksums: Some(PageChecksums::default()),
                damage: shards.files.reporter(index),
            };
            let mut builder = redb::Builder::new();
            builder.set_cache_size(CACHE_BYTES);
            let database = builder.create_with_backend(backend)?;
            let transaction = database.begin_write()?;
            tables::create_tables(&transaction)?;
            transaction.commit()?;
            Ok(Self { index, database, column: Some(Column::Records), through: None })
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
        let Some(column) = self.column else { return Ok(0) };
        catch_redb_panic(|| {
            let shard = shards.shard(self.index);
            let (view, range) = (shard.view()?, range_after(self.through.as_deref()));
            let expected = (bytes_max / ENTRY_BYTES) as usize;
            let mut entries = view.entries(column, range, Order::Ascending, expected)?;
            let chunk = Chunk::read(&mut entries, usize::MAX, bytes_max)?;
            drop(entries);
            self.write(&[(column, &chunk.entries)])?;
            self.through = chunk.last_key();
            if chunk.is_last {
                (self.column, self.through) = (Column::ALL.get(column as usize + 1).copied(), None);
            }
            Ok(chunk.bytes)
        })
    }

    /// Applies changes that a checkpoint has written to the shard, skipping keys that have not been
    /// copied yet.
    pub fn apply(&mut self, changes: &Changes) -> Result<(), DatabaseError> {
        let copied = Column::ALL.map(|column| {
            let entries = &changes.entries[column];
            let is_copied = |(key, _): &Entry| match self.column {
                Some(current) if current == column => self.through.as_deref() >= Some(&key[..]),
                current => current.is_none_or(|current| column < current),
            };
            (column, &entries[..entries.partition_point(is_copied)])
        });
        catch_redb_panic(|| self.write(&copied))
    }

    /// Writes entries to the new file. Live bytes are recounted, which corrects the counts for
    /// corrupt pointers.
    fn write(&self, columns: &[(Column, &[Entry])]) -> Result<(), DatabaseError> {
        if columns.iter().all(|(_, entries)| entries.is_empty()) {
            return Ok(());
        }
        let transaction = bulk::begin_bulk_write(&self.database, |transaction, method| {
            columns.iter().try_for_each(|(column, entries)| {
                column.write(transaction, entries, method)?.write(transaction)
            })
        })?;
        Ok(transaction.commit()?)
    }

    /// Returns whether all columns have been copied.
    pub fn is_complete(&self) -> bool {
        self.column.is_none()
    }

    /// Returns the index of the shard being compacted.
    pub fn index(&self) -> usize {
        self.index
    }

    /// Returns the fraction of the shard's token range whose records have been copied.
    pub fn progress_ratio(&self) -> f64 {
        if self.column != Some(Column::Records) {
            return 1.0;
        }
        let first = self.through.as_ref().and_then(|key| key.first_chunk::<8>());
        let position =
            first.map_or(0.0, |first| u64::from_be_bytes(*first) as f64 / u64::MAX as f64);
        (position * SHARDS as f64 - self.index as f64).clamp(0.0, 1.0)
    }

    /// Compares the number of records and hints in the completed copy with the original, and
    /// describes any difference. A corrupt key can make a step skip other keys.
    pub fn find_mismatch(&self, shards: &Shards) -> Result<Option<String>, DatabaseError> {
        catch_redb_panic(|| {
            let (copy, shard) = (self.database.begin_read()?, shards.shard(self.index));
            for column in [Column::Records, Column::Hints] {
                let found = tables::OpenTable::open(&copy, column)?.count()?;
                let expected = shard.view()?.manifest.counts[column];
                if found != expected {
                    let name = shard_file_name(self.index);
                    return Ok(Some(format!(
                        "the copy of store/{name} has {found} entries instead of {expected}, so the \
                         original was kept; it may be corrupt, so replace the node or run kvctl scrub start"
                    )));
                }
            }
            Ok(None)
        })
    }

    /// Replaces the old shard file and its runs with the new file. All changes since the first call
    /// to [`ShardCopy::copy_next_chunk`] must have been passed to [`ShardCopy::apply`].
    pub fn finish(self, shards: &Shards) -> Result<(), DatabaseError> {
        let (index, name) = (self.index, copy_file_name(self.index));
        let old = shards.shard(index);
        let disk = Arc::clone(&old.disk);
        self.seal(&old)?;
        let as_corrupt = |error: super::ShardError| DatabaseError::Corrupted(format!("{error:?}"));
        let new = shards.files.open(index, &name, OpenMode::Clean).map_err(as_corrupt)?;
        disk.rename(&name, &shard_file_name(index))?;
        // The rename must be durable before the runs are deleted, and before a checkpoint writes to
        // the file and recycles log segments.
        disk.sync_directory()?;
        shards.replace(index, new);
        let old = wait_until_unused(old);
        let view = old.view()?;
        Ok(view.manifest.all_runs().try_for_each(|run| disk.remove(&run_file_name(run.id)))?)
    }

    /// Copies the metadata from `old`, and closes the new file.
    fn seal(self, old: &Shard) -> Result<(), DatabaseError> {
        catch_redb_panic(|| {
            let mut transaction = self.database.begin_write()?;
            transaction.set_quick_repair(true);
            let mut meta = transaction.open_table(META)?;
            for entry in old.begin_read()?.open_table(META)?.iter()? {
                let (name, value) = entry?;
                match name.value() {
                    META_STOP_MARK => None,
                    META_MANIFEST => {
                        meta.insert(META_MANIFEST, &Manifest::default().encode()[..])?
                    }
                    name => meta.insert(name, value.value())?,
                };
            }
            drop(meta);
            transaction.commit()?;
            // Close the database explicitly, because dropping it would hide an error.
            Ok(self.database.close()?)
        })
    }

    /// Closes and deletes the partially written output file of an aborted compaction.
    pub fn abandon(self, disk: &dyn Disk) -> io::Result<()> {
        let name = copy_file_name(self.index);
        let _ = catch_redb_panic(|| Ok(self.database.close()?)); // the contents are not needed
        disk.remove(&name)
    }
}

/// Waits until a shard that compaction has replaced has no readers. Otherwise, the last reader
/// would close its files, which is too slow for a request thread.
fn wait_until_unused(mut old: Arc<Shard>) -> Shard {
    loop {
        match Arc::try_unwrap(old) {
            Ok(unused) => return unused,
            Err(shared) => old = shared,
        }
        std::thread::sleep(READER_POLL_INTERVAL);
    }
}

/// Removes the files of unfinished compactions.
pub(super) fn remove_unfinished_copies(disk: &dyn Disk) -> io::Result<()> {
    let names = disk.list()?;
    let leftovers = (0..SHARDS).map(copy_file_name).filter(|name| names.contains(name));
    leftovers.into_iter().try_for_each(|name| disk.remove(&name))
}

pub(super) fn copy_file_name(index: usize) -> String {
    shard_file_name(index) + COPY_SUFFIX
}
