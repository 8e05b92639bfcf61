//! The standard gRPC health service, which tells load balancers whether this node accepts client
//! requests.

use kvd_cluster::node::Node;
use kvd_net::errors::Failure;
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
    node.rejoin.check()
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
