//! Queries the cluster for the effect that stopping a node or changing the quorum settings (N, R,
//! W) would have on availability and consistency.

use crate::args::{ModeArg, QuorumOverrides};
use crate::connection::{Connection, RetryPolicy};
use crate::error::Failure;
use crate::keyspace::mode_name;
use crate::output::table::{Cell, Tone};
use futures_util::future::join_all;
use kvd_conditions::{restrict_each_stop, restrict_stop};
use proto::format::counted;
use proto::v1::{
    ClusterView, GetSafetyRequest, Mode, NodeSafety, NodeState, NodeView, QuorumMeaning,
    SafetyReply, Sickness,
};
use schemars::JsonSchema;
use serde::Serialize;

/// The maximum number of nodes that kvctl probes concurrently.
const PROBES_MAX: usize = 128;

const MAY_BE_RUNNING: &str = "no: may be running";

/// The JSON output that reports whether a node can be stopped safely. `ok` is null if the node is
/// already down or if safety could not be determined.
#[derive(Debug, Default, JsonSchema, Serialize)]
pub(crate) struct SafeToStop {
    ok: Option<bool>,
    blocked_partitions: u32,
    blocked_keyspaces: Vec<String>,
    /// The code of a condition that makes the stop unsafe regardless of the quorums, if there is one.
    blocked_by: Option<String>,
}

impl SafeToStop {
    pub(crate) fn from_proto(safety: &NodeSafety) -> Self {
        Self {
            ok: (!safety.down).then_some(safety.safe),
            blocked_partitions: safety.partitions,
            blocked_keyspaces: safety.keyspaces.clone(),
            blocked_by: Some(safety.blocked_by.clone()).filter(|code| !code.is_empty()),
        }
    }
}

/// The JSON output that describes the availability and consistency guarantees of a keyspace's
/// quorum settings.
#[derive(Debug, JsonSchema, Serialize)]
pub(crate) struct QuorumGuarantees {
    n: u32,
    r: u32,
    w: u32,
    mode: &'static str,
    partitions: u32,
    gets_fail: u32,
    puts_fail: u32,
    /// Number of additional nodes that can fail, in the worst case, while reads still succeed.
    gets_survive: u32,
    puts_survive: u32,
    overlaps: bool,
}

impl QuorumGuarantees {
    pub(crate) fn from_proto(guarantees: &QuorumMeaning, partitions: u32) -> Self {
        Self {
            n: guarantees.n,
            r: guarantees.r,
            w: guarantees.w,
            mode: mode_name(guarantees.mode()),
            partitions,
            gets_fail: guarantees.gets_fail,
            puts_fail: guarantees.puts_fail,
            gets_survive: guarantees.gets_survive,
            puts_survive: guarantees.puts_survive,
            overlaps: guarantees.overlaps,
        }
    }
}

/// Queries the cluster for whether each node can be stopped safely.
pub(crate) async fn fetch_node_safety(
    connection: &Connection,
    view: &ClusterView,
) -> Result<SafetyReply, Failure> {
    let mut reply = fetch_safety_report(connection, GetSafetyRequest::default()).await?;
    restrict_each_stop(view, view.nodes.iter(), &mut reply.nodes);
    Ok(reply)
}

/// Queries the cluster for whether the named nodes can be stopped at the same time.
pub(crate) async fn fetch_joint_safety(
    connection: &Connection,
    view: &ClusterView,
    names: &[&str],
) -> Result<NodeSafety, Failure> {
    let stop = names.iter().map(|name| (*name).to_owned()).collect();
    let reply =
        fetch_safety_report(connection, GetSafetyRequest { stop, ..Default::default() }).await?;
    let mut safety =
        reply.together.ok_or_else(|| Failure::internal("the safety report has no result"))?;
    restrict_stop(view, names, &mut safety);
    Ok(safety)
}

/// Like [`fetch_node_safety`], but verifies the result for the selected nodes. Only a request that names
/// a node confirms that it is down and, in a sparse cluster, polls its co-replicas for link faults.
pub(crate) async fn fetch_verified_safety(
    connection: &Connection,
    view: &ClusterView,
    is_selected: impl Fn(&str) -> bool,
) -> Result<Vec<NodeSafety>, Failure> {
    let mut nodes = fetch_node_safety(connection, view).await?.nodes;
    for node in nodes.iter_mut().filter(|it| is_selected(&it.node)) {
        let is_down = node.down || is_unreachable(view, &node.node);
        if !(is_down || (view.sparse && node.safe)) {
            continue;
        }
        let verified = fetch_joint_safety(connection, view, &[&node.node]).await?;
        *node = NodeSafety { node: node.node.clone(), down: is_down && verified.safe, ..verified };
    }
    Ok(nodes)
}

/// Describes the first of the named nodes that is marked down but responds to kvctl. The connected node
/// cannot distinguish a stopped node from one behind a firewall that rejects connections.
pub(crate) async fn describe_running_node(
    connection: &Connection,
    view: &ClusterView,
    names: &[&str],
) -> Option<String> {
    let is_candidate =
        |node: &&NodeView| is_disconnected(node) && names.contains(&node.name.as_str());
    let nodes = Vec::from_iter(view.nodes.iter().filter(is_candidate));
    for nodes in nodes.chunks(PROBES_MAX) {
        let replies = join_all(nodes.iter().map(|node| connection.can_reach(view, node))).await;
        if let Some(at) = replies.iter().position(|responded| *responded) {
            let (via, NodeView { name, address, .. }) = (&view.viewpoint, nodes[at]);
            return Some(format!("{name} responds at {address}, but {via} cannot reach it"));
        }
    }
    None
}

