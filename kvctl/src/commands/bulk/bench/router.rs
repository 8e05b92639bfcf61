//! Sends the requests of several benchmark clients directly to the replicas of their keys.

use crate::config::Settings;
use crate::connection::{Connection, Route, connect_error};
use crate::error::Failure;
use crate::http::{self, HttpDialer};
use futures_util::future::join_all;
use kvd_client::cluster::Link;
use parking_lot::{Mutex, MutexGuard};
use std::collections::HashMap;
use std::sync::Arc;

pub(super) struct Router {
    pub connection: Connection,
    /// The settings for HTTP connections, or `None` if the benchmark uses gRPC.
    pub http: Option<HttpDialer>,
    /// The unused HTTP connections to each address.
    idle: Mutex<HashMap<String, Vec<http::Connection>>>,
    clients: usize,
}

impl Router {
    pub(super) async fn new(
        settings: &Settings,
        http: bool,
        clients: usize,
    ) -> Result<Self, Failure> {
        let http = http.then(|| HttpDialer::new(settings)).transpose().map_err(Failure::usage)?;
        let connection = Connection::new(settings);
        connection.enable_routing().await?;
        Ok(Self { connection, http, idle: Mutex::default(), clients })
    }

    /// Connects to those of `addresses` that hold replicas for this client, so that the measurement
    /// does not include the handshakes. Returns the reachable ones.
    pub(super) async fn connect_replicas(&self, addresses: &[String]) -> Vec<String> {
        let (cluster, keyspace) = (self.connection.cluster(), &self.connection.settings().keyspace);
        let ring = cluster.ring();
        let placement = ring.as_ref().and_then(|ring| ring.placement(keyspace));
        let nodes = &placement.map(|it| it.nodes()).unwrap_or_default();
        let connect = |address: &String| {
            let node = nodes.iter().find(|node| *node.address == **address);
            async move { cluster.warm_up(node?).await.then(|| node.map(|it| it.address.to_string()))? }
        };
        join_all(addresses.iter().map(connect)).await.into_iter().flatten().collect()
    }

    /// Returns the node that should receive a request, and an unused HTTP connection to it if there
    /// is one.
    pub(super) async fn check_out(
        &self,
        route: Route<'_>,
    ) -> Result<(Arc<Link>, Option<http::Connection>), Failure> {
        let link = self.connection.cluster().select(route).await;
        let link = link.map_err(|failure| connect_error(&failure))?;
        let idle = self.lock().get_mut(link.endpoint()).and_then(Vec::pop);
        Ok((link, idle))
    }

    /// Keeps the connection of a completed request for reuse.
    pub(super) fn check_in(&self, link: &Link, connection: http::Connection) {
        link.record_response();
        let mut idle = self.lock();
        // After a stall, all clients have a connection to the same node.
        let idle_max = (4 * self.clients / idle.len().max(1)).max(2);
        let connections = idle.entry(link.endpoint().to_owned()).or_default();
        if connections.len() < idle_max {
            connections.push(connection);
        }
    }

    /// Avoids a node whose connection failed.
    pub(super) fn discard(&self, link: &Link) {
        link.mark_failed();
        self.lock().remove(link.endpoint());
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<String, Vec<http::Connection>>> {
        self.idle.lock()
    }
}
