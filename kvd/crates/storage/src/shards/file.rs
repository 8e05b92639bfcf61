//! A single shard file: opening it, and flushing its part of a memtable during a checkpoint.

use super::key_filter::{self, Keys};
use super::runs::{self, RUNS, Runs};
use super::view::View;
use super::{
    Brought, DatabaseError, META, META_APPLIED, META_KEYS, META_SHARD, ShardError, array, bulk,
    fact_key, guarded, part, refusal, tables,
};
use crate::disk::{Backend, Disk};
use crate::locks::{lock, read, write};
use crate::memtable::Memtable;
use crate::wal::Space;
use redb::{Database, ReadableDatabase, Table, WriteTransaction};
use std::io;
use std::ops::Deref;
use std::sync::{Arc, Mutex, OnceLock, RwLock};

/// The maximum number of records inserted into the table in one transaction. Each record may modify
/// a different page.
const PIECE_RECORDS: usize = 2048;

/// An open shard file. Panics are also caught while it is closed, because redb writes on close and
/// a handle that has panicked may panic again.
pub(super) struct Shard {
    pub(super) database: Option<Database>,
    runs: RwLock<Runs>,
    pub(super) keys: Keys,
    /// A cached snapshot of the records as of the last commit, so that reads need not begin a
    /// transaction. `None` in an unfinished compaction copy and after an error.
    view: RwLock<Option<Arc<View>>>,
    /// Held while a new view is created. Readers do not take this lock, because the low-priority
    /// checkpoint thread may be preempted for a long time while holding it.
    renewing: Mutex<()>,
}

impl Shard {
    pub(super) fn new(database: Database) -> Self {
        Self {
            database: Some(database),
            runs: RwLock::default(),
            keys: Keys::default(),
            view: RwLock::default(),
            renewing: Mutex::default(),
        }
    }

    /// Returns a current snapshot of a namespace. The shard must outlive the snapshot.
    pub(super) fn view(&self, space: Space) -> Result<Arc<View>, DatabaseError> {
        match &*read(&self.view) {
            Some(view) if space == Space::Records => Ok(Arc::clone(view)),
            _ => Ok(Arc::new(View::of(self, space)?)),
        }
    }

    /// Commits a transaction that may have changed records or runs, and makes the changes visible
    /// to readers.
    pub(super) fn commit(
        &self,
        transaction: WriteTransaction,
        runs: Option<Runs>,
    ) -> Result<(), DatabaseError> {
        transaction.commit()?;
        if let Some(runs) = runs {
            *write(&self.runs) = runs;
        }
        self.renew_view()
    }

    fn renew_view(&self) -> Result<(), DatabaseError> {
        let _renewing = lock(&self.renewing); // the view of the later commit must win
        let view = View::of(self, Space::Records);
        let (view, outcome) =
            view.map_or_else(|it| (None, Err(it)), |it| (Some(Arc::new(it)), Ok(())));
        let before = std::mem::replace(&mut *write(&self.view), view);
        drop(before); // drop the old view outside the lock
        outcome
    }

    /// Returns the shard's runs, newest first. Call this before beginning a transaction that reads
    /// them.
    pub(super) fn runs(&self) -> Runs {
        Arc::clone(&read(&self.runs))
    }

    /// Begins a transaction that writes records to the table and adds their keys to the key filter.
    /// Lookups would miss records written in any other way.
    pub(super) fn begin_with<'a>(
        &self,
        records: impl Iterator<Item = bulk::Entry<'a>>,
    ) -> Result<(WriteTransaction, tables::Lying), DatabaseError> {
        let records: Vec<_> = records.inspect(|(key, _)| self.keys.add(key)).collect();
        bulk::begin_with(self, |transaction, method| {
            tables::write_records(transaction, &records, method)
        })
    }

    /// Flushes the entries of a memtable that belong to this shard.
    pub(super) fn take_in(
        &self,
        (memtable, index): (&Memtable, usize),
        through: u64,
        count: u64,
    ) -> Result<Brought, DatabaseError> {
        let mut records = part(memtable, Space::Records, index).peekable();
        let mut hints = part(memtable, Space::Hints, index).peekable();
        let brought = part(memtable, Space::Records, index).count();
        self.keys.read_on(&self.begin_read()?.open_table(tables::RECORDS)?, brought)?;
        let mut run = self.run_for(brought as u64)?;
        // Without runs, the table length is the record count, even after a crash between two
        // transactions.
        let tells_itself = run.is_none() && self.runs().is_empty();
        loop {
            let mut transaction = if let Some(run) = &mut run {
                let transaction = self.begin_write()?;
                run.write(&transaction, &*self.view(Space::Records)?, &mut records)?;
                transaction
            } else {
                let (transaction, lying) = self.begin_with(records.by_ref().take(PIECE_RECORDS))?;
                lying.write(&transaction)?;
                transaction
            };
            transaction.set_quick_repair(true);
            if tells_itself {
                transaction.open_table(META)?.remove(META_KEYS)?;
            }
            if records.peek().is_none() {
                tables::write_hints(&transaction, hints.by_ref().take(PIECE_RECORDS))?;
            }
            if records.peek().is_some() || hints.peek().is_some() {
                self.commit(transaction, None)?;
                continue;
            }
            let run = run.take().map(|run| run.finish(&transaction)).transpose()?;
            {
                let mut meta = transaction.open_table(META)?;
                if index == 0 {
                    put_facts(&mut meta, memtable)?;
                }
                meta.insert(META_APPLIED, &through.to_be_bytes()[..])?;
                if run.is_some() {
                    meta.insert(META_KEYS, &count.to_be_bytes()[..])?;
                }
            }
            let into = if run.is_some() { Brought::AsRun } else { Brought::IntoTable };
            let older = self.runs();
            let all = run.map(|run| [Arc::new(run)].into_iter().chain(older.iter().cloned()));
            self.commit(transaction, all.map(|all| Arc::new(all.collect())))?;
            return Ok(into);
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
        let view = write(&self.view).take();
        let database = self.database.take();
        let closed = guarded(|| {
            drop((view, database)); // the view must be dropped first
            Ok(())
        });
        if let Err(error) = closed {
            tracing::error!(%error, "failed to close a database file");
        }
    }
}

