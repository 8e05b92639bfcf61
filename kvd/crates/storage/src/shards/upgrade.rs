//! Converts the shard files of older releases. Each conversion is atomic or can be repeated after a
//! crash.

use super::changes::Changes;
use super::entries::{self, Chunk, Entries, Entry};
use super::file::Placement;
use super::runs::Manifest;
use super::tables::{self, ByteTableDefinition, LeafId, LeafOrder, LiveBytesDelta};
use super::{DatabaseError, META, Shard, Shards, catch_redb_panic};
use crate::record;
use crate::run::Block;
use bytes::Bytes;
use kvd_core::quorum::scan::Order;
use kvd_core::repair::merkle::Leaf;
use redb::{ReadableDatabase, ReadableTable, TableDefinition, TableHandle, WriteTransaction};
use std::collections::BTreeMap;

/// The table in which versions 0.8.0 and 0.9.0 store sorted runs. Its key is the run number times
/// 2^32 plus the block number. Block 0 is the header, which only a complete run has.
pub(super) const EMBEDDED_RUNS: TableDefinition<'static, u64, &[u8]> = TableDefinition::new("runs");

/// The entry of the `meta` table in which those versions count the records while they have runs.
const META_KEYS: &str = "keys";

/// The number of records from embedded runs that are merged in one transaction.
const STEP_RECORDS: usize = if cfg!(test) { 16 } else { 16 * 1024 };

pub(super) fn has_table(shard: &Shard, table: impl TableHandle) -> Result<bool, DatabaseError> {
    Ok(shard.begin_read()?.list_tables()?.any(|other| other.name() == table.name()))
}

/// Populates the Merkle tree and the tombstone index, which the first release lacks.
pub(super) fn derive_tables(transaction: &WriteTransaction) -> Result<(), DatabaseError> {
    let mut tombstones = transaction.open_table(tables::TOMBSTONES)?;
    let mut leaves: BTreeMap<LeafId, Leaf> = BTreeMap::new();
    for entry in transaction.open_table(tables::RECORDS)?.iter()? {
        let (key, value) = entry?;
        let Some(id) = LeafId::for_record(key.value()) else { continue };
        let summary = record::summarize(key.value(), &Bytes::copy_from_slice(value.value()));
        leaves.entry(id).or_default().add(summary.digest);
        if summary.is_tombstone {
            tombstones.insert(key.value(), ())?;
        }
    }
    let mut tree = transaction.open_table(tables::TREE)?;
    for (id, leaf) in leaves {
        tree.insert(&id.encode(LeafOrder::IndexFirst)[..], &tables::encode_leaf(leaf)[..])?;
    }
    Ok(())
}

/// Merges the runs that an older release stored inside the shard into its tables. That release can
/// still open the result.
pub(super) fn merge_embedded_runs(shard: &Shard) -> Result<(), DatabaseError> {
    if !has_table(shard, EMBEDDED_RUNS)? {
        return Ok(());
    }
    let (mut runs, mut next) = (Vec::new(), Some(0));
    while let Some(start) = next
        && let Some(entry) = shard.begin_read()?.open_table(EMBEDDED_RUNS)?.range(start..)?.next()
    {
        let at: u64 = entry?.0.value();
        if at as u32 == 0 {
            runs.insert(0, read_embedded_run(shard, at));
        }
        next = (at | u64::from(u32::MAX)).checked_add(1);
    }
    if !runs.is_empty() {
        tracing::info!(runs = runs.len(), "merging the sorted runs of an older release");
    }
    let (writer, mut records) = (shard.lock(), entries::merge(runs, Order::Ascending));
    loop {
        let chunk = Chunk::read(&mut records, STEP_RECORDS, u64::MAX)?;
        let mut changes = Changes::derive(&*shard.view()?, chunk.entries, Vec::new())?;
        changes.live = LiveBytesDelta::default(); // counted when the runs were written
        let (transaction, manifest) = writer.stage(&changes, Placement::Tables)?;
        if chunk.is_last {
            transaction.delete_table(EMBEDDED_RUNS)?;
            transaction.open_table(META)?.remove(META_KEYS)?;
            return writer.commit(transaction, manifest);
        }
        writer.commit(transaction, manifest)?;
    }
}

fn read_embedded_run(shard: &Shard, header: u64) -> Entries<'_> {
    // One long read transaction would keep the merge from reusing the pages that it frees.
    let read = |at: u64| -> Result<Option<Vec<Entry>>, DatabaseError> {
        let Some(stored) = shard.begin_read()?.open_table(EMBEDDED_RUNS)?.get_owned(at)? else {
            return Ok(None);
        };
        let corrupt = || DatabaseError::Corrupted("corrupt block in a sorted run".into());
        let (block, copy) =
            (Block::parse(stored.value()).ok_or_else(corrupt)?, Bytes::copy_from_slice);
        Ok(Some(block.records().map(|(key, value)| (copy(key), copy(value))).collect()))
    };
    let blocks = (header + 1..).map_while(move |at| read(at).transpose());
    Box::new(blocks.flat_map(|block| match block {
        Ok(records) => records.into_iter().map(Ok).collect(),
        Err(error) => vec![Err(error)],
    }))
}

impl Shards {
    /// Converts the shards to the format of protocol level 11, unless they already have it. No
    /// compaction may be in progress.
    pub fn enable_run_files(&self) -> Result<(), DatabaseError> {
        const REORDERED: ByteTableDefinition = TableDefinition::new("tree.new");
        catch_redb_panic(|| {
            for shard in self.all_shards() {
                let writer = shard.lock();
                let manifest = shard.view()?.manifest.clone();
                if manifest.is_enabled {
                    continue;
                }
                let transaction = shard.begin_write()?;
                let mut reordered = transaction.open_table(REORDERED)?;
                for entry in transaction.open_table(tables::TREE)?.iter()? {
                    let (key, leaf) = entry?;
                    if let Some(id) = LeafId::parse(key.value(), LeafOrder::IndexFirst) {
                        reordered.insert(&id.encode(LeafOrder::KeyspaceFirst)[..], leaf.value())?;
                    }
                }
                drop(reordered);
                transaction.delete_table(tables::TREE)?;
                transaction.rename_table(REORDERED, tables::TREE)?;
                writer.commit(transaction, Manifest { is_enabled: true, ..manifest })?;
            }
            Ok(())
        })
    }
}
