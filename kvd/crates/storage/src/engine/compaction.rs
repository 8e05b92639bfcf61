//! Progress reporting for database compaction.

use crate::shards::SHARDS;

/// The progress of the current or most recent compaction, as reported to operators.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct CompactionProgress {
    /// Whether a compaction is in progress.
    pub running: bool,
    /// The start time of the current or most recent compaction, in Unix milliseconds, or 0 if no
    /// compaction has started since the store was opened.
    pub started_at_ms: u64,
    /// The end time of the compaction in Unix milliseconds, or 0 if it has not ended.
    pub ended_at_ms: u64,
    /// The number of shard files that have been compacted.
    pub files_done: usize,
    /// The completed fraction of the compaction, from 0 to 1.
    pub ratio: f64,
    /// The original total size of the shard files compacted so far, in bytes.
    pub bytes_before: u64,
    /// The new total size of the shard files compacted so far, in bytes.
    pub bytes_after: u64,
    /// The reason why the compaction was aborted, or an empty string if it was not.
    pub error: String,
}

impl CompactionProgress {
    /// The total number of shard files to compact.
    pub const FILES: usize = SHARDS;
}
