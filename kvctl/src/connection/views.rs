//! Fetches cluster views. A node of a sparse cluster polls every node that it returns, so each
//! command requests the smallest view that it needs.

use super::{Connection, RetryPolicy, Route, blank_node_status, call_error, normalize_view};
use crate::error::Failure;
use futures_util::FutureExt;
use kvd_client::cluster::{Attempt, Call, Link};
use proto::client::Client;
use proto::health::displayed_state;
use proto::page::GetClusterPage;
use proto::v1::{ClusterView, GetClusterRequest, NodePage, NodeState};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use tonic::Status;

/// Maximum number of nodes that a server returns in one page.
pub(crate) const PAGE_NODES_MAX: u32 = 1000;

/// Number of member addresses that a seed cache refresh requests from a sparse cluster.
const SPARSE_SEEDS: u32 = 16;

/// How recent the node statistics in a view must be.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Freshness {
    /// Recent heartbeats are sufficient.
    Recent,
    /// The connected node probes the nodes first.
    Probed,
}

impl Connection {
    /// Fetches a view with every node. This is slow in a sparse cluster.
    pub(crate) async fn fetch_view(&self) -> Result<ClusterView, Failure> {
        self.fetch_all_nodes(Freshness::Recent).boxed().await
    }

    /// Fetches a view for a short command that does not read `nodes`.
    pub(crate) async fn fetch_metadata(&self) -> Result<ClusterView, Failure> {
        self.fetch_page(Freshness::Recent, &select_no_nodes()).boxed().await
    }

    /// Fetches every node of a full mesh, or the first page of a sparse cluster. Also learns the
    /// addresses that a long-running command needs for failover.
    pub(crate) async fn fetch_overview(&self) -> Result<ClusterView, Failure> {
        let view = self.fetch_page(Freshness::Recent, &NodePage::default()).boxed().await?;
        self.learn_seeds().boxed().await;
        Ok(view)
    }

    /// Fetches a view that contains the named node, if that node exists.
    pub(crate) async fn fetch_node_view(&self, name: &str) -> Result<ClusterView, Failure> {
        self.fetch_page_or_mesh(Freshness::Recent, &select_nodes(&[name])).boxed().await
    }

    /// Fetches `page` from a sparse cluster, and every node from a full mesh.
    pub(crate) async fn fetch_page_or_mesh(
        &self,
        freshness: Freshness,
        page: &NodePage,
    ) -> Result<ClusterView, Failure> {
        if !self.is_full_mesh.load(Ordering::Relaxed) {
            let view = self.fetch_page(freshness, page).await?;
            if view.sparse || has_all_nodes(&view) {
                return Ok(view);
            }
        }
        match self.fetch_page(freshness, &NodePage::default()).await? {
            view if view.sparse => self.fetch_page(freshness, page).await,
            view => Ok(view),
        }
    }

    /// Fetches every node in pages, because a single response could exceed the message size limit.
    pub(crate) async fn fetch_all_nodes(
        &self,
        freshness: Freshness,
    ) -> Result<ClusterView, Failure> {
        let mut page = NodePage { limit: PAGE_NODES_MAX, ..Default::default() };
        let mut view = self.fetch_page(freshness, &page).await?;
        while !view.next_page.is_empty() {
            page.after.clone_from(&view.next_page);
            view = append_page(view, self.fetch_page(freshness, &page).await?);
        }
        recount_layout_agreement(&mut view);
        self.cache_seeds(&view);
        Ok(view)
    }

    /// Fetches one page, without events.
    pub(crate) async fn fetch_page(
        &self,
        freshness: Freshness,
        page: &NodePage,
    ) -> Result<ClusterView, Failure> {
        let start = |link: &Arc<Link>, attempt: &Attempt| {
            let at = link.endpoint().to_owned();
            let request = build_request(freshness, page.clone());
            let view = link.client().call(request, Some(attempt.budget));
            view.map(move |view| match view {
                Ok(view) if view.id.is_empty() => Err(blank_node_status(&at, &view)),
                other => other,
            })
            .boxed()
        };
        let (policy, timeout) = (RetryPolicy::Read, self.settings().timeout);
        let view = self.cluster.run(Call { route: Route::Any, policy, timeout }, &start).await;
        let mut view = view.map_err(|error| call_error(&error, "fetching the cluster state"))?;
        if let Some(link) = self.cluster.seed() {
            self.endpoints.bind_to_cluster(&view, link.endpoint());
        }
        normalize_view(&mut view);
        self.is_full_mesh.store(!view.sparse, Ordering::Relaxed);
        if has_all_nodes(&view) {
            self.cache_seeds(&view);
        }
        Ok(view)
    }
}

fn build_request(freshness: Freshness, page: NodePage) -> GetClusterPage {
    let ask = freshness == Freshness::Probed;
    GetClusterPage(GetClusterRequest { events_since: u64::MAX, ask }, page)
}

