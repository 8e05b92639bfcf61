//! Adapts the client library's batches to kvctl's requests and error messages.

use super::{Connection, call_error};
use crate::error::Failure;
use kvd_client::bulk::{BatchCall, BatchItem, ItemError, ItemFailure, Recovery};
use kvd_client::cluster::{Attempt, Node};
use proto::v1::batch_write::Write;
use proto::v1::{DeleteRequest, PutRequest, WriteReply};

/// A write with its position in the batch.
struct Item {
    index: usize,
    write: Write,
}

impl BatchItem for Item {
    fn build(&self, attempt: &Attempt) -> Write {
        let retry = attempt.is_retry;
        match self.write.clone() {
            Write::Put(put) => Write::Put(PutRequest { retry, ..put }),
            Write::Delete(delete) => Write::Delete(DeleteRequest { retry, ..delete }),
        }
    }
}

impl Connection {
    /// Sends one batch to `node`, or else to a seed. Returns one result per write, in order.
    pub(crate) async fn write_batch(
        &self,
        keyspace: &str,
        node: Option<&Node>,
        writes: Vec<Write>,
    ) -> Vec<Result<WriteReply, Box<ItemFailure>>> {
        let call =
            BatchCall { node, policy: self.write_policy(keyspace), recovery: Recovery::AtSeed };
        let mut results = Vec::from_iter(writes.iter().map(|_| None));
        let items = writes.into_iter().enumerate().map(|(index, write)| Item { index, write });
        call.send(self, items, |item, result| results[item.index] = Some(result.reply)).await;
        results.into_iter().flatten().collect()
    }
}

/// Converts the failure of a batched write into a user-facing error. `action` describes the write.
pub(crate) fn item_error(item: &ItemFailure, action: &str) -> Failure {
    let failure = match &item.cause {
        ItemError::Write(detail) => Failure::from_status(&proto::error::status(detail), action),
        ItemError::Request(error) => call_error(error, action),
        ItemError::MissingOutcome => {
            Failure::internal("the batch response does not have one outcome per write")
                .with_unknown_outcome()
        }
    };
    if item.is_in_doubt && !failure.is_outcome_unknown() {
        let state = "an earlier attempt may have been stored (outcome: unknown)";
        return failure.with_unknown_outcome().state(state);
    }
    failure
}
