//! An open shard file, and the writing of changes to its tables and runs.

use super::changes::Changes;
use super::entries::Entry;
use super::key_filter::KeyFilter;
use super::runs::{Manifest, RunWriter};
use super::tables::Column;
use super::view::ShardView;
use super::{
    DatabaseError, META, META_APPLIED, META_MANIFEST, bulk, catch_redb_panic, list_shard_entries,
    node_metadata_key, shard_file_name,
};
use crate::activity::DiskActivity;
use crate::damage::DamageReporter;
use crate::disk::{Disk, DiskFile};
use crate::memtable::Memtable;
use crate::reserve::Reserve;
use crate::wal::Namespace;
use kvd_runtime::sync::{Mutex, MutexGuard, RwLock};
use redb::{Database, ReadableDatabase, Table, WriteTransaction};
use std::collections::VecDeque;
use std::ops::Deref;
use std::sync::Arc;

/// The maximum number of records or hints that a flush inserts into a table in one transaction.
/// Each of them may modify a different page.
const RECORDS_PER_TRANSACTION: usize = 2048;

/// An open database shard file. The `Drop` implementation catches redb panics, because redb writes
/// to the file on close and may panic again after an earlier panic.
pub(super) struct Shard {
    pub(super) database: Option<Database>,
    /// The file that `database` uses, for reads that must bypass its cache.
    pub(super) file: Arc<dyn DiskFile>,
    pub(super) disk: Arc<dyn Disk>,
    pub(super) reserve: Arc<Reserve>,
    pub(super) damage: DamageReporter,
    pub(super) activity: Arc<DiskActivity>,
    pub(super) key_filter: KeyFilter,
    /// A snapshot as of the last commit. It is `None` after an error.
    pub(super) view: RwLock<Option<Arc<ShardView>>>,
    pub(super) write_lock: Mutex<()>,
}

/// Exclusive write access to a shard. While it is held, the shard's view is current.
pub(super) struct ShardWriter<'a> {
    shard: &'a Shard,
    _guard: MutexGuard<'a, ()>,
}

/// The destination of each column's entries.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Placement {
    /// Write to the tables. The shard must have no runs.
    Tables,
    /// Write to a new run, unless writing to the table costs about as much.
    Cheapest,
}

impl Shard {
    /// Returns a current snapshot. The shard must outlive the snapshot.
    pub(super) fn view(&self) -> Result<Arc<ShardView>, DatabaseError> {
        self.view.read().clone().ok_or(DatabaseError::PreviousIo)
    }

    pub(super) fn lock(&self) -> ShardWriter<'_> {
        ShardWriter { shard: self, _guard: self.write_lock.lock() }
    }

    /// Reports damage, which is described by a `predicate` such as "has a corrupt header".
    pub(super) fn report(&self, predicate: &str) -> DatabaseError {
        self.damage.report(format!("{} {predicate}", shard_file_name(self.damage.shard))).into()
    }

    pub(super) fn refresh_view(&self, manifest: Manifest) -> Result<(), DatabaseError> {
        let open = || {
            let (transaction, activity) = (self.begin_read()?, Arc::clone(&self.activity));
            ShardView::new(&transaction, manifest, self.key_filter.filter(), activity)
        };
        let (view, outcome) = open().map_or_else(|it| (None, Err(it)), |it| (Some(it), Ok(())));
        let before = std::mem::replace(&mut *self.view.write(), view);
        drop(before); // drop the old view outside the lock
        outcome
    }

    /// Flushes the entries of a memtable that belong to this shard, and passes the changes of each
    /// transaction to `committed`.
    pub(super) fn flush(
        &self,
        memtable: &Memtable,
        index: usize,
        through: u64,
        committed: &mut dyn FnMut(Changes),
    ) -> Result<(), DatabaseError> {
        let (writer, view) = (self.lock(), self.view()?);
        let mut records = VecDeque::from(list_shard_entries(memtable, Namespace::Records, index));
        let count = records.len();
        let mut hints = VecDeque::from(list_shard_entries(memtable, Namespace::Hints, index));
        self.key_filter.continue_build(&view, count)?;
        let has_runs = view.manifest.all_runs().next().is_some();
        let (placement, records_max) = if !has_runs && view.prefers_table(Column::Records, count) {
            (Placement::Tables, RECORDS_PER_TRANSACTION)
        } else {
            (Placement::Cheapest, count)
        };
        drop(view);
        loop {
            let some_records = take_first(&mut records, records_max);
            let some_hints = take_first(&mut hints, RECORDS_PER_TRANSACTION);
            let changes = Changes::derive(&*self.view()?, some_records, some_hints)?;
            let (transaction, manifest) = writer.stage(&changes, placement)?;
            let is_last = records.is_empty() && hints.is_empty();
            if is_last {
                let mut meta = transaction.open_table(META)?;
                if index == 0 {
                    put_node_metadata(&mut meta, memtable)?;
                }
                meta.insert(META_APPLIED, &through.to_be_bytes()[..])?;
            }
            writer.commit(transaction, manifest)?;
            committed(changes);
            if is_last {
                return Ok(());
            }
        }
    }
}

