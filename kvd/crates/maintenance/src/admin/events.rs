//! The admin command that lists recent events on each node.

use kvd_cluster::node::{Node, survey};
use kvd_net::errors::Failure;
use kvd_runtime::task::boxed;
use proto::v1::{EventsCall, EventsReply, EventsRequest, NodeEvents, answer, call};
use std::sync::Arc;

/// Returns the recent events of every node, or of the node named in the request.
#[boxed]
pub async fn handle_events_request(
    node: &Arc<Node>,
    request: EventsRequest,
) -> Result<EventsReply, Failure> {
    let params = EventsCall { since_ms: request.since_ms };
    let extract = |answer| match answer {
        answer::Body::Events(events) => Some(events),
        _ => None,
    };
    // A blank node has no peers, but can still report its own events.
    if node.cluster().is_err() && request.node.is_empty() {
        return Ok(EventsReply { nodes: vec![handle_local_events_call(node, params)] });
    }
    let body = call::Body::Events(params);
    let responses = survey::call_members(
        node,
        &request.node,
        body,
        || handle_local_events_call(node, params),
        extract,
    )
    .await?;
    let events = |(node, outcome): (String, Result<NodeEvents, String>)| {
        outcome.unwrap_or_else(|error| NodeEvents { node, error, ..Default::default() })
    };
    Ok(EventsReply { nodes: responses.into_iter().map(events).collect() })
}

/// Returns the recent events of this node.
pub fn handle_local_events_call(node: &Node, params: EventsCall) -> NodeEvents {
    let mut events = node.events.since(0);
    events.retain(|event| event.at_ms >= params.since_ms);
    NodeEvents { node: node.name(), events, error: String::new() }
}
