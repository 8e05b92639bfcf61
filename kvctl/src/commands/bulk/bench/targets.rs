//! Selects the nodes that receive the benchmark's requests.

use super::BenchArgs;
use super::router::Router;
use crate::commands::cluster::nodes::find_node;
use crate::config::Settings;
use crate::connection::{find_member_endpoints, verify_address};
use crate::error::Failure;
use crate::exit::Exit;
use proto::v1::{ClusterView, NodeState, NodeView};
use std::sync::Arc;

/// Number of clients that share a router, and therefore one gRPC connection to each node.
const CLIENTS_PER_ROUTER: u16 = 64;

pub(super) struct Targets {
    /// The names of the nodes, for the report.
    pub nodes: Vec<String>,
    /// The addresses to which clients are assigned if `routers` is empty.
    pub addresses: Vec<String>,
    pub routers: Vec<Arc<Router>>,
}

impl Targets {
    pub(super) async fn select(
        settings: &Settings,
        args: &BenchArgs,
        view: &ClusterView,
    ) -> Result<Self, Failure> {
        if args.no_routing {
            return Self::select_endpoints(settings, view).await;
        }
        if !args.via.is_empty() {
            let nodes = args.via.iter().map(|name| Ok(find_node(view, name)?.address.clone()));
            let addresses: Vec<String> = nodes.collect::<Result<_, Failure>>()?;
            for address in &addresses {
                verify_address(settings, view, address).await?;
            }
            return Ok(Self::unrouted(view, addresses));
        }
        let accepts = |node: &&NodeView| node.state() == NodeState::Up && !node.draining;
        let mut up = Vec::from_iter(view.nodes.iter().filter(accepts).map(|it| it.address.clone()));
        if up.is_empty() {
            let what = "no node is accepting requests";
            return Err(Failure::new(Exit::Unreachable, "UNREACHABLE", what).advice("kvctl status"));
        }
        let mut routers = Vec::new();
        for _ in 0..args.clients.div_ceil(CLIENTS_PER_ROUTER) {
            let router = Router::new(settings, args.http, CLIENTS_PER_ROUTER.into()).await?;
            up = router.connect_replicas(&up).await;
            routers.push(Arc::new(router));
        }
        Ok(match up.is_empty() {
            // The advertised addresses are unreachable, as they are behind a proxy.
            true => Self::select_endpoints(settings, view).await?,
            false => Self { routers, ..Self::unrouted(view, up) },
        })
    }

    /// Selects the configured endpoints, except those that are down or belong to another cluster.
    async fn select_endpoints(settings: &Settings, view: &ClusterView) -> Result<Self, Failure> {
        let endpoints = find_member_endpoints(settings, view).await;
        if endpoints.is_empty() {
            let what = "none of the endpoints leads to a reachable node of this cluster";
            let failure = Failure::new(Exit::Unreachable, "UNREACHABLE", what);
            return Err(failure.advice("kvctl --endpoint HOST:PORT status"));
        }
        Ok(Self::unrouted(view, endpoints))
    }

    fn unrouted(view: &ClusterView, addresses: Vec<String>) -> Self {
        let name = |address: &String| {
            let node = view.nodes.iter().find(|node| node.address == *address);
            node.map_or(address, |node| &node.name).clone()
        };
        Self { nodes: addresses.iter().map(name).collect(), addresses, routers: Vec::new() }
    }
}
