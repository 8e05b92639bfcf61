//! The outcome of each key, and the totals of a load.

use super::item::SourcePosition;
use super::report::LoadCounts;
use crate::error::{Failure, FailureDetails};
use crate::exit::Exit;
use crate::key;
use crate::output::Schema;
use crate::output::progress::ProgressTotals;
use bytes::Bytes;
use schemars::JsonSchema;
use serde::Serialize;

pub(crate) const SCHEMA: Schema = Schema::bare::<FailedKey>("kvctl.load/v1");

/// The JSON output for a key that could not be loaded.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct FailedKey {
    /// The error code, such as `SIBLINGS`.
    error: &'static str,
    /// The key as text, or null if it is not UTF-8.
    key: Option<String>,
    key_b64: String,
    /// The key's line number in the source, if the source is a text file.
    #[serde(skip_serializing_if = "Option::is_none")]
    line: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    file: Option<String>,
    #[serde(flatten)]
    words: FailureDetails,
}

impl FailedKey {
    /// Describes a failed key that has no position in a source.
    pub(crate) fn new(key: &[u8], failure: &Failure) -> Self {
        Self {
            error: failure.code(),
            key: key::to_json_text(key),
            key_b64: crate::encoding::to_base64(key),
            line: None,
            file: None,
            words: failure.details(),
        }
    }
}

/// The result of loading one key.
pub(super) struct KeyResult {
    pub key: Bytes,
    pub place: SourcePosition,
    pub source_bytes: u64,
    /// Whether `--cap-ttl` reduced a value's TTL to the keyspace's maximum.
    pub is_capped: bool,
    pub outcome: Result<KeyOutcome, Failure>,
}

/// The outcome for a key that loaded without error.
pub(super) enum KeyOutcome {
    /// The key was written. Contains the total size of its values.
    Stored(u64),
    /// The key was written without being read first, because no replica could serve the read.
    /// Values that the key had before the write may reappear as siblings.
    StoredBlind(u64),
    /// The write was skipped because the cluster already stored the same values for the key.
    /// Contains the total size of the values.
    Unchanged(u64),
    Skipped,
    /// The keyspace cannot store the key, so it was not read from the source.
    Unsupported,
    /// All of the key's values in the source have expired.
    Expired,
}

/// Cumulative statistics for one load operation.
#[derive(Default)]
pub(super) struct LoadTotals {
    pub tally: ProgressTotals,
    /// Number of keys skipped because all their values had expired.
    pub expired: u64,
    /// Number of keys skipped because the keyspace cannot store them.
    pub unsupported: u64,
    /// Number of keys whose TTL was reduced to the keyspace's maximum.
    pub capped: u64,
    /// Number of keys written without a prior read because no replica could serve the read.
    pub blind: u64,
    pub exits: Vec<Exit>,
    /// Number of consecutive keys that failed because no node was reachable.
    pub unreachable: usize,
}

impl LoadTotals {
    pub(super) fn add_to(&self, counts: &mut LoadCounts) {
        counts.loaded += self.tally.keys;
        counts.unchanged += self.tally.unchanged;
        counts.skipped += self.tally.skipped;
        counts.expired += self.expired;
        counts.capped += self.capped;
        counts.failed += self.tally.failed;
        counts.bytes += self.tally.bytes;
    }

    /// Records a key's outcome. Returns a failure report if the key failed.
    pub(super) fn record(&mut self, loaded: &KeyResult) -> Option<FailedKey> {
        self.tally.source_bytes += loaded.source_bytes;
        match &loaded.outcome {
            Ok(KeyOutcome::Skipped) => self.tally.skipped += 1,
            Ok(KeyOutcome::Unsupported) => {
                self.tally.skipped += 1;
                self.unsupported += 1;
            }
            Ok(KeyOutcome::Expired) => {
                self.tally.skipped += 1;
                self.expired += 1;
            }
            Ok(
                KeyOutcome::Stored(bytes)
                | KeyOutcome::StoredBlind(bytes)
                | KeyOutcome::Unchanged(bytes),
            ) => {
                self.blind += u64::from(matches!(loaded.outcome, Ok(KeyOutcome::StoredBlind(_))));
                self.tally.keys += 1;
                self.tally.bytes += bytes;
                self.tally.unchanged +=
                    u64::from(matches!(loaded.outcome, Ok(KeyOutcome::Unchanged(_))));
                self.capped += u64::from(loaded.is_capped);
                self.unreachable = 0;
            }
            Err(failure) => {
                self.tally.failed += 1;
                self.exits.push(failure.exit);
                self.unreachable += usize::from(failure.exit == Exit::Unreachable);
                return Some(build_failure_report(loaded, failure));
            }
        }
        None
    }
}

fn build_failure_report(loaded: &KeyResult, failure: &Failure) -> FailedKey {
    let (line, file) = match &loaded.place {
        SourcePosition::Line(number) => (Some(*number), None),
        SourcePosition::File(path) => (None, Some(path.display().to_string())),
        SourcePosition::Server => (None, None),
    };
    FailedKey { line, file, ..FailedKey::new(&loaded.key, failure) }
}
