//! Runs the merges that [`crate::run::policy`] plans, in small steps.
//!
//! Several merges can be in progress, so that a long merge does not hold up those of newer runs. A
//! crash during a merge is harmless, because its input stays in the manifest until it is complete.

use super::entries::{self, Chunk, range_after};
use super::runs::{Run, RunWriter, run_file_name};
use super::tables::Column;
use super::{DatabaseError, Shard, Shards, catch_redb_panic};
use crate::run::policy::{self, MergeDemand, MergeOutput, MergeSpace, RunStatus};
use kvd_core::quorum::scan::Order;
use kvd_runtime::{clock, simulation};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;
use tokio::time::Instant;

/// The minimum number of entries in a step. Unit tests use a small value so that their merges also
/// need several steps.
const STEP_ENTRIES_MIN: u64 = if cfg!(test) { 64 } else { 4096 };

/// The approximate number of steps in a merge into a large table. Steps grow with the table,
/// because every commit also writes about 128 KiB of allocator state for each GiB of the file.
const STEPS_PER_TABLE: u64 = 4096;

/// The maximum size of the entries in a step.
const STEP_BYTES_MAX: u64 = 4 * 1024 * 1024;

/// The space that an entry may need in a table. It can cause a page to be copied and split.
const TABLE_BYTES_PER_ENTRY: u64 = 2 * 4096;

/// The space that is allowed for the commit of a step, in addition to its entries.
const COMMIT_BYTES: u64 = 1024 * 1024;

/// The time for which a merge pauses after its trial allocation has failed.
const POSTPONEMENT: Duration = Duration::from_secs(2);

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
    /// The maximum number of entries in a step.
    step_entries: u64,
    remaining_bytes: u64,
    /// The number of entries merged since the merge began or resumed.
    merged_entries: u64,
    /// The number of entries in newer runs when the merge began or resumed.
    newer_entries: u64,
    /// The number of entries by which the merge has fallen behind the flushes.
    debt: u64,
    /// Whether the merge is waiting for disk space.
    is_paused: bool,
    postponed_at: Option<Instant>,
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
    /// Starts the merges that are due, and pauses those that do not fit into `space`. Call this
    /// before each step.
    pub fn update(&mut self, shards: &Shards, space: MergeSpace) -> Result<(), DatabaseError> {
        for mut merge in std::mem::take(&mut self.0) {
            let shard = shards.shard(merge.shard);
            let view = shard.view()?;
            let runs = &view.manifest.runs[merge.column];
            // A compaction replaces all runs of its shard.
            let position = runs.iter().position(|run| run.id == merge.inputs[0].id);
            match position.filter(|_| merge.demand().fits(space) || merge.writer.is_none()) {
                Some(position) => {
                    merge.update_debt(count_entries(&runs[..position]));
                    self.0.push(merge);
                }
                None => merge
                    .writer
                    .iter()
                    .try_for_each(|writer| shard.disk.remove(&run_file_name(writer.id)))?,
            }
        }
        let tier_runs =
            if simulation::is_active() { SIMULATED_TIER_RUNS } else { policy::TIER_RUNS };
        let entries_min =
            if simulation::is_active() { SIMULATED_STEP_ENTRIES } else { STEP_ENTRIES_MIN };
        for (index, shard) in shards.all_shards().enumerate() {
            let view = shard.view()?;
            for column in Column::ALL {
                let (runs, table) = (&view.manifest.runs[column], view.table_counts[column]);
                while let Some(plan) =
                    policy::plan_merge(&self.describe(runs), tier_runs, table, space.free_bytes)
                {
                    let inputs = runs[plan.inputs.clone()].to_vec();
                    self.0.push(Merge {
                        shard: index,
                        column,
                        output: plan.output,
                        writer: None,
                        through: None,
                        step_entries: entries_min.max(table / STEPS_PER_TABLE),
                        merged_entries: 0,
                        remaining_bytes: inputs.iter().map(|run| run.header.data_bytes()).sum(),
                        newer_entries: count_entries(&runs[..plan.inputs.start]),
                        debt: 0,
                        is_paused: false,
                        postponed_at: None,
                        inputs,
                    });
                }
            }
        }
        for merge in &mut self.0 {
            let is_postponed = merge.postponed_at.is_some_and(|at| at.elapsed() < POSTPONEMENT);
            merge.is_paused = is_postponed || !merge.demand().fits(space);
        }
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

    /// Selects the merges for the next step, most urgent first and at most one for each shard. These
    /// are the merges that have fallen behind, or otherwise those that are closest to their end.
    fn select(&self) -> Vec<usize> {
        let is_behind = self.debt() > 0;
        let is_due = |merge: &Merge| !merge.is_paused && (merge.debt > 0 || !is_behind);
        let mut selected = Vec::from_iter((0..self.0.len()).filter(|at| is_due(&self.0[*at])));
        selected.sort_by_key(|at| self.0[*at].remaining_bytes);

        let mut shards = BTreeSet::new();
        selected.retain(|at| shards.insert(self.0[*at].shard));
        selected
    }

    /// Returns the disk space that each merge of the next step needs, most urgent first.
    pub fn next_demands(&self) -> Vec<MergeDemand> {
        self.select().into_iter().map(|at| self.0[at].demand()).collect()
    }

    /// Pauses the most urgent merge for a while.
    pub fn postpone(&mut self) {
        if let Some(&at) = self.select().first() {
            self.0[at].postponed_at = Some(clock::now());
        }
    }

    /// Performs one step of each of the `count` most urgent merges, in parallel.
    pub fn step(&mut self, shards: &Shards, count: usize) -> Result<MergeStep, DatabaseError> {
        let mut selected = self.select();
        selected.truncate(count);
        selected.sort_unstable();
        let take = |at: usize| {
            let merge = self.0.remove(at);
            (shards.shard(merge.shard), merge)
        };
        let merges = selected.into_iter().rev().map(take).collect();

        let mut total = MergeStep::default();
        for outcome in shards.run_in_parallel(merges, |(shard, merge)| merge.advance(&shard)) {
            let (step, unfinished) = outcome?;
            total.entries += step.entries;
            total.bytes += step.bytes;
            self.0.extend(unfinished);
        }
        Ok(total)
    }
}

