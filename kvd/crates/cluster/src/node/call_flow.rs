//! Assigns the calls to a peer to the flows that share the link.

use kvd_core::admission::fair_queue::FlowId;
use kvd_net::listener::flows::Flow;
use proto::v1::coordinate_call::Write;
use proto::v1::{CoordinateCall, RelayCall, call, relay_call};

/// Returns the flow of a call. Each keyspace has one for replica calls and one for forwarded writes.
pub(super) fn flow_of(body: &call::Body) -> FlowId {
    use call::Body;
    match body {
        Body::Read(it) => FlowId(it.keyspace),
        Body::ReadMany(it) => FlowId(it.keyspace),
        Body::Merge(it) => FlowId(it.keyspace),
        Body::MergeMany(it) => FlowId(it.keyspace),
        Body::Hint(it) => FlowId(it.keyspace),
        Body::Decide(it) => FlowId(it.keyspace),
        Body::Scan(it) => FlowId(it.keyspace),
        Body::Relay(RelayCall { write: Some(write), .. }) => FlowId(match write {
            relay_call::Write::Merge(it) => it.keyspace,
            relay_call::Write::MergeMany(it) => it.keyspace,
        }),
        Body::Coordinate(it) => forwarded_flow(Some(it)).keyspace,
        Body::CoordinateMany(it) => forwarded_flow(it.writes.first()).keyspace,
        _ => FlowId::default(),
    }
}

/// Returns the flow of a forwarded write, or of a batch that starts with that write.
pub fn forwarded_flow(call: Option<&CoordinateCall>) -> Flow {
    Flow::forwarded(match call.and_then(|it| it.write.as_ref()) {
        Some(Write::Put(it)) => &it.keyspace,
        Some(Write::Delete(it)) => &it.keyspace,
        Some(Write::Add(it)) => &it.keyspace,
        Some(Write::Touch(it)) => &it.keyspace,
        Some(Write::Program(it)) => &it.keyspace,
        None => "",
    })
}
