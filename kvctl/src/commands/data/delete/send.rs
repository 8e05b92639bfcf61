//! Sends delete requests, individually or in batches.

use crate::args::WriteQuorum;
use crate::commands::data::write::{generate_request_id, strict_override};
use crate::config::Settings;
use crate::connection::batch::item_error;
use crate::connection::{Connection, Route, server_timeout_ms};
use crate::error::Failure;
use crate::key;
use bytes::Bytes;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use kvd_client::bulk::{ItemFailure, split_into_batches};
use kvd_client::cluster::{AttemptLog, Node};
use proto::v1::{DeleteRequest, WriteReply, batch_write};
use std::sync::atomic::{AtomicBool, Ordering};

/// Maximum number of concurrent single deletes per batch, if the node does not accept deletes in
/// batches.
const SINGLE_DELETES_MAX: usize = 64;

/// Number of consecutive keys that are sorted into batches by destination. A listing is in token
/// order, so these keys belong to few partitions.
pub(crate) const CHUNK_KEYS: usize = 16 * 1024;

/// Maximum number of batches in flight.
pub(super) const BATCHES_MAX: usize = 4;

/// A key to delete.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Deletion {
    pub key: Bytes,
    /// The causal context of the values to delete. An empty context deletes all current values.
    pub context: Bytes,
}

impl Deletion {
    pub(super) fn key_and_size(&self) -> (&Bytes, usize) {
        (&self.key, self.key.len() + self.context.len())
    }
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

    /// Deletes any number of distinct keys. Yields each key with its result, in no particular order.
    pub(crate) fn delete_all(
        &self,
        deletions: Vec<Deletion>,
    ) -> BoxStream<'_, (Bytes, Result<WriteReply, Failure>)> {
        let cluster = self.connection.cluster();
        let batches =
            split_into_batches(cluster, &self.settings.keyspace, deletions, Deletion::key_and_size);
        let batches = stream::iter(batches).map(move |(node, deletions)| async move {
            let results = self.delete(&deletions, node.as_ref()).await;
            stream::iter(deletions.into_iter().map(|it| it.key).zip(results))
        });
        batches.buffer_unordered(BATCHES_MAX).flatten().boxed()
    }

    /// Deletes at most 1,024 distinct keys at `node`, or else at a seed. Returns one result per key, in
    /// order.
    pub(crate) async fn delete(
        &self,
        deletions: &[Deletion],
        node: Option<&Node>,
    ) -> Vec<Result<WriteReply, Failure>> {
        let ids: Vec<Bytes> = match deletions.iter().map(|_| generate_request_id()).collect() {
            Ok(ids) => ids,
            Err(failure) => return vec![Err(failure); deletions.len()],
        };
        let request = |index: usize| self.build_request(&deletions[index], &ids[index]);
        let indexes = 0..deletions.len();
        if !self.can_batch.load(Ordering::Relaxed) {
            let send = |index| send_single(self.connection, AttemptLog::default(), request(index));
            return stream::iter(indexes).map(send).buffered(SINGLE_DELETES_MAX).collect().await;
        }
        let writes = indexes.map(request).map(batch_write::Write::Delete).collect();
        let replies = self.connection.write_batch(&self.settings.keyspace, node, writes).await;
        let results = replies.into_iter().enumerate().map(|(index, reply)| match reply {
            Ok(reply) => std::future::ready(Ok(reply)).left_future(),
            Err(failure) => self.resend_or_fail(request(index), *failure).boxed().right_future(),
        });
        stream::iter(Vec::from_iter(results)).buffered(SINGLE_DELETES_MAX).collect().await
    }

    async fn resend_or_fail(
        &self,
        delete: DeleteRequest,
        failure: ItemFailure,
    ) -> Result<WriteReply, Failure> {
        let Some(log) = failure.resend else { return Err(item_error(&failure, "delete keys")) };
        self.can_batch.store(false, Ordering::Relaxed);
        // A newer node may have received the batch before the connection failed over.
        let retry = failure.is_in_doubt;
        let reply = send_single(self.connection, log, DeleteRequest { retry, ..delete }).await;
        reply.map_err(|failure| if retry { failure.with_unknown_outcome() } else { failure })
    }

    fn build_request(&self, deletion: &Deletion, request_id: &Bytes) -> DeleteRequest {
        DeleteRequest {
            keyspace: self.settings.keyspace.clone(),
            key: deletion.key.clone(),
            context: deletion.context.clone(),
            replace: deletion.context.is_empty(),
            w: self.quorum.w,
            strict: strict_override(self.quorum),
            request_id: request_id.clone(),
            ..DeleteRequest::default()
        }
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
