//! The merge policy, which decides when the sorted runs of one table are merged.
//!
//! Runs are merged with each other in tiers, and into the table only once they are large relative
//! to it. Write amplification therefore grows with the logarithm of the table size.

use crate::reserve::MARGIN_BYTES;
use std::ops::Range;

/// The number of runs in one tier that are merged into a run of the next tier. A higher value would
/// slow down reads, which check every run. A lower value would add tiers, each of which writes
/// every entry once more.
pub const TIER_RUNS: usize = 16;

/// Entries are written to the table once they number `1 / TABLE_DIVISOR` of its entries. Several of
/// them then share each page write.
const TABLE_DIVISOR: u64 = 2;

/// The same threshold for removals alone. It is lower because scans must skip them.
const REMOVAL_DIVISOR: u64 = 4;

/// The runs of one table may use `1 / FREE_SPACE_DIVISOR` of the free disk space. A merge frees its
/// input only when it ends, and all shards may be merging at the same time.
const FREE_SPACE_DIVISOR: u64 = 8;

/// The properties of a sorted run that the policy depends on.
#[derive(Clone, Copy, Debug, Default)]
pub struct RunStatus {
    /// The tier of the run, which is 0 for a flushed memtable.
    pub tier: u8,
    /// The number of entries, including removals.
    pub entries: u64,
    /// The number of removals.
    pub removals: u64,
    /// The size of the run.
    pub bytes: u64,
    /// Whether the run is the input of a merge in progress.
    pub is_merging: bool,
}

/// The destination of a merge.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum MergeOutput {
    /// The table.
    Table,
    /// A new run of the given tier.
    Run(u8),
}

/// A merge of consecutive runs.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct MergePlan {
    /// The positions of the input runs.
    pub inputs: Range<usize>,
    /// The destination of the entries.
    pub output: MergeOutput,
}

/// The disk space that determines which merges start and which can continue.
#[derive(Clone, Copy, Debug)]
pub struct MergeSpace {
    /// The free space, which includes the disk reserve once that has been released.
    pub free_bytes: u64,
    /// The part of the free space that can be used without coming close to the disk reserve.
    pub headroom_bytes: u64,
}

/// The disk space that a merge in progress still needs.
#[derive(Clone, Copy, Debug)]
pub struct MergeDemand {
    /// The destination of the entries.
    pub output: MergeOutput,
    /// The size of the entries that have not been merged.
    pub remaining_bytes: u64,
    /// The most that the next step can write.
    pub step_bytes: u64,
}

impl MergeDemand {
    /// Returns whether the merge can continue.
    ///
    /// A table can grow by several times the size of the runs and never shrinks, so it may use only
    /// the headroom. A merge into a run returns its space when it ends, and small ones continue on
    /// a full disk, where checkpoints would otherwise create an unbounded number of files.
    pub fn fits(self, space: MergeSpace) -> bool {
        match self.output {
            MergeOutput::Table => self.remaining_bytes + self.step_bytes <= space.headroom_bytes,
            MergeOutput::Run(_) => {
                self.remaining_bytes
                    <= space.headroom_bytes.max(space.free_bytes / FREE_SPACE_DIVISOR)
            }
        }
    }

    /// Returns the size of the trial allocation that must succeed before the next step, because the
    /// free space does not reflect quotas. The trial delays log writes, so it covers only the step
    /// and the margin below which the disk reserve is released.
    pub fn trial_bytes(self) -> u64 {
        let margin = match self.output {
            MergeOutput::Table => MARGIN_BYTES,
            MergeOutput::Run(_) => MARGIN_BYTES.min(self.remaining_bytes * FREE_SPACE_DIVISOR),
        };
        self.step_bytes + margin
    }
}

/// Returns whether `entries` entries are enough to be written to a table of the given size.
pub fn is_dense(entries: u64, table_entries: u64) -> bool {
    entries * TABLE_DIVISOR >= table_entries
}

