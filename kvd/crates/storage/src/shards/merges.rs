//! Runs the merges that [`crate::run::policy`] plans, in small steps.
//!
//! Several merges can be in progress, so that a long merge does not hold up those of newer runs. A
//! crash during a merge is harmless, because its input stays in the manifest until it is complete.

use super::entries::{self, Chunk, range_after};
use super::runs::{Run, RunWriter, run_file_name};
use super::tables::Column;
use super::{DatabaseError, Shard, Shards, catch_redb_panic};
use crate::run::policy::{self, MergeOutput, RunStatus};
use kvd_core::quorum::scan::Order;
use kvd_runtime::simulation;
use std::sync::Arc;

/// The minimum number of entries in a step. Unit tests use a small value so that their merges also
/// need several steps.
const STEP_ENTRIES_MIN: u64 = if cfg!(test) { 64 } else { 4096 };

/// The approximate number of steps in a merge into a large table. Steps grow with the table,
/// because every commit also writes about 128 KiB of allocator state for each GiB of the file.
const STEPS_PER_TABLE: u64 = 4096;

/// The maximum size of the entries in a step.
const STEP_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// The number of entries that a merge must process for each entry that is flushed to its column.
/// Any value above 1 bounds the number of runs. A higher value frees the input sooner, but makes
/// write throughput less even.
const ENTRIES_PER_FLUSHED_ENTRY: u64 = 3;

/// Simulated nodes store few keys, and would otherwise never fill a tier or crash during a merge.
const SIMULATED_TIER_RUNS: usize = 2;
const SIMULATED_STEP_ENTRIES: u64 = 16;

/// A merge in progress.
struct Merge {
    shard: usize,
    column: Column,
    /// Consecutive runs, newest first.
    inputs: Vec<Arc<Run>>,
    output: MergeOutput,
    /// The output run, once it has been created.
    writer: Option<RunWriter>,
    /// The last key that has been merged.
    through: Option<Vec<u8>>,
    merged_entries: u64,
    remaining_bytes: u64,
    /// The number of entries in newer runs when the merge began.
    newer_entries: u64,
    /// The number of entries by which the merge has fallen behind the flushes.
    debt: u64,
    /// Whether the merge is waiting for disk space.
    is_paused: bool,
}

/// The work that one step performed.
#[derive(Clone, Copy, Default, Debug)]
pub struct MergeStep {
    /// The number of entries written.
    pub entries: u64,
    /// The total size of those entries.
    pub bytes: u64,
}

/// The merges in progress in all shards.
#[derive(Default)]
pub struct Merges(Vec<Merge>);

fn count_entries(runs: &[Arc<Run>]) -> u64 {
    runs.iter().map(|run| run.header.entries).sum()
}

impl Merges {
    /// Starts the merges that are due, and pauses those that do not fit into `free_bytes`. Call
    /// this before each step.
    pub fn update(&mut self, shards: &Shards, free_bytes: u64) -> Result<(), DatabaseError> {
        let fits = |merge: &Merge| merge.remaining_bytes <= free_bytes.max(STEP_BYTES_MAX);
        for mut merge in std::mem::take(&mut self.0) {
            let shard = shards.shard(merge.shard);
            let view = shard.view()?;
            let runs = &view.manifest.runs[merge.column];
            // A compaction replaces all runs of its shard.
            let position = runs.iter().position(|run| run.id == merge.inputs[0].id);
            match position.filter(|_| fits(&merge) || merge.writer.is_none()) {
                Some(position) => {
                    let flushed =
                        count_entries(&runs[..position]).saturating_sub(merge.newer_entries);
                    merge.debt =
                        (flushed * ENTRIES_PER_FLUSHED_ENTRY).saturating_sub(merge.merged_entries);
                    self.0.push(merge);
                }
                None => merge
                    .writer
                    .iter()
                    .try_for_each(|it| shard.disk.remove(&run_file_name(it.id)))?,
            }
        }
        let tier_runs =
            if simulation::is_active() { SIMULATED_TIER_RUNS } else { policy::TIER_RUNS };
        for (index, shard) in shards.all_shards().enumerate() {
            let view = shard.view()?;
            for column in Column::ALL {
                let (runs, table) = (&view.manifest.runs[column], view.table_counts[column]);
                while let Some(plan) =
                    policy::plan_merge(&self.describe(runs), tier_runs, table, free_bytes)
                {
                    let inputs = runs[plan.inputs.clone()].to_vec();
                    self.0.push(Merge {
                        shard: index,
                        column,
                        output: plan.output,
                        writer: None,
                        through: None,
                        merged_entries: 0,
                        remaining_bytes: inputs.iter().map(|run| run.header.data_bytes()).sum(),
                        newer_entries: count_entries(&runs[..plan.inputs.start]),
                        debt: 0,
                        is_paused: false,
                        inputs,
                    });
                }
            }
        }
        self.0.iter_mut().for_each(|merge| merge.is_paused = !fits(merge));
        Ok(())
    }

