//! Operations on a single shard file: opening it, and flushing memtable entries to it during a
//! checkpoint.

use super::key_filter::{self, KeyFilter};
use super::runs::{self, RUNS, Runs};
use super::view::ShardView;
use super::{
    DatabaseError, FlushTarget, META, META_APPLIED, META_KEYS, META_SHARD, OpenMode, ShardError,
    as_os_error, bulk, catch_redb_panic, iter_shard_entries, node_metadata_key, read_fixed_bytes,
    tables,
};
use crate::disk::{Disk, RedbBackend};
use crate::memtable::Memtable;
use crate::wal::Namespace;
use kvd_runtime::sync::{Mutex, RwLock};
use redb::{Database, ReadableDatabase, Table, WriteTransaction};
use std::io;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};

/// The maximum number of records inserted into the table in one transaction. Each record may modify
/// a different page.
const RECORDS_PER_TRANSACTION: usize = 2048;

/// An open database shard file. The `Drop` implementation catches redb panics, because redb writes
/// to the file on close and may panic again after an earlier panic.
pub(super) struct Shard {
    pub(super) database: Option<Database>,
    runs: RwLock<Runs>,
    pub(super) key_filter: KeyFilter,
    /// A cached snapshot of the records as of the last commit, which saves each read from starting
    /// a transaction. It is `None` after an error, and while compaction is still writing this file.
    view: RwLock<Option<Arc<ShardView>>>,
    /// The lock that serializes refreshes of `view`. It is separate from the lock that readers
    /// take, so that reads are not blocked if the low-priority checkpoint thread is preempted in
    /// the middle of a refresh.
    view_refresh_lock: Mutex<()>,
}

impl Shard {
    pub(super) fn new(database: Database) -> Self {
        Self {
            database: Some(database),
            runs: RwLock::default(),
            key_filter: KeyFilter::default(),
            view: RwLock::default(),
            view_refresh_lock: Mutex::default(),
        }
    }

    /// Returns a current snapshot of a namespace. The shard must outlive the snapshot.
    pub(super) fn view(&self, space: Namespace) -> Result<Arc<ShardView>, DatabaseError> {
        match &*self.view.read() {
            Some(view) if space == Namespace::Records => Ok(Arc::clone(view)),
            _ => Ok(Arc::new(ShardView::new(self, space)?)),
        }
    }

    /// Commits a transaction that may have changed records or sorted runs, and makes the changes
    /// visible to readers.
    pub(super) fn commit(
        &self,
        transaction: WriteTransaction,
        runs: Option<Runs>,
    ) -> Result<(), DatabaseError> {
        transaction.commit()?;
        if let Some(runs) = runs {
            *self.runs.write() = runs;
        }
        self.refresh_view()
    }

    fn refresh_view(&self) -> Result<(), DatabaseError> {
        let _renewing = self.view_refresh_lock.lock(); // the view of the later commit must win
        let view = ShardView::new(self, Namespace::Records);
        let (view, outcome) =
            view.map_or_else(|it| (None, Err(it)), |it| (Some(Arc::new(it)), Ok(())));
        let before = std::mem::replace(&mut *self.view.write(), view);
        drop(before); // drop the old view outside the lock
        outcome
    }

    /// Returns this database shard's sorted runs, newest first. Call this before beginning the
    /// transaction that reads them. A list obtained afterwards could include a new run that is not
    /// visible to the transaction.
    pub(super) fn runs(&self) -> Runs {
        Arc::clone(&self.runs.read())
    }

