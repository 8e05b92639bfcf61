//! Touches in a cluster in which some members do not support object metadata.

use super::stages::write;
use super::write::{Arrival, ClientWrite, Origin, Precedence};
use super::{get, value};
use kvd_cluster::node::Node;
use kvd_core::key::Key;
use kvd_net::errors::{self, Failure};
use kvd_net::listener::window::WriteWindow;
use proto::v1::{GetRequest, PutRequest, TouchRequest, WriteReply};
use std::sync::Arc;
use tokio::time::Instant;

/// Changes a value's expiry by rewriting the value. In a last-write-wins keyspace, the rewrite is
/// ordered immediately after the original value, so that any concurrent put wins.
pub(crate) async fn touch_by_rewriting(
    node: &Arc<Node>,
    request: TouchRequest,
    window: WriteWindow,
    started: Instant,
) -> Result<WriteReply, Failure> {
    let TouchRequest { keyspace, key, ttl_ms, timeout_ms, consistency, region } = request;
    let get =
        GetRequest { keyspace, key, timeout_ms, consistency, region, ..GetRequest::default() };
    let (records, context) = get::read_live_records(node, &get, started)
        .await
        .map_err(errors::read_before_write_failed)?;
    let [record] = &records[..] else {
        return Err(errors::touch_requires_one_value(&get.key, records.len()));
    };
    window.check()?;
    let precedence = Precedence::just_above(record.rank);
    let stored_key = node.cluster()?.keyspace(&get.keyspace)?.id();
    let stored_key =
        Key::new(stored_key, get.key.clone()).map_err(|error| errors::invalid_key(&error))?;
    let value = value::decode_verified(&stored_key, record)?;
    let GetRequest { keyspace, key, .. } = get;
    let rest = PutRequest::default();
    let put = PutRequest { keyspace, key, value, context, ttl_ms, timeout_ms, ..rest };
    let result =
        write(node, ClientWrite::Put(put), Arrival { origin: Origin::Client, precedence, started })
            .await;
    // A retry reads the key again, so the context of this attempt is of no use to the client.
    result.map_err(|mut failure| {
        failure.context.clear();
        failure
    })
}
