//! Sends delete requests, individually or in batches.

use crate::args::WriteQuorum;
use crate::commands::data::write::{generate_request_id, strict_override};
use crate::config::Settings;
use crate::connection::batch::item_error;
use crate::connection::{Connection, Route, server_timeout_ms};
use crate::error::Failure;
use crate::key;
use bytes::Bytes;
use futures_util::StreamExt;
use futures_util::stream::{self, BoxStream};
use kvd_client::bulk::split_into_batches;
use kvd_client::cluster::{Attempt, AttemptLog, Node};
use proto::v1::{DeleteRequest, WriteReply, batch_write};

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
    let delete = DeleteRequest { keyspace, request_id, ..delete };
    let action = format!("delete {}", key::to_display_string(&delete.key));
    let route = Route::Key { keyspace: &delete.keyspace, key: &delete.key };
    let request = |attempt: &Attempt| {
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
    };
    let policy = connection.write_policy(&delete.keyspace);
    connection.call_in(&AttemptLog::default(), &action, policy, route, request).await
}

/// Sends batches of deletes to the selected keyspace.
pub(crate) struct BatchDeleter<'a> {
    settings: &'a Settings,
    connection: &'a Connection,
    quorum: &'a WriteQuorum,
}

impl<'a> BatchDeleter<'a> {
    pub(crate) fn new(
        settings: &'a Settings,
        connection: &'a Connection,
        quorum: &'a WriteQuorum,
    ) -> Self {
        Self { settings, connection, quorum }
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
        let requests = deletions.iter().zip(&ids).map(|(it, id)| self.build_request(it, id));
        let writes = requests.map(batch_write::Write::Delete).collect();
        let replies = self.connection.write_batch(&self.settings.keyspace, node, writes).await;
        replies
            .into_iter()
            .map(|reply| reply.map_err(|it| item_error(&it, "delete keys")))
            .collect()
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