    fn describe(&self, runs: &[Arc<Run>]) -> Vec<RunStatus> {
        let inputs = || self.0.iter().flat_map(|merge| &merge.inputs);
        let describe = |run: &Arc<Run>| RunStatus {
            tier: run.header.tier,
            entries: run.header.entries,
            removals: run.header.removals,
            bytes: run.header.data_bytes(),
            is_merging: inputs().any(|input| Arc::ptr_eq(input, run)),
        };
        runs.iter().map(describe).collect()
    }

    /// Returns whether any merge can make progress.
    pub fn has_work(&self) -> bool {
        self.0.iter().any(|merge| !merge.is_paused)
    }

    /// Returns the number of entries that must be merged before the next flush. If merges ran only
    /// while the store is idle, a steady load would starve them.
    pub fn debt(&self) -> u64 {
        self.0.iter().filter(|merge| !merge.is_paused).map(|merge| merge.debt).sum()
    }

    /// Selects a merge that has fallen behind, or otherwise the one that is closest to its end.
    fn select(&self) -> Option<usize> {
        let active = self.0.iter().enumerate().filter(|(_, merge)| !merge.is_paused);
        active.min_by_key(|(_, merge)| (merge.debt == 0, merge.remaining_bytes)).map(|(at, _)| at)
    }

    /// Returns an estimate of the disk space that the next step needs. An entry can cause a whole
    /// page to be copied.
    pub fn next_step_bytes(&self) -> u64 {
        let entries = self.select().map_or(0, |at| count_entries(&self.0[at].inputs));
        entries.min(STEP_ENTRIES_MIN) * 2 * 4096
    }

    /// Performs one step of the most urgent merge.
    pub fn step(&mut self, shards: &Shards) -> Result<MergeStep, DatabaseError> {
        let Some(at) = self.select() else { return Ok(MergeStep::default()) };
        let merge = &mut self.0[at];
        let shard = shards.shard(merge.shard);
        let chunk = catch_redb_panic(|| merge.step(&shard))?;
        if chunk.is_last {
            for input in self.0.remove(at).inputs {
                shard.disk.remove(&run_file_name(input.id))?;
            }
        }
        Ok(MergeStep { entries: chunk.entries.len() as u64, bytes: chunk.bytes })
    }
}

impl Merge {
    fn step(&mut self, shard: &Shard) -> Result<Chunk, DatabaseError> {
        let (writer, view, column) = (shard.lock(), shard.view()?, self.column);
        let entries_min =
            if simulation::is_active() { SIMULATED_STEP_ENTRIES } else { STEP_ENTRIES_MIN };
        let entries_max = entries_min.max(view.table_counts[column] / STEPS_PER_TABLE);
        let (total, range) = (count_entries(&self.inputs), range_after(self.through.as_deref()));
        let share = (entries_max as f64 / total as f64).min(1.0);
        let inputs = self.inputs.iter().map(|run| run.entries(range, Order::Ascending, share));
        let mut inputs = entries::merge(inputs.collect(), Order::Ascending);
        let chunk = Chunk::read(&mut inputs, entries_max as usize, STEP_BYTES_MAX)?;
        drop(inputs);
        self.through = chunk.last_key();
        self.merged_entries += chunk.entries.len() as u64;
        self.remaining_bytes = self.remaining_bytes.saturating_sub(chunk.bytes);
        let (transaction, output) = match self.output {
            MergeOutput::Table => {
                view.prefetch(
                    column,
                    &Vec::from_iter(chunk.entries.iter().map(|(key, _)| &key[..])),
                );
                (writer.write_tables(&[(column, &chunk.entries)])?, None)
            }
            MergeOutput::Run(tier) => {
                let create = || RunWriter::create(&*shard.disk, &shard.reserve, tier, total);
                let mut output = self.writer.take().map_or_else(create, Ok)?;
                output.append(&chunk.entries)?;
                if !chunk.is_last {
                    self.writer = Some(output);
                    return Ok(chunk);
                }
                let output = output.finish(&shard.damage)?;
                shard.disk.sync_directory()?;
                (shard.begin_write()?, Some(output))
            }
        };
        let mut manifest = view.manifest.clone();
        if chunk.is_last {
            let runs = &mut manifest.runs[column];
            let first = runs.iter().position(|run| run.id == self.inputs[0].id);
            let first = first.expect("a merge is cancelled when its input is replaced");
            runs.splice(first..first + self.inputs.len(), output);
        }
        writer.commit(transaction, manifest)?;
        Ok(chunk)
    }
}