fn put_facts(
    meta: &mut Table<'_, &str, &[u8]>,
    memtable: &Memtable,
) -> Result<(), redb::StorageError> {
    for (name, value) in &memtable.facts {
        match value.is_empty() {
            true => meta.remove(fact_key(name).as_str())?,
            false => meta.insert(fact_key(name).as_str(), &value[..])?,
        };
    }
    Ok(())
}

pub(super) fn open_shard(
    disk: &dyn Disk,
    (index, name): (usize, &str),
    (is_new, is_trusted): (bool, bool),
    cache_bytes: usize,
    first_error: &Arc<OnceLock<String>>,
) -> Result<Shard, ShardError> {
    let refused = |error: io::Error| ShardError::Refused(error.to_string());
    let unusable = |error: DatabaseError| match refusal(&error) {
        Some(error) => ShardError::Refused(error.to_string()),
        None => ShardError::Unusable(name.to_owned(), error.to_string()),
    };
    let file = disk.open(name).map_err(refused)?;
    if is_new {
        // An interrupted first start may have left a partially written file.
        file.set_len(0).map_err(refused)?;
    } else if file.len().map_err(refused)? == 0 {
        return Err(ShardError::Missing(name.to_owned()));
    }
    // A killed process may have left unsynced writes in the page cache. redb would consider them
    // durable and overwrite pages that the last durable state still needs. A power failure before
    // the next sync would then destroy both states.
    file.sync().map_err(refused)?;
    if !is_trusted {
        // Pages from a failed sync are marked clean, so the sync above did not write them. Evict
        // them.
        file.forget_cached().map_err(refused)?;
    }
    let open = || -> Result<Shard, DatabaseError> {
        let mut builder = redb::Builder::new();
        let filter_bytes = cache_bytes / key_filter::CACHE_PART;
        builder.set_cache_size(cache_bytes - 2 * filter_bytes);
        let path = format!("{}/{name}", disk.place());
        builder.set_repair_callback(move |repair| {
            if repair.progress() == 0.0 {
                tracing::warn!("{path} was not closed cleanly; checking the entire file before opening it");
            }
        });
        let backend = Backend { file, first_error: Arc::clone(first_error) };
        let mut database = Shard::new(builder.create_with_backend(backend)?);
        let is_old = !is_new && tables::is_old(&database.begin_read()?)?;
        let mut transaction = database.begin_write()?;
        // Compaction also opens files, and the next commit may be a long time away.
        transaction.set_quick_repair(true);
        match is_old {
            true => tables::upgrade(&transaction)?,
            false => tables::create(&transaction)?,
        }
        {
            let mut meta = transaction.open_table(META)?;
            if is_new {
                meta.insert(META_SHARD, &[index as u8][..])?;
            }
        }
        transaction.commit()?;
        let blocks = database.begin_read()?.open_table(RUNS)?;
        database.runs = RwLock::new(runs::load(&blocks)?);
        database.keys = Keys::new(filter_bytes);
        database.renew_view()?;
        Ok(database)
    };
    let database = guarded(open).map_err(unusable)?;
    let of = || -> Result<Option<[u8; 1]>, DatabaseError> {
        Ok(array(&database.begin_read()?.open_table(META)?, META_SHARD)?)
    };
    match guarded(of).map_err(unusable)? {
        Some([of]) if usize::from(of) == index => Ok(database),
        _ => Err(ShardError::Misplaced(name.to_owned())),
    }
}
