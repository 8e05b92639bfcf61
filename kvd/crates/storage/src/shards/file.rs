//! One file of the database: how it is opened, and how a checkpoint brings its part of a memtable into it.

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

/// Records brought into the table by one transaction, each of which may change a page of its own.
const PIECE_RECORDS: usize = 2048;

/// One file. Closing it is guarded too: redb writes then, and a handle that has panicked once may
/// panic again.
pub(super) struct Shard {
    pub(super) database: Option<Database>,
    runs: RwLock<Runs>,
    pub(super) keys: Keys,
    /// Its records as the last commit left them, so that a read need not begin a transaction. `None` in a copy
    /// being made, and after an error.
    view: RwLock<Option<Arc<View>>>,
    /// Held while another view is made. Readers do not wait for that: a checkpoint stands back behind them, and may
    /// be interrupted in it for long.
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

    /// A space of it as it is now. The file is to be held longer than that.
    pub(super) fn view(&self, space: Space) -> Result<Arc<View>, DatabaseError> {
        match &*read(&self.view) {
            Some(view) if space == Space::Records => Ok(Arc::clone(view)),
            _ => Ok(Arc::new(View::of(self, space)?)),
        }
    }

    /// Ends a transaction that may have changed records or runs: from here on readers see that.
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
        let _renewing = lock(&self.renewing); // of two commits the later one's stays
        let view = View::of(self, Space::Records);
        let (view, outcome) =
            view.map_or_else(|it| (None, Err(it)), |it| (Some(Arc::new(it)), Ok(())));
        let before = std::mem::replace(&mut *write(&self.view), view);
        drop(before); // not under the lock
        outcome
    }

    /// Its runs, the newest first. To be had before a transaction begins that reads them.
    pub(super) fn runs(&self) -> Runs {
        Arc::clone(&read(&self.runs))
    }

    /// Begins a transaction that writes records into its table. Whatever gets there by another way is not found.
    pub(super) fn begin_with<'a>(
        &self,
        records: impl Iterator<Item = bulk::Entry<'a>>,
    ) -> Result<(WriteTransaction, tables::Lying), DatabaseError> {
        let records: Vec<_> = records.inspect(|(key, _)| self.keys.add(key)).collect();
        bulk::begin_with(self, |transaction, method| {
            tables::write_records(transaction, &records, method)
        })
    }

    /// Brings in what a memtable has for it.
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
        // Without runs the table tells how many records there are, after a crash between two pieces too.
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
        self.database.as_ref().expect("it is taken out only to be closed")
    }
}

impl Drop for Shard {
    fn drop(&mut self) {
        let view = write(&self.view).take();
        let database = self.database.take();
        let closed = guarded(|| {
            drop((view, database)); // in this order
            Ok(())
        });
        if let Err(error) = closed {
            tracing::error!(%error, "closing a file of the database failed");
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
        // A first start that was cut short may have left half a file.
        file.set_len(0).map_err(refused)?;
    } else if file.len().map_err(refused)? == 0 {
        return Err(ShardError::Missing(name.to_owned()));
    }
    // What a killed process wrote and did not sync is in the page cache, where redb would take it
    // for durable, and build on it over pages that the last durable state still needs: a power cut
    // before the next sync then leaves neither.
    file.sync().map_err(refused)?;
    if !is_trusted {
        // And what a sync that failed left there is taken for durable though it was synced since.
        file.forget_cached().map_err(refused)?;
    }
    let open = || -> Result<Shard, DatabaseError> {
        let mut builder = redb::Builder::new();
        let filter_bytes = cache_bytes / key_filter::CACHE_PART;
        builder.set_cache_size(cache_bytes - 2 * filter_bytes);
        let path = format!("{}/{name}", disk.place());
        builder.set_repair_callback(move |repair| {
            if repair.progress() == 0.0 {
                tracing::warn!("{path} was not closed cleanly: checking the whole file first");
            }
        });
        let backend = Backend { file, first_error: Arc::clone(first_error) };
        let mut database = Shard::new(builder.create_with_backend(backend)?);
        let is_old = !is_new && tables::is_old(&database.begin_read()?)?;
        let mut transaction = database.begin_write()?;
        // A compaction opens files too, and then there may be nothing to write for long.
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
