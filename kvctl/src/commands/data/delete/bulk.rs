//! Deletes the keys in a [`DeleteList`], with a progress display and a bounded summary of failures.
//!
//! Each delete carries the causal context from the listing, so it does not remove a later write
//! unless the keyspace ignores contexts.

use super::list::{DeleteBatch, DeleteList, DeleteListReader, EXAMPLES_MAX};
use super::send::{BATCHES_MAX, BatchDeleter, CHUNK_KEYS};
use crate::args::WriteQuorum;
use crate::config::Settings;
use crate::connection::{Connection, RetryPolicy, server_timeout_ms};
use crate::error::Failure;
use crate::exit::Exit;
use crate::key;
use crate::output::progress::{Progress, ProgressTotals};
use bytes::Bytes;
use futures_util::stream::{self, FuturesUnordered, StreamExt};
use kvd_client::bulk::split_into_batches;
use kvd_client::cluster::Node;
use proto::format::counted;
use proto::v1::{GetRequest, WriteReply};
use serde_json::json;

/// Maximum number of concurrent reads per batch, for keys whose delete was rejected as outdated.
const READS_MAX: usize = 16;

/// The result of a bulk delete. Every key in the list is included in exactly one count.
#[derive(Debug, Default)]
pub(crate) struct DeleteTotals {
    pub deleted: u64,
    /// Number of keys that still have a value, because they were written after they were listed.
    pub changed: u64,
    /// Number of keys whose delete failed or has an unknown outcome.
    pub failed: u64,
    /// Number of keys for which no delete was sent, because an earlier error stopped the run.
    pub skipped: u64,
    /// The errors, with at most one entry per error code and outcome.
    groups: Vec<FailureGroup>,
}

/// The keys that failed with the same error.
#[derive(Debug)]
struct FailureGroup {
    first: Failure,
    count: u64,
    examples: Vec<Bytes>,
}

enum KeyOutcome {
    Deleted,
    Changed,
    Failed(Failure),
}

/// Deletes the keys in `list` from the selected keyspace. Returns an error only if nothing was sent.
pub(crate) async fn delete_listed_keys(
    settings: &Settings,
    connection: &Connection,
    quorum: &WriteQuorum,
    list: DeleteList,
) -> Result<DeleteTotals, Failure> {
    let (listed, bytes) = (list.key_count(), list.bytes());
    let mut reader = list.into_reader()?;
    let deleter = BatchDeleter::new(settings, connection, quorum);
    let mut progress = Progress::new(settings, "delete", Some(bytes));
    let mut totals = DeleteTotals { skipped: listed, ..DeleteTotals::default() };
    let (mut in_flight, mut is_sending, mut bytes) = (FuturesUnordered::new(), true, 0);
    let mut batches = Vec::new();
    loop {
        settings.interrupt_notice.set(format!(
            "interrupted after deleting at least {} of {}; run the command again to delete the rest",
            totals.deleted,
            counted(listed, "key")
        ));
        while is_sending && in_flight.len() < BATCHES_MAX {
            if let Some((node, batch)) = batches.pop() {
                in_flight.push(delete_batch(settings, connection, &deleter, node, batch));
                continue;
            }
            match read_batches(settings, connection, &mut reader) {
                Ok(more) => (is_sending, batches) = (!more.is_empty(), more),
                Err(first) => {
                    totals.groups.push(FailureGroup { first, count: 0, examples: Vec::new() });
                    is_sending = false;
                }
            }
        }
        let Some((batch, outcomes)) = in_flight.next().await else { break };
        is_sending &= !outcomes.iter().all(KeyOutcome::affects_all_keys);
        for (deletion, outcome) in batch.deletions.into_iter().zip(outcomes) {
            totals.record(deletion.key, outcome);
        }
        bytes += batch.bytes;
        let (keys, failed) = (totals.deleted, totals.failed);
        progress.show(&ProgressTotals {
            keys,
            failed,
            bytes,
            source_bytes: bytes,
            ..Default::default()
        });
    }
    progress.finish();
    Ok(totals)
}

/// Reads the next keys of the list, and groups them by the replica that should receive them.
fn read_batches(
    settings: &Settings,
    connection: &Connection,
    reader: &mut DeleteListReader,
) -> Result<Vec<(Option<Node>, DeleteBatch)>, Failure> {
    let entries = std::iter::from_fn(|| reader.next_batch(1).transpose()).take(CHUNK_KEYS);
    let entries = entries.collect::<Result<Vec<_>, _>>()?;
    let batches = split_into_batches(connection.cluster(), &settings.keyspace, entries, |it| {
        it.deletions[0].key_and_size()
    });
    let merge = |entries: Vec<DeleteBatch>| DeleteBatch {
        bytes: entries.iter().map(|it| it.bytes).sum(),
        deletions: entries.into_iter().flat_map(|it| it.deletions).collect(),
    };
    // The caller takes the batches from the end.
    Ok(batches.into_iter().rev().map(|(node, entries)| (node, merge(entries))).collect())
}

