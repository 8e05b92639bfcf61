//! The admin commands that drain and undrain a node. A drained node rejects client requests but
//! continues to act as a replica.

use kvd_cluster::node::events::EventCode;
use kvd_cluster::node::{Node, compute_deadline};
use kvd_net::errors::{self, Failure};
use kvd_runtime::clock;
use kvd_runtime::task::boxed;
use proto::v1::{DrainCall, DrainReply, DrainRequest, Level, answer, call};
use std::sync::Arc;

/// Drains or undrains the node named in the request.
#[boxed]
pub async fn handle_drain_request(
    node: &Arc<Node>,
    request: DrainRequest,
) -> Result<DrainReply, Failure> {
    let cluster = node.cluster()?;
    // A node that is leaving the cluster can also be drained.
    let members = cluster.history.members();
    let member = members.iter().find(|member| member.name == request.node);
    let member = member.ok_or_else(|| errors::node_not_found(&request.node))?;
    let params = DrainCall { on: request.on };
    let Some(peer) = cluster.peers.get(&member.uid) else {
        return Ok(handle_local_drain_call(node, params));
    };
    match peer.call(call::Body::Drain(params), 0, compute_deadline(clock::now(), 0)).await {
        Ok(answer::Body::Drain(reply)) => Ok(reply),
        Ok(_) => Err(errors::internal_error("unexpected response type from a peer")),
        Err(error) => Err(errors::node_unreachable(&request.node, &error.describe())),
    }
}

/// Drains or undrains this node.
pub fn handle_local_drain_call(node: &Node, params: DrainCall) -> DrainReply {
    if node.admission.set_drained(params.on.then(|| node.name())) {
        let text = match params.on {
            true => "drained: rejecting client requests but still serving as a replica",
            false => "undrained: accepting client requests again",
        };
        node.events.add(EventCode::Drain, Level::Ok, text.to_owned());
    }
    DrainReply { requests: node.admission.in_flight() }
}
