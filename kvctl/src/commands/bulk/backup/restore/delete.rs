//! The last phase of an exact restore, which deletes the keys that are not in the backup.

use super::spool::DeletionList;
use crate::args::WriteQuorum;
use crate::commands::bulk::load::{FailedKey, LoadCounts};
use crate::commands::data::delete::send::{BatchDeleter, CHUNK_KEYS, Deletion};
use crate::commands::data::get::fetch_key;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::progress::{Progress, ProgressTotals};
use crate::output::{self, print_note};
use bytes::Bytes;
use futures_util::StreamExt;
use proto::format::counted;
use proto::v1::WriteReply;

/// Maximum number of concurrent reads of keys whose delete was rejected as outdated.
const READS_MAX: usize = 64;

/// Deletes the keys from the keyspace in `settings`, except those that still have a live value in
/// the backup at `now_ms`. Prints each failed key as a line of JSON.
pub(super) async fn delete_keys(
    settings: &Settings,
    connection: &Connection,
    quorum: &WriteQuorum,
    deletions: DeletionList,
    now_ms: u64,
    counts: &mut LoadCounts,
) -> Result<Exit, Failure> {
    connection.enable_routing().await?;
    let deleter = BatchDeleter::new(settings, connection, quorum);
    let mut waiting = deletions.read_all()?;
    let mut progress = Progress::new(settings, "delete", None);
    let mut totals = ProgressTotals::default();
    loop {
        let mut chunk = Vec::new();
        while chunk.len() < CHUNK_KEYS
            && let Some(deletion) = waiting.next().transpose()?
        {
            if deletion.not_before_ms <= now_ms {
                chunk.push(Deletion { key: deletion.key, context: deletion.context });
            }
        }
        if chunk.is_empty() {
            break;
        }
        let mut results = deleter
            .delete_all(chunk)
            .map(|(key, result)| confirm_delete(settings, connection, key, result))
            .buffer_unordered(READS_MAX)
            .boxed();
        while let Some((key, result)) = results.next().await {
            match result {
                Ok(()) => {
                    totals.keys += 1;
                    counts.deleted += 1;
                }
                // The remaining keys would only fail slowly, one by one.
                Err(failure) if failure.code() == "UNREACHABLE" => {
                    progress.finish();
                    return Err(failure);
                }
                Err(failure) => {
                    totals.failed += 1;
                    counts.failed += 1;
                    let line = output::to_json_line(&FailedKey::new(&key, &failure))?;
                    progress.suspend(|| output::write(line.as_bytes()))?;
                }
            }
            progress.show(&totals);
        }
    }
    let seconds = progress.finish().as_secs_f64();
    let (keys, keyspace, failed) = (counted(totals.keys, "key"), &settings.keyspace, totals.failed);
    let text =
        format!("deleted {keys} from keyspace {keyspace} in {seconds:.1} s, {failed} failed");
    print_note(settings, &text);
    Ok(if failed == 0 { Exit::Ok } else { Exit::Partial })
}

/// Checks that a delete left the key without a value. Returns the key and the outcome.
async fn confirm_delete(
    settings: &Settings,
    connection: &Connection,
    key: Bytes,
    result: Result<WriteReply, Failure>,
) -> (Bytes, Result<(), Failure>) {
    let outcome = match result {
        // In a linearizable keyspace, the condition also fails if the value has expired since.
        Err(failure) if failure.code() == "CONDITION_FAILED" => {
            match fetch_key(settings, connection, &key, None, false).await {
                Ok(current) if current.siblings.is_empty() => Ok(()),
                _ => Err(failure.advice("stop all writers, and repeat the restore")),
            }
        }
        Ok(reply) if reply.siblings > 0 => {
            let message = "a value was written during the restore, and was not deleted";
            Err(Failure::new(Exit::Conflict, "CONDITION_FAILED", message)
                .advice("stop all writers, and repeat the restore"))
        }
        outcome => outcome.map(drop),
    };
    (key, outcome)
}