/// Returns the page that contains the named nodes.
pub(crate) fn select_nodes(names: &[&str]) -> NodePage {
    let names = names.iter().map(|name| (*name).to_owned()).collect();
    NodePage { limit: PAGE_NODES_MAX, names, ..Default::default() }
}

/// Returns a page that matches nothing, because no node has an empty name.
pub(super) fn select_no_nodes() -> NodePage {
    select_nodes(&[""])
}

/// Returns the number of nodes in the cluster, including those outside the view's page.
pub(crate) fn count_nodes(view: &ClusterView) -> usize {
    view.zones.iter().map(|zone| zone.nodes as usize).sum()
}

/// Returns the number of nodes that are up, including those outside the view's page.
pub(crate) fn count_nodes_up(view: &ClusterView) -> usize {
    match has_all_nodes(view) {
        true => view.nodes.iter().filter(|node| displayed_state(node) == NodeState::Up).count(),
        false => view.zones.iter().map(|zone| zone.nodes_up as usize).sum(),
    }
}

pub(crate) fn has_all_nodes(view: &ClusterView) -> bool {
    view.nodes.len() >= count_nodes(view)
}

/// Combines the nodes of both views with the cluster-wide fields of the later one.
pub(crate) fn append_page(mut earlier: ClusterView, mut later: ClusterView) -> ClusterView {
    earlier.nodes.append(&mut later.nodes);
    let mut view = ClusterView { nodes: earlier.nodes, ..later };
    kvd_conditions::complete(&mut view);
    view
}

/// Makes `layout_agreed` refer to the nodes in the view. In a sparse cluster, the server knows the
/// layouts only of the nodes that it has polled recently.
pub(crate) fn recount_layout_agreement(view: &mut ClusterView) {
    if view.sparse {
        let up = view.nodes.iter().filter(|node| node.state() == NodeState::Up);
        view.layout_agreed = up.filter(|node| node.layout == view.layout).count() as u32;
    }
}

/// Fetches one page from a specific node, without retries.
pub(super) async fn fetch_page_within(
    client: &Client,
    page: NodePage,
    limit: Duration,
) -> Result<ClusterView, Status> {
    let view = client.call(build_request(Freshness::Recent, page), Some(limit));
    let view = tokio::time::timeout(limit, view).await;
    view.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response")))
}

/// Returns a view that contains the node that produced `view`, fetching it if necessary.
pub(super) async fn include_viewpoint(
    client: &Client,
    view: ClusterView,
    limit: Duration,
) -> Result<ClusterView, Status> {
    if has_all_nodes(&view) {
        return Ok(view);
    }
    fetch_page_within(client, select_nodes(&[view.viewpoint.as_str()]), limit).await
}

/// Fetches the nodes to use as seeds: all nodes of a full mesh, or a few nodes in one region of a
/// sparse cluster. That region is `region` if it exists, and otherwise the connected node's.
pub(super) async fn fetch_seed_view(
    client: &Client,
    mut region: String,
    limit: Duration,
) -> Result<ClusterView, Status> {
    let mut view = fetch_page_within(client, select_no_nodes(), limit).await?;
    if has_all_nodes(&view) {
        return Ok(view);
    }
    if !view.sparse {
        return fetch_page_within(client, NodePage::default(), limit).await;
    }
    if !view.zones.iter().any(|zone| zone.region == region) {
        // The server also polls the node's co-replicas, which may be in distant regions.
        view = include_viewpoint(client, view, 4 * limit).await?;
        region = view.nodes.first().map(|node| node.region.clone()).unwrap_or_default();
    }
    let page = NodePage { limit: SPARSE_SEEDS, region, ..Default::default() };
    Ok(append_page(view, fetch_page_within(client, page, limit).await?))
}

#[cfg(test)]
mod tests {
    use super::*;
    use proto::v1::{LayoutRef, NodeView, ZoneView};

    fn make_page(node_ring: u64) -> ClusterView {
        let ring = |depth| Some(LayoutRef { depth, ..Default::default() });
        let state = NodeState::Up.into();
        ClusterView {
            sparse: true,
            layout: ring(2),
            nodes: vec![NodeView { state, layout: ring(node_ring), ..Default::default() }],
            zones: vec![ZoneView { nodes: 2, nodes_up: 2, ..Default::default() }],
            ..Default::default()
        }
    }

    #[test]
    fn counts_include_nodes_outside_the_page() {
        let count = |it: &ClusterView| (count_nodes(it), count_nodes_up(it), has_all_nodes(it));
        assert_eq!(count(&make_page(2)), (2, 2, false));
    }

    #[test]
    fn layout_agreement_is_counted_across_pages() {
        let mut view = append_page(make_page(2), make_page(1));
        recount_layout_agreement(&mut view);
        assert_eq!((view.layout_agreed, has_all_nodes(&view)), (1, true));
    }
}
