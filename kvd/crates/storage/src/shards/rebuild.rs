//! Rebuilds a damaged shard from its readable records and hints, while the database is closed.
//!
//! The derived columns are computed again from those records. The old Merkle leaves serve only as
//! evidence of whether any record is missing.

use super::changes::Changes;
use super::entries::{Chunk, Entry};
use super::file::{Placement, Shard};
use super::opening::ShardFiles;
use super::runs::{Listing, Manifest};
use super::salvage::{DamagedColumn, Gaps};
use super::tables::{self, Column, LeafId, LeafOrder};
use super::walk::{ALL_KEYS, PageReader};
use super::{
    APPLIED_UNKNOWN, DatabaseError, META, META_APPLIED, META_MANIFEST, META_SHARD, META_UID,
    OpenMode, SHARDS, ShardError, catch_redb_panic, copy, shard_file_name, upgrade,
};
use crate::damage::{DamageLog, DamageReporter};
use crate::disk::Disk;
use crate::page::PageRef;
use crate::record;
use crate::wal;
use bytes::Bytes;
use kvd_core::id::Uid;
use kvd_core::quorum::scan::Order;
use kvd_core::repair::merkle::{Leaf, LeafCheck};
use redb::TableHandle;
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::Arc;

/// The suffix of a complete rebuilt file that has yet to replace its shard.
const REBUILT_SUFFIX: &str = ".rebuilt";
/// The limits on the entries in one transaction.
const STEP_ENTRIES_MAX: usize = 16 * 1024;
const STEP_BYTES_MAX: u64 = 8 * 1024 * 1024;

/// What a rebuild could not read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Loss {
    /// Every record, hint and metadata entry was read.
    Nothing,
    /// Every key still has its record, but values, Paxos promises or hints may be lost.
    Contents,
    /// Unknown keys may be missing or outdated.
    Keys,
}

/// The catalog and the metadata of a damaged shard.
#[derive(Default)]
struct Inventory {
    tables: BTreeMap<Bytes, Option<PageRef>>,
    /// The `meta` table, unless it is damaged.
    meta: Option<BTreeMap<Bytes, Bytes>>,
    /// The manifest, if the shard has one.
    listing: Option<Listing>,
}

impl Inventory {
    fn read(reader: &PageReader<'_>) -> io::Result<Self> {
        let Some(commit) = reader.read_commit()? else { return Ok(Self::default()) };
        let tables = reader.read_catalog(commit.tables)?.unwrap_or_default();
        let root = tables.get(META.name().as_bytes()).copied().flatten();
        let meta = reader.read_table(root)?.filter(|entries| !entries.is_empty());
        let mut meta = meta.map(BTreeMap::from_iter);

        let manifest = meta.as_mut().and_then(|meta| meta.remove(META_MANIFEST.as_bytes()));
        let listing = manifest.as_deref().and_then(Listing::decode);
        let is_manifest_lost = manifest.is_some() && listing.is_none();
        Ok(Self { tables, meta: meta.filter(|_| !is_manifest_lost), listing })
    }
}

/// Returns the UID of the node that owns a shard, and whether the shard has a manifest.
pub fn read_owner(
    disk: &dyn Disk,
    damage: &Arc<DamageLog>,
    index: usize,
) -> Result<Option<(Uid, bool)>, ShardError> {
    let (name, damage) =
        (shard_file_name(index), DamageReporter { log: Arc::clone(damage), shard: index });
    super::require_file(disk, &name)?;
    let Inventory { meta, listing, .. } =
        Inventory::read(&PageReader::new(&*disk.open(&name)?, &name, &damage))?;
    let uid = meta.and_then(|meta| Uid::from_slice(meta.get(META_UID.as_bytes())?));
    Ok(uid.map(|uid| (uid, listing.is_some())))
}

/// Returns the node metadata entries in the database, and the last WAL segment that they include. Returns
/// `None` if they are damaged. A missing shard has no entries.
pub fn read_node_metadata(
    disk: &dyn Disk,
    damage: &Arc<DamageLog>,
) -> io::Result<Option<(BTreeMap<String, Bytes>, u64)>> {
    let (name, damage) = (shard_file_name(0), DamageReporter { log: Arc::clone(damage), shard: 0 });
    if !disk.list()?.contains(&name) {
        return Ok(Some(Default::default()));
    }
    let inventory = Inventory::read(&PageReader::new(&*disk.open(&name)?, &name, &damage))?;
    Ok(inventory.meta.map(|meta| {
        let applied = meta.get(META_APPLIED.as_bytes()).and_then(|bytes| bytes[..].try_into().ok());
        let prefix = super::node_metadata_key("");
        let entries = meta.into_iter().filter_map(|(key, value)| {
            Some((str::from_utf8(&key).ok()?.strip_prefix(&prefix)?.to_owned(), value))
        });
        (entries.collect(), applied.map_or(0, u64::from_be_bytes))
    }))
}

