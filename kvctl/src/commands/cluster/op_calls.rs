//! Helpers for the admin RPCs that list and control cluster operations.

use crate::connection::{Connection, RetryPolicy};
use crate::error::Failure;
use crate::exit::Exit;
use proto::natural;
use proto::v1::{Op, OpsAction, OpsReply, OpsRequest};

/// Sends a request to list or control operations. If `op` is empty, the request applies to all
/// operations.
pub(crate) async fn send_action(
    connection: &Connection,
    action: OpsAction,
    op: &str,
    bytes_per_second: Option<u64>,
) -> Result<OpsReply, Failure> {
    let (action, op) = (action.into(), op.to_owned());
    send(connection, OpsRequest { action, op, bytes_per_second, passive: true }).await
}

async fn send(connection: &Connection, request: OpsRequest) -> Result<OpsReply, Failure> {
    // Control actions are idempotent, so they are retried like reads.
    let mut reply =
        connection.call("querying operations", RetryPolicy::Read, |_| request.clone()).await?;
    for op in &mut reply.ops {
        natural::sort_by_name(&mut op.pairs, |pair| &pair.to);
        natural::sort_by_name(&mut op.pairs, |pair| &pair.from);
        natural::sort_by_name(&mut op.nodes, |node| &node.node);
        natural::sort(&mut op.unheard);
    }
    Ok(reply)
}

/// Returns the operation with the given ID or name, for a command that is waiting for it.
pub(crate) async fn fetch_op(connection: &Connection, op: &str) -> Result<Op, Failure> {
    let request =
        OpsRequest { action: OpsAction::List.into(), op: op.to_owned(), ..OpsRequest::default() };
    extract_op(send(connection, request).await?, op)
}

/// Returns the operation with the given ID or name, or `None` if it does not exist.
pub(crate) async fn find_op(connection: &Connection, op: &str) -> Result<Option<Op>, Failure> {
    match send_action(connection, OpsAction::List, op, None).await {
        Ok(reply) => Ok(reply.ops.into_iter().next()),
        Err(failure) if failure.code() == "OP_UNKNOWN" => Ok(None),
        Err(failure) => Err(failure),
    }
}

/// Extracts the operation from a reply to a request for the single operation `op`.
pub(crate) fn extract_op(reply: OpsReply, op: &str) -> Result<Op, Failure> {
    reply.ops.into_iter().next().ok_or_else(|| {
        let message = format!("operation {op} does not exist");
        Failure::new(Exit::NotFound, "OP_UNKNOWN", message).advice("kvctl ops list")
    })
}
