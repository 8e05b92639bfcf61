//! Whether clients are served here, for load balancers and whoever else asks the standard way.

use kvd_cluster::node::Node;
use kvd_net::errors::Failure;
use proto::v1::{admin_server, kv_server};
use std::sync::Arc;
use tokio::sync::Mutex;
use tonic_health::ServingStatus::{self, NotServing, Serving};
use tonic_health::pb::health_server::{self, HealthServer};
use tonic_health::server::{HealthReporter, health_reporter};

/// The node as a whole, and the service that clients use.
const FOR_CLIENTS: [&str; 2] = ["", kv_server::SERVICE_NAME];

/// Whether clients are served by a node; why not.
pub fn serves(node: &Node) -> Result<(), Failure> {
    node.cluster()?;
    node.intake.is_open()
}

/// What is told of a node.
pub struct Health {
    node: Arc<Node>,
    reporter: HealthReporter,
    told: Mutex<Option<ServingStatus>>,
}

impl Health {
    /// That of a node as it is now, and the service that tells it. Operators are served as long as the
    /// process runs.
    pub async fn of(node: Arc<Node>) -> (Arc<Self>, HealthServer<impl health_server::Health>) {
        let (reporter, service) = health_reporter();
        reporter.set_service_status(admin_server::SERVICE_NAME, Serving).await;
        let health = Arc::new(Self { node, reporter, told: Mutex::new(None) });
        health.tell().await;
        (health, service)
    }

    /// Tells of every change, as long as the node runs.
    pub async fn keep_telling(self: Arc<Self>) {
        loop {
            self.node.intake.changed.notified().await;
            self.tell().await;
        }
    }

    /// Tells how it is now. Who watches hears of changes alone.
    pub async fn tell(&self) {
        let mut told = self.told.lock().await;
        let now = if serves(&self.node).is_ok() { Serving } else { NotServing };
        if told.replace(now) != Some(now) {
            for service in FOR_CLIENTS {
                self.reporter.set_service_status(service, now).await;
            }
        }
    }

    /// Tells no more. Whoever watches would else be waited for when the node stops.
    pub async fn end(&self) {
        let mut reporter = self.reporter.clone();
        for service in FOR_CLIENTS.into_iter().chain([admin_server::SERVICE_NAME]) {
            reporter.clear_service_status(service).await;
        }
    }
}
