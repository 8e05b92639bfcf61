//! Sends delete requests, individually or in batches.

use crate::args::WriteQuorum;
use crate::commands::data::put::{generate_request_id, strict_override};
use crate::config::Settings;
use crate::connection::{Connection, Route, server_timeout_ms};
use crate::error::Failure;
use crate::key;
use bytes::Bytes;
use futures_util::{StreamExt, stream};
use kvd_client::cluster::{Attempt, AttemptLog, may_succeed_elsewhere};
use proto::v1::{
    BatchWrite, DeleteRequest, Outcome, PutOutcome, WriteManyRequest, WriteReply, batch_write,
    put_outcome,
};
use std::sync::atomic::{AtomicBool, Ordering};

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
///
/// If `replace` is set, the context applies only to retries, so that they do not remove a value that
/// was written after the first attempt.
pub(crate) async fn send_delete(
    settings: &Settings,
    connection: &Connection,
    delete: DeleteRequest,
) -> Result<WriteReply, Failure> {
    let (keyspace, request_id) = (settings.keyspace.clone(), generate_request_id()?);
    send_single(connection, AttemptLog::default(), DeleteRequest { keyspace, request_id, ..delete })
        .await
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
        route: Route<'_>,
    ) -> Result<Vec<Result<WriteReply, Failure>>, Failure> {
        let deletes = deletions.iter().map(|deletion| self.build_request(deletion));
        let deletes = deletes.collect::<Result<Vec<_>, Failure>>()?;
        let (log, mut is_in_doubt) = (&AttemptLog::default(), false);
        if self.can_batch.load(Ordering::Relaxed) {
            match self.send_batch(log, &deletes, route).await {
                Err(failure) if failure.is_unimplemented() => {
                    // A newer node may have received the batch before the connection failed over.
                    is_in_doubt = failure.is_outcome_unknown();
                    self.can_batch.store(false, Ordering::Relaxed);
                }
                result => return result,
            }
        }
        let singles = deletes.into_iter().map(|delete| async move {
            let result = send_single(
                self.connection,
                log.for_retry(),
                DeleteRequest { retry: is_in_doubt, ..delete },
            );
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
        log: &AttemptLog,
        deletes: &[DeleteRequest],
        route: Route<'_>,
    ) -> Result<Vec<Result<WriteReply, Failure>>, Failure> {
        let (outcomes, is_in_doubt) = self.call(log, deletes, route).await?;
        // The replica may be cut off from its peers while the seed is not.
        let is_routed = !matches!(route, Route::Any);
        let is_transient = |index: &usize| match &outcomes[*index].outcome {
            Some(put_outcome::Outcome::Failed(detail)) => may_succeed_elsewhere(detail),
            _ => false,
        };
        let failed = Vec::from_iter((0..deletes.len()).filter(|it| is_routed && is_transient(it)));
        let results = outcomes.into_iter().map(outcome_to_result);
        let mut results = Vec::from_iter(results.map(|it| mark_unknown_if(is_in_doubt, it)));
        if failed.is_empty() {
            return Ok(results);
        }
        let again = Vec::from_iter(failed.iter().map(|&index| DeleteRequest {
            retry: results[index].as_ref().is_err_and(Failure::is_outcome_unknown),
            ..deletes[index].clone()
        }));
        let (outcomes, is_in_doubt) = match self.call(&log.for_retry(), &again, Route::Any).await {
            Ok((outcomes, is_in_doubt)) => {
                (outcomes.into_iter().map(outcome_to_result).collect(), is_in_doubt)
            }
            Err(failure) => (vec![Err(failure); again.len()], false),
        };
        for ((index, delete), result) in failed.into_iter().zip(again).zip(outcomes) {
            results[index] = mark_unknown_if(is_in_doubt || delete.retry, result);
        }
        Ok(results)
    }

    /// Returns the outcomes of the last attempt, and whether an earlier one may have been applied.
    async fn call(
        &self,
        log: &AttemptLog,
        deletes: &[DeleteRequest],
        route: Route<'_>,
    ) -> Result<(Vec<PutOutcome>, bool), Failure> {
        let is_in_doubt = AtomicBool::new(false);
        let request = |attempt: &Attempt| {
            is_in_doubt.store(attempt.is_retry, Ordering::Relaxed);
            let writes = deletes.iter().map(|delete| {
                let delete =
                    DeleteRequest { retry: attempt.is_retry || delete.retry, ..delete.clone() };
                BatchWrite { write: Some(batch_write::Write::Delete(delete)) }
            });
            WriteManyRequest {
                writes: writes.collect(),
                timeout_ms: server_timeout_ms(attempt.budget),
            }
        };
        let keyspace = deletes.first().map_or("", |delete| delete.keyspace.as_str());
        let policy = self.connection.write_policy(keyspace);
        let reply = self.connection.call_in(log, "delete keys", policy, route, request);
        let outcomes = reply.await?.outcomes;
        if outcomes.len() != deletes.len() {
            return Err(missing_outcome_error());
        }
        for item in &outcomes {
            if let Some(put_outcome::Outcome::Failed(detail)) = &item.outcome
                && detail.outcome() == Outcome::Unknown
            {
                log.record_unknown_outcome(Some(detail));
            }
        }
        Ok((outcomes, is_in_doubt.load(Ordering::Relaxed)))
    }
}

async fn send_single(
    connection: &Connection,
    log: AttemptLog,
    delete: DeleteRequest,
) -> Result<WriteReply, Failure> {
    let action = format!("delete {}", key::to_display_string(&delete.key));
    let route = Route::Key { keyspace: &delete.keyspace, key: &delete.key };
    connection
        .call_in(&log, &action, connection.write_policy(&delete.keyspace), route, |attempt| {
            let context = match &attempt.context {
                Some(used) if delete.replace && !used.is_empty() => used.clone(),
                _ if delete.replace && !attempt.is_retry => Bytes::new(),
                _ => delete.context.clone(),
            };
            DeleteRequest {
                context,
                timeout_ms: server_timeout_ms(attempt.budget),
                retry: delete.retry || attempt.is_retry,
                ..delete.clone()
            }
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