/// Writes the readable contents of a shard to a temporary file. The shard itself is unchanged until
/// [`install`] is called.
pub fn build(files: &ShardFiles, index: usize) -> Result<Loss, ShardError> {
    let (disk, name, damage) = (&*files.disk, shard_file_name(index), files.reporter(index));
    super::require_file(disk, &name)?;
    let file = disk.open(&name)?;
    file.evict_cached()?; // the damage may be only in the page cache
    let reader = PageReader::new(&*file, &name, &damage);

    let inventory = Inventory::read(&reader)?;
    let stored_index = inventory.meta.as_ref().and_then(|meta| meta.get(META_SHARD.as_bytes()));
    if stored_index.is_some_and(|stored| stored[..] != [index as u8]) {
        return Err(ShardError::WrongTokenRange(name));
    }
    inventory.listing.iter().try_for_each(|listing| listing.require_files(disk))?;

    let new = files.open(index, &copy::copy_file_name(index), OpenMode::Create)?;
    let rebuild = Rebuild { disk, reader: &reader, inventory: &inventory, index, new: &new };
    let outcome = catch_redb_panic(|| rebuild.run());
    if outcome.is_err() {
        let _ = disk.remove(&copy::copy_file_name(index)); // startup removes any leftover
    }
    outcome.map_err(|error| ShardError::from_database(&name, &error))
}

/// Replaces a shard with the file that [`build`] has written. The caller must have recorded the `loss`.
pub fn install(files: &ShardFiles, index: usize, loss: Loss) -> io::Result<()> {
    let (disk, name) = (&*files.disk, shard_file_name(index));
    let rebuilt = format!("{name}{REBUILT_SUFFIX}");
    disk.rename(&copy::copy_file_name(index), &rebuilt)?;
    disk.sync_directory()?;
    if loss != Loss::Nothing {
        files.damage.retain(&name)?;
        disk.sync_directory()?;
    }
    disk.rename(&rebuilt, &name)?;
    disk.sync_directory()
}

/// Completes or undoes an [`install`] that a crash has interrupted.
pub fn recover_interrupted_installs(disk: &dyn Disk) -> io::Result<()> {
    let names = disk.list()?;
    for name in (0..SHARDS).map(shard_file_name) {
        let rebuilt = format!("{name}{REBUILT_SUFFIX}");
        if !names.contains(&rebuilt) {
            continue;
        }
        if names.contains(&name) {
            disk.remove(&rebuilt)?;
        } else {
            disk.rename(&rebuilt, &name)?;
        }
        disk.sync_directory()?;
    }
    Ok(())
}

struct Rebuild<'a> {
    disk: &'a dyn Disk,
    reader: &'a PageReader<'a>,
    inventory: &'a Inventory,
    index: usize,
    new: &'a Shard,
}

