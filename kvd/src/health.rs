//! The standard gRPC health service, which tells load balancers whether this node accepts client
//! requests.

use kvd_cluster::node::{Node, presence};
use kvd_core::health::margins::Side;
use kvd_core::health::sweep::compute_keyspace_margins;
use kvd_core::membership::sickness::Sickness;
use kvd_net::errors::{self, Failure};
use proto::v1::{admin_server, kv_server};
use std::sync::Arc;
use tokio::sync::Mutex;
use tonic_health::ServingStatus::{self, NotServing, Serving};
use tonic_health::pb::health_server::{self, HealthServer};
use tonic_health::server::{HealthReporter, health_reporter};

/// The gRPC service names whose health status shows whether the node accepts client requests. The
/// empty name stands for the whole server.
const CLIENT_SERVICES: [&str; 2] = ["", kv_server::SERVICE_NAME];

/// Checks that the node is ready for client traffic. If it is not, the error gives the reason. A node
/// that has not rejoined is not ready, but still serves the requests that reach it.
pub fn check_ready(node: &Node) -> Result<(), Failure> {
    node.cluster()?;
    node.admission.check_accepting()?;
    node.fence().check()?;
    if node.vitals.health().sickness == Some(Sickness::HungDisk) {
        return Err(errors::disk_hung());
    }
    node.rejoin.check()
}

/// Checks that this node is ready, and can serve most partitions of a keyspace.
pub fn check_keyspace_ready(node: &Node, name: &str) -> Result<(), Failure> {
    check_ready(node)?;
    let cluster = node.cluster()?;
    // The usual error lists the keyspaces, and this check needs no credentials.
    let keyspace = cluster
        .keyspace(name)
        .map_err(|_| errors::keyspace_not_ready("the keyspace does not exist"))?;
    let margins = node.offload(|| {
        let is_local = !keyspace.is_global && keyspace.is_in_region(&cluster.region);
        let peers = cluster.peers.values().filter(|peer| peer.is_usable());
        let peers = peers.filter(|peer| !is_local || peer.remote_region.is_none());
        let up = peers.map(|peer| peer.uid).chain([node.uid]).collect();
        let mut states = presence::classify_members(node, &cluster, up);
        states.full.clear(); // clients must still be able to read, and to free space with deletes
        compute_keyspace_margins(&cluster.history, keyspace, &states)
    });
    let side = if cluster.is_majority_reachable() { Side::Majority } else { Side::Minority };
    if let Some(failing) = margins.find_unreadiness(side) {
        let all = margins.partitions;
        let reason = format!("it cannot reach a quorum in {failing} of {all} partitions");
        return Err(errors::keyspace_not_ready(&reason));
    }
    Ok(())
}

/// Returns the health service of a node that is alive, but has not opened its store.
pub(crate) async fn build_startup_service() -> HealthServer<impl health_server::Health> {
    let (reporter, service) = health_reporter();
    reporter.set_service_status(admin_server::SERVICE_NAME, Serving).await;
    for name in CLIENT_SERVICES {
        reporter.set_service_status(name, NotServing).await;
    }
    service
}

/// A publisher that reports a node's readiness through the gRPC health service.
pub struct HealthPublisher {
    node: Arc<Node>,
    reporter: HealthReporter,
    last_status: Mutex<Option<ServingStatus>>,
}

impl HealthPublisher {
    /// Creates the health publisher and its gRPC service, initialized with the node's current
    /// status. The admin service is reported as serving for as long as the process runs.
    pub async fn new(node: Arc<Node>) -> (Arc<Self>, HealthServer<impl health_server::Health>) {
        let (reporter, service) = health_reporter();
        reporter.set_service_status(admin_server::SERVICE_NAME, Serving).await;
        let health = Arc::new(Self { node, reporter, last_status: Mutex::new(None) });
        health.publish().await;
        (health, service)
    }

    /// Updates the gRPC health status whenever the node's readiness changes. Runs until the node
    /// stops.
    pub async fn publish_changes(self: Arc<Self>) {
        loop {
            self.node.admission.changed.notified().await;
            self.publish().await;
        }
    }

    /// Publishes the current health status if it differs from the last published status.
    pub async fn publish(&self) {
        let mut last_status = self.last_status.lock().await;
        let now = if check_ready(&self.node).is_ok() { Serving } else { NotServing };
        if last_status.replace(now) != Some(now) {
            for service in CLIENT_SERVICES {
                self.reporter.set_service_status(service, now).await;
            }
        }
    }

    /// Clears all health statuses to end any open watch streams, which would otherwise block
    /// shutdown.
    pub async fn close(&self) {
        let mut reporter = self.reporter.clone();
        for service in CLIENT_SERVICES.into_iter().chain([admin_server::SERVICE_NAME]) {
            reporter.clear_service_status(service).await;
        }
    }
}
