//! Opens a shard file, and creates or upgrades its tables.

use super::backend::RedbBackend;
use super::file::Shard;
use super::key_filter::{self, KeyFilter};
use super::page_checksums::PageChecksums;
use super::runs::{Listing, Manifest};
use super::walk::PageReader;
use super::{
    DatabaseError, META, META_MANIFEST, META_SHARD, OpenMode, SHARDS, ShardError, catch_redb_panic,
    read_fixed_bytes, require_file, shard_file_name, tables, upgrade,
};
use crate::damage::{DamageLog, DamageReporter};
use crate::disk::{Disk, DiskFile};
use crate::page::Commit;
use crate::reserve::Reserve;
use kvd_runtime::sync::{Mutex, RwLock};
use redb::{Database, ReadableDatabase, ReadableTable};
use std::sync::{Arc, OnceLock};

/// The resources that all shard files of a store share.
pub struct ShardFiles {
    pub(super) disk: Arc<dyn Disk>,
    pub(super) reserve: Arc<Reserve>,
    pub(super) damage: Arc<DamageLog>,
    pub(super) first_error: Arc<OnceLock<String>>,
    /// The page cache size of each shard, in bytes.
    cache_bytes: usize,
}

impl ShardFiles {
    /// Creates the resources. The shards divide `cache_bytes` among them.
    pub fn new(
        disk: &Arc<dyn Disk>,
        reserve: &Arc<Reserve>,
        damage: &Arc<DamageLog>,
        cache_bytes: usize,
    ) -> Self {
        Self {
            disk: Arc::clone(disk),
            reserve: Arc::clone(reserve),
            damage: Arc::clone(damage),
            first_error: Arc::default(),
            cache_bytes: cache_bytes / SHARDS,
        }
    }

    pub(super) fn reporter(&self, shard: usize) -> DamageReporter {
        DamageReporter { log: Arc::clone(&self.damage), shard }
    }

    /// Opens the file `name` as the shard with the given index.
    pub(super) fn open(
        &self,
        index: usize,
        name: &str,
        mode: OpenMode,
    ) -> Result<Shard, ShardError> {
        let file = self.open_file(name, mode)?;
        let to_shard_error = |error| ShardError::from_database(name, &error);
        let (shard, listing) =
            catch_redb_panic(|| self.open_tables(index, file, mode)).map_err(to_shard_error)?;

        let read_index =
            || Ok(read_fixed_bytes(&shard.begin_read()?.open_table(META)?, META_SHARD)?);
        if catch_redb_panic(read_index).map_err(to_shard_error)? != Some([index as u8]) {
            return Err(ShardError::WrongTokenRange(name.to_owned()));
        }
        listing.iter().try_for_each(|listing| listing.require_files(&*self.disk))?;

        let open_runs = || {
            let manifest =
                listing.map(|listing| Manifest::open(&*self.disk, listing, &shard.damage));
            shard.refresh_view(manifest.transpose()?.unwrap_or_default())?;
            upgrade::merge_embedded_runs(&shard)
        };
        catch_redb_panic(open_runs).map_err(to_shard_error)?;
        Ok(shard)
    }

    fn open_file(&self, name: &str, mode: OpenMode) -> Result<Arc<dyn DiskFile>, ShardError> {
        if mode != OpenMode::Create {
            require_file(&*self.disk, name)?;
        }
        let file = self.disk.open(name)?;
        if mode == OpenMode::Create {
            file.set_len(0)?; // an interrupted first start may have left a partially written file
        }
        // A killed process may have left unsynced writes in the page cache. redb would consider them
        // durable and overwrite pages that the last durable state still needs. A power failure before
        // the next sync would then destroy both states.
        file.sync()?;
        if mode != OpenMode::Clean {
            // Pages from a failed sync are marked clean, so the sync above did not write them.
            file.evict_cached()?;
        }
        Ok(file.into())
    }

    /// Opens the database, creates any missing tables, and returns the shard and its manifest.
    fn open_tables(
        &self,
        index: usize,
        file: Arc<dyn DiskFile>,
        mode: OpenMode,
    ) -> Result<(Shard, Option<Listing>), DatabaseError> {
        let is_new = mode == OpenMode::Create;
        let checksums =
            if is_new { PageChecksums::default() } else { self.load_checksums(index, &file)? };
        let shard = Shard {
            database: Some(self.open_database(index, &file, Some(checksums))?),
            file,
            disk: Arc::clone(&self.disk),
            reserve: Arc::clone(&self.reserve),
            damage: self.reporter(index),
            activity: self.disk.activity().unwrap_or_default(),
            key_filter: KeyFilter::new(self.cache_bytes / key_filter::CACHE_DIVISOR),
            view: RwLock::default(),
            write_lock: Mutex::default(),
        };

        let is_old = !is_new && !upgrade::has_table(&shard, tables::TREE)?;
        let mut transaction = shard.begin_write()?;
        // Compaction also opens files, and the next commit may be a long time away.
        transaction.set_quick_repair(true);
        tables::create_tables(&transaction)?;
        if is_old {
            upgrade::derive_tables(&transaction)?;
        }
        let mut meta = transaction.open_table(META)?;
        if is_new {
            meta.insert(META_SHARD, &[index as u8][..])?;
        }
        // Find any damage to the node metadata now, before the node acts on part of it.
        meta.iter()?.try_for_each(|entry| entry.map(drop))?;
        let decode = |stored: &[u8]| {
            Listing::decode(stored).ok_or_else(|| shard.report("has a corrupt list of sorted runs"))
        };
        let listing = meta.get(META_MANIFEST)?.map(|stored| decode(stored.value())).transpose()?;
        drop(meta);
        transaction.commit()?;
        Ok((shard, listing))
    }

    /// Returns the checksums of the root pages in an existing file.
    fn load_checksums(
        &self,
        index: usize,
        file: &Arc<dyn DiskFile>,
    ) -> Result<PageChecksums, DatabaseError> {
        let (name, damage) = (shard_file_name(index), self.reporter(index));
        let reader = PageReader::new(&**file, &name, &damage);
        if !Commit::is_two_phase(&reader.read_header()?) {
            self.open_database(index, file, None)?.close()?; // closing makes a two-phase commit
        }
        let commit = reader.read_commit()?;
        let commit = commit.ok_or_else(|| damage.report(format!("{name} has a corrupt header")))?;
        Ok(PageChecksums::from_commit(commit))
    }

    fn open_database(
        &self,
        index: usize,
        file: &Arc<dyn DiskFile>,
        checksums: Option<PageChecksums>,
    ) -> Result<Database, DatabaseError> {
        let mut builder = redb::Builder::new();
        builder
            .set_cache_size(self.cache_bytes - 2 * (self.cache_bytes / key_filter::CACHE_DIVISOR));
        let name = shard_file_name(index);
        let path = format!("{}/{name}", self.disk.location());
        builder.set_repair_callback(move |repair| {
            if repair.progress() == 0.0 {
                tracing::warn!(
                    "{path} was not closed cleanly; checking the entire file before opening it"
                );
            }
        });
        let backend = RedbBackend {
            file: Arc::clone(file),
            name,
            first_error: Arc::clone(&self.first_error),
            reserve: Some(Arc::clone(&self.reserve)),
            checksums,
            damage: self.reporter(index),
        };
        Ok(builder.create_with_backend(backend)?)
    }
}