impl Rebuild<'_> {
    fn run(&self) -> Result<Loss, DatabaseError> {
        self.write_metadata()?;
        let [records, hints, leaves] =
            [Column::Records, Column::Hints, Column::Leaves].map(|column| self.open_column(column));
        let old_leaves = self.read_leaves(&leaves)?;
        let corrupt_leaves = self.copy_records(&records, old_leaves.as_ref())?;
        self.copy(&hints, &mut |_| true)?;

        // A gap in a run can leave an outdated record in a leaf whose count is right.
        let is_complete = match old_leaves {
            Some(old) if records.gaps.in_runs.get() => self.has_leaves(old, &BTreeSet::new())?,
            Some(old) => self.has_leaves(old, &corrupt_leaves)?,
            None => !records.gaps.any(),
        };
        // The runs that versions 0.8.0 and 0.9.0 keep in a table are not salvaged.
        let has_embedded_runs =
            self.inventory.tables.contains_key(upgrade::EMBEDDED_RUNS.name().as_bytes());
        Ok(if !is_complete || self.inventory.meta.is_none() || has_embedded_runs {
            Loss::Keys
        } else if records.gaps.any() || hints.gaps.any() {
            Loss::Contents
        } else {
            Loss::Nothing
        })
    }

    fn write_metadata(&self) -> Result<(), DatabaseError> {
        let transaction = self.new.begin_write()?;
        let mut table = transaction.open_table(META)?;
        for (name, value) in self.inventory.meta.iter().flatten() {
            table.insert(&*String::from_utf8_lossy(name), &value[..])?;
        }
        if self.inventory.meta.is_none() {
            table.insert(META_APPLIED, &APPLIED_UNKNOWN.to_be_bytes()[..])?;
        }
        drop(table);
        let manifest =
            Manifest { is_enabled: self.inventory.listing.is_some(), ..Manifest::default() };
        self.new.lock().commit(transaction, manifest)
    }

    fn open_column(&self, column: Column) -> DamagedColumn<'_> {
        let Inventory { tables, listing, .. } = self.inventory;
        let table = tables.get(column.table_name().as_bytes());
        let gaps = Gaps::default();
        gaps.in_table.set(table.is_none() && column != Column::Hints); // the first release has no hints
        DamagedColumn {
            disk: self.disk,
            reader: self.reader,
            shard: self.index,
            column,
            table: table.copied().flatten(),
            runs: listing.as_ref().map_or(&[], |listing| &listing.runs[column]),
            gaps,
        }
    }

    /// Returns the old Merkle leaves, or `None` if any of them is unreadable.
    fn read_leaves(
        &self,
        column: &DamagedColumn<'_>,
    ) -> Result<Option<BTreeMap<LeafId, Leaf>>, DatabaseError> {
        let order = if self.inventory.listing.is_some() {
            LeafOrder::KeyspaceFirst
        } else {
            LeafOrder::IndexFirst
        };
        let mut leaves = BTreeMap::new();
        for entry in column.entries()? {
            let (key, value) = entry?;
            leaves.extend(LeafId::parse(&key, order).zip(tables::parse_leaf(&value)));
        }
        Ok((!column.gaps.any()).then_some(leaves))
    }

    /// Copies the records, and returns the leaves that contain corrupt ones.
    fn copy_records(
        &self,
        records: &DamagedColumn<'_>,
        old_leaves: Option<&BTreeMap<LeafId, Leaf>>,
    ) -> Result<BTreeSet<LeafId>, DatabaseError> {
        let files = BTreeSet::from_iter(self.disk.list()?);
        let mut corrupt_leaves = BTreeSet::new();
        self.copy(records, &mut |(key, value)| {
            if let Some(pointer) = record::parse_value_pointer(key, value) {
                // A segment is recycled once all of its records have been superseded. Such a record
                // must not be mistaken for a lost value, because its key may have been deleted.
                let is_recycled = !files.contains(&wal::segment_file_name(pointer.segment));
                return !(is_recycled && records.gaps.in_runs.get());
            }
            if record::has_valid_checksum(key, value) {
                return true;
            }
            // A corrupt record in a leaf that never existed has a damaged keyspace ID.
            let leaf = LeafId::for_record(key)
                .filter(|leaf| old_leaves.is_none_or(|leaves| leaves.contains_key(leaf)));
            corrupt_leaves.extend(leaf);
            leaf.is_some()
        })?;
        Ok(corrupt_leaves)
    }

    fn copy(
        &self,
        source: &DamagedColumn<'_>,
        is_kept: &mut dyn FnMut(&Entry) -> bool,
    ) -> Result<(), DatabaseError> {
        let (writer, mut entries) = (self.new.lock(), source.entries()?);
        loop {
            let Chunk { entries: mut chunk, is_last, .. } =
                Chunk::read(&mut entries, STEP_ENTRIES_MAX, STEP_BYTES_MAX)?;
            chunk.retain(|entry| !entry.1.is_empty() && is_kept(entry));
            // An older release may have left keys out of order.
            chunk.sort_by(|a, b| a.0.cmp(&b.0));
            chunk.dedup_by(|later, first| later.0 == first.0);

            let (records, hints) = if source.column == Column::Hints {
                (Vec::new(), chunk)
            } else {
                (chunk, Vec::new())
            };
            let changes = Changes::derive(&*self.new.view()?, records, hints)?;
            let (transaction, manifest) = writer.stage(&changes, Placement::Tables)?;
            writer.commit(transaction, manifest)?;
            if is_last {
                return Ok(());
            }
        }
    }

    /// Returns whether the new file has the records that the `old` leaves describe.
    fn has_leaves(
        &self,
        mut old: BTreeMap<LeafId, Leaf>,
        corrupt_leaves: &BTreeSet<LeafId>,
    ) -> Result<bool, DatabaseError> {
        let view = self.new.view()?;
        for entry in view.table_entries(Column::Leaves, ALL_KEYS, Order::Ascending)? {
            let (key, value) = entry?;
            let Some(id) = LeafId::parse(&key, view.leaf_order()) else { continue };
            let computed = tables::parse_leaf(&value).unwrap_or_default();
            let stored = old.remove(&id).unwrap_or_default();
            if stored.check(computed, corrupt_leaves.contains(&id)) == LeafCheck::RecordsDiffer {
                return Ok(false);
            }
        }
        Ok(old
            .into_values()
            .all(|stored| stored.check(Leaf::default(), false) != LeafCheck::RecordsDiffer))
    }
}