async fn delete_batch(
    settings: &Settings,
    connection: &Connection,
    deleter: &BatchDeleter<'_>,
    node: Option<Node>,
    batch: DeleteBatch,
) -> (DeleteBatch, Vec<KeyOutcome>) {
    let results = deleter.delete(&batch.deletions, node.as_ref()).await;
    let outcomes = batch.deletions.iter().zip(results);
    let outcomes: Vec<_> = outcomes
        .map(|(it, result)| classify_result(settings, connection, &it.key, result))
        .collect();
    let outcomes = stream::iter(outcomes).buffered(READS_MAX).collect().await;
    (batch, outcomes)
}

async fn classify_result(
    settings: &Settings,
    connection: &Connection,
    key: &Bytes,
    result: Result<WriteReply, Failure>,
) -> KeyOutcome {
    match result {
        Ok(reply) if reply.siblings == 0 => KeyOutcome::Deleted,
        Ok(_) => KeyOutcome::Changed,
        // The change since the listing may itself have been a delete or an expiry.
        Err(failure) if failure.code() == "CONDITION_FAILED" => {
            let get = |budget| GetRequest {
                keyspace: settings.keyspace.clone(),
                key: key.clone(),
                without_values: true,
                timeout_ms: server_timeout_ms(budget),
                ..GetRequest::default()
            };
            match connection.call("read a changed key", RetryPolicy::Read, get).await {
                Ok(reply) if reply.siblings.is_empty() => KeyOutcome::Deleted,
                Ok(_) => KeyOutcome::Changed,
                Err(_) => KeyOutcome::Failed(failure),
            }
        }
        Err(failure) => KeyOutcome::Failed(failure),
    }
}

impl KeyOutcome {
    /// Returns whether the outcome is an error that later keys would probably get too. An unmet
    /// quorum is not such an error, because later keys have other replicas.
    fn affects_all_keys(&self) -> bool {
        matches!(self, Self::Failed(it) if it.exit != Exit::Conflict && it.code() != "QUORUM_UNMET")
    }
}

impl DeleteTotals {
    /// Prints each kind of failure once on stderr, and returns their exit codes.
    pub(crate) fn report_failures(self, settings: &Settings) -> Vec<Exit> {
        let report = |group: FailureGroup| group.into_failure().report(settings.error_format());
        self.groups.into_iter().map(report).collect()
    }

    fn record(&mut self, key: Bytes, outcome: KeyOutcome) {
        self.skipped -= 1;
        let failure = match outcome {
            KeyOutcome::Deleted => return self.deleted += 1,
            KeyOutcome::Changed => {
                self.changed += 1;
                Failure::new(Exit::Conflict, "KEY_CHANGED", "keys changed after they were listed")
                    .state("the newer values were kept")
                    .advice("to delete the newer values too, stop the writers and run the command again")
            }
            KeyOutcome::Failed(failure) => {
                self.failed += 1;
                failure
            }
        };
        let kind = |it: &Failure| (it.code(), it.is_outcome_unknown());
        match self.groups.iter_mut().find(|group| kind(&group.first) == kind(&failure)) {
            Some(group) => {
                group.count += 1;
                group.examples.extend((group.examples.len() < EXAMPLES_MAX).then_some(key));
            }
            None => {
                self.groups.push(FailureGroup { first: failure, count: 1, examples: vec![key] })
            }
        }
    }
}

impl FailureGroup {
    fn into_failure(self) -> Failure {
        if self.count == 0 {
            return self.first;
        }
        let mut lines = vec![format!("this error affects {}:", counted(self.count, "key"))];
        lines.extend(format_examples(&self.examples, self.count));
        let examples = self.examples.iter().map(
            |key| json!({ "key": key::to_json_text(key), "key_b64": crate::encoding::to_base64(key) }),
        );
        self.first
            .lines(lines)
            .field("keys", self.count.into())
            .field("examples", examples.collect())
    }
}

/// Formats one indented line for each example, and a last line for the rest of the `count` keys.
pub(crate) fn format_examples(examples: &[Bytes], count: u64) -> Vec<String> {
    let rest = count - examples.len() as u64;
    let lines = examples.iter().map(|key| format!("  {}", key::to_display_string(key)));
    lines.chain((rest > 0).then(|| format!("  and {rest} more"))).collect()
}