impl Merge {
    fn demand(&self) -> MergeDemand {
        let entry_bytes = self.remaining_bytes.min(STEP_BYTES_MAX);
        let page_bytes = match self.output {
            MergeOutput::Table => {
                count_entries(&self.inputs).min(self.step_entries) * TABLE_BYTES_PER_ENTRY
            }
            MergeOutput::Run(_) => 0,
        };
        MergeDemand {
            output: self.output,
            remaining_bytes: self.remaining_bytes,
            step_bytes: entry_bytes.max(page_bytes) + COMMIT_BYTES,
        }
    }

    /// Updates the debt from the current number of entries in newer runs. A paused merge incurs no
    /// debt, because paying it would stall writes as soon as the merge resumes.
    fn update_debt(&mut self, newer_entries: u64) {
        if self.is_paused {
            (self.newer_entries, self.merged_entries) = (newer_entries, 0);
        }
        let flushed = newer_entries.saturating_sub(self.newer_entries);
        self.debt = (flushed * ENTRIES_PER_FLUSHED_ENTRY).saturating_sub(self.merged_entries);
    }

    /// Performs one step. Returns the work done, and the merge unless it is complete.
    fn advance(mut self, shard: &Shard) -> Result<(MergeStep, Option<Self>), DatabaseError> {
        let chunk = catch_redb_panic(|| self.step(shard))?;
        let step = MergeStep { entries: chunk.entries.len() as u64, bytes: chunk.bytes };
        if !chunk.is_last {
            return Ok((step, Some(self)));
        }
        for input in self.inputs {
            shard.disk.remove(&run_file_name(input.id))?;
        }
        Ok((step, None))
    }

    fn step(&mut self, shard: &Shard) -> Result<Chunk, DatabaseError> {
        let (writer, view, column) = (shard.lock(), shard.view()?, self.column);
        let (total, range) = (count_entries(&self.inputs), range_after(self.through.as_deref()));
        let share = (self.step_entries as f64 / total as f64).min(1.0);
        let inputs = self.inputs.iter().map(|run| run.entries(range, Order::Ascending, share));
        let mut inputs = entries::merge(inputs.collect(), Order::Ascending);
        let chunk = Chunk::read(&mut inputs, self.step_entries as usize, STEP_BYTES_MAX)?;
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