/// Returns the next merge to start, if any. `runs` must be ordered from newest to oldest, and a
/// tier is full at `tier_runs` runs.
pub fn plan_merge(
    runs: &[RunStatus],
    tier_runs: usize,
    table_entries: u64,
    free_bytes: u64,
) -> Option<MergePlan> {
    // Only the oldest runs can enter the table, because every run shadows it.
    let start = runs.iter().rposition(|run| run.is_merging).map_or(0, |busy| busy + 1);
    let sum = |field: fn(&RunStatus) -> u64| runs[start..].iter().map(field).sum::<u64>();
    let is_due = is_dense(sum(|run| run.entries), table_entries)
        || sum(|run| run.removals) * REMOVAL_DIVISOR >= table_entries
        || sum(|run| run.bytes) > free_bytes / FREE_SPACE_DIVISOR;
    if start < runs.len() && is_due {
        return Some(MergePlan { inputs: start..runs.len(), output: MergeOutput::Table });
    }
    let mut end = 0;
    runs.chunk_by(|a, b| (a.tier, a.is_merging) == (b.tier, b.is_merging)).find_map(|tier| {
        end += tier.len();
        let output = MergeOutput::Run(tier[0].tier.saturating_add(1));
        (tier.len() >= tier_runs && !tier[0].is_merging)
            .then(|| MergePlan { inputs: end - tier.len()..end, output })
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUN: RunStatus =
        RunStatus { tier: 0, entries: 100, removals: 0, bytes: 1000, is_merging: false };

    fn plan_merge(runs: &[RunStatus], table_entries: u64, free_bytes: u64) -> Option<MergePlan> {
        super::plan_merge(runs, TIER_RUNS, table_entries, free_bytes)
    }

    #[test]
    fn write_amplification_and_run_count_grow_logarithmically() {
        for (table, writes_max) in [(10_000, 4), (1_000_000, 6), (10_000_000, 7)] {
            let (mut runs, mut written) = (Vec::new(), 0);
            for _ in 0..table / RUN.entries {
                runs.insert(0, RUN);
                written += RUN.entries;
                while let Some(plan) = plan_merge(&runs, table, u64::MAX) {
                    let entries = runs.drain(plan.inputs.clone()).map(|run| run.entries).sum();
                    written += match plan.output {
                        MergeOutput::Table => table,
                        MergeOutput::Run(tier) => {
                            runs.insert(plan.inputs.start, RunStatus { tier, entries, ..RUN });
                            entries
                        }
                    };
                }
                assert!(runs.len() < 4 * TIER_RUNS);
            }
            assert!(written <= writes_max * table, "{written} entries written for {table}");
        }
    }

    #[test]
    fn removals_and_low_disk_space_trigger_an_earlier_merge() {
        let into_table = Some(MergePlan { inputs: 0..1, output: MergeOutput::Table });
        assert_eq!(plan_merge(&[RUN], 400, u64::MAX), None);
        assert_eq!(plan_merge(&[RunStatus { removals: 100, ..RUN }], 400, u64::MAX), into_table);
        assert_eq!(plan_merge(&[RUN], 400, 7000), into_table);
    }

    #[test]
    fn only_small_merges_into_runs_continue_without_headroom() {
        let fits = |output, remaining_bytes, headroom_bytes| {
            let demand = MergeDemand { output, remaining_bytes, step_bytes: 10 };
            demand.fits(MergeSpace { free_bytes: 800, headroom_bytes })
        };
        assert!(fits(MergeOutput::Table, 490, 500) && !fits(MergeOutput::Table, 491, 500));
        assert!(!fits(MergeOutput::Table, 1, 0));
        assert!(fits(MergeOutput::Run(1), 500, 500) && !fits(MergeOutput::Run(1), 501, 500));
        assert!(fits(MergeOutput::Run(1), 100, 0) && !fits(MergeOutput::Run(1), 101, 0));
    }

    #[test]
    fn newer_runs_never_overtake_a_merge_in_progress() {
        let mut runs = vec![RUN; TIER_RUNS];
        runs.push(RunStatus { is_merging: true, ..RUN });
        let plan = MergePlan { inputs: 0..TIER_RUNS, output: MergeOutput::Run(1) };
        assert_eq!(plan_merge(&runs, 0, 0), Some(plan));
        assert_eq!(plan_merge(&runs[1..], 0, 0), None);
    }
}
