//! Fetches an up-to-date cluster view by probing nodes.
//!
//! A regular cluster view can be several seconds old and may show a dead node as up. Such a view
//! cannot safely be used to decide whether another node can be stopped.

use crate::connection::views::{Freshness, append_page, recount_layout_agreement, select_nodes};
use crate::connection::{Connection, RetryPolicy};
use crate::error::Failure;
use crate::poller::Poller;
use proto::v1::{ClusterView, GetLayoutRequest, LayoutView, NodeState, NodeView};
use std::collections::BTreeSet;
use std::time::Duration;

/// Time to wait for the liveness state of every node. Nodes exchange their status every second.
const STATUS_TIMEOUT: Duration = Duration::from_millis(2500);

/// The number of node names in one request. They are sent as metadata, whose size is limited.
const NAMES_PER_PAGE: usize = 100;

/// Fetches a cluster view after probing every node. The `silent` field is set for each node that
/// did not respond.
pub(crate) async fn fetch(connection: &Connection) -> Result<ClusterView, Failure> {
    wait_for_liveness(|| connection.fetch_all_nodes(Freshness::Probed)).await
}

/// Like [`fetch`], but returns only the named nodes if the cluster is sparse.
pub(crate) async fn fetch_nodes(
    connection: &Connection,
    names: &[&str],
) -> Result<ClusterView, Failure> {
    let page = select_nodes(names);
    let view =
        wait_for_liveness(|| connection.fetch_page_or_mesh(Freshness::Probed, &page)).await?;
    connection.learn_seeds().await;
    Ok(view)
}

/// Probes the nodes that share a partition with a node in a sparse view, and adds them to the view.
pub(crate) async fn add_co_replicas(
    connection: &Connection,
    mut view: ClusterView,
) -> Result<ClusterView, Failure> {
    if !view.sparse || view.nodes.is_empty() {
        return Ok(view);
    }
    let layout =
        connection.call("fetching the layout", RetryPolicy::Read, |_| GetLayoutRequest {}).await?;
    let known: BTreeSet<String> = view.nodes.iter().map(|node| node.name.clone()).collect();
    if view.ops.is_empty() && layout.layout == view.layout {
        let co_replicas = list_co_replicas(&layout, &known);
        for names in co_replicas.chunks(NAMES_PER_PAGE) {
            let selection = select_nodes(names);
            let page =
                wait_for_liveness(|| connection.fetch_page(Freshness::Probed, &selection)).await?;
            view = append_page(view, page);
        }
    } else {
        // During a transition, the newest layout does not list every replica.
        let mut others = fetch(connection).await?;
        others.nodes.retain(|node| !known.contains(&node.name));
        view = append_page(view, others);
    }
    recount_layout_agreement(&mut view);
    Ok(view)
}

/// Returns the other members that share a partition with one of the named nodes.
fn list_co_replicas<'a>(layout: &'a LayoutView, names: &BTreeSet<String>) -> Vec<&'a str> {
    let named = Vec::from_iter(layout.members.iter().map(|member| names.contains(&member.name)));
    let is_named = |slot: &u32| named.get(*slot as usize) == Some(&true);
    let rows = layout.tables.iter().flat_map(|table| table.slots.chunks(table.n.max(1) as usize));
    let shared = rows.filter(|row| row.iter().any(is_named)).flatten().copied();
    let slots: BTreeSet<u32> = shared.filter(|slot| !is_named(slot)).collect();
    let members = slots.into_iter().filter_map(|slot| layout.members.get(slot as usize));
    members.map(|member| member.name.as_str()).collect()
}

/// Repeats `fetch` until every liveness state is known or the timeout expires. A node that has just
/// started reports its peers as unknown, which would fail the safety checks.
async fn wait_for_liveness<F: Future<Output = Result<ClusterView, Failure>>>(
    fetch: impl Fn() -> F,
) -> Result<ClusterView, Failure> {
    let mut poller = Poller::new(Some(STATUS_TIMEOUT));
    loop {
        let view = fetch().await?;
        let is_known = view.nodes.iter().all(|node| node.state() != NodeState::Unknown);
        if is_known || !poller.sleep_until_next_poll().await {
            return Ok(view);
        }
    }
}

/// Describes the nodes that are marked as up but are unresponsive or shutting down, and the first node
/// whose state is unknown. Safety checks must not count these nodes as either available or stopped.
pub(crate) fn describe_unreliable_nodes(view: &ClusterView) -> Option<String> {
    let up = view.nodes.iter().filter(|node| node.state() == NodeState::Up);
    let reasons =
        up.filter_map(|node| Some(format!("{} {}", node.name, describe_unreliability(node)?)));
    let unknown = view.nodes.iter().find(|node| node.state() == NodeState::Unknown);
    let unknown =
        unknown.map(|node| format!("{} does not know whether {} is up", view.viewpoint, node.name));
    let reasons: Vec<String> = reasons.chain(unknown).collect();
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
    use proto::v1::{Member, NodeStats, Table};

    #[test]
    fn co_replicas_come_from_every_partition_table() {
        let member = |number| Member { name: format!("n{number}"), ..Default::default() };
        let table = |n, slots| Table { n, slots, ..Default::default() };
        let layout = LayoutView {
            members: (0..6).map(member).collect(),
            tables: vec![table(2, vec![0, 1, 2, 3]), table(3, vec![1, 2, 3, 4, 5, 0])],
            ..Default::default()
        };
        assert_eq!(list_co_replicas(&layout, &["n0".to_owned()].into()), ["n1", "n4", "n5"]);
    }

    #[test]
    fn unresponsive_stopping_and_unknown_nodes_are_unreliable_unless_marked_down() {
        let node = |state: NodeState, silent: &str| NodeView {
            name: "n2".into(),
            state: state.into(),
            silent: silent.into(),
            ..Default::default()
        };
        let view =
            |node| ClusterView { nodes: vec![node], viewpoint: "n1".into(), ..Default::default() };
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
        let unknown = describe_unreliable_nodes(&view(node(NodeState::Unknown, "")));
        assert_eq!(unknown.unwrap(), "n1 does not know whether n2 is up");
    }
}
