//! Sends delete requests, individually or in batches.

use crate::args::WriteQuorum;
use crate::commands::data::put::{generate_request_id, strict_override};
use crate::config::Settings;
use crate::connection::{Connection, RetryPolicy, server_timeout_ms};
use crate::error::Failure;
use crate::key;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use proto::v1::{
    BatchWrite, DeleteRequest, PutOutcome, WriteManyRequest, WriteReply, batch_write, put_outcome,
};
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

/// Maximum number of concurrent single deletes per batch, if the node does not accept deletes in
/// batches.
const SINGLE_DELETES_MAX: usize = 64;

/// A key to delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Deletion {
    pub key: Bytes,
    /// The causal context of the values to delete. An empty context deletes all current values.
    pub context: Bytes,
}

/// Sends a delete request. Retries reuse the same request ID.
pub(crate) async fn send_delete(
    settings: &Settings,
    connection: &Connection,
    delete: DeleteRequest,
) -> Result<WriteReply, Failure> {
    let (keyspace, request_id) = (settings.keyspace.clone(), generate_request_id()?);
    send_single(connection, DeleteRequest { keyspace, request_id, ..delete }).await
}

/// Sends batches of deletes to the selected keyspace. If a node does not accept deletes in batches,
/// that batch and all later ones are sent as single deletes.
pub(crate) struct BatchDeleter<'a> {
    settings: &'a Settings,
    connection: &'a Connection,
    quorum: &'a WriteQuorum,
    can_batch: AtomicBool,
}

impl<'a> BatchDeleter<'a> {
    pub(crate) fn new(
        settings: &'a Settings,
        connection: &'a Connection,
        quorum: &'a WriteQuorum,
    ) -> Self {
        Self { settings, connection, quorum, can_batch: AtomicBool::new(true) }
    }

    /// Deletes at most 1,024 distinct keys. Returns one result per key, in order, or an error if the
    /// whole batch failed.
    pub(crate) async fn delete(
        &self,
        deletions: &[Deletion],
    ) -> Result<Vec<Result<WriteReply, Failure>>, Failure> {
        let deletes = deletions.iter().map(|deletion| self.build_request(deletion));
        let deletes = deletes.collect::<Result<Vec<_>, Failure>>()?;
        let mut is_in_doubt = false;
        if self.can_batch.load(Ordering::Relaxed) {
            match self.send_batch(&deletes).await {
                Err(failure) if failure.is_unimplemented() => {
                    // A newer node may have received the batch before the connection failed over.
                    is_in_doubt = failure.is_outcome_unknown();
                    self.can_batch.store(false, Ordering::Relaxed);
                }
                result => return result,
            }
        }
        let singles = deletes.into_iter().map(|delete| async move {
            let result =
                send_single(self.connection, DeleteRequest { retry: is_in_doubt, ..delete });
            mark_unknown_if(is_in_doubt, result.await)
        });
        let singles: Vec<_> = singles.collect();
        Ok(stream::iter(singles).buffered(SINGLE_DELETES_MAX).collect().await)
    }

    fn build_request(&self, deletion: &Deletion) -> Result<DeleteRequest, Failure> {
        Ok(DeleteRequest {
            keyspace: self.settings.keyspace.clone(),
            key: deletion.key.clone(),
            context: deletion.context.clone(),
            replace: deletion.context.is_empty(),
            w: self.quorum.w,
            strict: strict_override(self.quorum),
            request_id: generate_request_id()?,
            ..DeleteRequest::default()
        })
    }

    async fn send_batch(
        &self,
        deletes: &[DeleteRequest],
    ) -> Result<Vec<Result<WriteReply, Failure>>, Failure> {
        let attempts = AtomicU32::new(0);
        let request = |budget| {
            let retry = attempts.fetch_add(1, Ordering::Relaxed) > 0;
            let writes = deletes.iter().map(|delete| BatchWrite {
                write: Some(batch_write::Write::Delete(DeleteRequest { retry, ..delete.clone() })),
            });
            WriteManyRequest { writes: writes.collect(), timeout_ms: server_timeout_ms(budget) }
        };
        let reply = self.connection.call("delete keys", RetryPolicy::Write, request).await?;
        if reply.outcomes.len() != deletes.len() {
            return Err(missing_outcome_error());
        }
        // An outcome describes only the last attempt.
        let is_in_doubt = attempts.load(Ordering::Relaxed) > 1;
        let results = reply.outcomes.into_iter().map(outcome_to_result);
        Ok(results.map(|result| mark_unknown_if(is_in_doubt, result)).collect())
    }
}

async fn send_single(
    connection: &Connection,
    delete: DeleteRequest,
) -> Result<WriteReply, Failure> {
    let action = format!("delete {}", key::to_display_string(&delete.key));
    let was_sent = AtomicBool::new(delete.retry);
    connection
        .call(&action, RetryPolicy::Write, |budget| DeleteRequest {
            timeout_ms: server_timeout_ms(budget),
            retry: was_sent.swap(true, Ordering::Relaxed),
            ..delete.clone()
        })
        .await
}

fn outcome_to_result(outcome: PutOutcome) -> Result<WriteReply, Failure> {
    match outcome.outcome {
        Some(put_outcome::Outcome::Stored(reply)) => Ok(reply),
        Some(put_outcome::Outcome::Failed(detail)) => {
            Err(Failure::from_status(&proto::error::status(&detail), "delete"))
        }
        None => Err(missing_outcome_error()),
    }
}

fn missing_outcome_error() -> Failure {
    Failure::internal("the batch response does not have one outcome per delete")
        .with_unknown_outcome()
}

fn mark_unknown_if(
    is_in_doubt: bool,
    result: Result<WriteReply, Failure>,
) -> Result<WriteReply, Failure> {
    result.map_err(|failure| if is_in_doubt { failure.with_unknown_outcome() } else { failure })
}
