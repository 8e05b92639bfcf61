//! The last phase of an exact restore, which deletes the keys that are not in the backup.

use super::spool::{Deletion, DeletionList};
use crate::args::WriteQuorum;
use crate::commands::bulk::load::FailedKey;
use crate::commands::data::delete::send_delete;
use crate::commands::data::get::fetch_key;
use crate::commands::data::put::strict_override;
use crate::config::Settings;
use crate::connection::Connection;
use crate::error::Failure;
use crate::exit::Exit;
use crate::output::progress::{Progress, ProgressTotals};
use crate::output::{self, print_note};
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use proto::format::counted;
use proto::v1::DeleteRequest;

/// Maximum number of deletes in flight.
const PARALLEL: usize = 64;

/// Deletes the keys from the keyspace in `settings`, except those that still have a live value in
/// the backup at `now_ms`. Prints each failed key as a line of JSON.
pub(super) async fn delete_keys(
    settings: &Settings,
    connection: &Connection,
    quorum: &WriteQuorum,
    deletions: DeletionList,
    now_ms: u64,
) -> Result<Exit, Failure> {
    connection.enable_routing().await?;
    let (mut waiting, mut in_flight) = (deletions.read_all()?, FuturesUnordered::new());
    let mut progress = Progress::new(settings, "delete", None);
    let mut totals = ProgressTotals::default();
    loop {
        while in_flight.len() < PARALLEL
            && let Some(deletion) = waiting.next().transpose()?
        {
            if deletion.not_before_ms <= now_ms {
                in_flight.push(delete_key(settings, connection, quorum, deletion));
            }
        }
        match in_flight.next().await {
            None => break,
            Some((_, Ok(()))) => totals.keys += 1,
            // The remaining keys would only fail slowly, one by one.
            Some((_, Err(failure))) if failure.code() == "UNREACHABLE" => {
                progress.finish();
                return Err(failure);
            }
            Some((key, Err(failure))) => {
                totals.failed += 1;
                let line = output::to_json_line(&FailedKey::new(&key, &failure))?;
                progress.suspend(|| output::write(line.as_bytes()))?;
            }
        }
        progress.show(&totals);
    }
    let seconds = progress.finish().as_secs_f64();
    let (keys, keyspace, failed) = (counted(totals.keys, "key"), &settings.keyspace, totals.failed);
    let text =
        format!("deleted {keys} from keyspace {keyspace} in {seconds:.1} s, {failed} failed");
    print_note(settings, &text);
    Ok(if failed == 0 { Exit::Ok } else { Exit::Partial })
}

/// Deletes the values that the comparison saw. Returns the key and the outcome.
async fn delete_key(
    settings: &Settings,
    connection: &Connection,
    quorum: &WriteQuorum,
    Deletion { key, context, .. }: Deletion,
) -> (Bytes, Result<(), Failure>) {
    let (w, strict) = (quorum.w, strict_override(quorum));
    let delete = DeleteRequest { key: key.clone(), context, w, strict, ..DeleteRequest::default() };
    let outcome = match send_delete(settings, connection, delete).await {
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