/// Removes and returns up to `count` entries. Taking all of them copies nothing.
fn take_first(entries: &mut VecDeque<Entry>, count: usize) -> Vec<Entry> {
    if count >= entries.len() {
        std::mem::take(entries).into()
    } else {
        entries.drain(..count).collect()
    }
}

impl ShardWriter<'_> {
    /// Begins a transaction and writes entries to tables. All writes to the record table must use
    /// this function, because lookups treat keys that are not in its Bloom filter as absent.
    pub(super) fn write_tables(
        &self,
        columns: &[(Column, &[Entry])],
    ) -> Result<WriteTransaction, DatabaseError> {
        for (_, records) in columns.iter().filter(|(column, _)| *column == Column::Records) {
            records.iter().for_each(|(key, _)| self.shard.key_filter.add(key));
        }
        bulk::begin_bulk_write(self.shard, |transaction, method| {
            // Live bytes are counted when the changes are derived, because runs may shadow the
            // table.
            let write = |&(column, entries): &(Column, &[Entry])| {
                column.write(transaction, entries, method).map(drop)
            };
            columns.iter().try_for_each(write)
        })
    }

    /// Writes `changes`, and returns the arguments for [`Self::commit`].
    pub(super) fn stage(
        &self,
        changes: &Changes,
        placement: Placement,
    ) -> Result<(WriteTransaction, Manifest), DatabaseError> {
        let (view, disk) = (self.shard.view()?, &*self.shard.disk);
        let (mut manifest, mut for_tables, mut has_new_runs) =
            (view.manifest.clone(), Vec::new(), false);
        for column in Column::ALL.into_iter().filter(|it| !changes.entries[*it].is_empty()) {
            let entries = &changes.entries[column][..];
            manifest.counts[column] =
                manifest.counts[column].saturating_add_signed(changes.growth[column]);
            if placement == Placement::Tables || view.prefers_table(column, entries.len()) {
                for_tables.push((column, entries));
                continue;
            }
            let mut run = RunWriter::create(disk, &self.shard.reserve, 0, entries.len() as u64)?;
            run.append(entries)?;
            manifest.runs[column].insert(0, run.finish(&self.shard.damage)?);
            has_new_runs = true;
        }
        if has_new_runs {
            disk.sync_directory()?;
        }
        let transaction = self.write_tables(&for_tables)?;
        changes.live.write(&transaction)?;
        Ok((transaction, manifest))
    }

    /// Commits a transaction together with the shard's new manifest, and makes both visible to
    /// readers.
    pub(super) fn commit(
        &self,
        mut transaction: WriteTransaction,
        manifest: Manifest,
    ) -> Result<(), DatabaseError> {
        if manifest.is_enabled {
            transaction.open_table(META)?.insert(META_MANIFEST, &manifest.encode()[..])?;
        }
        transaction.set_quick_repair(true);
        transaction.commit()?;
        self.shard.refresh_view(manifest)
    }
}

impl Deref for Shard {
    type Target = Database;

    fn deref(&self) -> &Database {
        self.database.as_ref().expect("the database is taken only when the shard is closed")
    }
}

impl Drop for Shard {
    fn drop(&mut self) {
        let view = self.view.write().take();
        let database = self.database.take();
        let closed = catch_redb_panic(|| {
            drop((view, database)); // the view must be dropped first
            Ok(())
        });
        if let Err(error) = closed {
            tracing::error!(%error, "failed to close a database file");
        }
    }
}

fn put_node_metadata(
    meta: &mut Table<'_, &str, &[u8]>,
    memtable: &Memtable,
) -> Result<(), redb::StorageError> {
    for (name, value) in &memtable.list_node_metadata() {
        match value.is_empty() {
            true => meta.remove(node_metadata_key(name).as_str())?,
            false => meta.insert(node_metadata_key(name).as_str(), &value[..])?,
        };
    }
    Ok(())
}
