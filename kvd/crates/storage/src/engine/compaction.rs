//! The progress report of a compaction.

use crate::shards::SHARDS;

/// How compaction is going, for people.
#[derive(Clone, PartialEq, Debug, Default)]
pub struct Compaction {
    /// One is under way.
    pub running: bool,
    /// The one under way, or the last, Unix milliseconds; 0: none since the store was opened.
    pub started_at_ms: u64,
    /// 0: not ended.
    pub ended_at_ms: u64,
    /// Files that are done.
    pub files_done: usize,
    /// Part of all that is done.
    pub ratio: f64,
    /// What the files that are done took before, bytes.
    pub bytes_before: u64,
    /// What they take now, bytes.
    pub bytes_after: u64,
    /// Why it broke off; empty: it did not.
    pub error: String,
}

impl Compaction {
    /// Files in all.
    pub const FILES: usize = SHARDS;
}