    /// Begins a write transaction, writes `records` to the record table and adds their keys to the
    /// table's Bloom filter. All writes to the record table must use this function, because lookups
    /// treat keys that are not in the filter as absent.
    pub(super) fn begin_record_write<'a>(
        &self,
        records: impl Iterator<Item = bulk::Entry<'a>>,
    ) -> Result<(WriteTransaction, tables::LiveBytesDelta), DatabaseError> {
        let records: Vec<_> = records.inspect(|(key, _)| self.key_filter.add(key)).collect();
        bulk::begin_bulk_write(self, |transaction, method| {
            tables::write_records(transaction, &records, method)
        })
    }

    /// Flushes the entries of a memtable that belong to this shard.
    pub(super) fn flush(
        &self,
        memtable: &Memtable,
        index: usize,
        through: u64,
        count: u64,
    ) -> Result<FlushTarget, DatabaseError> {
        let mut records = iter_shard_entries(memtable, Namespace::Records, index).peekable();
        let mut hints = iter_shard_entries(memtable, Namespace::Hints, index).peekable();
        let flushed_records = iter_shard_entries(memtable, Namespace::Records, index).count();
        self.key_filter
            .continue_build(&self.begin_read()?.open_table(tables::RECORDS)?, flushed_records)?;
        let mut run = self.begin_run(flushed_records as u64)?;
        // Without runs, the table length is the record count, even after a crash between two
        // transactions.
        let table_has_count = run.is_none() && self.runs().is_empty();
        loop {
            let mut transaction = if let Some(run) = &mut run {
                let transaction = self.begin_write()?;
                run.write(&transaction, &*self.view(Namespace::Records)?, &mut records)?;
                transaction
            } else {
                let (transaction, live_delta) =
                    self.begin_record_write(records.by_ref().take(RECORDS_PER_TRANSACTION))?;
                live_delta.write(&transaction)?;
                transaction
            };
            transaction.set_quick_repair(true);
            if table_has_count {
                transaction.open_table(META)?.remove(META_KEYS)?;
            }
            if records.peek().is_none() {
                tables::write_hints(&transaction, hints.by_ref().take(RECORDS_PER_TRANSACTION))?;
            }
            if records.peek().is_some() || hints.peek().is_some() {
                self.commit(transaction, None)?;
                continue;
            }
            let run = run.take().map(|run| run.finish(&transaction)).transpose()?;
            {
                let mut meta = transaction.open_table(META)?;
                if index == 0 {
                    put_node_metadata(&mut meta, memtable)?;
                }
                meta.insert(META_APPLIED, &through.to_be_bytes()[..])?;
                if run.is_some() {
                    meta.insert(META_KEYS, &count.to_be_bytes()[..])?;
                }
            }
            let target = if run.is_some() { FlushTarget::Run } else { FlushTarget::Table };
            let older = self.runs();
            let all = run.map(|run| [Arc::new(run)].into_iter().chain(older.iter().cloned()));
            self.commit(transaction, all.map(|all| Arc::new(all.collect())))?;
            return Ok(target);
        }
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
    for (name, value) in &memtable.node_metadata {
        match value.is_empty() {
            true => meta.remove(node_metadata_key(name).as_str())?,
            false => meta.insert(node_metadata_key(name).as_str(), &value[..])?,
        };
    }
    Ok(())
}

pub(super) fn open_shard(
    disk: &dyn Disk,
    index: usize,
    name: &str,
    mode: OpenMode,
    cache_bytes: usize,
    first_error: &Arc<OnceLock<String>>,
) -> Result<Shard, ShardError> {
    let io_error = |error: io::Error| ShardError::Io(error.to_string());
    let unusable = |error: DatabaseError| match as_os_error(&error) {
        Some(error) => ShardError::Io(error.to_string()),
        None => ShardError::Unusable(name.to_owned(), error.to_string()),
    };
    let is_new = mode == OpenMode::Create;
    let file = disk.open(name).map_err(io_error)?;
    if is_new {
        // An interrupted first start may have left a partially written file.
        file.set_len(0).map_err(io_error)?;
    } else if file.len().map_err(io_error)? == 0 {
        return Err(ShardError::Missing(name.to_owned()));
    }
    // A killed process may have left unsynced writes in the page cache. redb would consider them
    // durable and overwrite pages that the last durable state still needs. A power failure before
    // the next sync would then destroy both states.
    file.sync().map_err(io_error)?;
    if mode != OpenMode::Clean {
        // Pages from a failed sync are marked clean, so the sync above did not write them. Evict
        // them.
        file.evict_cached().map_err(io_error)?;
    }
    let open = || -> Result<Shard, DatabaseError> {
        let mut builder = redb::Builder::new();
        let filter_bytes = cache_bytes / key_filter::CACHE_DIVISOR;
        builder.set_cache_size(cache_bytes - 2 * filter_bytes);
        let path = format!("{}/{name}", disk.location());
        builder.set_repair_callback(move |repair| {
            if repair.progress() == 0.0 {
                tracing::warn!(
                    "{path} was not closed cleanly; checking the entire file before opening it"
                );
            }
        });
        let backend = RedbBackend { file, name: name.into(), first_error: Arc::clone(first_error) };
        let mut database = Shard::new(builder.create_with_backend(backend)?);
        let is_old = !is_new && tables::needs_upgrade(&database.begin_read()?)?;
        let mut transaction = database.begin_write()?;
        // Compaction also opens files, and the next commit may be a long time away.
        transaction.set_quick_repair(true);
        if is_old {
            tables::upgrade_tables(&transaction)?;
        } else {
            tables::create_tables(&transaction)?;
        }
        {
            let mut meta = transaction.open_table(META)?;
            if is_new {
                meta.insert(META_SHARD, &[index as u8][..])?;
            }
        }
        transaction.commit()?;
        let blocks = database.begin_read()?.open_table(RUNS)?;
        database.runs = RwLock::new(runs::load_runs(&blocks)?);
        database.key_filter = KeyFilter::new(filter_bytes);
        database.refresh_view()?;
        Ok(database)
    };
    let database = catch_redb_panic(open).map_err(unusable)?;
    let stored_index = || -> Result<Option<[u8; 1]>, DatabaseError> {
        Ok(read_fixed_bytes(&database.begin_read()?.open_table(META)?, META_SHARD)?)
    };
    match catch_redb_panic(stored_index).map_err(unusable)? {
        Some([stored_index]) if usize::from(stored_index) == index => Ok(database),
        _ => Err(ShardError::WrongTokenRange(name.to_owned())),
    }
}
