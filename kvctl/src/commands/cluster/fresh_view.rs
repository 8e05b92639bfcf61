//! Fetches an up-to-date cluster view by probing every node.
//!
//! A regular cluster view can be several seconds old and may show a dead node as up. Such a view
//! cannot safely be used to decide whether another node can be stopped.

use crate::connection::Connection;
use crate::error::Failure;
use proto::v1::{ClusterView, NodeState, NodeView};
use std::time::{Duration, Instant};

/// Time to wait for fresh status from every node. Nodes exchange their status every second.
const STATUS_TIMEOUT: Duration = Duration::from_millis(2500);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Fetches a cluster view after probing every node. The `silent` field is set for each node that
/// did not respond.
pub(crate) async fn fetch(connection: &Connection) -> Result<ClusterView, Failure> {
    let mut view = connection.fetch_probed_view().await?;
    if view.asked {
        return Ok(view);
    }
    // Older kvd versions do not probe their peers, so wait for status newer than this request.
    let (since_ms, until) = (view.observed_at_ms, Instant::now() + STATUS_TIMEOUT);
    while view.nodes.iter().any(|node| has_stale_status(&view, node, since_ms))
        && Instant::now() < until
    {
        tokio::time::sleep(POLL_INTERVAL).await;
        view = connection.fetch_probed_view().await?;
    }
    let late: Vec<bool> =
        view.nodes.iter().map(|node| has_stale_status(&view, node, since_ms)).collect();
    for (node, _) in view.nodes.iter_mut().zip(late).filter(|(_, late)| *late) {
        node.silent = "no recent status received".to_owned();
    }
    Ok(view)
}

/// Returns whether a node is marked as up but has not reported its status since `since_ms`. Always
/// returns false for the node that kvctl is connected to, because that node has just responded.
fn has_stale_status(view: &ClusterView, node: &NodeView, since_ms: u64) -> bool {
    node.state() == NodeState::Up && node.name != view.viewpoint && node.stats_at_ms <= since_ms
}

/// Describes the nodes that are marked as up but are unresponsive or shutting down. Returns `None`
/// if there are no such nodes. Safety checks must not count these nodes as available.
pub(crate) fn describe_unreliable_nodes(view: &ClusterView) -> Option<String> {
    let up = view.nodes.iter().filter(|node| node.state() == NodeState::Up);
    let reasons =
        up.filter_map(|node| Some(format!("{} {}", node.name, describe_unreliability(node)?)));
    let reasons: Vec<String> = reasons.collect();
    (!reasons.is_empty()).then(|| reasons.join(", "))
}

/// Returns why a node must not be counted as available: either `is not responding: <reason>` or `is
/// stopping`. Returns `None` if the node is responsive and is not shutting down.
pub(crate) fn describe_unreliability(node: &NodeView) -> Option<String> {
    match node.silent.as_str() {
        "" => {
            let is_stopping = node.stats.as_ref().is_some_and(|stats| stats.stopping);
            is_stopping.then(|| "is stopping".to_owned())
        }
        reason => Some(format!("is not responding: {reason}")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::NodeStats;

    #[test]
    fn node_without_a_newer_status_report_is_stale() {
        let node = |name: &str, state: NodeState, stats_at_ms| NodeView {
            name: name.into(),
            state: state.into(),
            stats_at_ms,
            ..Default::default()
        };
        let nodes = vec![
            node("n1", NodeState::Up, 0),
            node("n2", NodeState::Up, 101),
            node("n3", NodeState::Up, 100),
            node("n4", NodeState::Down, 5),
        ];
        let view = ClusterView { nodes, viewpoint: "n1".into(), ..Default::default() };
        let late: Vec<bool> =
            view.nodes.iter().map(|node| has_stale_status(&view, node, 100)).collect();
        assert_eq!(late, [false, false, true, false]);
    }

    #[test]
    fn only_live_nodes_that_are_unresponsive_or_stopping_are_unreliable() {
        let node = |state: NodeState, silent: &str| NodeView {
            name: "n2".into(),
            state: state.into(),
            silent: silent.into(),
            ..Default::default()
        };
        let view = |node| ClusterView { nodes: vec![node], ..Default::default() };
        assert_eq!(describe_unreliable_nodes(&view(node(NodeState::Up, ""))), None);
        assert_eq!(
            describe_unreliable_nodes(&view(node(NodeState::Down, "connection refused"))),
            None
        );
        let silent = describe_unreliable_nodes(&view(node(NodeState::Up, "connection refused")));
        assert_eq!(silent.unwrap(), "n2 is not responding: connection refused");
        let stats = Some(NodeStats { stopping: true, ..Default::default() });
        let stopping = NodeView { stats, ..node(NodeState::Up, "") };
        assert_eq!(describe_unreliable_nodes(&view(stopping)).unwrap(), "n2 is stopping");
    }
}