/// Returns whether the connected node cannot reach the named node.
pub(crate) fn is_unreachable(view: &ClusterView, name: &str) -> bool {
    view.nodes.iter().any(|node| node.name == name && is_disconnected(node))
}

/// Returns whether `node` is marked down for a reason other than a hung disk, which leaves it reachable.
fn is_disconnected(node: &NodeView) -> bool {
    node.state() == NodeState::Down && node.sickness() != Sickness::HungDisk
}

/// Returns why an unreachable node does not count as stopped.
pub(crate) fn describe_unreachable_node(view: &ClusterView, name: &str) -> String {
    let via = &view.viewpoint;
    format!(
        "{via} cannot reach {name}, which may be running and needed for a quorum; restart it manually if it is not serving requests"
    )
}

/// Fetches the availability and consistency guarantees of a keyspace under both its current and its
/// proposed quorum settings.
pub(crate) async fn fetch_quorum_safety(
    connection: &Connection,
    keyspace: &str,
    QuorumOverrides { n, r, w, mode }: QuorumOverrides,
) -> Result<SafetyReply, Failure> {
    let mode = mode.map(|mode| mode_to_proto(mode).into());
    fetch_safety_report(
        connection,
        GetSafetyRequest { keyspace: keyspace.to_owned(), n, r, w, mode, stop: Vec::new() },
    )
    .await
}

/// Fetches the quorum guarantees together with the cluster view.
pub(crate) async fn fetch_with_view(
    connection: &Connection,
    keyspace: &str,
    flags: QuorumOverrides,
) -> Result<(ClusterView, SafetyReply), Failure> {
    let mut reply = fetch_quorum_safety(connection, keyspace, flags).await?;
    let view = connection.fetch_metadata().await?;

    // The reply describes the strict quorums that a linearizable keyspace is built on.
    let mut keyspaces = view.keyspaces.iter().flat_map(|view| &view.keyspace);
    if keyspaces.any(|other| other.name == keyspace && other.mode() == Mode::Linearizable) {
        for quorum in [&mut reply.now, &mut reply.then].into_iter().flatten() {
            quorum.set_mode(Mode::Linearizable);
        }
    }
    Ok((view, reply))
}

async fn fetch_safety_report(
    connection: &Connection,
    request: GetSafetyRequest,
) -> Result<SafetyReply, Failure> {
    connection.call("fetching the safety report", RetryPolicy::Read, |_| request.clone()).await
}

/// Converts a mode argument to its protobuf value.
pub(crate) fn mode_to_proto(mode: ModeArg) -> Mode {
    match mode {
        ModeArg::Sloppy => Mode::Sloppy,
        ModeArg::Strict => Mode::Strict,
        ModeArg::Linearizable => Mode::Linearizable,
    }
}

/// Describes whether a node is safe to stop.
pub(crate) fn describe_stop_safety(safety: &NodeSafety) -> String {
    match safety {
        NodeSafety { down: true, .. } => "-".to_owned(),
        NodeSafety { safe: true, .. } => "yes".to_owned(),
        NodeSafety { blocked_by, .. } if !blocked_by.is_empty() => format!("no: {blocked_by}"),
        NodeSafety { partitions: 0, .. } => MAY_BE_RUNNING.to_owned(),
        NodeSafety { partitions, .. } => {
            format!("no: {} below R or W", counted(u64::from(*partitions), "partition"))
        }
    }
}

/// Formats whether a node is safe to stop as a table cell, or `?` if that is unknown.
pub(crate) fn format_stop_safety_cell(state: NodeState, safety: Option<&NodeSafety>) -> Cell {
    match safety {
        None => "?".into(),
        Some(safety) if safety.safe || safety.down => describe_stop_safety(safety).into(),
        Some(_) if state != NodeState::Up => Cell::with_tone(MAY_BE_RUNNING, Tone::Warning),
        Some(safety) => Cell::with_tone(describe_stop_safety(safety), Tone::Warning),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stop_safety_is_reported_as_safe_unsafe_or_already_down() {
        let of = |down, safe, partitions| {
            let safety = NodeSafety { down, safe, partitions, ..Default::default() };
            let json = serde_json::to_value(SafeToStop::from_proto(&safety)).unwrap();
            (describe_stop_safety(&safety), json["ok"].clone())
        };
        assert_eq!(of(false, true, 0), ("yes".into(), true.into()));
        let no = "no: 7 partitions below R or W";
        assert_eq!(of(false, false, 7), (no.into(), false.into()));
        assert_eq!(of(false, false, 0), (MAY_BE_RUNNING.into(), false.into()));
        assert_eq!(of(true, false, 0), ("-".into(), serde_json::Value::Null));
        assert_eq!(format_stop_safety_cell(NodeState::Up, None), "?".into());
    }
}
